//! When and how programs get quota errors.

use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, TestCluster, all_names, wait_limit};
use kfs_fs::error::FsError;
use kfs_fs::{CreateHow, Fs, ROOT, SetAttr, Statfs};
use proto::log::Topic;
use proto::message::{Quota, Resource, XattrHow};
use std::time::Duration;

async fn cluster_with_quota(bytes: u64) -> TestCluster {
    let cluster = TestCluster::in_memory().await;
    cluster.quota(Quota { bytes: Some(bytes), inodes: None }).await;
    cluster
}

pub async fn make(fs: &Fs, name: &str, append: bool) -> (u64, u64) {
    let how = CreateHow { append, ..CreateHow::default() };
    let (stat, opened) =
        fs.files().create(CALLER, ROOT, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes");
    (stat.ino, opened.handle)
}

/// Repeats short writes until all data is written or one fails. Returns the bytes written and the error.
pub async fn write(fs: &Fs, handle: u64, offset: u64, data: &[u8]) -> (usize, Option<FsError>) {
    let mut done = 0;
    while done < data.len() {
        match fs.files().write(handle, offset + done as u64, &data[done..], &wait_limit()).await {
            Ok(written) => done += written as usize,
            Err(error) => return (done, Some(error)),
        }
    }
    (done, None)
}

fn is_quota(error: Option<FsError>) -> bool {
    error.is_some_and(|error| error.errno() == libc::EDQUOT)
}

pub async fn close(fs: &Fs, handle: u64) {
    fs.files().flush(handle, &wait_limit()).await.expect("nothing that was written is refused later");
    fs.files().release(handle).expect("closes");
}

async fn statfs(fs: &Fs) -> Statfs {
    fs.usage().statfs(&wait_limit()).await.expect("tells")
}

#[kfs_macros::simulated_test]
async fn the_write_that_exceeds_the_quota_gets_the_error() {
    let cluster = cluster_with_quota(3_000_000).await;
    let fs = cluster.fs().await;
    let (_, handle) = make(&fs, "a", false).await;
    let (done, error) = write(&fs, handle, 0, &vec![1; 5 << 20]).await;
    assert!(done == 3_000_000 && is_quota(error), "{done}");
    assert!(is_quota(write(&fs, handle, 3_000_000, b"x").await.1), "and again");
    close(&fs, handle).await;
    let usage = statfs(&fs).await;
    assert_eq!((usage.bytes_total, usage.bytes_used), (3_000_000, 3_000_000));

    // A removal frees quota for the next write.
    fs.names().unlink(ROOT, b"a", &wait_limit()).await.expect("removes");
    assert_eq!(statfs(&fs).await.bytes_used, 0);
    let (_, handle) = make(&fs, "b", true).await;
    assert_eq!(write(&fs, handle, 0, &vec![2; 2_999_999]).await.0, 2_999_999);
    let (done, error) = write(&fs, handle, 0, b"xyz").await;
    assert!(done == 1 && is_quota(error), "an append is cut as well: {done}");
    close(&fs, handle).await;
}

#[kfs_macros::simulated_test]
async fn a_full_namespace_can_be_written_over() {
    let cluster = cluster_with_quota(200_000).await;
    let fs = cluster.fs().await;
    let (ino, handle) = make(&fs, "a", false).await;
    assert_eq!(write(&fs, handle, 0, &vec![1; 150_000]).await.0, 150_000);
    assert_eq!(write(&fs, handle, 200_000, &vec![1; 50_000]).await.0, 50_000);
    close(&fs, handle).await;
    let handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    assert_eq!(write(&fs, handle, 10, &vec![2; 140_000]).await.0, 140_000);
    assert!(is_quota(write(&fs, handle, 150_000, &[2; 10]).await.1), "a hole has nothing to write over");
    assert!(is_quota(write(&fs, handle, 250_000, b"x").await.1));
    close(&fs, handle).await;
    let read = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    let content = fs.files().read(read, 0, 300_000, &wait_limit()).await.expect("reads");
    let expected = [vec![1; 10], vec![2; 140_000], vec![1; 9_990], vec![0; 50_000], vec![1; 50_000]].concat();
    assert!(content == expected, "{} bytes", content.len());
    assert_eq!(statfs(&fs).await.bytes_used, 200_000);
}

/// One mount's unused reservation is recalled for the other.
#[kfs_macros::simulated_test]
async fn two_mounts_fill_a_namespace_to_the_last_byte() {
    let cluster = cluster_with_quota(1 << 20).await;
    let (one, other) = (cluster.fs().await, cluster.fs().await);
    let (_, a) = make(&one, "a", false).await;
    let (_, b) = make(&other, "b", false).await;
    assert_eq!(write(&one, a, 0, &vec![1; 100_000]).await.0, 100_000);
    let (done, error) = write(&other, b, 0, &vec![2; 2 << 20]).await;
    assert!(done == (1 << 20) - 100_000 && is_quota(error), "{done}");
    close(&one, a).await;
    close(&other, b).await;
    assert_eq!(statfs(&one).await.bytes_used, 1 << 20);
    // A removal on one mount frees quota for the other, although the file was open just before.
    other.names().unlink(ROOT, b"a", &wait_limit()).await.expect("removes");
    let (_, c) = make(&one, "c", false).await;
    assert_eq!(write(&one, c, 0, &vec![3; 100_000]).await.0, 100_000);
    close(&one, c).await;
}

#[kfs_macros::simulated_test]
async fn a_new_quota_keeps_earlier_writes_and_fails_the_next() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let (_, handle) = make(&fs, "a", false).await;
    assert_eq!(write(&fs, handle, 0, &vec![1; 300_000]).await.0, 300_000);
    cluster.quota(Quota { bytes: Some(100_000), inodes: None }).await;
    while !fs.client().quota().is_limited(Resource::Bytes) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert!(is_quota(write(&fs, handle, 300_000, b"x").await.1));
    close(&fs, handle).await;
    assert_eq!(statfs(&fs).await.bytes_used, 300_000);
    cluster.quota(Quota { bytes: None, inodes: None }).await;
    let (_, handle) = make(&fs, "b", false).await;
    assert_eq!(write(&fs, handle, 0, &vec![1; 3 << 20]).await.0, 3 << 20);
    close(&fs, handle).await;
}

#[kfs_macros::simulated_test]
async fn writes_without_a_reservation_leak_no_tasks_in_an_outage() {
    let cluster = cluster_with_quota(1_000_000).await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let (_, handle) = make(&fs, "a", false).await;
    held.send_replace(true);
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = alive();
    for _ in 0..100 {
        let short_limit = WaitLimit::within(Duration::from_millis(5));
        assert!(
            fs.files().write(handle, 0, &[1; 900_000], &short_limit).await.is_err(),
            "nobody says that there is room"
        );
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(alive() < before + 20, "{} tasks, {before} before", alive());
}

#[kfs_macros::simulated_test]
async fn the_inode_quota_is_enforced_at_creation() {
    let cluster = TestCluster::in_memory().await;
    cluster.quota(Quota { bytes: None, inodes: Some(2) }).await;
    let fs = cluster.fs().await;
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &wait_limit()).await.expect("the second inode");
    assert!(is_quota(fs.names().mkdir(CALLER, dir.ino, b"e", 0o755, &wait_limit()).await.err()));
    assert!(is_quota(fs.names().symlink(CALLER, ROOT, b"l", b"d", &wait_limit()).await.err()));
    let usage = statfs(&fs).await;
    assert_eq!((usage.inodes_total, usage.inodes_used), (2, 2));
    fs.names().rmdir(ROOT, b"d", &wait_limit()).await.expect("removes");
    fs.names().symlink(CALLER, ROOT, b"l", b"d", &wait_limit()).await.expect("there is room again");
}

/// Under a delegation, only an occasional create waits for a new reservation.
#[kfs_macros::simulated_test]
async fn creates_complete_locally_under_an_inode_quota() {
    let cluster = TestCluster::in_memory().await;
    cluster.quota(Quota { bytes: None, inodes: Some(100_000) }).await;
    let fs = cluster.fs().await;
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &wait_limit()).await.expect("makes");
    let before = fs.client().status().counters.waits;
    for number in 0..200 {
        let name = format!("{number}");
        fs.names().symlink(CALLER, dir.ino, name.as_bytes(), b"there", &wait_limit()).await.expect("makes");
    }
    let waits = fs.client().status().counters.waits - before;
    assert!(waits <= 12, "twice as many are reserved each time: {waits}");
    assert_eq!(statfs(&fs).await.inodes_used, 202);
}

#[kfs_macros::simulated_test]
async fn two_mounts_fill_the_inode_quota_without_losing_acknowledged_creates() {
    let cluster = TestCluster::in_memory().await;
    cluster.quota(Quota { bytes: None, inodes: Some(100) }).await;
    let (one, other) = (cluster.fs().await, cluster.fs().await);
    let a = one.names().mkdir(CALLER, ROOT, b"a", 0o755, &wait_limit()).await.expect("makes");
    let b = other.names().mkdir(CALLER, ROOT, b"b", 0o755, &wait_limit()).await.expect("makes");
    let fill = async |fs: &Fs, dir: u64| {
        let mut made = 0;
        loop {
            match fs.names().mkdir(CALLER, dir, format!("{made}").as_bytes(), 0o755, &wait_limit()).await {
                Ok(_) => made += 1,
                Err(error) => return (made, is_quota(Some(error))),
            }
        }
    };
    let ((by_one, one_hit_quota), (by_other, other_hit_quota)) = tokio::join!(fill(&one, a.ino), fill(&other, b.ino));
    assert!(one_hit_quota && other_hit_quota);
    assert_eq!(by_one + by_other, 97, "one made {by_one}, the other {by_other}");
    // An inode that one mount frees is available to the other.
    one.names().rmdir(a.ino, b"0", &wait_limit()).await.expect("removes");
    assert_eq!(statfs(&one).await.inodes_used, 99);
    other.names().mkdir(CALLER, b.ino, b"last", 0o755, &wait_limit()).await.expect("there is room again");
    let exists = other.names().mkdir(CALLER, b.ino, b"last", 0o755, &wait_limit()).await.expect_err("is there");
    assert_eq!(exists.errno(), libc::EEXIST, "what is there needs no room");
    other.flusher().sync_all(Duration::from_secs(60)).await.expect("is acknowledged");
    assert_eq!(statfs(&one).await.inodes_used, 100);
    let third = cluster.fs().await;
    let (a, b) = (all_names(&third, a.ino).await.len(), all_names(&third, b.ino).await.len());
    assert_eq!((a, b), (by_one - 1 + 2, by_other + 1 + 2), "what was answered is there, beside . and ..");
}

/// An overwrite frees as much quota as it uses. If limited to the few free bytes, it would take hours of tiny writes
/// (seed 62025565 of `sim-many`).
#[kfs_macros::simulated_test]
async fn a_write_beyond_the_quota_overwrites_existing_data_in_one_step() {
    let cluster = cluster_with_quota(10_014).await;
    let fs = cluster.fs().await;
    let (_, handle) = make(&fs, "a", false).await;
    for offset in [0, 20_000] {
        assert_eq!(write(&fs, handle, offset, &[1; 5000]).await.0, 5000);
    }
    // The first write stops at a hole, and the second at the end of the file.
    for offset in [0, 20_000] {
        assert_eq!(fs.files().write(handle, offset, &[2; 8000], &wait_limit()).await.expect("writes"), 5000);
    }
    let (done, error) = write(&fs, handle, 0, &[3; 8000]).await;
    assert!(done == 5014 && is_quota(error), "{done}");
    close(&fs, handle).await;
}

/// A mount that looked the file up just before its removal gets no notification that its last link is gone.
#[kfs_macros::simulated_test]
async fn a_file_opened_or_truncated_just_after_removal_is_eventually_freed() {
    let cluster = cluster_with_quota(10_000).await;
    let (one, late) = (cluster.fs().await, cluster.fs().await);
    for opens in [true, false] {
        let (ino, handle) = make(&one, "a", false).await;
        assert_eq!(write(&one, handle, 0, &[1; 5000]).await.0, 5000);
        one.names().unlink(ROOT, b"a", &wait_limit()).await.expect("removes");
        assert!(late.names().lookup(ROOT, b"a", &wait_limit()).await.is_err());
        if opens {
            close(&late, late.files().open(ino, false, &wait_limit()).await.expect("opens").handle).await;
        } else {
            late.attributes()
                .setattr(ino, SetAttr { size: Some(100), ..SetAttr::default() }, &wait_limit())
                .await
                .expect("truncates");
        }
        close(&one, handle).await;
        let freed = async {
            while statfs(&one).await.bytes_used > 0 {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        assert!(tokio::time::timeout(Duration::from_secs(30), freed).await.is_ok(), "opens: {opens}");
    }
}

#[kfs_macros::simulated_test]
async fn setxattr_itself_reports_the_quota() {
    let cluster = cluster_with_quota(100_000).await;
    let fs = cluster.fs().await;
    let mut stored = 0;
    loop {
        let (ino, handle) = make(&fs, &format!("f{stored}"), false).await;
        // The write leaves a reservation, with which the attribute can complete locally.
        assert_eq!(write(&fs, handle, 0, &[1; 1000]).await.0, 1000);
        close(&fs, handle).await;
        if let Err(error) = fs.attributes().setxattr(ino, b"user.a", &[2; 3000], XattrHow::Set, &wait_limit()).await {
            assert!(is_quota(Some(error)));
            assert!(fs.attributes().getxattr(ino, b"user.a", &wait_limit()).await.is_err());
            break;
        }
        stored += 1;
    }
    assert_eq!(stored, 24);
    assert!((97_000..=100_000).contains(&statfs(&fs).await.bytes_used));
}
