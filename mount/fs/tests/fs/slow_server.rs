//! A server that reads uploads more slowly than Kafka takes them.

use crate::content::{bytes, make};
use kfs_client::WaitLimit;
use kfs_cluster::TestCluster;
use kfs_fs::{CreateHow, Fs};
use proto::log::Topic;
use std::time::Duration;

const MIB: usize = 1 << 20;
const CHUNK_DELAY: Duration = Duration::from_secs(2);

/// Far shorter than the server needs for a file.
fn short_wait() -> WaitLimit {
    WaitLimit::within(Duration::from_secs(10))
}

/// Returns the inode. Every MiB has the same content.
async fn store(fs: &Fs, name: &str, mib: usize) -> u64 {
    let ((ino, handle), content) = (make(fs, name, CreateHow::default()).await, bytes(1, MIB));
    for offset in (0..mib * MIB).step_by(MIB) {
        fs.files().write(handle, offset as u64, &content, &short_wait()).await.expect("writes");
    }
    fs.files().fsync(handle, &short_wait()).await.expect("syncs");
    fs.files().flush(handle, &short_wait()).await.expect("closes");
    fs.files().release(handle).expect("closes");
    ino
}

#[kfs_macros::simulated_test]
async fn a_read_outlasts_its_timeout_while_the_server_advances() {
    let cluster = TestCluster::with_slow_ingest(CHUNK_DELAY).await;
    let (writer, reader) = (cluster.fs().await, cluster.fs().await);
    let ino = store(&writer, "file", 12).await;
    let handle = reader.files().open(ino, false, &short_wait()).await.expect("opens").handle;
    let end = reader.files().read(handle, 12 * MIB as u64 - 1000, 1000, &short_wait()).await.expect("reads");
    assert!(end == bytes(1, MIB)[MIB - 1000..]);
    assert!(cluster.bytes_in(Topic::Requests) < MIB, "the writer has sent chunks again");
}

#[kfs_macros::simulated_test]
async fn uploads_follow_the_pace_of_the_server_and_do_not_time_out() {
    let cluster = TestCluster::with_slow_ingest(CHUNK_DELAY).await;
    let fs = cluster.fs().await;
    let started = tokio::time::Instant::now();
    store(&fs, "first", 24).await;
    tokio::time::sleep(Duration::from_secs(20)).await;
    store(&fs, "second", 4).await;
    // The second file waited until less than 16 MiB were left, so the server has read over 16 chunks.
    assert!(started.elapsed() > 16 * CHUNK_DELAY, "{:?}", started.elapsed());
}
