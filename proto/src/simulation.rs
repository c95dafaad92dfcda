//! What a simulation puts in the place of the world (the feature `simulation`,
//! which nothing but tests switches on): a seed for the kernel's random source, virtual
//! time for the machine's clock, and [`Node`]s, machines whose tasks can be
//! paused and killed.
//!
//! Everything holds for one thread, the one that a [`Simulation`] was begun on:
//! others in the same process live in the real world.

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

/// While it lives, this thread is simulated.
pub struct Simulation(PhantomData<*const ()>);

impl Simulation {
    /// Begins one. Its random numbers follow from `seed`.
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

/// What the real code tells a simulation as it happens.
pub enum Observation<'a> {
    /// A machine has executed an admitted request.
    Applied {
        at: Position,
        session: SessionId,
        number: RequestNo,
        /// The number was admitted before, and this executes it once more.
        again: bool,
        /// Its program was answered before ([`Request::local`](crate::message::Request)).
        local: bool,
        /// See [`Request::seen`](crate::message::Request).
        seen: Option<Position>,
        /// The client's own time, which goes with the request for good.
        sent: Time,
        /// The time that counts for the change.
        time: Time,
        op: &'a Op,
        payload: &'a Bytes,
        result: &'a Result<Outcome, Refusal>,
    },
    /// A machine lets an admitted change wait for what others have been delegated. With its session that may end,
    /// and the change comes once more.
    Waits { sent: Time, op: &'a Op },
    /// What a namespace holds and has reserved after a record.
    Room {
        at: Position,
        namespace: NamespaceId,
        quota: Quota,
        used: PerResource<u64>,
        reserved: PerResource<u64>,
        /// Some session may not have heard of the quota.
        is_free: PerResource<bool>,
    },
    /// A machine has taken a record in, skipped or not; its state now has this hash.
    Hash { at: Position, hash: [u8; 32] },
    /// A client has entered a request into its session's order. `time` is the client's own
    /// and goes with the request for good. `is_bound`: it may be applied in one session only; `is_local`: whoever asked is
    /// answered already.
    Entered { time: Time, op: &'a Op, is_bound: bool, is_local: bool },
}

#[doc(hidden)]
pub use Observation as Seen;

type Observer = Box<dyn FnMut(&Observation<'_>)>;

/// Tells `observer` from now on, until the simulation of this thread ends.
pub fn observe(observer: impl FnMut(&Observation<'_>) + 'static) {
    OBSERVER.set(Some(Box::new(observer)));
}

/// Tells the observer, if there is one.
pub fn seen(seen: &Observation<'_>) {
    OBSERVER.with_borrow_mut(|observer| {
        if let Some(observer) = observer {
            observer(seen);
        }
    });
}
