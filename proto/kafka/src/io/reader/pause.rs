//! The paused state of a consumer. If it loses all brokers it ends, and its owner opens another on demand.

use super::{Offsets, Position, Reader, boundary_offsets};
use proto::log::PauseCommand as Command;
use proto::log::Sink;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::topic_partition_list::Offset;
use std::ops::ControlFlow;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// Polling serves token renewals and errors. It sends no request.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Brokers and NAT routers drop unused connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

impl Reader {
    /// Blocks for the whole pause.
    pub(super) fn pause_if_requested(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> ControlFlow<()> {
        let resumed = match self.commands.iter().flat_map(|commands| commands.try_iter()).last() {
            None => return ControlFlow::Continue(()),
            Some(Command::Resume(resumed)) => Some(resumed),
            Some(Command::Pause) => self.pause(sink, stop),
        };
        let Some(resumed) = resumed else { return ControlFlow::Break(()) };
        // The caller may have given up.
        let _ = resumed.send(());
        ControlFlow::Continue(())
    }

    fn pause(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> Option<oneshot::Sender<()>> {
        self.stripes.close(false);
        self.consumer.stop();
        let paused = Instant::now();
        let resumed = self.wait_for_resume(sink, stop)?;
        // Until then an offset query could wait behind the last fetch, and there is little to skip.
        if paused.elapsed() > self.profile.fetch_wait() {
            let ends = self.ends()?.into_iter();
            self.next = ends
                .map(|(partition, offset)| (partition, Position { offset, last: None, is_verifying: false }))
                .collect();
        }
        self.restart_checks();
        self.assign().ok()?;
        Some(resumed)
    }

    fn wait_for_resume(&mut self, sink: &mut dyn Sink, stop: &watch::Receiver<()>) -> Option<oneshot::Sender<()>> {
        while stop.has_changed().is_ok() && sink.rest().is_continue() && !self.is_outdated() {
            match self.commands.as_ref()?.recv_timeout(POLL_INTERVAL) {
                Ok(Command::Resume(resumed)) => return Some(resumed),
                Ok(Command::Pause) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return None,
            }
            while let Some(event) = self.consumer.poll(Duration::ZERO) {
                if event.is_err_and(|error| error.rdkafka_error_code() == Some(RDKafkaErrorCode::AllBrokersDown)) {
                    return None;
                }
            }
            if self.stall_checked_at.elapsed() >= KEEPALIVE_INTERVAL {
                self.start_stall_check();
            }
        }
        None
    }

    /// `None` if Kafka does not reply, or if a partition has shrunk and so may belong to a new topic.
    fn ends(&self) -> Option<Offsets> {
        if !self.consumer.sockets().is_connected() {
            return None;
        }
        let partitions = Vec::from_iter(self.next.keys().copied());
        let ends = boundary_offsets(&self.cluster, &self.consumer, &self.last_error, &partitions, Offset::End).ok()?;
        let is_intact = self.next.iter().all(|(partition, next)| ends.get(partition) >= Some(&next.offset));
        is_intact.then_some(ends)
    }
}
