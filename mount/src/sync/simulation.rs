//! Runs whole synced folders against the real server, on one thread and in virtual time.

use super::host::SimulatedHost;
use std::cell::RefCell;
use std::rc::Rc;

thread_local! {
    static HOST: RefCell<Option<Rc<dyn SimulatedHost>>> = const { RefCell::new(None) };
}

pub fn current_host() -> Option<Rc<dyn SimulatedHost>> {
    HOST.with_borrow(Clone::clone)
}
