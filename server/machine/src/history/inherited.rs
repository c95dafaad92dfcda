//! The retention that a share without its own inherits from its owner's home, from machine version 9.
//!
//! It is stored apart from the home's, because only an explicit request may shorten it.

use super::State;
use crate::features::Feature;
use crate::limits::limits;
use crate::rows::Transaction;
use proto::NamespaceId;

/// What the shares of the current namespace's owner inherit.
pub fn retention_ms(txn: &mut Transaction) -> Option<u64> {
    if !txn.ctx.has(Feature::InheritedRetention) {
        return None;
    }
    let home = txn.rows.quota_namespace(txn.ctx.namespace);
    if let Some(stored) = txn.rows.get(&State::InheritedRetention.key(home)) {
        return Some(stored);
    }
    // The home's retention predates this version, under which its shares had the default.
    let of_home = txn.within(home, |txn| txn.timeline().retention_ms);
    Some(of_home.unwrap_or(0).max(limits().history_ms))
}

pub fn store(txn: &mut Transaction, home: NamespaceId, retention_ms: u64) {
    txn.rows.put(&State::InheritedRetention.key(home), &retention_ms);
}

/// Before a transfer: makes the share's retention its own, if that of the new owner's `home` would expire history.
pub fn keep_in_transfer(txn: &mut Transaction, share: NamespaceId, home: NamespaceId) {
    let new_ms = txn.within(home, retention_ms);
    txn.within(share, |txn| {
        let old_ms = retention_ms(txn);
        if old_ms > new_ms && txn.timeline().retention_ms.is_none() {
            txn.update_timeline(|timeline| timeline.retention_ms = old_ms);
        }
    });
}
