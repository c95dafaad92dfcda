//! The time at which the core must be polled next.
//!
//! Between polls that time only moves earlier, so one component cannot cancel another's deadline.

pub(super) struct Alarm {
    due_ms: u64,
}

impl Alarm {
    pub fn new(due_ms: u64) -> Alarm {
        Alarm { due_ms }
    }

    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    pub fn wake_at(&mut self, due_ms: u64) {
        self.due_ms = self.due_ms.min(due_ms);
    }
}
