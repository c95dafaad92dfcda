//! Takes the kernel's next call without sleeping in between: a program that has its answer mostly calls again within some
//! 20 us, and to wake a thread takes longer than that. Guests of KVM wait in the same way (`haltpoll`) before they give a
//! processor back.

use super::standby::{self, Standby};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::time::{Duration, Instant};

/// For how long a thread looks out for the next call.
const LINGER: Duration = Duration::from_micros(30);

pub(super) struct Linger {
    /// The mount's `/dev/fuse`; none where there is one processor, which the program needs.
    device: Option<File>,
    standby: Standby,
}

impl Linger {
    pub fn on(device: File) -> Self {
        let has_others = std::thread::available_parallelism().is_ok_and(|processors| processors.get() > 1);
        Linger { device: has_others.then_some(device), standby: Standby::default() }
    }

    /// Returns when there is a call to be taken, or after [`LINGER`]. Whoever else wants to work goes first, which may take longer.
    /// A spare thread stays here for up to a second, so this must be a callback's last step.
    pub fn for_next_call(&self) {
        let Some(device) = &self.device else { return };
        let begun = Instant::now();
        let at_once = Timespec { tv_sec: 0, tv_nsec: 0 };
        // An error is for whoever reads.
        let has_call = || poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&at_once)) != Ok(0);
        let mut is_ready = has_call();
        self.standby.after_call(is_ready, || std::thread::sleep(standby::INTERVAL));
        while !is_ready && begun.elapsed() <= LINGER {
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
    fn it_ends_whether_or_not_there_is_a_next_call() {
        let (device, mut kernel) = std::io::pipe().expect("a pipe");
        let linger =
            Linger { device: Some(File::from(std::os::fd::OwnedFd::from(device))), standby: Standby::default() };
        let begun = Instant::now();
        linger.for_next_call();
        assert!(begun.elapsed() > LINGER);
        kernel.write_all(b"call").expect("there is room");
        linger.for_next_call();
        drop(kernel);
        linger.for_next_call();
    }
}
