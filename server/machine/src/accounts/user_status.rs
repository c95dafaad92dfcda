//! Disables and enables users, from machine version 3. Partition 0 only.
//!
//! Disabling revokes the user's sessions and tickets. Credentials, files and memberships stay.

use super::Accounts;
use super::revocation::Revoked;
use crate::kv::Kv;
use crate::notice::Notice;
use crate::rows::{Key, Rows, StoredUser, Transaction, table, user_key};
use proto::message::{AccountRefusal, UserName};
use proto::{NamespaceId, Position};
use serde::{Deserialize, Serialize};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum StatusResponse {
    Done,
    Pending,
    Disabled(Vec<NamespaceId>),
    Memberships(Memberships),
}

pub type StatusResult = Result<StatusResponse, AccountRefusal>;

/// The other users' shares that a user is a member of.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Memberships {
    /// Paths and owners. A removed or disabled owner is `None`.
    pub listed: Vec<(String, Option<UserName>)>,
    pub unlisted: usize,
}

impl Accounts {
    pub fn set_disabled(&mut self, txn: &mut Transaction, name: &UserName, seen: Position, disables: bool) {
        let Some(mut user) = txn.rows.get::<StoredUser>(&user_key(name)) else { return };
        if user.seen != seen || is_disabled(txn.rows.kv(), user.namespace) == disables {
            return;
        }
        user.seen = txn.ctx.at;
        txn.rows.put(&user_key(name), &user);
        if disables {
            txn.rows.put(&disabled_key(user.namespace), &user.seen);
            self.begin_revocation(txn, name, Revoked::Disabled, None);
        } else {
            clear_disabled(&mut txn.rows, user.namespace);
            txn.results.notices.push(Notice::Audit(format!("an administrator enabled the user {name}")));
        }
    }
}

pub(super) fn clear_disabled(rows: &mut Rows, home: NamespaceId) {
    // Deleting an absent row would change the state hashes of earlier machine versions.
    if is_disabled(rows.kv(), home) {
        rows.delete(&disabled_key(home));
    }
}

pub fn is_disabled(kv: &mut dyn Kv, home: NamespaceId) -> bool {
    kv.get(&disabled_key(home)).is_some()
}

fn disabled_key(home: NamespaceId) -> Vec<u8> {
    Key::new(table::META).bytes(b"disabled").u32(home.0).done()
}
