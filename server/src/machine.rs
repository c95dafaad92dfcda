//! The deterministic state machine over one partition of the request log: the same
//! records in give the same state, answers and pushes out, on every server and in
//! every replay.
//!
//! Nothing here reads a clock, does I/O, draws random numbers or depends on the
//! order of a hash map; time and order come from the records. What is large lives
//! in rows ([`kv`]); what is small and alive (sessions, promises, held answers, log
//! time) is in memory and is dumped with each checkpoint.
//!
//! A record is checked first and changes things after, so a refused request leaves
//! no trace. What does not authenticate is skipped. What a server sealed and is not
//! understood stops this one, since skipping it would let replicas diverge; what a
//! client sealed and is not understood is refused, at its number.

pub mod check;
pub mod effect;
pub mod kv;

mod accounts;
mod clients;
mod clock;
mod cluster;
mod command;
mod displaced;
mod dump;
mod extension;
mod features;
mod files;
mod flush;
mod history;
mod incarnation;
mod locks;
mod notice;
mod queue;
mod quota;
mod quotes;
mod request;
mod retention;
mod rows;
mod sessions;
mod tree;
mod waiting;

#[cfg(test)]
mod tests;

pub(crate) use accounts::{
    AccountRecord, AccountResult, Memberships, OwnerState, ShareRecord, ShareResponse, ShareResult, ShareSummary,
    StatusResponse, StatusResult, TransferKeys, UsersRow, deleted_share, home_keys, homes_below, is_disabled,
    mirrored_homes, next_to_erase,
};
pub use cluster::{OF_NO_INCARNATION, Registered};
pub(crate) use features::Feature;
pub use features::MACHINE_VERSION;
pub use files::quotes_over;
pub(crate) use notice::{Caller, Notice, ShareRequest, StatusRequest};
pub(crate) use rows::{HistoryLimit, Mirror, PolicyChange, ShareRow, dated_epoch, is_content_row};
pub use rows::{STATE_CONTENT_BYTES, StoredUser, content, counted_chunk, is_referenced, user};
pub(crate) use sessions::Scope;
pub use sessions::{open_ticket, seal_ticket};

use accounts::{Accounts, Relocations, Revocation};
use bytes::Bytes;
use clients::Clients;
use cluster::Cluster;
use dump::Live;
use effect::{Applied, Effect, NotApplied, Peer, Stop, Urgency};
use kv::Kv;
use proto::frame::{self, Frame, Kind};
use proto::keys::ClusterKey;
use proto::log::Topic;
use proto::message::{AccountRefusal, AccountRequest, Activity, Refusal, ServerBody, ShareTransfer, UserName};
use proto::planted::{Bug, planted};
use proto::seal::{self, Context, Direction, Key, SealError};
use proto::{Epoch, LogTime, NamespaceId, Position, ServerId, SessionId};
use retention::Retention;
use rows::Turn;
use serde::de::DeserializeOwned;
use sessions::Unshown;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One partition's machine. Its rows are given to each call.
pub struct Machine {
    cluster: Cluster,
    retention: Retention,
    accounts: Accounts,
    relocations: Relocations,
    unshown: Unshown,
    clients: Clients,
    partition: u32,
    secrets: Arc<ClusterKey>,
    /// Whose packs hold the content that the state refers to, where a server runs it.
    server: Option<ServerId>,
    /// Extents are still to be taken out of files that have ended.
    has_orphans: bool,
    /// The uploads that have been quoted since this program began stand before this.
    quoted: (Epoch, u64),
    notices: Vec<Notice>,
}

/// A machine's in-memory part at one moment. Taking it costs little, since what is
/// large is shared until it changes; encoding it may take as long as it likes.
pub struct Image(Live);

/// A dump that cannot be read back.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot read the checkpoint of partition {partition}: {reason}; restore a snapshot, or run the kfs-server \
     version that wrote it"
)]
pub struct DumpError {
    partition: u32,
    reason: String,
}

impl Machine {
    /// The machine of a partition that nothing has been applied to.
    pub fn new(partition: u32, secrets: Arc<ClusterKey>) -> Machine {
        Machine::of(partition, secrets, Live { version: 1, ..Live::default() })
    }

    /// The same where the record before the next one has been trimmed: that the log goes on from here, nobody can say
    /// before a server of this epoch is seen to go on in it. What clients send shows nothing, since it may come late. An
    /// epoch that begins there may have begun before, and this be another attempt or the same record once more; so no
    /// epoch is followed, even if it is said to begin from this very state.
    pub fn on_unproven_log(mut self) -> Machine {
        self.cluster.distrust_log();
        self
    }

    /// The same as this server runs it: it follows no other one's epoch in which content is only where that begins.
    pub fn of_server(mut self, server: ServerId) -> Machine {
        self.server = Some(server);
        self
    }

    /// The in-memory part as it is now, to be kept with the rows as they are now.
    pub fn image(&self) -> Image {
        Image(self.live())
    }

    /// [`Image::dump`] of the present state.
    pub fn dump(&self) -> Vec<u8> {
        self.live().dump()
    }

    /// The machine that was dumped, given the rows of that moment.
    pub fn restore(partition: u32, secrets: Arc<ClusterKey>, dump: &[u8]) -> Result<Machine, DumpError> {
        let live = Live::from_dump(dump).map_err(|reason| DumpError { partition, reason })?;
        Ok(Machine::of(partition, secrets, live))
    }

    /// The same as a program of this version would run it, older or, in tests, newer
    /// than [`MACHINE_VERSION`].
    pub fn knowing(mut self, version: u32) -> Machine {
        self.cluster.set_known_version(version);
        self
    }

    /// Applies the record at `offset`. `append_time_ms` is Kafka's `LogAppendTime`,
    /// ignored in an epoch whose broker has none. Records are given once each, in
    /// order; the state moves on by skipped ones too. Each frame of one that has several is
    /// applied by itself, as if it stood alone there.
    pub fn apply(
        &mut self,
        kv: &mut dyn Kv,
        offset: u64,
        append_time_ms: i64,
        record: &Bytes,
    ) -> Result<Applied, NotApplied> {
        let at = Position { epoch: self.cluster.epoch(), partition: self.partition, offset, index: 0 };
        self.notices.clear();
        let frames = match frame::frames(record.clone()) {
            Ok(frames) => frames,
            Err(_) => return Ok(self.skip(kv, at, "malformed")),
        };
        let mut applied = Applied { effects: Vec::new(), skipped: None, urgency: Urgency::Ahead };
        for (number, frame) in (0..=u8::MAX).zip(&frames) {
            let at = at.of_frame(if planted(Bug::FramesShareAPlace) { 0 } else { number });
            // Only servers' records and opens can stop a server, and they stand alone: no record is applied by half.
            let Applied { effects, skipped, urgency } = self.apply_frame(kv, at, append_time_ms, frame)?;
            applied.effects.extend(effects);
            applied.skipped = applied.skipped.or(skipped);
            applied.urgency = applied.urgency.max(urgency);
        }
        Ok(applied)
    }

    /// Applies one frame of a record, at its place.
    fn apply_frame(
        &mut self,
        kv: &mut dyn Kv,
        mut at: Position,
        append_time_ms: i64,
        frame: &Frame,
    ) -> Result<Applied, NotApplied> {
        if frame.header().kind == Kind::Server && frame.header().epoch > self.cluster.epoch() {
            at.epoch = frame.header().epoch;
        } else if frame.header().epoch != self.cluster.epoch() {
            return Ok(self.skip(kv, at, "belongs to another epoch"));
        }
        let mut turn = Turn::new(kv, &self.cluster.hash(), at, self.cluster.now());
        turn.ctx.time = proto::Time::from_millis(append_time_ms);
        turn.ledger.has_orphans = self.has_orphans;
        turn.ctx.version = self.cluster.version();
        turn.ctx.append_ms = self.cluster.append_time().then_some(append_time_ms);
        let done = match frame.header().kind {
            Kind::Open => self.apply_open(&mut turn, frame),
            Kind::Request => self.apply_request(&mut turn, frame, append_time_ms),
            Kind::Server => self.apply_server(&mut turn, frame, append_time_ms),
            _ => Err(Stop::Skip("invalid record kind for the request log")),
        };
        match done {
            Ok(()) => {
                if !turn.ctx.has(Feature::Marks) && Feature::Marks.is_in(self.cluster.version()) {
                    history::note_raise(&mut turn);
                }
                let had_authors = turn.ctx.has(Feature::Authors);
                turn.ctx.version = self.cluster.version();
                if !had_authors && turn.ctx.has(Feature::Authors) {
                    self.clients.sessions.register_live_authors(&mut turn);
                }
                self.clients.bound_kept(&mut turn);
                self.serve_flushed(&mut turn);
                self.go_on(&mut turn);
                self.clients.uploads.mark_freed(&mut turn, &self.clients.sessions);
                #[cfg(feature = "simulation")]
                self.clients.quotas.tell_room(&mut turn, &self.clients.sessions);
                self.quoted = self.quoted.max((at.epoch, turn.results.quoted_before));
                self.has_orphans = turn.ledger.has_orphans;
                self.notices.append(&mut turn.results.notices);
                let urgency = turn.results.urgency;
                let (hash, effects) = turn.finish();
                self.cluster.mark_applied(at, hash);
                Ok(Applied { effects, skipped: None, urgency })
            }
            Err(Stop::Skip(why)) => {
                drop(turn);
                at.epoch = self.cluster.epoch();
                Ok(self.skip(kv, at, why))
            }
            Err(Stop::NotUnderstood(reason)) => Err(NotApplied::NotUnderstood { at, reason }),
            Err(Stop::NotBegun(epoch)) => Err(NotApplied::NotBegun { at, epoch }),
            Err(Stop::OtherState { epoch, by, from }) => {
                Err(NotApplied::OtherState { at, epoch, by, from, here: self.dump_hash() })
            }
            Err(Stop::Unproven { epoch, by }) => Err(NotApplied::Unproven { at, epoch, by }),
            Err(Stop::UploadsLost { epoch, by }) => Err(NotApplied::UploadsLost { at, epoch, by }),
        }
    }

    fn skip(&mut self, kv: &mut dyn Kv, at: Position, why: &'static str) -> Applied {
        let (hash, _) = Turn::new(kv, &self.cluster.hash(), at, self.cluster.now()).finish();
        self.cluster.mark_applied(at, hash);
        Applied { effects: Vec::new(), skipped: Some(why), urgency: Urgency::Awaited }
    }

    /// Whether something here can expire, so that log time must move.
    pub fn needs_ticks(&self) -> bool {
        self.clients.sessions.has_deadlines()
            || self.clients.open_files.has_tick_work()
            || self.clients.locks.has_dormant_files()
            || self.clients.quotas.is_disk_full()
            || self.accounts.has_login_failures()
            || self.retention.has_cleanups()
            || self.has_orphans
    }

    pub fn log_time(&self) -> LogTime {
        self.cluster.now()
    }

    /// A chain over everything applied so far: equal on machines that are equal.
    pub fn state_hash(&self) -> [u8; 32] {
        self.cluster.hash()
    }

    /// What an epoch is said to begin from: [`Machine::state_hash`] and all that is in memory. The chain alone is the same after two
    /// different records which change no row and tell nobody anything, as two ticks do. It costs a dump.
    pub fn dump_hash(&self) -> [u8; 32] {
        *blake3::hash(&self.dump()).as_bytes()
    }

    /// 0 before the first `Epoch` record.
    pub fn epoch(&self) -> Epoch {
        self.cluster.epoch()
    }

    /// Where the last record given to [`Machine::apply`] stood, skipped or not.
    pub fn last_applied(&self) -> Option<Position> {
        self.cluster.applied()
    }

    /// Up to where content must have been ingested for all that was quoted since this program
    /// began to be on this server: an epoch, and an offset of its chunks.
    pub fn quoted(&self) -> (Epoch, u64) {
        self.quoted
    }

    /// Whether the log may forget what it has acknowledged.
    pub fn volatile(&self) -> bool {
        self.cluster.volatile()
    }

    /// The version of the machine's behaviour.
    pub fn version(&self) -> u32 {
        self.cluster.version()
    }

    /// The registered servers; partition 0 only.
    pub fn servers(&self) -> &BTreeMap<ServerId, Registered> {
        self.cluster.servers()
    }

    /// How much there is of what comes and goes, for administrators.
    pub fn activity(&self) -> Activity {
        let reserved = self.clients.quotas.reserves().values().flat_map(BTreeMap::values);
        Activity {
            sessions: self.clients.sessions.live().len() as u64,
            locks: self.clients.locks.holdings().all(),
            waiting: self.clients.queue.parked().len() as u64,
            reserved_bytes: reserved.fold(0, |all: u64, has| all.saturating_add(has.bytes)),
        }
    }

    /// Whether the broker stamps records with their append time.
    pub fn append_time(&self) -> bool {
        self.cluster.append_time()
    }

    /// The sessions that live.
    pub fn sessions(&self) -> impl Iterator<Item = Peer> + '_ {
        self.clients.sessions.live().iter().map(|(id, session)| session.peer(*id))
    }

    /// The keys of the sessions that live or have ended lately, for whoever reads the log.
    pub fn session_keys(&self) -> impl Iterator<Item = (SessionId, Key)> + '_ {
        let live = self.clients.sessions.live().iter().map(|(id, session)| (*id, session.key.clone()));
        live.chain(self.clients.sessions.ended().iter().map(|(id, mark)| (*id, mark.key.clone())))
    }

    /// What has been decided here and not yet landed elsewhere.
    pub fn deliveries(&mut self, kv: &mut dyn Kv) -> Vec<Effect> {
        accounts::deliveries(kv)
    }

    fn context(&self, direction: Direction) -> Context {
        Context { direction, topic: Topic::Requests, partition: self.partition, answers: None }
    }

    /// Opens a client's frame under its session's key. A client is no server: what it
    /// sealed itself and cannot be read must not stop any.
    fn open<T: DeserializeOwned>(&self, key: &Key, frame: &Frame) -> Result<Result<T, Refusal>, Stop> {
        match seal::open(key, frame, &self.context(Direction::ToServer)) {
            Ok(opened) => Ok(Ok(opened.body)),
            Err(SealError::Unreadable { .. }) => Ok(Err(Refusal::NotUnderstood)),
            Err(_) => Err(Stop::Skip("not authentic")),
        }
    }

    fn apply_open(&mut self, turn: &mut Turn, frame: &Frame) -> Result<(), Stop> {
        if frame.header().number != 0 {
            return Err(Stop::Skip("session open with a nonzero number"));
        }
        let ticket =
            open_ticket(&self.secrets, &frame.payload()).map_err(by_server("session open without a ticket"))?;
        let body = self.open(&ticket.key, frame)?;
        self.clients.open_session(turn, &self.secrets, frame, ticket, body)
    }

    fn apply_server(&mut self, turn: &mut Turn, frame: &Frame, append_time_ms: i64) -> Result<(), Stop> {
        let key = self.secrets.server_key(frame.header().epoch);
        let context = self.context(Direction::ServerToLog);
        match seal::open::<ServerBody>(&key, frame, &context) {
            Err(SealError::Unreadable { reason }) if Feature::Accounts.is_in(self.cluster.version()) => {
                let record = seal::open(&key, frame, &context).or(Err(Stop::NotUnderstood(reason)))?.body;
                self.account_record(turn, frame, record)
            }
            opened => {
                let record = opened.map_err(by_server("not authentic"))?.body.record;
                self.server_record(turn, frame, record, append_time_ms)
            }
        }
    }

    /// The namespace of each dormant session that may still keep unlinked files.
    pub(crate) fn namespaces_with_dormant_files(&self) -> impl Iterator<Item = NamespaceId> {
        self.clients.locks.namespaces_with_dormant_files()
    }

    /// The size and home of this partition's largest history that can shrink.
    pub(crate) fn largest_history(&self, kv: &mut dyn Kv) -> Option<(u64, NamespaceId)> {
        retention::largest_history(&self.cluster, kv)
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.clients.quotas.is_disk_full()
    }

    /// Oldest first.
    pub(crate) fn pending_revocations(&self) -> &[Revocation] {
        self.accounts.pending_revocations()
    }

    pub(crate) fn is_revoking(&self, user: &UserName) -> bool {
        self.accounts.is_revoking(user)
    }

    pub(crate) fn revoked_sessions(&self, revocation: &Revocation) -> Vec<SessionId> {
        accounts::revoked_sessions(&self.clients.sessions, revocation)
    }

    /// Whether a session in the share still has a role that its member has lost.
    pub(crate) fn has_outdated_sessions(&self, share: NamespaceId) -> bool {
        self.clients.sessions.has_outdated_sessions(share)
    }

    pub(crate) fn owner_state(&self, kv: &mut dyn Kv, home: NamespaceId) -> OwnerState {
        accounts::owner_state(&self.cluster, kv, home)
    }

    pub(crate) fn share_summary(&self, kv: &mut dyn Kv, share: &ShareRow, is_owner_removed: bool) -> ShareSummary {
        accounts::share_summary(&self.cluster, kv, share, is_owner_removed)
    }

    /// The refusal that a [`ShareRecord::Forward`] would meet.
    pub(crate) fn check_forward(
        &self,
        kv: &mut dyn Kv,
        caller: &Caller,
        request: &AccountRequest,
    ) -> Result<(), AccountRefusal> {
        accounts::check_forward(&self.cluster, kv, caller, request)
    }

    /// Checks a transfer before its record is written. Without a caller, an administrator asks.
    pub(crate) fn check_transfer(
        &self,
        kv: &mut dyn Kv,
        by: Option<&Caller>,
        transfer: &ShareTransfer,
        recipient: &Mirror,
    ) -> Result<(), AccountRefusal> {
        accounts::check_transfer(&self.cluster, kv, by, transfer, recipient)
    }

    /// Whether the request in this frame is a change that waits: what came with it is not kept yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.clients.queue.is_waiting(at)
    }

    /// The frames of all such requests.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.clients.queue.waiting_frames()
    }
}

impl Image {
    /// What [`Machine::restore`] reads. It holds sessions' keys, so it belongs beside
    /// the cluster key and nowhere else.
    pub fn dump(&self) -> Vec<u8> {
        self.0.dump()
    }
}

/// What a server has sealed and this one does not understand stops it; what none has sealed is skipped.
fn by_server(otherwise: &'static str) -> impl Fn(SealError) -> Stop {
    move |error| match error {
        SealError::Unreadable { reason } => Stop::NotUnderstood(reason),
        _ => Stop::Skip(otherwise),
    }
}
