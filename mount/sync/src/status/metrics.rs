//! A synced folder's status as Prometheus metrics.

use super::{Monitor, Phase};
use kfs_base::metrics::{Endpoint, Scrape, Source};
use kfs_base::mutex::lock;
use kfs_client::metrics::collect_client;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

struct SyncMetrics {
    dir: PathBuf,
    monitor: Arc<Monitor>,
}

pub fn serve(address: SocketAddr, dir: &Path, monitor: Arc<Monitor>) -> std::io::Result<()> {
    Endpoint::bind(address)?.serve(Arc::new(SyncMetrics { dir: dir.to_owned(), monitor }))
}

impl Source for SyncMetrics {
    fn collect(&self, scrape: &Scrape) {
        let report = self.monitor.report();
        let uploading = lock(&self.monitor.live).client.as_ref().map_or(0, |client| client.status().upload_bytes);
        collect_client(scrape, report.state != Phase::Offline, uploading);
        let remaining = report.bytes_total.saturating_sub(report.bytes_done);
        scrape.gauge("kfs_sync_remaining_bytes", "Content that this round has yet to transfer.", remaining as f64);
        scrape.flag("kfs_sync_blocked", "Whether a problem stops the whole folder.", report.problem.is_some());
        scrape.gauge("kfs_sync_questions", "Questions that wait for the user.", report.questions.len() as f64);
        let paths = [
            ("synced", report.files as f64),
            ("pending", report.pending.count as f64),
            ("conflict", report.conflicts.count as f64),
            ("error", report.errors.count as f64),
            ("skipped", report.skipped.count as f64),
            ("held_deletion", report.held_deletions as f64),
        ];
        scrape.gauges("kfs_sync_paths", "state", "Paths by state.", paths);
        scrape.disk(&self.dir);
    }
}
