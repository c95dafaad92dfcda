//! Lets one mount serve several filesystems, such as the home and its shares.

use super::Handles;
use crate::context::call;
use crate::error::FsError;
use crate::{Fs, FsConfig, entry};
use kfs_client::{BufferedWrite, Client, WaitLimit};
use proto::message::{Refusal, View};
use std::sync::Arc;

impl Fs {
    /// The whole namespace of `client`, using this filesystem's content cache and write buffer. Its root keeps its own
    /// inode number. Each `generation`, from 1, has its own handle numbers.
    pub async fn open_beside(&self, client: Client, config: FsConfig, generation: u64) -> Result<Fs, FsError> {
        let timeout = client.patience().bounded(client.timeout());
        let root = entry(call(&client, View::Getattr { ino: client.root() }, &timeout).await?, "getattr")?;
        if let Some(times) = self.client().recorded_times() {
            client.record_times(times);
        }
        let fs = Fs::assemble(client, config, root, Some(self), Handles::of_generation(generation));
        if self.volume().meta().has_bursts() {
            fs.enable_bursts();
        }
        if self.volume().writer().has_close_reports() {
            fs.enable_close_reports();
        }
        if self.guards_saves() {
            fs.guard_saves();
        }
        if self.has_offline_reads() {
            fs.enable_offline_reads();
        }
        Ok(fs)
    }

    pub fn runtime(&self) -> &tokio::runtime::Handle {
        self.volume().context().runtime()
    }

    pub fn is_whole_namespace(&self) -> bool {
        self.inner.root == self.client().root()
    }

    /// Whether no call, handle or unsent change needs this filesystem.
    pub fn is_idle(&self) -> bool {
        Arc::strong_count(&self.inner) == 1 && self.inner.handles.is_empty() && self.unsent().is_empty()
    }

    pub fn take_buffered_writes(&self) -> Vec<BufferedWrite> {
        self.volume().writer().take_buffered()
    }

    /// How far a directory is below the root. `NotFound` beyond `limit`.
    pub async fn depth(&self, dir: u64, limit: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let mut dir = self.ino(dir);
        for depth in 0..=limit {
            if dir == self.inner.root {
                return Ok(depth);
            }
            // The path walk that led here has just loaded these attributes.
            dir = self.volume().meta().last_or_fetch_attr(dir, timeout).await?.parent.unwrap_or(dir);
        }
        Err(FsError::refused(Refusal::NotFound))
    }
}
