//! Pauses a consumer without closing its connections, so that resuming takes one round trip.

use std::sync::mpsc;
use tokio::sync::oneshot;

/// Controls the consumer that [`Consumer::pause_handle`](super::Consumer::pause_handle) was called on.
pub struct PauseHandle(mpsc::SyncSender<PauseCommand>);

pub enum PauseCommand {
    Pause,
    Resume(oneshot::Sender<()>),
}

impl PauseHandle {
    pub fn new() -> (PauseHandle, mpsc::Receiver<PauseCommand>) {
        // One pause and one resume.
        let (sender, commands) = mpsc::sync_channel(2);
        (PauseHandle(sender), commands)
    }

    /// Stops fetching. A paused consumer may skip records, and ends if it loses its broker.
    pub fn pause(&self) {
        // A consumer that has ended needs no pause.
        let _ = self.0.try_send(PauseCommand::Pause);
    }

    /// After `true`, the consumer delivers every record that is appended from now on. After `false` it must be
    /// replaced.
    pub async fn resume(&self) -> bool {
        let (done, resumed) = oneshot::channel();
        self.0.try_send(PauseCommand::Resume(done)).is_ok() && resumed.await.is_ok()
    }
}
