//! The first step of a clean stop: applies this server's last records, so that the final checkpoint covers them.
//!
//! Retention may empty the log while the server is off. A server cannot start if Kafka has deleted a record that it
//! has not applied, even its own heartbeat.

use super::{Apply, Shared};
use crate::error::ServerError;
use crate::state::query::Control;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Limits the wait for the last records, so that the server can stop while Kafka is unreachable.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends the last heartbeat and waits until the consumer has applied every record of this server.
pub(super) async fn drain(shared: &Shared, control: &mut mpsc::Receiver<Control>) -> Result<(), ServerError> {
    shared.lock().send_final_heartbeat();
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    while !shared.lock().is_drained() {
        if Instant::now() >= deadline {
            tracing::warn!(
                "Kafka did not return this server's last records; start the server again before retention deletes them"
            );
            break;
        }
        match timeout(POLL_INTERVAL, control.recv()).await {
            Ok(Some(Control::Failed(error))) => tracing::warn!("{error}"),
            Ok(Some(control)) => shared.control(control)?,
            Ok(None) => break,
            Err(_) => {}
        }
    }
    Ok(())
}

impl Apply {
    fn is_drained(&self) -> bool {
        let is_applied = |partition: u32| self.state.own_read.get(&partition).copied() >= self.own.last(partition);
        self.state.failed.is_some() || self.partitions.iter().all(|partition| is_applied(partition.number))
    }
}
