//! Owns the requests that wait for a lock, a recall, a flush or the change feed, and the bursts that postpone recalls.
//!
//! A queued request gets the reply `Waiting` at once. Its result is a notification, which is held like any reply and
//! repeated until the client confirms it. The queue is bounded, and executes nothing: `apply` asks it what is free.

use super::feed::Watchers;
use super::park::Parked;
use super::rows::Shared;
use super::waiting::{Waiting, Waits};
use proto::{RequestNo, SessionId};
use std::collections::BTreeMap;

/// The requests that wait for a lock, a recall or the change feed.
#[derive(Default)]
pub struct Queue {
    pub state: QueueState,
    pub waits: Waits,
    /// Something that requests may wait for has been given back in this turn.
    pub is_freed: bool,
}

/// The part of [`Queue`] that checkpoints store.
#[derive(Clone, Default)]
pub struct QueueState {
    /// Requests that wait, by session and number.
    pub parked: BTreeMap<(SessionId, RequestNo), Parked>,
    /// Those of them that wait for what others are delegated, in the order of their coming.
    pub waiting: BTreeMap<u64, Shared<Waiting>>,
    pub next_waiting: u64,
    /// Requests that have waited are free to go on, and more than one turn executes.
    pub more_are_free: bool,
    pub watchers: Watchers,
}

impl Queue {
    pub fn restore(state: QueueState) -> Queue {
        Queue { state, ..Queue::default() }
    }

    pub fn state(&self) -> &QueueState {
        &self.state
    }
}
