//! Lets `kfs` commands use a mount's sessions instead of logging in themselves.

use kfs_client::Client;
use kfs_engines::remote::relay::Host;
use kfs_routing::Volumes;
use proto::message::Attr;
use proto::{Ino, Name, NamespaceId};
use std::sync::Arc;
use std::time::Duration;

/// How long a barrier waits for the mount's buffered writes to open files.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

pub struct MountHost(pub Arc<Volumes>);

impl Host for MountHost {
    fn home(&self) -> &Client {
        self.0.home()
    }

    fn session(&self, namespace: NamespaceId) -> Option<Client> {
        Some(self.0.get(namespace)?.client().clone())
    }

    fn cached_entry(&self, dir: Ino, name: &Name) -> Option<Attr> {
        let fs = self.0.get(dir.namespace())?;
        fs.cached().cached_entry(dir, name).filter(|_| fs.client().durability().unanswered().is_empty())
    }

    async fn flush(&self, namespace: NamespaceId) -> Option<Client> {
        let fs = self.0.get(namespace)?;
        if let Err(error) = fs.flusher().sync_all(FLUSH_TIMEOUT).await {
            tracing::debug!("{error}");
        }
        // In the mount's own session the barrier follows its changes without recalling its delegations.
        Some(fs.client().clone())
    }
}
