//! Finds out whether the server lets a copy spend reserved quota, which takes machine version 6.
//!
//! The answer holds for one epoch, because a server that is restored from a backup can have an earlier version.

use super::Meta;
use kfs_client::{Reply, Submitted, WaitLimit};
use proto::Epoch;
use proto::clock::monotonic_ms;
use proto::message::Extension;
use proto::mutex::lock;
use std::sync::{Arc, Mutex};

/// The delay before asking servers again that were too old. They may have been upgraded by then.
const UNSUPPORTED_MS: u64 = 60_000;

#[derive(Default)]
pub struct CloneSupport(Mutex<Answer>);

#[derive(Default)]
struct Answer {
    supported_in: Option<Epoch>,
    ask_from_ms: u64,
}

impl CloneSupport {
    fn record(&self, reply: Option<Reply>) {
        match reply {
            Some(reply) => lock(&self.0).supported_in = Some(reply.at.epoch),
            None => lock(&self.0).ask_from_ms = monotonic_ms() + UNSUPPORTED_MS,
        }
    }
}

impl Meta {
    /// Whether the server is known to support [`Extension::Reserved`].
    pub fn has_reserved_clones(&self) -> bool {
        let epoch = self.context.client().known().seen.map(|seen| seen.epoch);
        epoch.is_some() && epoch == lock(&self.clones.0).supported_in
    }

    /// [`Self::has_reserved_clones`], but asks the server if that is unknown.
    pub async fn ask_about_reserved_clones(&self, timeout: &WaitLimit) -> bool {
        if !self.has_reserved_clones() && monotonic_ms() >= lock(&self.clones.0).ask_from_ms {
            let client = self.context.client();
            let probe = self.probe_reserved_clones();
            client.somebody_waits();
            if let Ok(reply) = client.wait(probe, timeout).await {
                self.clones.record(reply.ok());
            }
        }
        self.has_reserved_clones()
    }

    /// Asks in the background, so that even the first copy can complete during an outage.
    pub fn prefetch_clone_support(self: &Arc<Self>) {
        self.context.on_background_reply(self, self.probe_reserved_clones(), |meta, reply| meta.clones.record(reply));
    }

    fn probe_reserved_clones(&self) -> Submitted {
        self.context.client().submit_modified(Extension::CARRIER, Extension::Reserved)
    }
}
