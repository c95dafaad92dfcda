//! The round trips to a file far down in a tree.

use super::{make_small, waited};
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::ROOT;
use std::time::Duration;

const LEVELS: usize = 8;

/// Each level has the directories `subdirs`. Returns the waits, and the requests that shared a record with another.
async fn read_deep_file(subdirs: &[&[u8]]) -> (u64, u64) {
    let cluster = TestCluster::with_durable_log().await;
    let (creator, mut dir) = (cluster.fs().await, ROOT);
    for _ in 0..LEVELS {
        let parent = dir;
        for name in subdirs {
            dir = creator.names().mkdir(CALLER, parent, name, 0o755, &wait_limit()).await.expect("makes").ino;
        }
    }
    make_small(&creator, dir, 1).await;
    creator.client().durability().drain(Duration::from_secs(60)).await;
    creator.client().clone().close().await;

    let fs = cluster.fs_slow(Duration::from_millis(10)).await;
    let before = fs.client().status().counters;
    let read = async {
        let mut ino = ROOT;
        for name in ["down"; LEVELS].into_iter().chain(["small 0"]) {
            ino = fs.names().lookup(ino, name.as_bytes(), &wait_limit()).await.expect("is there").ino;
        }
        let handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
        assert_eq!(fs.files().read(handle, 0, 4096, &wait_limit()).await.expect("reads"), "small 0");
    };
    let waits = waited(&fs, read).await.1;
    let after = fs.client().status().counters;
    (waits, (after.requests - before.requests).saturating_sub(after.records_sent - before.records_sent))
}

#[kfs_macros::simulated_test]
async fn each_level_takes_one_round_trip() {
    let (waits, shared) = read_deep_file(&[b"aside", b"down"]).await;
    // Nine listings share their lookup's record, but each lease renewal adds a record.
    assert!(waits <= 10 && shared >= 5, "{waits} waits, {shared} shared records");
}

#[kfs_macros::simulated_test]
async fn a_chain_of_directories_is_listed_at_once() {
    let (waits, _) = read_deep_file(&[b"down"]).await;
    assert!(waits <= 5, "{waits}");
}
