//! Ends the sessions and voids the tickets of revoked credentials.
//!
//! Partition 0 decides. Shares put a user's sessions in any partition, so the active server delivers the decision to
//! all of them. Partition 0 keeps it pending until none has a revoked session.

use super::{Accounts, shares};
use crate::clients::Clients;
use crate::device_actions;
use crate::features::Feature;
use crate::kv::Kv;
use crate::notice::Notice;
use crate::rows::{Rows, Transaction, decode, table};
use crate::sessions::{Sessions, revocation_key};
use proto::login::CredentialId;
use proto::message::UserName;
use proto::{NamespaceId, Position, SessionId};
use serde::{Deserialize, Serialize};

/// The revocation of a credential. It affects the logins that read the user's row before `decision`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Revocation {
    pub user: UserName,
    pub revoked: Revoked,
    pub decision: Position,
    /// The requesting session, which stays open as if it had logged in after the decision.
    pub except: Option<SessionId>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Revoked {
    Password,
    Device(String),
    /// An administrator reset the password.
    AllCredentials,
    /// An administrator removed the user.
    User {
        home: NamespaceId,
    },
    /// An administrator disabled the user.
    Disabled,
}

impl Accounts {
    /// The revocations that are not yet in force in every partition, oldest first.
    pub fn pending_revocations(&self) -> &[Revocation] {
        &self.state.revocations
    }

    pub fn is_revoking(&self, user: &UserName) -> bool {
        self.state.revocations.iter().any(|revocation| revocation.user == *user)
    }

    pub(super) fn begin_revocation(
        &mut self,
        txn: &mut Transaction,
        user: &UserName,
        revoked: Revoked,
        except: Option<SessionId>,
    ) {
        let action = match revoked {
            Revoked::AllCredentials => Some("reset the password and revoked the devices of"),
            Revoked::User { .. } => Some("removed the user"),
            Revoked::Disabled => Some("disabled the user"),
            Revoked::Password | Revoked::Device(_) => None,
        };
        txn.results.notices.extend(action.map(|action| Notice::Audit(format!("an administrator {action} {user}"))));
        if txn.ctx.has(Feature::Accounts) {
            self.state.revocations.push(Revocation { user: user.clone(), revoked, decision: txn.ctx.at, except });
        }
    }

    pub fn finish_revocation(&mut self, decision: Position) {
        self.state.revocations.retain(|other| other.decision != decision);
    }
}

impl Revocation {
    /// Whether the partition with these rows has applied this revocation.
    pub fn is_applied(&self, kv: &mut dyn Kv) -> bool {
        kv.get(&self.key()).is_some_and(|row| decode::<Position>(&row) >= self.decision)
    }

    /// The revoked credential, or `None` for all of them.
    fn credential(&self) -> Option<CredentialId> {
        match &self.revoked {
            Revoked::Password => Some(CredentialId::Password),
            Revoked::Device(name) => Some(CredentialId::Device(name.clone())),
            Revoked::AllCredentials | Revoked::User { .. } | Revoked::Disabled => None,
        }
    }

    fn key(&self) -> Vec<u8> {
        revocation_key(&self.user, self.credential().as_ref())
    }
}

pub fn revoked_sessions(sessions: &Sessions, revocation: &Revocation) -> Vec<SessionId> {
    let revoked = revocation.credential();
    let sessions = sessions.live().iter().filter(|(id, session)| {
        session.user == revocation.user
            && session.user_seen < revocation.decision
            && sessions.credential_of(**id).zip(revoked.as_ref()).is_none_or(|(used, revoked)| used == revoked)
    });
    sessions.map(|(id, _)| *id).collect()
}

pub fn apply_revocation(txn: &mut Transaction, clients: &mut Clients, revocation: &Revocation) {
    if revocation.is_applied(txn.rows.kv()) {
        return;
    }
    txn.rows.put(&revocation.key(), &revocation.decision);
    if let Some(id) = revocation.except {
        clients.sessions.set_user_seen(id, revocation.decision);
    }
    if let Revoked::User { home } = revocation.revoked {
        shares::remove_from_shares(txn, clients, home);
        device_actions::forget_user(txn, home);
    }
    for id in revoked_sessions(&clients.sessions, revocation) {
        clients.evict(txn, id);
    }
}

/// Deletes all stored revocations. A new epoch voids all tickets, and partition 0 may have lost decisions that would
/// now lock a user out.
pub(super) fn forget_revocations(rows: &mut Rows) {
    for (key, _) in rows.list::<Position>(&[table::REVOKED], usize::MAX) {
        rows.delete(&key);
    }
}
