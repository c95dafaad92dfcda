//! A server whose disk fills up while writes are in flight.

use crate::quota::{close, make, write};
use kfs_cluster::{TestCluster, all_names, wait_limit};
use kfs_fs::ROOT;
use proto::log::Topic;
use server::storage::disk::{Databases, Disk, Files, Space};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Default)]
struct FillingDisk {
    is_full: AtomicBool,
}

impl Databases for FillingDisk {
    fn exists(&self, path: &Path) -> bool {
        Files.exists(path)
    }

    fn open(&self, path: &Path, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        Files.open(path, cache_bytes)
    }

    fn space(&self, dir: &Path) -> Option<Space> {
        let mut space = Files.space(dir)?;
        space.free_bytes = if self.is_full.load(Ordering::SeqCst) { 0 } else { space.total_bytes };
        Some(space)
    }
}

#[kfs_macros::simulated_test]
async fn a_writer_with_more_unstored_content_than_it_retains_gets_enospc_and_can_delete() {
    let disk = Arc::new(FillingDisk::default());
    let cluster = TestCluster::on_disk(Disk { databases: disk.clone(), ..Disk::default() }).await;
    let (fs, held) = cluster.fs_held_with_journal(Topic::Chunks, 1 << 20).await;
    let (_, handle) = make(&fs, "large", false).await;
    let mut content = vec![0; 4 << 20];
    blake3::Hasher::new().finalize_xof().fill(&mut content);
    held.send_replace(true);
    assert_eq!(write(&fs, handle, 0, &content).await.0, content.len());
    disk.is_full.store(true, Ordering::SeqCst);
    held.send_replace(false);

    let steps = async {
        let error = loop {
            fs.files().fsync(handle, &wait_limit()).await.expect("accepted writes are kept");
            if let (_, Some(error)) = write(&fs, handle, content.len() as u64, b"more").await {
                break error;
            }
        };
        assert_eq!(error.errno(), libc::ENOSPC);
        assert!(
            fs.files().read(handle, 3 << 20, 100, &wait_limit()).await.expect("reads") == content[3 << 20..][..100]
        );
        close(&fs, handle).await;
        fs.names().unlink(ROOT, b"large", &wait_limit()).await.expect("deletes");
        assert!(!all_names(&cluster.fs().await, ROOT).await.contains(&b"large".to_vec()));
    };
    tokio::time::timeout(Duration::from_secs(60), steps).await.expect("nothing waits for space");
}
