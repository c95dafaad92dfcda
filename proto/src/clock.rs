//! Wall-clock and monotonic time for clients and servers.
//!
//! Code reads the wall clock through the [`Clock`] in its configuration, so that a simulation can skew it. Durations
//! are measured with `tokio::time::Instant` or [`monotonic_ms`].

use crate::ids::Time;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(feature = "simulation")]
const SIMULATED_BOOT_NANOS: i128 = 1_800_000_000 * 1_000_000_000;

/// Returns nanoseconds since 1970.
type Source = Arc<dyn Fn() -> i128 + Send + Sync>;

/// A wall clock. The default is the system's.
#[derive(Clone, Default)]
pub struct Clock(Option<Source>);

impl Clock {
    /// A clock that reads `source`, which returns nanoseconds since 1970.
    pub fn new(source: impl Fn() -> i128 + Send + Sync + 'static) -> Clock {
        Clock(Some(Arc::new(source)))
    }

    /// Nanoseconds since 1970.
    pub fn nanos(&self) -> i128 {
        match &self.0 {
            Some(source) => source(),
            #[cfg(feature = "simulation")]
            None if crate::virtual_world::is_on() => SIMULATED_BOOT_NANOS + self.steady_nanos(),
            None => SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i128),
        }
    }

    /// [`monotonic_ms`] in nanoseconds: setting the wall clock does not affect it. A custom source supplies only the
    /// fraction of a millisecond.
    pub fn steady_nanos(&self) -> i128 {
        match &self.0 {
            Some(source) => i128::from(monotonic_ms()) * 1_000_000 + source().rem_euclid(1_000_000),
            #[cfg(feature = "simulation")]
            None if crate::virtual_world::is_on() => i128::from(monotonic_ms()) * 1_000_000,
            None => boot_time().as_nanos() as i128,
        }
    }

    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> i64 {
        self.nanos().div_euclid(1_000_000) as i64
    }

    pub fn now(&self) -> Time {
        Time::from_nanos(self.nanos())
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Clock(given)" } else { "Clock(this machine's)" })
    }
}

/// Monotonic milliseconds since an arbitrary start. Includes time spent suspended, so that a laptop does not trust
/// expired leases when it wakes up.
pub fn monotonic_ms() -> u64 {
    #[cfg(feature = "simulation")]
    if let Some(ms) = crate::virtual_world::monotonic_ms() {
        return ms;
    }
    boot_time().as_millis() as u64
}

/// The time since boot, including time spent suspended.
fn boot_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec to write to, and the call does nothing else.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    assert_eq!(failed, 0, "every Linux since 2.6.39 has this clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
