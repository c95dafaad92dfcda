//! Waits and timeouts behind a large backlog on a slow link.

use crate::content::{bytes, make};
use futures_util::FutureExt;
use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs, ROOT};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The time that each record takes to reach the log.
pub const RECORD_DELAY: Duration = Duration::from_millis(60);

/// Writes incompressible files of 48 KiB. The link is held meanwhile, so all writes are queued even on a slow machine.
pub async fn unpack(fs: &Fs, held: &watch::Sender<bool>, files: usize) {
    let dir = fs.names().mkdir(CALLER, ROOT, b"unpacked", 0o755, &wait_limit()).await.expect("makes").ino;
    let mut handles: Vec<u64> = Vec::new();
    for number in 0..files {
        let (name, how) = (format!("{number}"), CreateHow::default());
        handles.push(
            fs.files().create(CALLER, dir, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes").1.handle,
        );
    }
    fs.client().durability().drain(Duration::from_secs(300)).await;
    let content = bytes(1, 48 << 10);
    held.send_replace(true);
    for handle in handles {
        fs.files().write(handle, 0, &content, &wait_limit()).await.expect("writes");
        // Only starts the flush: behind an old backlog, it would wait for the server.
        fs.files().flush(handle, &wait_limit()).now_or_never().transpose().expect("flushes");
    }
    let queued = async {
        while fs.client().durability().unanswered().len() < files {
            tokio::time::sleep(RECORD_DELAY).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(300), queued).await.expect("every write is queued");
    held.send_replace(false);
}

/// A cluster with a directory and a symlink from a mount that has since closed.
async fn cluster_with_symlink() -> TestCluster {
    let cluster = TestCluster::in_memory().await;
    let other = cluster.fs().await;
    let dir = other.names().mkdir(CALLER, ROOT, b"other", 0o755, &wait_limit()).await.expect("makes").ino;
    other.names().symlink(CALLER, dir, b"link", b"there", &wait_limit()).await.expect("makes");
    other.client().clone().close().await;
    cluster
}

#[kfs_macros::simulated_test]
async fn an_unrelated_lookup_does_not_wait_for_the_write_backlog() {
    let cluster = cluster_with_symlink().await;
    let (fs, held) = cluster.fs_slow_and_held(RECORD_DELAY).await;
    let dir = fs.names().lookup(ROOT, b"other", &wait_limit()).await.expect("is there").ino;
    unpack(&fs, &held, 100).await;
    let before = fs.flusher().dirty_bytes();
    let link = fs.names().lookup(dir, b"link", &wait_limit()).await.expect("is there").ino;
    assert_eq!(fs.names().readlink(link, &wait_limit()).await.expect("looks")[..], b"there"[..]);
    let left = fs.flusher().dirty_bytes();
    assert!(left > 1 << 20, "{before} bytes were on their way, {left} are still");
}

/// `timeout=` limits the time without progress, not the total wait.
#[kfs_macros::simulated_test]
async fn a_request_does_not_time_out_while_its_backlog_drains() {
    let cluster = cluster_with_symlink().await;
    let (fs, held) = cluster.fs_slow_and_held(RECORD_DELAY).await;
    unpack(&fs, &held, 100).await;
    let (begun, timeout) = (Instant::now(), Duration::from_secs(1));
    // Usage depends on all queued changes, so statfs waits for them.
    let statfs = fs.usage().statfs(&WaitLimit::within(timeout)).await.expect("is told in the end");
    assert!(statfs.inodes_used >= 104, "{statfs:?}");
    assert!(begun.elapsed() > timeout, "or there was nothing to be waited for: {:?}", begun.elapsed());
}

/// Models a monitor that polls the mount during a server outage.
#[kfs_macros::simulated_test]
async fn other_requests_do_not_extend_a_timeout() {
    let (cluster, reply_loss) = TestCluster::with_reply_loss().await;
    let fs = cluster.fs().await;
    let waits = async {
        let (theirs, timeout) = (fs.clone(), Duration::from_secs(1));
        let others = tokio::spawn(async move {
            loop {
                let _ = theirs.usage().statfs(&WaitLimit::within(timeout / 10)).await;
            }
        });
        let statfs = tokio::time::timeout(10 * timeout, fs.usage().statfs(&WaitLimit::within(timeout))).await;
        others.abort();
        statfs.expect("it ends").expect_err("nobody answers");
    };
    reply_loss.drop_replies_during(waits).await;
}

/// Each scattered byte costs much more than a byte of memory.
#[kfs_macros::simulated_test]
async fn the_buffer_is_bounded_for_tiny_writes_too() {
    let (cluster, reply_loss) = TestCluster::with_reply_loss().await;
    let fs = cluster.fs().await;
    let (_, handle) = make(&fs, "scattered", CreateHow::default()).await;
    let waits = async {
        let wait_limit = WaitLimit::within(Duration::from_secs(1));
        for number in 0..200_000 {
            if let Err(error) = fs.files().write(handle, 2 * number, b"x", &wait_limit).await {
                assert_eq!(error.errno(), libc::ETIMEDOUT, "{error}");
                assert_eq!(fs.flusher().dirty_bytes() as u64, number);
                return;
            }
        }
        panic!("all of it is in memory");
    };
    reply_loss.drop_replies_during(waits).await;
}
