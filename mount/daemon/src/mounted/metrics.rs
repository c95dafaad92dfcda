//! The current values in a mount's Prometheus metrics.

use super::Control;
use crate::metrics::declare_errors;
use kfs_base::metrics::{Endpoint, Scrape, Source};
use kfs_client::metrics::collect_client;
use kfs_fs::disk_cache::DiskCache;
use kfs_routing::Volumes;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};

/// The source of a mount's metrics. It is empty until the mount has logged in.
#[derive(Default)]
pub struct MountMetrics(OnceLock<Weak<Volumes>>);

impl MountMetrics {
    pub fn serve(address: SocketAddr) -> std::io::Result<Arc<MountMetrics>> {
        let metrics = Arc::new(MountMetrics::default());
        Endpoint::bind(address)?.serve(metrics.clone())?;
        declare_errors();
        Ok(metrics)
    }

    /// [`Self::serve`] once a replaced mount has released the address.
    pub fn serve_when_free(address: SocketAddr) -> Arc<MountMetrics> {
        let metrics = Arc::new(MountMetrics::default());
        let source = metrics.clone();
        tokio::spawn(async move {
            while Endpoint::bind(address).and_then(|endpoint| endpoint.serve(source.clone())).is_err() {
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            }
            declare_errors();
        });
        metrics
    }

    pub fn attach(&self, volumes: &Arc<Volumes>) {
        self.0.get_or_init(|| Arc::downgrade(volumes));
    }
}

impl Source for MountMetrics {
    fn collect(&self, scrape: &Scrape) {
        let Some(volumes) = self.0.get().and_then(Weak::upgrade) else { return collect_client(scrape, false, 0) };
        let (client, pending) = (volumes.root().client(), Control::pending(&volumes));
        let status = client.status();
        collect_client(scrape, status.online && !client.health().is_login_refused(), pending.bytes);
        scrape.gauge("kfs_mount_pending_requests", "Requests without a reply.", pending.changes as f64);
        if let Some(journal) = status.journal {
            scrape.gauge("kfs_mount_journal_bytes", "Size of the journal.", journal.bytes as f64);
            scrape.disk(journal.path.parent().unwrap_or(&journal.path));
        }
        if let Some(cache) = volumes.root().config().tier.as_deref().map(DiskCache::status) {
            scrape.counter("kfs_mount_disk_cache_hits_total", "Chunks found in the disk cache.", cache.hits);
            scrape.counter("kfs_mount_disk_cache_misses_total", "Chunks not found in the disk cache.", cache.misses);
        }
    }
}
