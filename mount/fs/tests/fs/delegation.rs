//! A mount with a delegation completes changes locally, and other mounts still see all of them.

mod truncation;

use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, TestCluster, all_names, wait_limit};
use kfs_fs::{CreateHow, Fs, LockCall, NewNode, ROOT, SetAttr, SetTime};
use proto::clock::Clock;
use proto::log::Topic;
use proto::message::{AclKind, FileKind, Lease, LockKind, LockMode, LockRange, Refusal, RenameHow, XattrHow};
use proto::{Ino, Time};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Counts the records that `work` sends and its waits for a reply.
async fn cost<T>(fs: &Fs, work: impl Future<Output = T>) -> (T, (u64, u64)) {
    let before = fs.client().status().counters;
    let done = work.await;
    let after = fs.client().status().counters;
    (done, (after.records_sent - before.records_sent, after.waits - before.waits))
}

/// Creates a file with the calls that tar makes.
async fn unpack(fs: &Fs, dir: u64, name: &str) {
    let p = &wait_limit();
    // The kernel looks a name up before it creates it.
    assert!(fs.names().lookup(dir, name.as_bytes(), p).await.expect_err("is not there").is(Refusal::NotFound));
    let how = CreateHow::default();
    let (stat, opened) = fs.files().create(CALLER, dir, name.as_bytes(), 0o600, how, p).await.expect("makes");
    fs.files().write(opened.handle, 0, &content(name), p).await.expect("writes");
    let times = SetAttr { mtime: Some(SetTime::At(LONG_AGO)), ..SetAttr::default() };
    fs.attributes().setattr(stat.ino, times, p).await.expect("sets times");
    fs.attributes()
        .setattr(stat.ino, SetAttr { mode: Some(0o640), ..SetAttr::default() }, p)
        .await
        .expect("sets the mode");
    fs.files().flush(opened.handle, p).await.expect("closes");
    fs.files().release(opened.handle).expect("closes");
    assert_unpacked(fs, dir, name).await;
}

const LONG_AGO: Time = Time { secs: 1_000_000_000, nanos: 7 };

fn content(name: &str) -> Vec<u8> {
    name.bytes().cycle().take(4096).collect()
}

async fn assert_unpacked(fs: &Fs, dir: u64, name: &str) {
    let stat = fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("is there");
    assert_eq!((stat.size, stat.mtime, stat.mode & 0o7777), (4096, LONG_AGO, 0o640), "{name}: {stat:?}");
}

async fn names(fs: &Fs, dir: u64) -> Vec<Vec<u8>> {
    let mut names = all_names(fs, dir).await;
    names.retain(|name| name != b"." && name != b"..");
    names.sort();
    names
}

/// Creates a directory, and waits until the mount has its delegation and preallocated inode numbers.
async fn delegated_dir(fs: &Fs, name: &str) -> u64 {
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, ROOT, name.as_bytes(), 0o755, p).await.expect("makes").ino;
    for number in 0.. {
        let name = format!("first {number}");
        let ((), (_, waits)) = cost(fs, async {
            fs.names().lookup(dir, name.as_bytes(), p).await.expect_err("is not there");
            fs.names().mkdir(CALLER, dir, name.as_bytes(), 0o755, p).await.expect("makes");
        })
        .await;
        fs.names().rmdir(dir, name.as_bytes(), p).await.expect("removes");
        if waits == 0 {
            break;
        }
        assert!(number < 50, "it never becomes its own");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let handle = fs.directories().opendir(dir);
    fs.directories().fsyncdir(handle, p).await.expect("syncs");
    fs.directories().releasedir(handle).expect("is open");
    dir
}

/// Waits until the server has acknowledged all locally completed changes, and the filesystem has processed the replies.
async fn wait_for_replies(fs: &Fs) {
    drain_client(fs).await;
    fs.flusher().sync_all(Duration::from_secs(60)).await.expect("nothing is refused");
}

/// Waits only until the client has all replies, which adds no counted wait or record.
async fn drain_client(fs: &Fs) {
    fs.client().durability().drain(Duration::from_secs(60)).await;
    let left = fs.client().durability().unanswered();
    assert!(left.is_empty(), "{left:?}");
}

async fn costs_at_most(fs: &Fs, max_records: u64, work: impl AsyncFnOnce()) {
    let ((), (records, waits)) = cost(fs, async {
        work().await;
        drain_client(fs).await;
    })
    .await;
    assert!(waits <= 10 && records <= max_records, "{waits} waits, {records} records");
}

/// The rename and the chmod happen before the write's reply arrives.
#[kfs_macros::simulated_test]
async fn mtime_survives_a_rename_while_the_write_is_in_flight() {
    let cluster = TestCluster::with_durable_log().await;
    let (fs, p) = (cluster.fs().await, &wait_limit());
    let dir = delegated_dir(&fs, "dir").await;
    for number in 0..20 {
        let name = format!("f{number}");
        let (stat, opened) =
            fs.files().create(CALLER, dir, b"new", 0o644, CreateHow::default(), p).await.expect("makes");
        tokio::time::sleep(Duration::from_millis(3)).await;
        fs.files().write(opened.handle, 0, b"content", p).await.expect("writes");
        fs.files().flush(opened.handle, p).await.expect("closes");
        fs.files().release(opened.handle).expect("closes");
        let written = fs.attributes().getattr(stat.ino, p).await.expect("is there").mtime;
        assert!(written > stat.mtime);
        fs.names().rename((dir, b"new"), (dir, name.as_bytes()), RenameHow::Replace, p).await.expect("renames");
        assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there").mtime, written);
        fs.attributes()
            .setattr(stat.ino, SetAttr { mode: Some(0o600), ..SetAttr::default() }, p)
            .await
            .expect("sets the mode");
        assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there").mtime, written);
        wait_for_replies(&fs).await;
        assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there").mtime, written);
    }
}

#[kfs_macros::simulated_test]
async fn client_clock_jumps_do_not_affect_file_times() {
    const HOUR_NANOS: i128 = 3_600_000_000_000;
    let cluster = TestCluster::with_durable_log().await;
    let hours = Arc::new(AtomicI64::new(-9));
    let clock = {
        let hours = Arc::clone(&hours);
        Clock::new(move || {
            kfs_cluster::ticking_clock().nanos() + i128::from(hours.load(Ordering::Relaxed)) * HOUR_NANOS
        })
    };
    let (fs, p) = (cluster.fs_with_clock(clock).await, &wait_limit());
    let mut before = Clock::default().now().secs - 1;
    for hour in [-9, 0, 7, -30] {
        hours.store(hour, Ordering::Relaxed);
        let name = format!("at {hour}");
        let made = fs.names().mkdir(CALLER, ROOT, name.as_bytes(), 0o755, p).await.expect("makes").mtime.secs;
        assert!(made >= before && made <= Clock::default().now().secs + 1, "{made} at {hour}, {before} before");
        before = made;
    }
}

/// The server's clock is an hour behind when the second mount logs in, as it may be after a failover.
#[kfs_macros::simulated_test]
async fn new_times_never_precede_observed_times() {
    const HOUR_NANOS: i128 = 3_600_000_000_000;
    let hours = Arc::new(AtomicI64::new(0));
    let clock = {
        let hours = Arc::clone(&hours);
        Clock::new(move || {
            kfs_cluster::ticking_clock().nanos() + i128::from(hours.load(Ordering::Relaxed)) * HOUR_NANOS
        })
    };
    let (cluster, p) = (TestCluster::with_clock(clock).await, &wait_limit());
    let seen = cluster.fs().await.names().mkdir(CALLER, ROOT, b"seen", 0o755, p).await.expect("makes").ctime;
    hours.store(-1, Ordering::Relaxed);
    let fs = cluster.fs().await;
    assert_eq!(fs.names().lookup(ROOT, b"seen", p).await.expect("is there").ctime, seen);
    let made = fs.names().mkdir(CALLER, ROOT, b"made", 0o755, p).await.expect("makes").ctime;
    assert!(made > seen && made.secs <= Clock::default().now().secs + 1, "{made:?} after {seen:?}");
}

#[kfs_macros::simulated_test]
async fn unpacking_a_small_file_costs_one_record() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    costs_at_most(&fs, 1, async || unpack(&fs, top, "file").await).await;
}

#[kfs_macros::simulated_test]
async fn mode_and_times_set_after_close_share_the_files_record() {
    let cluster = TestCluster::with_durable_log().await;
    let (fs, p) = (cluster.fs().await, &wait_limit());
    let top = delegated_dir(&fs, "top").await;
    let name = "file";
    let work = async {
        let how = CreateHow::default();
        let (stat, opened) = fs.files().create(CALLER, top, name.as_bytes(), 0o600, how, p).await.expect("makes");
        fs.files().write(opened.handle, 0, &content(name), p).await.expect("writes");
        fs.files().flush(opened.handle, p).await.expect("closes");
        fs.files().release(opened.handle).expect("closes");
        fs.attributes()
            .setattr(stat.ino, SetAttr { mode: Some(0o640), ..SetAttr::default() }, p)
            .await
            .expect("sets the mode");
        let times = SetAttr { mtime: Some(SetTime::At(LONG_AGO)), ..SetAttr::default() };
        fs.attributes().setattr(stat.ino, times, p).await.expect("sets times");
        drain_client(&fs).await;
    };
    assert_eq!(cost(&fs, work).await.1, (1, 0));
    assert_unpacked(&fs, top, name).await;
}

#[kfs_macros::simulated_test]
async fn a_small_file_costs_no_wait_and_fsync_costs_one_wait() {
    let cluster = TestCluster::with_durable_log().await;
    let (fs, p) = (cluster.fs().await, &wait_limit());
    let dir = delegated_dir(&fs, "dir").await;
    let (_, log) = fs.files().create(CALLER, dir, b"log", 0o644, CreateHow::default(), p).await.expect("makes");
    let ((), (_, unpacked)) = cost(&fs, unpack(&fs, dir, "file")).await;
    fs.files().write(log.handle, 0, &content("log"), p).await.expect("writes");
    let (synced, (_, waits)) = cost(&fs, fs.files().fsync(log.handle, p)).await;
    synced.expect("syncs");
    assert_eq!((unpacked, waits), (0, 1));
}

#[kfs_macros::simulated_test]
async fn a_small_file_is_copied_as_one_record() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let (top, p) = (delegated_dir(&fs, "top").await, &wait_limit());
    unpack(&fs, top, "from").await;
    let from = fs.names().lookup(top, b"from", p).await.expect("is there").ino;
    costs_at_most(&fs, 1, async || {
        let name = "to";
        let source = fs.files().open(from, false, p).await.expect("opens").handle;
        let (stat, to) =
            fs.files().create(CALLER, top, name.as_bytes(), 0o600, CreateHow::default(), p).await.expect("makes");
        assert_eq!(fs.files().copy_range((source, 96), (to.handle, 0), 9000, p).await.expect("copies"), 4000);
        assert_eq!(fs.files().read(to.handle, 0, 9000, p).await.expect("reads")[..], content("from")[96..]);
        for handle in [source, to.handle] {
            fs.files().flush(handle, p).await.expect("closes");
            fs.files().release(handle).expect("closes");
        }
        assert_eq!(fs.attributes().getattr(stat.ino, p).await.expect("is there").size, 4000);
    })
    .await;
}

#[kfs_macros::simulated_test]
async fn a_tree_is_unpacked_without_waiting() {
    const FILES: u64 = 200;
    const DIRS: u64 = 10;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let p = &wait_limit();

    let (own, mut top, mut dirs) = (delegated_dir(&fs, "own").await, 0, Vec::new());
    // Allow 1.2 records per file and one per directory.
    costs_at_most(&fs, FILES * 6 / 5 + DIRS, async || {
        let name = "top";
        fs.names().lookup(own, name.as_bytes(), p).await.expect_err("is not there");
        top = fs.names().mkdir(CALLER, own, name.as_bytes(), 0o755, p).await.expect("makes").ino;
        dirs.clear();
        for dir in 0..DIRS {
            let name = format!("dir {dir}");
            fs.names().lookup(top, name.as_bytes(), p).await.expect_err("is not there");
            let made = fs.names().mkdir(CALLER, top, name.as_bytes(), 0o755, p).await.expect("makes").ino;
            for file in 0..FILES / DIRS {
                unpack(&fs, made, &format!("file {file}")).await;
            }
            dirs.push(made);
        }
    })
    .await;

    // Another mount sees the whole tree, and later additions too.
    let other = cluster.fs().await;
    let found = top;
    assert_eq!(names(&other, found).await.len() as u64, DIRS);
    for (number, dir) in dirs.iter().enumerate() {
        let dir_there = other.names().lookup(found, format!("dir {number}").as_bytes(), p).await.expect("is there").ino;
        assert_eq!(dir_there, *dir);
        assert_eq!(names(&other, dir_there).await.len() as u64, FILES / DIRS);
        for file in 0..FILES / DIRS {
            let name = format!("file {file}");
            assert_unpacked(&other, dir_there, &name).await;
            let ino = other.names().lookup(dir_there, name.as_bytes(), p).await.expect("is there").ino;
            let opened = other.files().open(ino, false, p).await.expect("opens");
            assert_eq!(other.files().read(opened.handle, 0, 8192, p).await.expect("reads")[..], content(&name)[..]);
            other.files().release(opened.handle).expect("closes");
        }
    }
    unpack(&fs, dirs[0], "another").await;
    assert_unpacked(&other, dirs[0], "another").await;
}

#[kfs_macros::simulated_test]
async fn a_tree_is_removed_without_waiting() {
    const FILES: u64 = 50;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, top, b"dir", 0o755, p).await.expect("makes").ino;
    for file in 0..FILES {
        unpack(&fs, dir, &format!("file {file}")).await;
    }
    wait_for_replies(&fs).await;
    let ((), (records, waits)) = cost(&fs, async {
        for name in names(&fs, dir).await {
            fs.names().lookup(dir, &name, p).await.expect("is there");
            fs.names().unlink(dir, &name, p).await.expect("removes");
        }
        assert!(fs.names().rmdir(top, b"none", p).await.expect_err("is not there").is(Refusal::NotFound));
        fs.names().rmdir(top, b"dir", p).await.expect("removes");
        drain_client(&fs).await;
    })
    .await;
    assert!(waits <= 10 && records <= FILES + 1, "{waits} waits, {records} records for {FILES} files");
    assert!(names(&fs, top).await.is_empty());
    let other = cluster.fs().await;
    let found = other.names().lookup(ROOT, b"top", p).await.expect("is there").ino;
    assert!(names(&other, found).await.is_empty());
}

#[kfs_macros::simulated_test]
async fn renames_complete_locally_and_reach_other_mounts() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let (a, b) = (
        fs.names().mkdir(CALLER, top, b"a", 0o755, p).await.expect("makes").ino,
        fs.names().mkdir(CALLER, top, b"b", 0o755, p).await.expect("makes").ino,
    );
    for name in ["one", "two", "three"] {
        unpack(&fs, a, name).await;
    }
    let ((), (_, waits)) = cost(&fs, async {
        fs.names().rename((a, b"one"), (b, b"uno"), RenameHow::Replace, p).await.expect("moves");
        fs.names().rename((a, b"two"), (a, b"three"), RenameHow::Replace, p).await.expect("replaces");
        let taken = fs.names().rename((b, b"uno"), (a, b"three"), RenameHow::NoReplace, p).await;
        assert!(taken.expect_err("is taken").is(Refusal::Exists));
        fs.names().rename((top, b"a"), (top, b"c"), RenameHow::Replace, p).await.expect("moves a directory");
        fs.names()
            .rename((top, b"c"), (top, b"b"), RenameHow::Exchange, p)
            .await
            .expect("two directories change places");
        fs.names().rename((b, b"uno"), (a, b"three"), RenameHow::Exchange, p).await.expect("two files do");
        let absent = fs.names().rename((b, b"uno"), (a, b"one"), RenameHow::Exchange, p).await;
        assert!(absent.expect_err("is not there").is(Refusal::NotFound));
        assert_eq!((names(&fs, a).await, names(&fs, b).await), (vec![b"three".to_vec()], vec![b"uno".to_vec()]));
        for (dir, name, was) in [(a, b"three" as &[u8], "one"), (b, b"uno", "two")] {
            let ino = fs.names().lookup(dir, name, p).await.expect("is there").ino;
            let opened = fs.files().open(ino, false, p).await.expect("opens");
            assert_eq!(fs.files().read(opened.handle, 0, 9000, p).await.expect("reads")[..], content(was));
            fs.files().release(opened.handle).expect("closes");
        }
    })
    .await;
    assert_eq!(waits, 0);
    let other = cluster.fs().await;
    let found = other.names().lookup(ROOT, b"top", p).await.expect("is there").ino;
    let there = async |fs: &Fs, dir: u64| {
        names(fs, dir).await.into_iter().map(|n| String::from_utf8(n).unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(there(&other, b).await, ["uno"]);
    assert_eq!(there(&other, found).await, there(&fs, top).await);
    assert_eq!(there(&other, a).await, ["three"]);
    let (here, there) = (
        fs.names().lookup(a, b"three", p).await.expect("is there"),
        other.names().lookup(a, b"three", p).await.expect("is there"),
    );
    assert_eq!(here, there);
}

/// Models the calls that `cp -a`, `rsync -AX` and `setfacl -R` make for each file.
#[kfs_macros::simulated_test]
async fn xattrs_and_acls_are_set_without_waiting() {
    const ACCESS: &[u8] = b"system.posix_acl_access";
    let list = |named: u8| {
        let entry = |tag: u8, perm: u8, id: u32| [&[tag, 0, perm, 0][..], &id.to_le_bytes()].concat();
        let none = u32::MAX;
        let entries =
            [entry(1, 6, none), entry(2, named, 5), entry(4, 4, none), entry(16, 7, none), entry(32, 0, none)];
        [&[2, 0, 0, 0][..], &entries.concat()].concat()
    };
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let mut inodes = Vec::new();
    let ((), (_, waits)) = cost(&fs, async {
        unpack(&fs, top, "file").await;
        inodes.push(fs.names().lookup(top, b"file", p).await.expect("is there").ino);
        inodes.push(fs.names().mkdir(CALLER, top, b"dir", 0o755, p).await.expect("makes").ino);
        for ino in &inodes {
            fs.attributes().setxattr(*ino, b"user.b", b"one", XattrHow::Create, p).await.expect("sets");
            fs.attributes().setxattr(*ino, b"user.a", b"two", XattrHow::Set, p).await.expect("sets");
            let taken = fs.attributes().setxattr(*ino, b"user.a", b"", XattrHow::Create, p).await;
            assert!(taken.expect_err("is there").is(Refusal::Exists));
            fs.attributes().setxattr(*ino, b"user.b", b"three", XattrHow::Replace, p).await.expect("replaces");
            fs.attributes().removexattr(*ino, b"user.a", p).await.expect("removes");
            for gone in [
                fs.attributes().removexattr(*ino, b"user.a", p).await,
                fs.attributes().setxattr(*ino, b"user.a", b"", XattrHow::Replace, p).await,
            ] {
                assert!(gone.expect_err("is gone").is(Refusal::NoAttribute));
            }
            fs.attributes().removexattr(*ino, ACCESS, p).await.expect("there is none");
            fs.attributes().set_acl(*ino, AclKind::Access, &list(6), |_| true, p).await.expect("sets");
            assert_eq!(fs.attributes().getattr(*ino, p).await.expect("is there").mode & 0o777, 0o670);
            fs.attributes().setattr(*ino, SetAttr { mode: Some(0o751), ..SetAttr::default() }, p).await.expect("sets");
        }
        let default = fs.attributes().set_acl(inodes[0], AclKind::Default, &list(6), |_| true, p).await;
        assert!(default.expect_err("is no directory").is(Refusal::NotDirectory));
        fs.attributes().set_acl(inodes[1], AclKind::Default, &list(5), |_| true, p).await.expect("sets");
        inodes.push(fs.names().mkdir(CALLER, inodes[1], b"inner", 0o777, p).await.expect("makes").ino);
    })
    .await;
    assert_eq!(waits, 0);

    let seen = async |fs: &Fs| {
        let mut seen = Vec::new();
        for ino in &inodes {
            let stat = fs.attributes().getattr(*ino, p).await.expect("is there");
            let names = fs.attributes().listxattr(*ino, true, p).await.expect("lists");
            let mut values = Vec::new();
            for name in names.split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
                values.push((name.to_vec(), fs.attributes().getxattr(*ino, name, p).await.expect("is there").to_vec()));
            }
            seen.push((stat.mode, stat.ctime, values));
        }
        seen
    };
    let here = seen(&fs).await;
    wait_for_replies(&fs).await;
    let other = cluster.fs().await;
    assert_eq!((seen(&other).await, seen(&fs).await), (here.clone(), here));
    other.attributes().setxattr(inodes[0], b"user.b", b"theirs", XattrHow::Set, p).await.expect("sets");
    assert_eq!(&fs.attributes().getxattr(inodes[0], b"user.b", p).await.expect("is there")[..], b"theirs");
    fs.attributes().setxattr(inodes[0], b"user.b", b"ours", XattrHow::Set, p).await.expect("sets");
    assert_eq!(&other.attributes().getxattr(inodes[0], b"user.b", p).await.expect("is there")[..], b"ours");
}

/// A rename completes locally but cannot be sent, and another mount then removes its source.
#[kfs_macros::simulated_test]
async fn fsyncdir_reports_a_locally_completed_change_that_was_rejected() {
    let cluster = TestCluster::in_memory().await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let p = &wait_limit();
    let dir = delegated_dir(&fs, "dir").await;
    fs.names().mkdir(CALLER, dir, b"new", 0o755, p).await.expect("makes");
    wait_for_replies(&fs).await;
    held.send(true).expect("somebody listens");
    fs.names().rename((dir, b"new"), (dir, b"name"), RenameHow::Replace, p).await.expect("is answered here");
    let other = cluster.fs().await;
    let there = other.names().lookup(ROOT, b"dir", p).await.expect("is there").ino;
    other.names().rmdir(there, b"new", p).await.expect("nobody answers for it any more");
    held.send(false).expect("somebody listens");
    let handle = fs.directories().opendir(dir);
    fs.directories().fsyncdir(handle, p).await.expect_err("it has not been renamed");
    fs.directories().fsyncdir(handle, p).await.expect("it was told");
    fs.directories().releasedir(handle).expect("is open");
}

/// The mount and the server compute the total size of an inode's xattrs in the same way.
#[kfs_macros::simulated_test]
async fn the_xattr_size_limit_is_enforced_locally() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    unpack(&fs, top, "file").await;
    let ino = fs.names().lookup(top, b"file", p).await.expect("is there").ino;
    let value = vec![7; 60_000];
    let mut fitted = 0;
    let refused = loop {
        let name = format!("user.{fitted}");
        match fs.attributes().setxattr(ino, name.as_bytes(), &value, XattrHow::Set, p).await {
            Ok(()) => fitted += 1,
            Err(error) => break error,
        }
    };
    assert!(refused.is(Refusal::NoSpace) && fitted == 4, "{refused} after {fitted}");
    wait_for_replies(&fs).await;
    let other = cluster.fs().await;
    let refused = other.attributes().setxattr(ino, b"user.4", &value, XattrHow::Set, p).await;
    assert!(refused.expect_err("is full").is(Refusal::NoSpace));
    other.attributes().setxattr(ino, b"user.4", b"small", XattrHow::Set, p).await.expect("fits");
    assert_eq!(fs.attributes().listxattr(ino, true, p).await.expect("lists").len(), 5 * "user.0\0".len());
}

/// git writes each object under a temporary name, links it and unlinks the temporary name.
#[kfs_macros::simulated_test]
async fn link_and_unlink_complete_without_waiting() {
    const FILES: u64 = 20;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, top, b"dir", 0o755, p).await.expect("makes").ino;
    let ((), (_, waits)) = cost(&fs, async {
        for file in 0..FILES {
            let (temporary, name) = (format!("tmp {file}"), format!("file {file}"));
            unpack(&fs, top, &temporary).await;
            let ino = fs.names().lookup(top, temporary.as_bytes(), p).await.expect("is there").ino;
            fs.names().lookup(top, name.as_bytes(), p).await.expect_err("is not there");
            assert_eq!(fs.names().link(ino, top, name.as_bytes(), p).await.expect("links").nlink, 2);
            let taken = fs.names().link(ino, top, name.as_bytes(), p).await;
            assert!(taken.expect_err("is there").is(Refusal::Exists));
            fs.names().unlink(top, temporary.as_bytes(), p).await.expect("removes");
            let stat = fs.names().lookup(top, name.as_bytes(), p).await.expect("is there");
            assert_eq!((stat.nlink, stat.ino, stat.mtime), (1, ino, LONG_AGO));
            // Also link the file into another directory, like `cp -al`.
            fs.names().link(ino, dir, name.as_bytes(), p).await.expect("links");
        }
    })
    .await;
    assert_eq!(waits, 0);
    wait_for_replies(&fs).await;
    let other = cluster.fs().await;
    let found = other.names().lookup(ROOT, b"top", p).await.expect("is there").ino;
    for file in 0..FILES {
        let name = format!("file {file}");
        let [one, two] = [found, dir].map(|dir| (dir, name.as_bytes()));
        let one = other.names().lookup(one.0, one.1, p).await.expect("is there");
        assert_eq!(one, other.names().lookup(two.0, two.1, p).await.expect("is there"));
        assert_eq!((one.nlink, one.size, one.mode & 0o7777), (2, 4096, 0o640));
    }
}

/// A file with links in several directories is delegated to the mount once the replies have arrived.
#[kfs_macros::simulated_test]
async fn changes_to_a_file_linked_in_two_directories_complete_locally() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, top, b"dir", 0o755, p).await.expect("makes").ino;
    unpack(&fs, top, "file").await;
    let ino = fs.names().lookup(top, b"file", p).await.expect("is there").ino;
    fs.names().lookup(dir, b"link", p).await.expect_err("is not there");
    fs.names().link(ino, dir, b"link", p).await.expect("links");
    wait_for_replies(&fs).await;
    let ((), (_, waits)) = cost(&fs, async {
        assert_eq!(fs.names().lookup(dir, b"link", p).await.expect("is there").nlink, 2);
        let mode = SetAttr { mode: Some(0o604), ..SetAttr::default() };
        fs.attributes().setattr(ino, mode, p).await.expect("sets the mode");
        fs.names().rename((dir, b"link"), (top, b"moved"), RenameHow::Replace, p).await.expect("moves");
        fs.names().unlink(top, b"file", p).await.expect("removes");
    })
    .await;
    assert_eq!(waits, 0);
    let other = cluster.fs().await;
    let found = other.names().lookup(ROOT, b"top", p).await.expect("is there").ino;
    let stat = other.names().lookup(found, b"moved", p).await.expect("is there");
    assert_eq!((stat.ino, stat.nlink, stat.mode & 0o7777), (ino, 1, 0o604));
    assert_eq!(fs.names().lookup(top, b"moved", p).await.expect("is there"), stat);
    fs.names().unlink(top, b"moved", p).await.expect("removes");
    assert!(other.names().lookup(found, b"moved", p).await.expect_err("is gone").is(Refusal::NotFound));
}

/// A process may still hold a directory whose removal completed locally.
#[kfs_macros::simulated_test]
async fn creating_in_a_removed_directory_fails() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let p = &wait_limit();
    let dir = fs.names().mkdir(CALLER, top, b"dir", 0o755, p).await.expect("makes").ino;
    let ((), (_, waits)) = cost(&fs, async { fs.names().rmdir(top, b"dir", p).await.expect("removes") }).await;
    assert_eq!(waits, 0);
    let made = fs.names().mkdir(CALLER, dir, b"inside", 0o755, p).await;
    assert!(made.expect_err("has gone").is(Refusal::Stale));
}

/// The cache must apply a change after all locally completed changes that preceded it.
/// The race needs real threads.
#[tokio::test(flavor = "multi_thread")]
async fn earlier_replies_do_not_overwrite_a_later_change() {
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs().await;
    let top = delegated_dir(&fs, "top").await;
    let busy = (0..8).map(|worker| {
        let fs = fs.clone();
        tokio::spawn(async move {
            let p = &wait_limit();
            let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
            for round in 0..100 {
                let name = format!("dir {worker} {round}");
                let dir = fs.names().mkdir(CALLER, top, name.as_bytes(), 0o755, p).await.expect("makes").ino;
                let file = fs.names().mknod(CALLER, dir, b"one", node, p).await.expect("makes").ino;
                fs.names().mknod(CALLER, dir, b"two", node, p).await.expect("makes");
                fs.names().rename((dir, b"one"), (dir, b"two"), RenameHow::Exchange, p).await.expect("exchanges");
                // Let the task that processes the earlier replies run.
                tokio::task::yield_now().await;
                let moved = fs.attributes().getattr(file, p).await.expect("is there").ctime;
                assert_eq!(fs.attributes().getattr(dir, p).await.expect("is there").mtime, moved, "{name}");
            }
        })
    });
    for worker in busy.collect::<Vec<_>>() {
        worker.await.expect("every time is the exchange's");
    }
}

/// Models a database with a single user. Its requests in flight are applied before another mount's lock request.
#[kfs_macros::simulated_test]
async fn locks_complete_locally_and_exclude_other_mounts() {
    let cluster = TestCluster::with_durable_log().await;
    let (fs, p) = (cluster.fs().await, &wait_limit());
    let dir = delegated_dir(&fs, "dir").await;
    let (stat, opened) = fs.files().create(CALLER, dir, b"db", 0o644, CreateHow::default(), p).await.expect("makes");
    wait_for_replies(&fs).await;
    let of = |owner| LockCall { owner, kind: Some(LockKind::Process), pid: owner as u32, range: LockRange::WHOLE };
    let (_, (records, waits)) = cost(&fs, async {
        for owner in 0..100 {
            fs.files().lock(opened.handle, of(owner), LockMode::Exclusive, true, p).await.expect("locks");
            let holder = fs.files().test_lock(opened.handle, of(owner + 1), LockMode::Shared, p).await.expect("tells");
            assert_eq!(holder.map(|holder| holder.pid), Some(owner as u32));
            let taken = fs.files().lock(opened.handle, of(owner + 1), LockMode::Shared, false, p).await;
            assert!(taken.expect_err("is taken").is(Refusal::WouldBlock));
            fs.files().unlock(opened.handle, of(owner), p).await.expect("gives it up");
        }
        fs.files().lock(opened.handle, of(7), LockMode::Exclusive, true, p).await.expect("locks");
    })
    .await;
    assert!(waits == 0 && records <= 203, "{records} records, {waits} waits");

    let other = cluster.fs().await;
    let ino = other
        .names()
        .lookup(other.names().lookup(ROOT, b"dir", p).await.expect("is there").ino, b"db", p)
        .await
        .expect("is there")
        .ino;
    assert_eq!(ino, stat.ino);
    let there = other.files().open(ino, false, p).await.expect("opens").handle;
    let taken = other.files().lock(there, of(7), LockMode::Exclusive, false, p).await;
    assert!(taken.expect_err("is taken").is(Refusal::WouldBlock));
    fs.files().write(opened.handle, 0, b"written", p).await.expect("writes");
    let (locked, unlocked) = tokio::join!(
        other.files().lock(there, of(7), LockMode::Exclusive, true, p),
        fs.files().unlock(opened.handle, of(7), p)
    );
    locked.expect("gets it");
    unlocked.expect("gives it up");
    assert_eq!(other.files().read(there, 0, 10, p).await.expect("reads")[..], b"written"[..]);
}

/// Two mounts alternate in one directory, and each always sees the other's latest change.
#[kfs_macros::simulated_test]
async fn mounts_that_take_turns_see_each_other() {
    let cluster = TestCluster::with_durable_log().await;
    let mounts = [cluster.fs().await, cluster.fs().await];
    let p = &wait_limit();
    let dir = delegated_dir(&mounts[0], "turns").await;
    mounts[1].names().lookup(ROOT, b"turns", p).await.expect("is there");
    for round in 0..60 {
        let (fs, other) = (&mounts[round % 2], &mounts[(round + 1) % 2]);
        let name = format!("round {}", round / 4);
        match round % 4 {
            0 => unpack(fs, dir, &name).await,
            1 => fs
                .attributes()
                .setattr(
                    fs.names().lookup(dir, name.as_bytes(), p).await.expect("is there").ino,
                    SetAttr { mode: Some(0o600), ..SetAttr::default() },
                    p,
                )
                .await
                .map(drop)
                .expect("sets"),
            2 => {
                fs.names().rename((dir, name.as_bytes()), (dir, b"moved"), RenameHow::Replace, p).await.expect("moves")
            }
            _ => fs.names().unlink(dir, b"moved", p).await.expect("removes"),
        }
        let (here, there) = (names(fs, dir).await, names(other, dir).await);
        assert_eq!(here, there, "round {round}");
        if let Some(name) = here.first() {
            assert_eq!(
                fs.names().lookup(dir, name, p).await.expect("is there"),
                other.names().lookup(dir, name, p).await.expect("is there"),
                "round {round}"
            );
        }
        if round % 8 > 4 {
            // Pause long enough for the next mount to get a delegation.
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }
}

#[kfs_macros::simulated_test]
async fn an_open_does_not_wait_for_another_files_delayed_prefetch() {
    let cluster = TestCluster::in_memory().await;
    let (creator, p) = (cluster.fs().await, &wait_limit());
    let mut files = Vec::new();
    for number in 0..12 {
        let (name, how) = (format!("f{number}"), CreateHow::default());
        let (stat, opened) = creator.files().create(CALLER, ROOT, name.as_bytes(), 0o644, how, p).await.expect("makes");
        creator.files().write(opened.handle, 0, b"content", p).await.expect("writes");
        creator.files().flush(opened.handle, p).await.expect("closes");
        creator.files().release(opened.handle).expect("closes");
        files.push(stat.ino);
    }
    let fs = cluster.fs().await;
    all_names(&fs, ROOT).await;
    // After a second without contention, another mount gets the delegation of one file's content.
    let (other, held) = cluster.fs_held(Topic::Requests).await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    other.files().open(files[6], false, p).await.expect("opens");
    assert!(other.client().promises().is_delegated(&Lease::Content(Ino(files[6]))));
    held.send_replace(true);
    // From the fourth file on, these are prefetched together with the delegated file.
    for ino in &files[..6] {
        let opened = tokio::time::timeout(Duration::from_secs(3), fs.files().open(*ino, false, p)).await;
        fs.files().release(opened.expect("does not wait for the late one").expect("opens").handle).expect("closes");
    }
    assert!(
        tokio::time::timeout(Duration::from_millis(100), fs.files().open(files[6], false, p)).await.is_err(),
        "it is late"
    );
    held.send_replace(false);
    fs.files().open(files[6], false, p).await.expect("opens");
}
