//! The faults of a proxy, which a test can change while connections are open.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

const POLL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Nothing is accepted or forwarded. No byte is lost.
    pub is_stalled: bool,
    /// The pause after each accepted connection. Others wait in the listener's queue, as at a broker.
    pub accept_interval: Duration,
    /// Replaces the link's rate, in bytes a second. Not for [`super::Distance::NONE`].
    pub rate: Option<f64>,
    /// Adds to the round trip. Not for [`super::Distance::NONE`].
    pub delay: Duration,
}

/// Shared by a proxy's threads. Connections are numbered from 0.
#[derive(Default)]
pub(super) struct Control(Mutex<State>);

#[derive(Default)]
struct State {
    faults: Faults,
    accepted: u64,
    dropped_below: u64,
}

impl Control {
    pub fn faults(&self) -> Faults {
        self.state().faults
    }

    pub fn set(&self, faults: Faults) {
        self.state().faults = faults;
    }

    /// Waits out a stall, and returns the new connection's number.
    pub fn admit(&self) -> u64 {
        self.wait_out_stall();
        let mut state = self.state();
        state.accepted += 1;
        state.accepted - 1
    }

    pub fn accepted(&self) -> u64 {
        self.state().accepted
    }

    pub fn drop_connections(&self) {
        let mut state = self.state();
        state.dropped_below = state.accepted;
    }

    /// Waits out a stall, and returns whether the connection still carries bytes.
    pub fn carries(&self, connection: u64) -> bool {
        self.wait_out_stall();
        connection >= self.state().dropped_below
    }

    fn wait_out_stall(&self) {
        while self.faults().is_stalled {
            std::thread::sleep(POLL);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no holder panics")
    }
}
