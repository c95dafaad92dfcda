//! Owns holds and the progress of history's cleanup, and serves the requests that read or erase history.
//!
//! Each record does a bounded step, and ticks visit namespaces in turn. A mark expires before its rows, so every readable
//! mark is complete. No client can erase protected history.

mod guard;
mod holds;
mod past;
mod policy;
mod purge;
mod requests;
mod thinning;

pub(super) use holds::Holds;
pub(super) use requests::Cleanup;
pub(super) use thinning::largest_history;

use super::features::Feature;
use super::history::{self, Gaps, past_prefix};
use super::rows::{Transaction, prefix_end, table};
use super::sessions::Sessions;
use super::tree;
use proto::NamespaceId;
use std::collections::BTreeMap;

/// Rows that a tick frees before version 3.
const ROWS_PER_TICK: usize = 64;
const ROWS_PER_TICK_LOW_DISK: usize = 1024;

/// The unfinished work on history, and the holds that limit it.
pub struct Retention {
    state: RetentionState,
}

/// The part of [`Retention`] that checkpoints store.
#[derive(Clone)]
pub struct RetentionState {
    /// The namespace at which the round-robin expiry of history continues.
    pub history_cursor: NamespaceId,
    pub cleanups: BTreeMap<NamespaceId, Cleanup>,
    pub holds: Holds,
    pub gaps: Gaps,
    /// The namespace at which the round-robin cleanup continues.
    pub cleanup_cursor: NamespaceId,
}

impl Retention {
    pub fn restore(state: RetentionState) -> Retention {
        Retention { state }
    }

    pub fn state(&self) -> &RetentionState {
        &self.state
    }

    /// Frees the expired history of the next namespace, round-robin.
    pub fn expire_history(&mut self, txn: &mut Transaction, sessions: &Sessions, is_disk_low: bool) {
        self.expire_holds(txn, sessions);
        self.continue_cleanup(txn);
        let Some(namespace) = next_with_history(txn, self.state.history_cursor) else { return };
        txn.ctx.namespace = namespace;
        if txn.ctx.has(Feature::HistoryPolicy) {
            self.state.history_cursor = NamespaceId(namespace.0 + 1);
            if !self.state.cleanups.contains_key(&namespace) {
                self.clean_up(txn);
            }
            return;
        }
        let limit = if is_disk_low { ROWS_PER_TICK_LOW_DISK } else { ROWS_PER_TICK };
        let freed = history::free_history(txn, limit, is_disk_low);
        tree::settle_usage(txn);
        // Stay on a namespace that has more to free.
        let next = if freed < limit { namespace.0 + 1 } else { namespace.0 };
        self.state.history_cursor = NamespaceId(next);
    }

    pub fn has_cleanups(&self) -> bool {
        !self.state.cleanups.is_empty()
    }
}

/// The first namespace from `from` on that has history, or from the beginning.
fn next_with_history(txn: &mut Transaction, from: NamespaceId) -> Option<NamespaceId> {
    first_with_history(txn, from).or_else(|| first_with_history(txn, NamespaceId(0)))
}

fn first_with_history(txn: &mut Transaction, from: NamespaceId) -> Option<NamespaceId> {
    let mut found = None;
    txn.rows.scan(&past_prefix(from), &prefix_end(&[table::PAST]), &mut |key, _| {
        found = key.get(1..).and_then(<[u8]>::first_chunk).map(|bytes| NamespaceId(u32::from_be_bytes(*bytes)));
        false
    });
    found
}
