//! A server without threads, for simulations: every part is a task of the runtime that it is started in, and belongs to
//! the simulated machine that starts it.
//!
//! It is built of the same parts as [`super::Server`]. A crash of the simulated machine drops its tasks without notice.

use super::{ApplyParts, Halt, Lifecycle, Parts};
use crate::config::ServerConfig;
use crate::error::ServerError;
use proto::log::Log;
use proto::task;
use std::sync::Arc;
use tokio::sync::watch;

/// A server whose parts are tasks.
pub struct Tasks {
    lifecycle: Arc<Lifecycle>,
    halt: watch::Sender<Halt>,
    is_active: watch::Receiver<bool>,
}

impl Tasks {
    /// As [`super::Server::start`], in the current runtime. `config.disk` must be an inline one.
    pub fn start(config: &ServerConfig, log: Arc<dyn Log>) -> Result<Tasks, ServerError> {
        Parts::open(config, &log, tokio::runtime::Handle::current()).map(Tasks::spawn)
    }

    /// Starts a server that forwards downloads to standbys even when it is not busy.
    pub fn start_forwarding(config: &ServerConfig, log: Arc<dyn Log>) -> Result<Tasks, ServerError> {
        let mut parts = Parts::open(config, &log, tokio::runtime::Handle::current())?;
        parts.services.busy_bytes = 0;
        Ok(Tasks::spawn(parts))
    }

    pub(super) fn spawn(parts: Parts) -> Tasks {
        let Parts { data, apply, services, epoch, checkpoints, halt } = parts;
        let (lifecycle, is_active) = (services.lifecycle.clone(), services.is_active.clone());
        task::spawn(checkpoints.write());
        task::spawn(services.serve(epoch));
        task::spawn({
            let (lifecycle, halt) = (lifecycle.clone(), halt.clone());
            async move {
                let ended = ApplyParts::control_loop(apply).await;
                halt.send_replace(Halt::Now);
                drop(data);
                lifecycle.ended(ended);
            }
        });
        Tasks { lifecycle, halt, is_active }
    }

    /// Whether this server is running and active.
    pub fn is_answering(&self) -> bool {
        *self.is_active.borrow() && self.lifecycle.lock().ended.is_none()
    }

    /// Whether this server has replayed the log and knows the active server.
    pub fn is_ready(&self) -> bool {
        let phase = self.lifecycle.lock();
        phase.ready && phase.ended.is_none()
    }

    /// The server's result, once it has ended.
    pub fn ended(&self) -> Option<Result<(), ServerError>> {
        self.lifecycle.lock().ended.clone()
    }

    /// Starts a clean stop with a final checkpoint, and returns without waiting for it.
    pub fn stop(&self) {
        self.halt.send_replace(Halt::Clean);
    }
}
