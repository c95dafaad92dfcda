//! Reads of a file whose extent map takes several replies.

use super::{make, write_all};
use kfs_client::WaitLimit;
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::CreateHow;
use std::time::Duration;

#[kfs_macros::simulated_test]
async fn a_read_returns_one_version_while_another_mount_keeps_writing() {
    const LAST: u64 = 600 * 16;
    let cluster = TestCluster::in_memory().await;
    let (reader, writer, p) = (cluster.fs_slow(Duration::from_millis(30)).await, cluster.fs().await, &wait_limit());
    let (ino, output) = make(&writer, "sparse", CreateHow::default()).await;
    for offset in (0..=LAST).step_by(16) {
        write_all(&writer, output, offset, &[0; 8]).await;
    }
    writer.files().fsync(output, p).await.expect("syncs");
    let input = reader.files().open(ino, false, p).await.expect("opens").handle;

    let writing = async {
        for counter in 1..=u64::MAX {
            write_all(&writer, output, 0, &counter.to_le_bytes()).await;
            write_all(&writer, output, LAST, &counter.to_le_bytes()).await;
            // Sends the writes without waiting for the slow reader to confirm the invalidation.
            let _ = writer.files().flush(output, &WaitLimit::within(Duration::from_millis(1))).await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let reading = async {
        let mut first = 0;
        while first == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let data = reader.files().read(input, 0, LAST as u32 + 8, p).await.expect("reads");
            first = u64::from_le_bytes(*data.first_chunk().expect("has data"));
            let last = u64::from_le_bytes(*data.last_chunk().expect("has data"));
            assert!(first == last || first == last + 1, "no version starts with {first} and ends with {last}");
        }
    };
    tokio::select! {
        () = writing => unreachable!("the counter does not run out"),
        () = reading => {}
    }
}
