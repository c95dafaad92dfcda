//! Records where each member's history starts, and suspends all members after a restore.
//!
//! A suspension needs no check in the state machine. The restore's epoch voids all tickets, and servers issue none to a
//! suspended member.

use super::shares::audit;
use crate::features::Feature;
use crate::history;
use crate::kv::Kv;
use crate::notice::Caller;
use crate::rows::shares::{Membership, ShareLimit, key, kind, membership_key};
use crate::rows::{ShareRow, Transaction, decode};
use proto::NamespaceId;
use proto::message::{ShareInfo, UserName};

/// Adds what a [`ShareRow`] does not hold.
pub fn add_limit_and_suspensions(kv: &mut dyn Kv, info: &mut ShareInfo) {
    info.limit_bytes = kv.get(&key(kind::LIMIT, info.namespace).done()).map(|row| decode::<ShareLimit>(&row).bytes);
    for member in &info.members {
        let row = kv.get(&membership_key(info.namespace, member.user.home));
        if row.is_some_and(|row| decode::<Membership>(&row).is_suspended) {
            info.suspended.push(member.user.name.clone());
        }
    }
}

/// A restored state may lack any member's removal.
pub fn suspend_members(txn: &mut Transaction) {
    for namespace in ShareRow::all(txn.rows.kv(), NamespaceId(0), usize::MAX) {
        for member in txn.rows.share(namespace).into_iter().flat_map(|share| share.members) {
            let membership = Membership { is_suspended: true, ..txn.rows.membership(namespace, member.user.home) };
            txn.rows.put(&membership_key(namespace, member.user.home), &membership);
        }
    }
}

pub(super) fn confirm(txn: &mut Transaction, owner: &Caller, share: &ShareRow, users: &[UserName]) {
    for user in share.members.iter().map(|member| &member.user).filter(|user| users.contains(&user.name)) {
        lift_suspension(txn, share.namespace, user.home);
        audit(&mut txn.results, owner, &format!("confirmed {} as a member of", user.name), share);
    }
}

pub(super) fn lift_suspension(txn: &mut Transaction, share: NamespaceId, home: NamespaceId) {
    let membership = txn.rows.membership(share, home);
    if membership.is_suspended {
        txn.rows.put(&membership_key(share, home), &Membership { is_suspended: false, ..membership });
    }
}

pub(super) fn begin(txn: &mut Transaction, share: NamespaceId, home: NamespaceId) {
    if txn.ctx.has(Feature::MembershipStarts) {
        let current = std::mem::replace(&mut txn.ctx.namespace, share);
        let first_mark = history::start_for_member(txn);
        let membership = Membership { first_mark, feed_number: history::last_change_number(txn), is_suspended: false };
        txn.rows.put(&membership_key(share, home), &membership);
        txn.ctx.namespace = current;
    }
}

pub(super) fn end(txn: &mut Transaction, share: NamespaceId, home: NamespaceId) {
    txn.rows.delete_if_present(&membership_key(share, home));
}
