//! The state that all components of a volume share: the client, its keys, the settings and the runtime.
//!
//! A `Context` keeps the session and its journal open, so a task that only waits for a reply must not hold one.

mod config;
mod extents;
mod failures;
mod offline;
mod seal;

pub use config::{DirBounds, FsConfig, MergeFrom, NAMES_BYTES, Owners};
pub use extents::{Extent, ExtentMap, Part};
pub use failures::{FailureCursor, Failures, Losses, lost};

use crate::error::FsError;
use kfs_client::reply::ReplyType;
use kfs_client::{CallError, Client, ContentKeys, Leases, Reply, Submitted, WaitLimit, describe_inode};
use proto::message::View;
use proto::{Ino, inline};
use std::sync::Arc;

/// The connection and settings of one volume.
pub struct Context {
    client: Client,
    config: FsConfig,
    runtime: tokio::runtime::Handle,
    root: Ino,
    losses: Losses,
}

impl Context {
    /// Creates a context whose background tasks run on the current tokio runtime.
    pub fn new(client: Client, mut config: FsConfig, root: Ino) -> Context {
        // Nothing is written to a tree of the past.
        if client.requests().pinned().is_some() {
            config.guard_saves = false;
            config.close_reports = false;
        }
        Context { client, config, runtime: tokio::runtime::Handle::current(), root, losses: Losses::default() }
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The mounted directory.
    pub fn root(&self) -> Ino {
        self.root
    }

    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    /// Logs a loss, and lists it for the status and the next flush.
    pub fn note_loss(&self, what: &str) {
        let namespace = self.client.namespace();
        if self.losses.note(what) {
            let place = if namespace.is_share() { format!("in share {}: ", namespace.0) } else { String::new() };
            tracing::warn!("{place}{what}");
        }
    }

    /// [`Self::note_loss`] for a sentence that starts with a file's path.
    pub fn note_file_loss(&self, ino: Ino, what: &str) {
        self.note_loss(&self.describe_file(ino, what));
    }

    /// A file's path, followed by `what`.
    pub fn describe_file(&self, ino: Ino, what: &str) -> String {
        format!("{} {what}", describe_inode(ino, |ino| self.client.names().path(ino)))
    }

    /// Records that a write or change to `ino` has failed after its call returned. Returns the error for the file's
    /// handles.
    pub fn record_loss(&self, ino: Ino, failure: FsError) -> FsError {
        let reason = match &failure {
            FsError::Lost { reason, .. } => reason.clone(),
            other => other.to_string(),
        };
        self.note_file_loss(ino, &format!("lacks a change that could not be saved: {reason}"));
        self.losses.record(failure)
    }

    pub fn config(&self) -> &FsConfig {
        &self.config
    }

    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.runtime
    }

    /// The keys for all encryption in this volume.
    pub fn keys(&self) -> &ContentKeys {
        self.client.keys()
    }

    pub fn leases(&self) -> &Leases {
        self.client.promises()
    }

    pub fn inline_bytes(&self) -> usize {
        self.config.inline_bytes.min(self.client.content().inline_bytes())
    }

    /// Sends a metadata read and waits for its reply.
    pub async fn view<T: ReplyType>(&self, view: View, timeout: &WaitLimit) -> Result<Reply<T>, FsError> {
        Ok(call(&self.client, view, timeout).await?)
    }

    /// Calls `on_reply` with the reply to a background request, or with `None` after a failure. The foreground request
    /// that needs the data then reports the error.
    ///
    /// The callback runs on the task that receives replies: after the reply to a later change, this reply would be too
    /// old to cache. The wait keeps neither the filesystem nor its journal alive.
    pub fn on_background_reply<T: Send + Sync + 'static>(
        &self,
        owner: &Arc<T>,
        submitted: Submitted,
        on_reply: impl FnOnce(Arc<T>, Option<Reply>) + Send + 'static,
    ) {
        let (owner, timeout) = (Arc::downgrade(owner), WaitLimit::within(self.config.close_timeout));
        inline::start(&self.runtime, async move {
            let reply = timeout.wait(submitted).await.ok().and_then(Result::ok);
            if let Some(owner) = owner.upgrade() {
                on_reply(owner, reply);
            }
        });
    }
}

pub async fn call<T: ReplyType>(client: &Client, view: View, timeout: &WaitLimit) -> Result<Reply<T>, CallError> {
    client.requests().call(view, timeout).await?.typed()
}
