//! The waits of programs that open many files, of any size and in any order.

use super::{entries, make_files, noise, waits};
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{DirEntry, Fs, OpenHow, ROOT};
use std::time::Duration;

/// A cluster whose root has `count` files from a mount that has since closed.
async fn cluster_with_files(count: usize, content: impl Fn(&str) -> Vec<u8>) -> TestCluster {
    let cluster = TestCluster::with_durable_log().await;
    let creator = cluster.fs().await;
    make_files(&creator, ROOT, count, content).await;
    creator.client().durability().drain(Duration::from_secs(60)).await;
    creator.client().clone().close().await;
    cluster
}

/// Opens the files in order. Returns how many opens waited for the server.
async fn missed(fs: &Fs, files: impl IntoIterator<Item = &DirEntry>, reads: bool) -> u64 {
    let before = waits(fs);
    for file in files {
        let opened =
            fs.files().open_as(file.ino, OpenHow { append: false, reads }, &wait_limit()).await.expect("opens");
        fs.files().release(opened.handle).expect("closes");
    }
    waits(fs) - before
}

#[kfs_macros::simulated_test]
async fn empty_and_large_files_are_prefetched_too() {
    let cluster = cluster_with_files(200, |name| match name.as_bytes().last() {
        Some(b'0' | b'5') => Vec::new(),
        Some(b'1') => vec![1; 600 << 10],
        _ => name.into(),
    })
    .await;
    let fs = cluster.fs().await;
    let missed = missed(&fs, &entries(&fs, ROOT).await, true).await;
    assert!(missed <= 12, "{missed} of 200, of which 40 are empty and 20 large");
}

#[kfs_macros::simulated_test]
async fn write_only_opens_prefetch_no_content() {
    let cluster = cluster_with_files(100, |name| noise(name.as_bytes())).await;
    let fs = cluster.fs().await;
    let missed = missed(&fs, &entries(&fs, ROOT).await, false).await;
    assert!(missed <= 12, "{missed}");
    assert_eq!(fs.client().status().counters.reads, 0);
}

/// Models an interpreter that imports half of a package.
#[kfs_macros::simulated_test]
async fn on_a_slow_link_a_directory_is_prefetched_in_any_access_order() {
    let cluster = cluster_with_files(60, |name| name.into()).await;
    let fs = cluster.fs_slow(Duration::from_millis(10)).await;
    let files = entries(&fs, ROOT).await;
    let missed = missed(&fs, (0..30).map(|number| &files[number * 37 % 60]), true).await;
    assert!(missed <= 5, "{missed} of 30");
}
