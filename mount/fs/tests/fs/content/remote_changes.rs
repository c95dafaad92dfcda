//! Sizes and content when another mount changes a file that has unacknowledged local writes.

use super::{close, make, read_all, write_all};
use kfs_client::WaitLimit;
use kfs_cluster::{TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs, ROOT, SetAttr, Stat};
use proto::log::Topic;
use proto::message::RenameHow;
use std::task::Poll;
use std::time::Duration;

/// Creates a file of 100 bytes and appends ten more. They end on a page boundary, so the mount keeps them dirty for
/// half a second in case the write continues.
async fn file_with_dirty_append(fs: &Fs, name: &str) -> (u64, u64) {
    let (ino, log) = make(fs, name, CreateHow { append: true, ..CreateHow::default() }).await;
    write_all(fs, log, 0, &[1; 100]).await;
    fs.files().fsync(log, &wait_limit()).await.expect("syncs");
    write_all(fs, log, 4086, &[2; 10]).await;
    (ino, log)
}

/// Truncates the file through `other`. `fs` learns the new size from a listing, which does not flush its writes.
async fn truncate_remotely(other: &Fs, fs: &Fs, ino: u64, size: u64) -> Stat {
    let p = &wait_limit();
    other.attributes().setattr(ino, SetAttr { size: Some(size), ..SetAttr::default() }, p).await.expect("truncates");
    let listed = fs.directories().readdir(fs.directories().opendir(ROOT), 0, true, p).await.expect("lists");
    listed.into_iter().find(|entry| entry.ino == ino).and_then(|entry| entry.stat).expect("it is listed")
}

#[kfs_macros::simulated_test]
async fn a_size_that_omits_a_dirty_append_is_not_cached() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let (ino, _) = file_with_dirty_append(&fs, "log").await;
    let listed = truncate_remotely(&other, &fs, ino, 150).await;
    assert!(listed.covering.is_none() || listed.size == read_all(&fs, ino).await.len() as u64, "{listed:?}");
}

#[kfs_macros::simulated_test]
async fn a_truncate_to_the_stale_expected_size_is_not_skipped() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let (ino, log) = file_with_dirty_append(&fs, "log").await;
    truncate_remotely(&other, &fs, ino, 105).await;
    fs.attributes()
        .setattr(ino, SetAttr { size: Some(110), ..SetAttr::default() }, &wait_limit())
        .await
        .expect("truncates");
    close(&fs, log).await;
    assert_eq!(read_all(&fs, ino).await.len(), 110);
}

#[kfs_macros::simulated_test]
async fn an_append_during_getattr_does_not_use_a_stale_size() {
    let cluster = TestCluster::in_memory().await;
    let ((fs, held), other, p) = (cluster.fs_held(Topic::Requests).await, cluster.fs().await, &wait_limit());
    let (ino, log) = file_with_dirty_append(&fs, "log").await;
    truncate_remotely(&other, &fs, ino, 0).await;
    held.send_replace(true);
    let (stat, ()) = tokio::join!(fs.attributes().getattr(ino, p), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        write_all(&fs, log, 4086, &[3; 10]).await;
        held.send_replace(false);
    });
    let size = stat.expect("is there").size;
    assert!(size <= 20, "{size}");
}

#[kfs_macros::simulated_test]
async fn a_file_renamed_during_lookup_has_its_append_in_its_size() {
    let cluster = TestCluster::in_memory().await;
    let ((fs, held), other, p) = (cluster.fs_held(Topic::Requests).await, cluster.fs().await, &wait_limit());
    let ((old, _), (new, _)) = (file_with_dirty_append(&fs, "old").await, file_with_dirty_append(&fs, "new").await);
    truncate_remotely(&other, &fs, old, 150).await;
    truncate_remotely(&other, &fs, new, 150).await;
    held.send_replace(true);
    let (stat, ()) = tokio::join!(fs.names().lookup(ROOT, b"old", p), async {
        // The rename reaches the log, but its reply waits for the mount whose requests are held.
        let short_limit = WaitLimit::within(Duration::from_millis(100));
        let _ = other.names().rename((ROOT, b"new"), (ROOT, b"old"), RenameHow::Exchange, &short_limit).await;
        held.send_replace(false);
    });
    let stat = stat.expect("is there");
    assert_eq!(stat.size, read_all(&fs, stat.ino).await.len() as u64);
}

/// After its own truncate, a mount knows the size but not the extent map. The size then changes while a read fetches
/// the map (seed 1655507 of `sim-many`).
#[kfs_macros::simulated_test]
async fn a_dirty_append_is_not_read_at_a_stale_offset() {
    let cluster = TestCluster::in_memory().await;
    let ((fs, held), other, p) = (cluster.fs_held(Topic::Requests).await, cluster.fs().await, &wait_limit());
    let (ino, theirs) = make(&other, "log", CreateHow::default()).await;
    let log = fs.files().open(ino, true, p).await.expect("opens").handle;
    write_all(&other, theirs, 0, &[1; 200]).await;
    other.files().fsync(theirs, p).await.expect("syncs");
    fs.attributes().setattr(ino, SetAttr { size: Some(100), ..SetAttr::default() }, p).await.expect("truncates");
    write_all(&fs, log, 4086, &[2; 10]).await;
    held.send_replace(true);
    let (read, ()) = tokio::join!(fs.files().read(log, 0, 200, p), async {
        write_all(&other, theirs, 0, &[3; 120]).await;
        // The write reaches the log, but its reply waits for the mount whose requests are held.
        let _ = other.files().flush(theirs, &WaitLimit::within(Duration::from_millis(100))).await;
        held.send_replace(false);
    });
    let read = read.expect("reads");
    // If this process stalls for half a second, the append is applied first.
    let right = [[&[3; 120][..], &[2; 10]].concat(), [&[1; 100][..], &[2; 10]].concat(), vec![3; 120]];
    assert!(right.contains(&read.to_vec()), "{read:?}");
}

/// A write's reply is lost, so a stat waits for the retry.
#[kfs_macros::simulated_test]
async fn a_delayed_stat_returns_consistent_attributes() {
    let (cluster, reply_loss) = TestCluster::with_reply_loss().await;
    let (fs, other, p) = (cluster.fs().await, cluster.fs().await, &wait_limit());
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    truncate_remotely(&other, &fs, ino, 1).await;
    reply_loss.drop_replies_during(write_all(&fs, handle, 0, b"lost")).await;
    truncate_remotely(&other, &fs, ino, 3).await;
    let (stat, _) = tokio::join!(fs.attributes().getattr(ino, p), async {
        other.names().link(ino, ROOT, b"g", p).await.expect("links");
        truncate_remotely(&other, &fs, ino, 9).await
    });
    let stat = stat.expect("is there");
    assert!(stat.nlink == 2 || stat.size < 9, "{stat:?}");
}

/// The extent map takes several replies, and the file changes between the first reply and the next request.
#[kfs_macros::simulated_test]
async fn a_read_that_needs_several_replies_returns_one_version() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other, p) = (cluster.fs().await, cluster.fs().await, &wait_limit());
    let (ino, theirs) = make(&other, "pieces", CreateHow::default()).await;
    for offset in (0..600).step_by(2) {
        write_all(&other, theirs, offset, &[1]).await;
    }
    other.files().fsync(theirs, p).await.expect("syncs");
    let handle = fs.files().open(ino, false, p).await.expect("opens").handle;
    let mut read = std::pin::pin!(fs.files().read(handle, 0, 599, p));
    // Poll once, so that the read sends only its first request.
    assert!(std::future::poll_fn(|context| Poll::Ready(read.as_mut().poll(context))).await.is_pending());
    fs.usage().statfs(p).await.expect("is answered behind it");
    write_all(&other, theirs, 1, &[2]).await;
    write_all(&other, theirs, 597, &[2]).await;
    other.files().fsync(theirs, p).await.expect("syncs");
    let read = read.await.expect("reads");
    assert_ne!((read[1], read[597]), (0, 2), "the later write is there without the earlier one");
}
