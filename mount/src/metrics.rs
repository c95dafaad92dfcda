//! The Prometheus metrics that mounts and sync share, and those that a mount's components record.

use crate::client::CallError;
use proto::message::Op;
use proto::metrics::{Counter, Latency, Scrape, Timer};

static REQUESTS: Latency = Latency::new("kfs_client_request_seconds", "kind", "Duration of requests to the server.");
static REPLIES: Counter = Counter::new("kfs_client_replies_total", "result", "Results of requests to the server.");
pub static CALLS: Latency = Latency::new("kfs_mount_call_seconds", "op", "Duration of filesystem calls.");
static ERRORS: Counter = Counter::new("kfs_mount_errors_total", "errno", "Failed filesystem calls.");
pub static CACHE: Counter = Counter::new("kfs_mount_cache_reads_total", "result", "Chunk reads from the memory cache.");

/// The errors that point to a problem with kfs rather than with the caller.
const NAMED_ERRORS: [(i32, &str); 6] = [
    (libc::EIO, "EIO"),
    (libc::ETIMEDOUT, "ETIMEDOUT"),
    (libc::ENOSPC, "ENOSPC"),
    (libc::EDQUOT, "EDQUOT"),
    (libc::EACCES, "EACCES"),
    (libc::ESTALE, "ESTALE"),
];

pub fn time_request(op: &Op) -> Timer {
    REQUESTS.start(match op {
        Op::View(_) => "view",
        Op::Upload(_) | Op::Delete(_) => "change",
        Op::Lock(_) => "lock",
        Op::Session(_) => "session",
    })
}

pub fn count_reply(error: Option<&CallError>) {
    match error {
        None => REPLIES.add("Ok", 1),
        Some(CallError::Refused { refusal, .. }) => REPLIES.add_variant(*refusal),
        Some(_) => REPLIES.add("Failed", 1),
    }
}

pub fn declare_errors() {
    NAMED_ERRORS.iter().for_each(|(_, name)| ERRORS.add(name, 0));
}

pub fn count_error(errno: i32) {
    ERRORS.add(NAMED_ERRORS.iter().find(|(number, _)| *number == errno).map_or("other", |(_, name)| name), 1);
}

pub fn collect_client(scrape: &Scrape, is_online: bool, unsent_bytes: u64) {
    scrape.flag("kfs_client_online", "Whether the server replies.", is_online);
    scrape.gauge("kfs_client_unsent_bytes", "Content that the server has not acknowledged.", unsent_bytes as f64);
}
