//! Disables and enables users, from machine version 3. Partition 0 only.
//!
//! Disabling revokes the user's sessions and tickets. Credentials, files and memberships stay.

use super::Machine;
use super::accounts::Notice;
use super::kv::Kv;
use super::revocation::Revoked;
use super::rows::{Key, Turn, table};
use super::users::{StoredUser, user_key};
use proto::message::{AccountRefusal, UserName};
use proto::{NamespaceId, Position};
use serde::{Deserialize, Serialize};

/// An administrator's request about users' access.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum StatusRequest {
    /// `seen` is the user's last change. → `Done`, once the change is on disk and the revoked sessions have ended.
    Set { user: UserName, seen: Position, is_disabled: bool },
    /// → `Disabled`.
    Disabled { among: Vec<NamespaceId> },
    /// → `Memberships`.
    Memberships { user: UserName },
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum StatusResponse {
    Done,
    Pending,
    Disabled(Vec<NamespaceId>),
    Memberships(Memberships),
}

pub(crate) type StatusResult = Result<StatusResponse, AccountRefusal>;

/// The other users' shares that a user is a member of.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Memberships {
    /// Paths and owners. A removed or disabled owner is `None`.
    pub listed: Vec<(String, Option<UserName>)>,
    pub unlisted: usize,
}

pub(crate) fn is_disabled(kv: &mut dyn Kv, home: NamespaceId) -> bool {
    kv.get(&disabled_key(home)).is_some()
}

impl Machine {
    pub(super) fn set_disabled(&mut self, turn: &mut Turn, name: &UserName, seen: Position, disables: bool) {
        let Some(mut user) = turn.get::<StoredUser>(&user_key(name)) else { return };
        if user.seen != seen || is_disabled(turn.kv(), user.namespace) == disables {
            return;
        }
        user.seen = turn.at;
        turn.put(&user_key(name), &user);
        if disables {
            turn.put(&disabled_key(user.namespace), &user.seen);
            self.begin_revocation(turn, name, Revoked::Disabled, None);
        } else {
            turn.clear_disabled(user.namespace);
            self.notices.push(Notice::Audit(format!("an administrator enabled the user {name}")));
        }
    }
}

impl Turn<'_> {
    pub fn clear_disabled(&mut self, home: NamespaceId) {
        // Deleting an absent row would change the state hashes of earlier machine versions.
        if is_disabled(self.kv(), home) {
            self.delete(&disabled_key(home));
        }
    }
}

fn disabled_key(home: NamespaceId) -> Vec<u8> {
    Key::new(table::META).bytes(b"disabled").u32(home.0).done()
}
