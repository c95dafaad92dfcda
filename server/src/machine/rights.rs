//! What each session may do: the scope of its ticket, and the role that each request needs.
//!
//! A session keeps one role. Changing a member's role ends the member's sessions.

use super::Machine;
use super::command::{Asked, Command, Modifier};
use super::features::Feature;
use super::rows::Turn;
use super::session::TICKET_PURPOSE;
use proto::keys::ClusterKey;
use proto::login::CredentialId;
use proto::message::{HistoryRequest, Lock, LockMode, LockOp, Op, Promise, Role, SessionOp, Ticket};
use proto::seal::{SealError, open_blob_of, seal_blob_of};
use proto::{NamespaceId, SessionId};
use serde::{Deserialize, Serialize};

/// Leases in one notification, so that it fits into a record.
const INVALIDATED_AT_ONCE: usize = 4096;

/// The fields that machine version 2 adds to a ticket. Version 1 ignores them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Scope {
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
}

impl Machine {
    /// The rights that a ticket gives now, or `None` if they were revoked.
    pub(super) fn admit(&self, turn: &mut Turn, ticket: &Ticket, encrypted: &[u8]) -> Option<Access> {
        if !turn.ctx.has(Feature::Accounts) {
            return Some(Access { scope: Scope::default(), quota_namespace: ticket.namespace, is_outdated: false });
        }
        let scope: Scope = open_blob_of(&self.secrets.ticket_key(), TICKET_PURPOSE, &[], encrypted).ok()?;
        let is_member = match (turn.rows.share(ticket.namespace), scope.member) {
            (Some(share), Some((home, role))) => share.role_of(&ticket.user, home) == Some(role),
            (share, member) => share.is_none() && member.is_none(),
        };
        let is_valid = is_member && !turn.is_revoked(&ticket.user, scope.credential.as_ref(), ticket.user_seen);
        is_valid.then(|| Access {
            scope,
            quota_namespace: turn.rows.quota_namespace(ticket.namespace),
            is_outdated: false,
        })
    }

    pub(super) fn is_permitted(&self, id: SessionId, asked: &Asked) -> bool {
        let role = self.clients.sessions.state.access.get(&id).map_or(Role::Owner, Access::role);
        role_for_command(&asked.command) <= role && asked.then.iter().all(|later| role_for_op(&later.op) <= role)
    }

    pub(super) fn credential_of(&self, id: SessionId) -> Option<&CredentialId> {
        self.clients.sessions.state.access.get(&id)?.scope.credential.as_ref()
    }

    /// Ends a session within one lease. The invalidations make its client notice at once.
    pub(super) fn evict(&mut self, turn: &mut Turn, id: SessionId) {
        self.revoke_all(turn, id);
        self.end_when_given_back(turn, id);
    }

    pub(super) fn drop_access(&mut self, id: SessionId) -> Option<Access> {
        self.clients.sessions.state.access.remove(&id)
    }

    fn revoke_all(&mut self, turn: &mut Turn, id: SessionId) {
        let Some(session) = self.clients.sessions.state.live.get(&id) else { return };
        let leases: Vec<Promise> = session.promises.keys().copied().collect();
        for part in leases.chunks(INVALIDATED_AT_ONCE) {
            self.revoke(turn, id, part.to_vec(), part.iter().copied().collect());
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
    pub fn role(&self) -> Role {
        self.scope.member.map_or(Role::Owner, |(_, role)| role)
    }
}

fn role_for_command(command: &Command) -> Role {
    match command {
        Command::Op(op, modifier) => role_for_op(op).max(modifier.as_ref().map_or(Role::Reader, role_for_modifier)),
        Command::Past { .. }
        | Command::Barrier
        | Command::Feed(_)
        | Command::History(
            HistoryRequest::Resolve(_)
            | HistoryRequest::Versions { .. }
            | HistoryRequest::Deleted { .. }
            | HistoryRequest::Former { .. }
            | HistoryRequest::Snapshots
            | HistoryRequest::Usage,
        ) => Role::Reader,
        Command::History(HistoryRequest::Hold { .. }) | Command::Burst(_) => Role::Writer,
        Command::Reclaim(files) => {
            files.iter().flat_map(|(_, locks)| locks).map(role_for_lock).max().unwrap_or(Role::Reader)
        }
        Command::History(_) | Command::Account(_) | Command::BeginRelocation { .. } => Role::Owner,
    }
}

fn role_for_modifier(modifier: &Modifier) -> Role {
    match modifier {
        Modifier::NoRecall => Role::Reader,
        Modifier::Acquire
        | Modifier::Checked(_)
        | Modifier::Content(_)
        | Modifier::Tmpfile
        | Modifier::Whiteout { .. } => Role::Writer,
        Modifier::RelocateCopy(_) | Modifier::RelocateCommit(_) | Modifier::RelocateDiscard => Role::Owner,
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
