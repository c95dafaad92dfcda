//! The faults of Kafka's partitions that this process has seen.

pub use super::diagnosis::{Cause, Fault, outage, summarize};

use super::View;
use crate::settings::KafkaSettings;

/// The faults that this process has seen in the last 30 s, the most severe first. Does not block.
///
/// A process looks for faults only while one of its clients is in trouble, unless it has called [`watch`].
pub fn current() -> Vec<Fault> {
    View::all().iter().flat_map(|view| view.faults()).collect()
}

/// Keeps [`current`] up to date while a log with these settings is open. That takes one more connection.
pub fn watch(settings: &KafkaSettings) {
    View::of(settings).monitor.probe_always();
}
