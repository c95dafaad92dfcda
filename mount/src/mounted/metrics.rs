//! The current values in a mount's Prometheus metrics.

use super::Control;
use crate::metrics::{collect_client, declare_errors};
use crate::shares::Volumes;
use crate::tier::Tier;
use proto::metrics::{Endpoint, Scrape, Source};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

struct MountMetrics(Weak<Volumes>);

pub fn serve(address: SocketAddr, volumes: &Arc<Volumes>) -> std::io::Result<()> {
    Endpoint::bind(address)?.serve(Arc::new(MountMetrics(Arc::downgrade(volumes))))?;
    declare_errors();
    Ok(())
}

impl Source for MountMetrics {
    fn collect(&self, scrape: &Scrape) {
        let Some(volumes) = self.0.upgrade() else { return };
        let (client, pending) = (volumes.root().client(), Control::pending(&volumes));
        let status = client.status();
        collect_client(scrape, status.online && !client.is_login_refused(), pending.bytes);
        scrape.gauge("kfs_mount_pending_requests", "Requests without a reply.", pending.changes as f64);
        if let Some(journal) = status.journal {
            scrape.gauge("kfs_mount_journal_bytes", "Size of the journal.", journal.bytes as f64);
            scrape.disk(journal.path.parent().unwrap_or(&journal.path));
        }
        if let Some(cache) = volumes.root().tier().map(Tier::status) {
            scrape.counter("kfs_mount_disk_cache_hits_total", "Chunks found in the disk cache.", cache.hits);
            scrape.counter("kfs_mount_disk_cache_misses_total", "Chunks not found in the disk cache.", cache.misses);
        }
    }
}
