//! The parts of one frame's transaction: row access, request context, results and unsettled usage.
//!
//! A transaction lasts for one frame and gives no access to any component's in-memory state.

use super::Rows;
use super::schema::{
    AuthorId, Begin, InodeRow, STATE_CONTENT_BYTES, Timeline, chunk_key, content_key, encode, inode_key, timeline_key,
};
use crate::effect::{Effect, Urgency};
use crate::features::Feature;
use crate::kv::Kv;
use crate::notice::Notice;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::message::{Attr, FileKind, Lease, Op, PerResource, Refusal, Resource, Upload, covering_lease};
use proto::planted::{Bug, planted};
use proto::{Ino, LogTime, Name, NamespaceId, Position, SessionId, Time};
use std::collections::BTreeMap;

/// The transaction of one frame of the log.
pub struct Transaction<'a> {
    pub rows: Rows<'a>,
    pub ctx: RequestContext,
    pub results: Results,
    pub ledger: Ledger,
}

/// The sender, position and time of the current request. A frame that resumes queued requests sets it again for each.
#[derive(Clone, Default)]
pub struct RequestContext {
    /// The machine version in force.
    pub version: u32,
    /// The record's append time, if the broker stamps records.
    pub append_ms: Option<i64>,
    pub at: Position,
    pub now: LogTime,
    /// The wall-clock time of the request.
    pub time: Time,
    pub by: SessionId,
    pub author: Option<AuthorId>,
    /// In a share: the home namespace of the session's user.
    pub member_home: Option<NamespaceId>,
    /// Whether the session runs a restore, as its hold on history shows.
    pub is_restoring: bool,
    /// The change is delegated or replayed, so its program may have been told that it succeeded.
    pub may_have_completed: bool,
    /// The request's extended attribute may exceed the quota.
    pub may_overdraw: bool,
    /// The directory and name of the file that the request's file is to replace.
    pub replaces: Option<(Ino, Name)>,
    pub namespace: NamespaceId,
    /// The session and its predecessors, whose uploads the request may reference.
    pub lineage: Vec<SessionId>,
    pub payload: Bytes,
    /// The position of the request's own frame, which names its inline chunks. It is before `at` if the request was
    /// queued.
    pub request_at: Position,
    /// The reservations and limits that apply to the request.
    pub allowance: Allowance,
    /// Set if the request is a replay, which is checked for conflicts.
    pub replay: Option<ReplayContext>,
}

/// The events of a transaction. Lower components add them, and higher components act on them.
#[derive(Default)]
pub struct Results {
    /// The leases that cover the data on which the result depends.
    pub reads: Vec<Lease>,
    /// The leases that the request invalidates.
    pub changes: Vec<Lease>,
    /// The leases that the reply grants, if the session is eligible.
    pub grants: Vec<Lease>,
    /// The leases that must become delegations, mainly for inodes that the client has created locally and already uses.
    pub created_locally: Vec<Lease>,
    pub urgency: Urgency,
    /// Files that the session may have open from now on.
    pub opened: Vec<Ino>,
    /// New access times, each with the lease that covers the inode's attributes.
    pub accesses: Vec<(Lease, Ino, Time)>,
    /// Inodes that have lost their last name.
    pub unlinked: Vec<Ino>,
    pub effects: Vec<Effect>,
    pub notices: Vec<Notice>,
    /// Chunks that nothing refers to any more.
    pub freed: Vec<ChunkName>,
    /// The uploads that this transaction has referenced are all before this offset of the chunk topic.
    pub referenced_before: u64,
}

/// The usage that `tree::settle_usage` has yet to store, and the counters that bound a transaction's work.
#[derive(Default)]
pub struct Ledger {
    pub references: BTreeMap<ChunkName, i64>,
    pub bytes_used: i64,
    pub inodes_used: i64,
    pub history_bytes: i64,
    /// The rows moved to history so far. `history_rows_checked` counts those for which expiry has already run.
    pub history_rows_added: usize,
    pub history_rows_checked: usize,
    /// Whether deleted or truncated files still have extents to free.
    pub has_orphans: bool,
    /// The extents and inodes that this transaction has removed.
    pub rows_removed: usize,
    pub cached_timeline: Option<(NamespaceId, Timeline)>,
}

/// The reservations and limits that decide how many bytes and inodes a request may add.
#[derive(Clone, Copy, Default)]
pub struct Allowance {
    /// Whether the session needs no reservation, because it knows of no quota.
    pub unlimited: PerResource<bool>,
    /// The session's reservation. `all` is the sum over all sessions.
    pub own: PerResource<u64>,
    pub all: PerResource<u64>,
    /// In a limited share: the sum over its sessions.
    pub in_share: PerResource<u64>,
    pub disk_full: bool,
}

/// The data needed to check a replayed change for conflicts.
#[derive(Clone)]
pub struct ReplayContext {
    /// The highest position that the mount had seen when it made the change.
    pub seen: Position,
    /// The session and its predecessors, except those in which the change may already have been applied.
    pub own: Vec<SessionId>,
    pub may_be_applied: bool,
    /// The position of the last refused replay that would have added a name or content.
    pub refused_at: Option<Position>,
}

impl<'a> Transaction<'a> {
    pub fn new(kv: &'a mut dyn Kv, before: &[u8; 32], at: Position, now: LogTime) -> Transaction<'a> {
        let mut digest = blake3::Hasher::new();
        digest.update(before);
        digest.update(&encode(&at));
        let ctx = RequestContext { version: 1, at, now, request_at: at, ..RequestContext::default() };
        Transaction { rows: Rows { kv, digest }, ctx, results: Results::default(), ledger: Ledger::default() }
    }

    /// Ends the transaction. Returns the new state hash and the effects.
    pub fn finish(mut self) -> ([u8; 32], Vec<Effect>) {
        for effect in &self.results.effects {
            effect.digest(&mut self.rows.digest);
        }
        (*self.rows.digest.finalize().as_bytes(), self.results.effects)
    }

    /// Reads an inode, which must be in the request's namespace.
    pub fn inode(&mut self, ino: Ino) -> Result<InodeRow, Refusal> {
        if ino.namespace() != self.ctx.namespace {
            return Err(Refusal::NotPermitted);
        }
        self.rows.get(&inode_key(ino)).ok_or(Refusal::Stale)
    }

    pub fn dir(&mut self, ino: Ino) -> Result<InodeRow, Refusal> {
        let row = self.inode(ino)?;
        if row.attr.kind != FileKind::Dir {
            return Err(Refusal::NotDirectory);
        }
        Ok(row)
    }

    /// Whether the namespace refers to this chunk, history included.
    pub fn is_referenced(&mut self, chunk: &ChunkName) -> bool {
        let key = chunk_key(self.ctx.namespace, &chunk.to_bytes());
        self.rows.get_bytes(&key).is_some()
    }

    /// Stores an encrypted chunk: in a row if it is small, otherwise in a pack file.
    pub fn store_content(&mut self, name: &ChunkName, content: Bytes) {
        if content.len() <= STATE_CONTENT_BYTES {
            self.rows.put_bytes(&content_key(&name.to_bytes()), &content);
        } else {
            self.results.effects.push(Effect::Keep { name: *name, content });
        }
    }

    pub fn timeline(&mut self) -> Timeline {
        match self.ledger.cached_timeline {
            Some((namespace, timeline)) if namespace == self.ctx.namespace => timeline,
            _ => {
                let timeline = self.rows.get(&timeline_key(self.ctx.namespace)).unwrap_or_default();
                self.ledger.cached_timeline = Some((self.ctx.namespace, timeline));
                timeline
            }
        }
    }

    pub fn update_timeline(&mut self, update: impl FnOnce(&mut Timeline)) {
        let before = self.timeline();
        let mut timeline = before;
        update(&mut timeline);
        if timeline != before {
            self.rows.put(&timeline_key(self.ctx.namespace), &timeline);
            self.ledger.cached_timeline = Some((self.ctx.namespace, timeline));
        }
    }
}

impl RequestContext {
    pub fn has(&self, feature: Feature) -> bool {
        feature.is_in(self.version)
    }

    /// The [`Begin`] of a row that the current request writes.
    pub fn begin(&self) -> Begin {
        Begin { at: self.at, time: self.now, by: self.by }
    }

    /// The [`Begin`] of a row that was written at an earlier position, outside any session.
    pub fn begin_of(&self, at: Position) -> Begin {
        Begin { at, time: LogTime(0), by: SessionId::default() }
    }

    /// The sum of all reservations in the namespace.
    pub fn reserved(&self) -> PerResource<u64> {
        self.allowance.all
    }
}

impl Results {
    /// Clears the per-request results of an earlier request in this transaction.
    pub fn reset_request(&mut self) {
        self.reads.clear();
        self.changes.clear();
        self.grants.clear();
        self.created_locally.clear();
        self.opened.clear();
        self.accesses.clear();
        self.unlinked.clear();
    }

    /// Whether `lease` belongs to an inode that the client has created locally and already uses.
    pub fn is_created_locally(&self, lease: &Lease) -> bool {
        self.created_locally.contains(lease) && !planted(Bug::MadeNotDelegated)
    }

    /// Notes that the outcome shows these attributes.
    pub fn reads_attr(&mut self, attr: &Attr) {
        self.reads.push(covering_lease(attr));
        if attr.kind == FileKind::File {
            self.reads.push(Lease::Content(attr.ino));
        }
    }

    /// Records that the reply shows these attributes, and grants their lease.
    pub fn note_shown(&mut self, attr: Attr) -> Attr {
        self.reads_attr(&attr);
        self.grants.push(covering_lease(&attr));
        attr
    }

    /// Records a read of all the inode's own leases. The inode may be deleted, so only its number is known.
    pub fn reads_inode(&mut self, ino: Ino) {
        self.reads.extend([Lease::Inode(ino), Lease::Dir(ino), Lease::Content(ino)]);
    }

    /// Records that the inode's attributes have changed to `attr`, and that the reply shows them.
    pub fn note_changed(&mut self, attr: Attr) -> Attr {
        let covering_lease = covering_lease(&attr);
        self.changes.push(covering_lease);
        self.grants.push(covering_lease);
        let content = Lease::Content(attr.ino);
        if attr.kind == FileKind::File {
            self.reads.push(content);
        }
        if self.changes.contains(&content) {
            self.grants.push(content);
        }
        attr
    }
}

impl Ledger {
    /// Changes a chunk's reference count. Each extent in the tree or in history is one reference.
    pub fn add_references(&mut self, chunk: &ChunkName, by: i64) {
        *self.references.entry(*chunk).or_default() += by;
    }

    pub fn add_used_bytes(&mut self, by: i64) {
        self.bytes_used += by;
    }
}

impl Allowance {
    /// Deducts the amounts that changes claim from the reservation, whether they succeeded or were refused.
    pub fn spend(&mut self, claims: impl IntoIterator<Item = (Resource, u64)>) {
        for (of, amount) in claims.into_iter().filter(|_| !planted(Bug::ReserveNotSpent)) {
            let amount = amount.min(self.own[of]);
            self.own[of] -= amount;
            self.all[of] = self.all[of].saturating_sub(amount);
            self.in_share[of] = self.in_share[of].saturating_sub(amount);
        }
    }
}

impl ReplayContext {
    /// Whether a session outside `own` wrote this row version after the position that the mount had seen.
    pub fn is_concurrent_change(&self, begin: &Begin) -> bool {
        begin.at > self.seen && !self.own.contains(&begin.by)
    }
}

/// The most that an operation adds, if it claims to have a reservation.
pub fn reserved_amount(op: &Op) -> Option<(Resource, u64)> {
    match op {
        Op::Upload(Upload::Write { pieces, reserved: true, .. }) => {
            Some((Resource::Bytes, pieces.iter().map(|piece| u64::from(piece.len)).sum()))
        }
        Op::Upload(Upload::Create { new, .. }) if new.reserved => Some((Resource::Inodes, 1)),
        _ => None,
    }
}
