//! The Prometheus metrics of filesystem calls.

use kfs_base::metrics::{Counter, Latency};

pub static CALLS: Latency = Latency::new("kfs_mount_call_seconds", "op", "Duration of filesystem calls.");
static ERRORS: Counter = Counter::new("kfs_mount_errors_total", "errno", "Failed filesystem calls.");

/// The errors that point to a problem with kfs rather than with the caller.
const NAMED_ERRORS: [(i32, &str); 6] = [
    (libc::EIO, "EIO"),
    (libc::ETIMEDOUT, "ETIMEDOUT"),
    (libc::ENOSPC, "ENOSPC"),
    (libc::EDQUOT, "EDQUOT"),
    (libc::EACCES, "EACCES"),
    (libc::ESTALE, "ESTALE"),
];

pub fn declare_errors() {
    NAMED_ERRORS.iter().for_each(|(_, name)| ERRORS.add(name, 0));
}

pub fn count_error(errno: i32) {
    ERRORS.add(NAMED_ERRORS.iter().find(|(number, _)| *number == errno).map_or("other", |(_, name)| name), 1);
}
