//! Authorises sessions: the scope of each ticket, and the role that each request needs.
//!
//! A session keeps one role. Changing a member's role ends the member's sessions.

use super::Sessions;
use crate::command::{ClientRequest, Command, Modifier};
use crate::features::Feature;
use crate::history;
use crate::notice::Caller;
use crate::rows::{AuthorId, Key, Rows, ShareRow, Transaction, decode, prefix_end, table};
use proto::keys::ClusterKey;
use proto::login::CredentialId;
use proto::message::{
    Author, FeedRequest, HistoryRequest, Lease, Lock, LockMode, LockOp, Op, Role, SessionOp, Ticket, UserName,
};
use proto::seal::{SealError, open_blob_of, seal_blob_of};
use proto::{NamespaceId, Position, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Leases in one notification, so that it fits into a record.
const MAX_LEASES_PER_INVALIDATION: usize = 4096;
const TICKET_PURPOSE: &str = "kfs session ticket v1";

/// The fields that machine version 2 adds to a ticket. Version 1 ignores them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Scope {
    /// `None` if the login or its session predates version 2. Every revocation of the user ends such a session.
    pub credential: Option<CredentialId>,
    /// In a share: the user's home namespace and role.
    pub member: Option<(NamespaceId, Role)>,
}

/// The rights of a live session.
#[derive(Clone, Serialize, Deserialize)]
pub struct Access {
    pub scope: Scope,
    /// The home namespace whose quota the session uses.
    pub quota_namespace: NamespaceId,
    /// The member's role has changed, and the session is returning its delegations.
    pub is_outdated: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_compression: bool,
}

pub type SessionAuthors = BTreeMap<SessionId, AuthorId>;

/// The last decision to end a user's sessions that this partition has applied.
#[derive(Clone, Serialize, Deserialize)]
pub struct UserEndedRow {
    pub decision: Position,
}

impl Sessions {
    pub fn is_permitted(&self, id: SessionId, request: &ClientRequest) -> bool {
        let role = self.state.access.get(&id).map_or(Role::Owner, Access::role);
        role_for_command(&request.command) <= role && request.then.iter().all(|later| role_for_op(&later.op) <= role)
    }

    pub fn credential_of(&self, id: SessionId) -> Option<&CredentialId> {
        self.state.access.get(&id)?.scope.credential.as_ref()
    }

    pub(super) fn register_author(&mut self, txn: &mut Transaction, session: SessionId) {
        if !txn.ctx.has(Feature::Authors) {
            return;
        }
        let device = match self.credential_of(session) {
            // Version 1 accepted device names of any length.
            Some(CredentialId::Device(name)) => Some(name[..name.floor_char_boundary(UserName::MAX_BYTES)].to_owned()),
            Some(CredentialId::Password) | None => None,
        };
        let id = history::intern_author(&mut txn.rows, &Author::new(self.state.live[&session].user.clone(), device));
        self.state.authors.insert(session, id);
    }

    /// Registers the authors of the sessions that opened before the upgrade to version 3.
    pub fn register_live_authors(&mut self, txn: &mut Transaction) {
        for session in Vec::from_iter(self.state.live.keys().copied()) {
            self.register_author(txn, session);
        }
    }

    /// The author to record for a request. Copying a folder into a new share records none.
    pub fn author_of(&self, txn: &mut Transaction, session: SessionId, request: &ClientRequest) -> Option<AuthorId> {
        let is_copy = matches!(request.modifier(), Some(Modifier::RelocateCopy(_) | Modifier::RelocateFile { .. }))
            && txn.is_in_unfinished_share();
        self.state.authors.get(&session).copied().filter(|_| !is_copy)
    }

    /// The home namespace of a session's user, if the session is in a share.
    pub fn member_home(&self, id: SessionId) -> Option<NamespaceId> {
        self.state.access.get(&id)?.scope.member.map(|(home, _)| home)
    }

    pub fn caller(&self, id: SessionId) -> Caller {
        let session = &self.state.live[&id];
        Caller {
            session: id,
            user: session.user.clone(),
            home: self.member_home(id).unwrap_or(session.namespace),
            credential: self.credential_of(id).cloned(),
            user_seen: session.user_seen,
        }
    }

    /// Whether a session in the share still has a role that its member has lost.
    pub fn has_outdated_sessions(&self, share: NamespaceId) -> bool {
        self.state.access.iter().any(|(id, access)| access.is_outdated && self.state.live[id].namespace == share)
    }

    /// Updates the sessions of a transferred share. They stay open when an owner becomes a writer or the reverse, and
    /// so keep their locks and open files.
    pub fn update_sessions(&mut self, share: &ShareRow) {
        for (id, access) in &mut self.state.access {
            let session = &self.state.live[id];
            let Some((home, old)) = access.scope.member.filter(|_| session.namespace == share.namespace) else {
                continue;
            };
            access.quota_namespace = share.owner_home;
            if let Some(new) = share.role_of(&session.user, home)
                && old.min(new).can_write()
            {
                access.scope.member = Some((home, new));
            }
        }
    }

    pub fn drop_access(&mut self, id: SessionId) -> Option<Access> {
        self.state.access.remove(&id)
    }

    /// Marks and returns the share's sessions whose user no longer has their role.
    pub fn mark_outdated(&mut self, share: &ShareRow) -> Vec<SessionId> {
        let mut outdated: Vec<SessionId> = Vec::new();
        for (id, access) in &mut self.state.access {
            let session = &self.state.live[id];
            if let Some((home, role)) = access.scope.member.filter(|_| session.namespace == share.namespace)
                && share.role_of(&session.user, home) != Some(role)
            {
                access.is_outdated = true;
                outdated.push(*id);
            }
        }
        outdated
    }

    pub fn invalidate_all(&mut self, txn: &mut Transaction, id: SessionId) {
        let Some(session) = self.state.live.get(&id) else { return };
        let leases: Vec<Lease> = session.leases.keys().copied().collect();
        for part in leases.chunks(MAX_LEASES_PER_INVALIDATION) {
            self.invalidate(txn, id, part.to_vec(), part.iter().copied().collect());
        }
    }
}

impl Scope {
    pub fn encrypt_with(&self, secrets: &ClusterKey, ticket: &Ticket) -> Result<Vec<u8>, SealError> {
        #[derive(Serialize)]
        struct Scoped<'a> {
            #[serde(flatten)]
            ticket: &'a Ticket,
            #[serde(flatten)]
            scope: &'a Scope,
        }
        seal_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], &Scoped { ticket, scope: self })
    }
}

impl Access {
    fn new(scope: Scope, quota_namespace: NamespaceId) -> Access {
        Access { scope, quota_namespace, is_outdated: false, accepts_compression: false }
    }

    pub fn role(&self) -> Role {
        self.scope.member.map_or(Role::Owner, |(_, role)| role)
    }
}

/// The rights that a ticket gives now, or `None` if they were revoked.
pub fn admit(txn: &mut Transaction, secrets: &ClusterKey, ticket: &Ticket, encrypted: &[u8]) -> Option<Access> {
    if !txn.ctx.has(Feature::Accounts) {
        return Some(Access::new(Scope::default(), ticket.namespace));
    }
    let scope: Scope = open_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], encrypted).ok()?;
    let is_member = match (txn.rows.share(ticket.namespace), scope.member) {
        (Some(share), Some((home, role))) => share.role_of(&ticket.user, home) == Some(role),
        (share, member) => share.is_none() && member.is_none(),
    };
    let is_valid = is_member && !is_revoked(&mut txn.rows, &ticket.user, scope.credential.as_ref(), ticket.user_seen);
    is_valid.then(|| Access::new(scope, txn.rows.quota_namespace(ticket.namespace)))
}

/// Whether a login that read the user's row at `seen` has been revoked.
pub fn is_revoked(rows: &mut Rows, user: &UserName, credential: Option<&CredentialId>, seen: Position) -> bool {
    let all = revocation_key(user, None);
    if credential.is_some() {
        return rows.get::<Position>(&all).max(rows.get(&revocation_key(user, credential))) > Some(seen);
    }
    let mut is_revoked = false;
    rows.scan(&all, &prefix_end(&all), &mut |_, row| {
        is_revoked = seen < decode(row);
        !is_revoked
    });
    is_revoked
}

/// Whether the user's sessions were ended after a login that read the user's row at `seen`. It compares positions,
/// because log time stands still between ticks.
pub fn is_user_ended(rows: &mut Rows, user: &UserName, seen: Position) -> bool {
    rows.get::<UserEndedRow>(&user_ended_key(user)).is_some_and(|row| seen < row.decision)
}

fn role_for_command(command: &Command) -> Role {
    match command {
        Command::Op(op, modifier) => role_for_op(op).max(modifier.as_ref().map_or(Role::Reader, role_for_modifier)),
        Command::Feed(
            FeedRequest::Writing { .. } | FeedRequest::Abandoned { .. } | FeedRequest::AbandonedExcept { .. },
        ) => Role::Writer,
        Command::Past { .. }
        | Command::Barrier
        // Each item is checked alone.
        | Command::Batch(_)
        | Command::Feed(_)
        | Command::History(
            HistoryRequest::Resolve(_)
            | HistoryRequest::Versions { .. }
            | HistoryRequest::Deleted { .. }
            | HistoryRequest::Former { .. }
            | HistoryRequest::Relatives { .. }
            | HistoryRequest::Successors { .. }
            | HistoryRequest::Snapshots
            | HistoryRequest::Watch
            | HistoryRequest::Usage,
        ) => Role::Reader,
        Command::History(HistoryRequest::Hold { .. }) | Command::Burst(_) => Role::Writer,
        Command::Reclaim(files) => {
            files.iter().flat_map(|(_, locks)| locks).map(role_for_lock).max().unwrap_or(Role::Reader)
        }
        Command::History(_) | Command::Account(_) | Command::BeginRelocation { .. } | Command::Preflight(_) => {
            Role::Owner
        }
    }
}

fn role_for_modifier(modifier: &Modifier) -> Role {
    match modifier {
        Modifier::NoRecall | Modifier::Open | Modifier::Path(_) => Role::Reader,
        Modifier::Acquire
        | Modifier::Checked(_)
        | Modifier::Content(_)
        | Modifier::Continue { .. }
        | Modifier::Overdraft
        | Modifier::Publish(_)
        | Modifier::Reserved
        | Modifier::Restore { .. }
        | Modifier::Tmpfile
        | Modifier::Whiteout { .. } => Role::Writer,
        Modifier::Folder(_)
        | Modifier::RelocateCopy(_)
        | Modifier::RelocateFile { .. }
        | Modifier::RelocateCommit(_)
        | Modifier::RelocateDiscard => Role::Owner,
    }
}

fn role_for_op(op: &Op) -> Role {
    match op {
        Op::Upload(_) | Op::Delete(_) => Role::Writer,
        Op::Lock(LockOp::Lock { lock, .. }) => role_for_lock(lock),
        Op::Session(SessionOp::Reserve { .. } | SessionOp::Inodes { .. }) => Role::Writer,
        Op::View(_) | Op::Lock(_) | Op::Session(_) => Role::Reader,
    }
}

fn role_for_lock(lock: &Lock) -> Role {
    if lock.mode == LockMode::Shared { Role::Reader } else { Role::Writer }
}

/// Encrypts a ticket for its session's `Open`.
pub fn seal_ticket(secrets: &ClusterKey, ticket: &Ticket) -> Result<Vec<u8>, SealError> {
    seal_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], ticket)
}

/// Decrypts a ticket from [`seal_ticket`].
pub fn open_ticket(secrets: &ClusterKey, sealed: &[u8]) -> Result<Ticket, SealError> {
    open_blob_of(&secrets.ticket_key(), TICKET_PURPOSE, &[], sealed)
}

/// The row key for the revocation of a credential. `None` means all credentials, and gives a prefix of the user's other
/// keys.
pub fn revocation_key(user: &UserName, credential: Option<&CredentialId>) -> Vec<u8> {
    let key = Key::new(table::REVOKED).bytes(user.as_str().as_bytes()).bytes(&[0]);
    match credential {
        None => key.done(),
        Some(CredentialId::Password) => key.bytes(b"p").done(),
        Some(CredentialId::Device(name)) => key.bytes(b"d").bytes(name.as_bytes()).done(),
    }
}

pub fn user_ended_key(user: &UserName) -> Vec<u8> {
    Key::new(table::USER_ENDED).bytes(user.as_str().as_bytes()).done()
}
