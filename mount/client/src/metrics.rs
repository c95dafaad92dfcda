//! The Prometheus metrics that mounts and sync share.

use crate::CallError;
use kfs_base::metrics::{Counter, Latency, Scrape, Timer};
use proto::message::Op;

static REQUESTS: Latency = Latency::new("kfs_client_request_seconds", "kind", "Duration of requests to the server.");
static REPLIES: Counter = Counter::new("kfs_client_replies_total", "result", "Results of requests to the server.");

pub(crate) fn time_request(op: &Op) -> Timer {
    REQUESTS.start(match op {
        Op::View(_) => "view",
        Op::Upload(_) | Op::Delete(_) => "change",
        Op::Lock(_) => "lock",
        Op::Session(_) => "session",
    })
}

pub(crate) fn count_reply(error: Option<&CallError>) {
    match error {
        None => REPLIES.add("Ok", 1),
        Some(CallError::Refused { refusal, .. }) => REPLIES.add_variant(*refusal),
        Some(_) => REPLIES.add("Failed", 1),
    }
}

pub fn collect_client(scrape: &Scrape, is_online: bool, unsent_bytes: u64) {
    kfs_kafka::metrics::collect(scrape);
    scrape.flag("kfs_client_online", "Whether the server replies.", is_online);
    scrape.gauge("kfs_client_unsent_bytes", "Content that the server has not acknowledged.", unsent_bytes as f64);
}
