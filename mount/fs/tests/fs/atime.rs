//! Reads update atime locally at once and on other mounts soon, without waits or cache invalidations.

use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs, ROOT, SetAttr, SetTime};
use proto::Time;
use std::time::Duration;

async fn read(fs: &Fs, ino: u64, no_atime: bool) {
    let handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    if no_atime {
        fs.files().keep_atime(handle);
    }
    assert_eq!(&fs.files().read(handle, 0, 100, &wait_limit()).await.expect("reads")[..], b"content");
    fs.files().release(handle).expect("closes");
}

/// Waits until a notification brings this atime to `fs`.
async fn wait_for_atime(fs: &Fs, ino: u64, atime: Time) {
    let waited = async {
        while fs.attributes().getattr(ino, &wait_limit()).await.expect("is there").atime != atime {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waited).await.expect("it comes to be known");
}

#[kfs_macros::simulated_test]
async fn a_read_updates_atime_locally_at_once_and_remotely_soon() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs_with_relatime().await, cluster.fs_with_relatime().await);
    let p = wait_limit();
    let (file, opened) = fs.files().create(CALLER, ROOT, b"f", 0o644, CreateHow::default(), &p).await.expect("makes");
    fs.files().write(opened.handle, 0, b"content", &p).await.expect("writes");
    fs.files().flush(opened.handle, &p).await.expect("closes");
    fs.files().release(opened.handle).expect("closes");
    let unread = other.names().lookup(ROOT, b"f", &p).await.expect("is there");
    assert!(unread.atime <= unread.mtime);

    read(&fs, file.ino, true).await;
    assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").atime, unread.atime, "O_NOATIME");
    read(&fs, file.ino, false).await;
    let read_once = fs.attributes().getattr(file.ino, &p).await.expect("is there");
    assert!(read_once.atime > read_once.mtime);
    assert_eq!((read_once.mtime, read_once.ctime), (unread.mtime, unread.ctime));
    wait_for_atime(&other, file.ino, read_once.atime).await;
    assert_eq!(other.attributes().getattr(file.ino, &p).await.expect("is there"), read_once, "all else is as it was");

    // Under relatime, further reads on either mount do not update atime.
    read(&fs, file.ino, false).await;
    read(&other, file.ino, false).await;
    let before = cluster.sent();
    for fs in [&fs, &other] {
        for _ in 0..100 {
            read(fs, file.ino, false).await;
            assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").atime, read_once.atime);
        }
    }
    // The leases are still valid, so only renewals were sent.
    assert!(cluster.sent() < before + 50);

    // An explicitly set atime wins over an earlier read's unsent update.
    let change = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    fs.attributes().setattr(file.ino, change, &p).await.expect("sets");
    read(&fs, file.ino, false).await;
    let past = Time { secs: 5, nanos: 6 };
    let set = other
        .attributes()
        .setattr(file.ino, SetAttr { atime: Some(SetTime::At(past)), ..SetAttr::default() }, &p)
        .await;
    assert_eq!(set.expect("sets").atime, past);
    fs.flusher().sync_all(Duration::from_secs(60)).await.expect("all is told");
    for fs in [&fs, &other] {
        assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").atime, past);
    }
}

#[kfs_macros::simulated_test]
async fn readdir_and_readlink_update_atime_unless_noatime() {
    let cluster = TestCluster::in_memory().await;
    let (fs, noatime) = (cluster.fs_with_relatime().await, cluster.fs().await);
    let p = wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &p).await.expect("makes");
    let link = fs.names().symlink(CALLER, dir.ino, b"l", b"there", &p).await.expect("makes");
    let before = fs.attributes().getattr(dir.ino, &p).await.expect("is there");
    for fs in [&noatime, &fs] {
        let listed = fs.directories().opendir(dir.ino);
        fs.directories().readdir(listed, 0, true, &p).await.expect("lists");
        fs.directories().releasedir(listed).expect("is open");
        fs.names().readlink(link.ino, &p).await.expect("reads");
    }
    assert_eq!(noatime.attributes().getattr(dir.ino, &p).await.expect("is there").atime, before.atime);
    let (seen_dir, seen_link) =
        (fs.attributes().getattr(dir.ino, &p).await, fs.attributes().getattr(link.ino, &p).await);
    let (seen_dir, seen_link) = (seen_dir.expect("is there"), seen_link.expect("is there"));
    assert!(seen_dir.atime > before.mtime && seen_link.atime > link.mtime);
    fs.flusher().sync_all(Duration::from_secs(60)).await.expect("all is told");
    wait_for_atime(&noatime, dir.ino, seen_dir.atime).await;
    wait_for_atime(&noatime, link.ino, seen_link.atime).await;
}

/// The write's reply carries an older atime than that of the later read.
#[kfs_macros::simulated_test]
async fn atime_survives_the_reply_to_an_earlier_write() {
    let cluster = TestCluster::in_memory().await;
    let (fs, p) = (cluster.fs_slow(Duration::from_millis(200)).await, wait_limit());
    let (file, opened) = fs.files().create(CALLER, ROOT, b"f", 0o644, CreateHow::default(), &p).await.expect("makes");
    tokio::time::sleep(Duration::from_millis(5)).await;
    fs.files().write(opened.handle, 0, b"content", &p).await.expect("writes");
    fs.files().flush(opened.handle, &p).await.expect("closes");
    assert!(fs.flusher().dirty_bytes() > 0, "it is on its way");
    read(&fs, file.ino, false).await;
    let atime = fs.attributes().getattr(file.ino, &p).await.expect("is there").atime;
    assert!(atime > file.atime, "{atime:?}, {file:?}");
    fs.files().fsync(opened.handle, &p).await.expect("syncs");
    let synced = async {
        while fs.flusher().dirty_bytes() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), synced).await.expect("is answered for");
    assert_eq!(fs.attributes().getattr(file.ino, &p).await.expect("is there").atime, atime);
    fs.files().release(opened.handle).expect("closes");
}
