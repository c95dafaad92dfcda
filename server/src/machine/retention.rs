//! Owns holds and the progress of history's cleanup, and serves the requests that read or erase history.
//!
//! Each record does a bounded step, and ticks visit namespaces in turn. A mark expires before its rows, so every readable
//! mark is complete. No client can erase protected history.

use super::history::{Cleanup, Gaps, Holds};
use proto::NamespaceId;
use std::collections::BTreeMap;

/// The unfinished work on history, and the holds that limit it.
pub struct Retention {
    pub state: RetentionState,
}

/// The part of [`Retention`] that checkpoints store.
#[derive(Clone)]
pub struct RetentionState {
    /// Whose history is looked at next.
    pub history_turn: NamespaceId,
    pub cleanups: BTreeMap<NamespaceId, Cleanup>,
    pub holds: Holds,
    pub gaps: Gaps,
    /// Cleanups take turns, from this namespace on.
    pub cleanup_turn: NamespaceId,
}

impl Retention {
    pub fn restore(state: RetentionState) -> Retention {
        Retention { state }
    }

    pub fn state(&self) -> &RetentionState {
        &self.state
    }
}
