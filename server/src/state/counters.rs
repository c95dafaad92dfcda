//! The metrics that the server's parts update. The module `metrics` serves them.

use kfs_base::metrics::{Counter, Latency};
use proto::message::ExpiryReason;

pub static WORK: Latency = Latency::new("kfs_server_work_seconds", "kind", "Duration of the server's work items.");
pub static REPLIES: Counter = Counter::new("kfs_server_replies_total", "result", "Replies to client requests.");
pub static EARLY_EXPIRY: Counter = Counter::new(
    "kfs_server_history_expired_early_total",
    "reason",
    "Versions that expired before their retention time.",
);
pub static FORWARDED: Counter =
    Counter::new("kfs_server_forwarded_chunks_total", "result", "Downloads that were forwarded to standbys.");
pub static TRAFFIC: Counter =
    Counter::new("kfs_server_traffic_bytes_total", "direction", "Bytes that clients sent up or got down.");

pub fn expiry_label(reason: ExpiryReason) -> &'static str {
    if reason == ExpiryReason::LowDisk { "low_disk" } else { "limit" }
}
