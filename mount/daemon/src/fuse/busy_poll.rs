//! Busy-polls briefly for the next FUSE call, like KVM's `haltpoll`. A program usually makes its next call within about
//! 20 µs of a reply, and waking a sleeping thread takes longer than that.

use super::standby::{self, Standby};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::time::{Duration, Instant};

/// How long a thread polls for the next call.
const POLL_DURATION: Duration = Duration::from_micros(30);

pub(super) struct BusyPoll {
    /// The mount's `/dev/fuse`. `None` on a single CPU, where polling would delay the calling program.
    device: Option<File>,
    standby: Standby,
}

impl BusyPoll {
    pub fn on(device: File) -> Self {
        let has_several_cpus = std::thread::available_parallelism().is_ok_and(|processors| processors.get() > 1);
        BusyPoll { device: has_several_cpus.then_some(device), standby: Standby::default() }
    }

    /// Returns when a call is ready, or after [`POLL_DURATION`]. It yields to other threads, so it can take longer. A
    /// spare thread stays here for up to a second, so this must be a callback's last step.
    pub fn wait_for_call(&self) {
        let Some(device) = &self.device else { return };
        let started_at = Instant::now();
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        // An error counts as ready, so that the next read reports it.
        let has_call = || poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&at_once)) != Ok(0);
        let mut is_ready = has_call();
        self.standby.after_call(is_ready, || std::thread::sleep(standby::INTERVAL));
        while !is_ready && started_at.elapsed() <= POLL_DURATION {
            rustix::thread::sched_yield();
            is_ready = has_call();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn polling_ends_with_or_without_a_next_call() {
        let (device, mut kernel) = std::io::pipe().expect("a pipe");
        let busy_poll =
            BusyPoll { device: Some(File::from(std::os::fd::OwnedFd::from(device))), standby: Standby::default() };
        let started_at = Instant::now();
        busy_poll.wait_for_call();
        assert!(started_at.elapsed() > POLL_DURATION);
        kernel.write_all(b"call").expect("there is room");
        busy_poll.wait_for_call();
        drop(kernel);
        busy_poll.wait_for_call();
    }
}
