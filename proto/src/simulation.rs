//! Hooks for deterministic simulation: seeded randomness, virtual time, and [`Node`]s, simulated hosts whose tasks can
//! be paused and killed. Only tests enable the feature `simulation`.
//!
//! A [`Simulation`] affects only the thread that started it.

use crate::ids::{NamespaceId, Position, RequestNo, SessionId, Time};
use crate::message::{Op, Outcome, PerResource, Quota, Refusal};
use crate::planted::{self, Bug};
use crate::virtual_world;
use bytes::Bytes;
use std::cell::RefCell;
use std::marker::PhantomData;

pub use crate::virtual_world::{Node, is_on, split_mix};

thread_local! {
    static OBSERVER: RefCell<Option<Observer>> = const { RefCell::new(None) };
}

/// A guard that keeps the current thread in simulation mode until it is dropped.
pub struct Simulation(PhantomData<*const ()>);

impl Simulation {
    /// Starts a simulation whose random numbers derive from `seed`.
    pub fn begin(seed: u64) -> Simulation {
        virtual_world::reset(Some(seed));
        Simulation(PhantomData)
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        virtual_world::reset(None);
        OBSERVER.set(None);
        planted::set(None);
    }
}

/// Plants a bug until the simulation of this thread ends.
pub fn plant(bug: Bug) {
    planted::set(Some(bug));
}

/// An event that product code reports to the simulation's checkers.
pub enum Observation<'a> {
    /// A state machine has executed an admitted request.
    Applied {
        at: Position,
        session: SessionId,
        number: RequestNo,
        /// The request is a duplicate that was executed again.
        again: bool,
        /// The change was completed locally ([`Request::local`](crate::message::Request)).
        local: bool,
        /// See [`Request::seen`](crate::message::Request).
        seen: Option<Position>,
        /// The client's timestamp, which stays the same across resends and replays.
        sent: Time,
        /// The timestamp that the state machine gave the change.
        time: Time,
        op: &'a Op,
        payload: &'a Bytes,
        result: &'a Result<Outcome, Refusal>,
    },
    /// A state machine has queued a change behind another session's delegation. If its own session ends first, the
    /// client sends the change again.
    Waits { sent: Time, op: &'a Op },
    /// A namespace's usage and reservations after a record.
    Room {
        at: Position,
        namespace: NamespaceId,
        quota: Quota,
        used: PerResource<u64>,
        reserved: PerResource<u64>,
        /// How far usage and reservations together may exceed the quota.
        overshoot: PerResource<u64>,
        /// The quota may be exceeded, because some session may not know of it yet.
        is_free: PerResource<bool>,
    },
    /// The hash of a state machine's state after it applied or skipped a record.
    Hash { at: Position, hash: [u8; 32] },
    /// A client has queued a request in its session. `time` is the client's timestamp, which never changes. `is_bound`:
    /// the request is valid in one session only. `is_local`: it was completed locally.
    Entered { time: Time, op: &'a Op, is_bound: bool, is_local: bool },
}

type Observer = Box<dyn FnMut(&Observation<'_>)>;

/// Sends all events to `observer` until the simulation of this thread ends.
pub fn observe(observer: impl FnMut(&Observation<'_>) + 'static) {
    OBSERVER.set(Some(Box::new(observer)));
}

/// Reports an event to the observer, if there is one.
pub fn seen(seen: &Observation<'_>) {
    OBSERVER.with_borrow_mut(|observer| {
        if let Some(observer) = observer {
            observer(seen);
        }
    });
}
