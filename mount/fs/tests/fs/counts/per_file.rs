//! Programs that handle many files wait at most once per ten of them, under a quota.

use super::{entries, make_files, waited};
use crate::quota::close;
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::error::FsError;
use kfs_fs::{CreateHow, Fs, FsConfig, LockCall, ROOT};
use kfs_support::random::Random;
use proto::log::Topic;
use proto::message::{FallocateHow, LockKind, LockMode, LockRange, Quota, Refusal};
use std::time::Duration;

const PLENTY: u64 = 10 << 30;
const PAGE: u64 = 4096;
/// Too large to be copied by reading and writing.
const COPY: u64 = 100_000;

async fn limit(cluster: &TestCluster, bytes: u64) {
    cluster.quota(Quota { bytes: Some(bytes), inodes: Some(1_000_000) }).await;
}

async fn limited(bytes: u64) -> TestCluster {
    let cluster = TestCluster::with_durable_log().await;
    limit(&cluster, bytes).await;
    cluster
}

fn as_mount(config: &mut FsConfig) {
    config.guard_saves = true;
    config.bursts = true;
}

async fn mkdir(fs: &Fs, dir: u64, name: &str) -> u64 {
    fs.names().mkdir(CALLER, dir, name.as_bytes(), 0o755, &wait_limit()).await.expect("makes").ino
}

async fn find(fs: &Fs, dir: u64, name: &str) -> u64 {
    fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("is there").ino
}

async fn create(fs: &Fs, dir: u64, name: &str) -> (u64, u64) {
    let made = fs.files().create(CALLER, dir, name.as_bytes(), 0o644, CreateHow::default(), &wait_limit()).await;
    made.map(|(stat, opened)| (stat.ino, opened.handle)).expect("makes")
}

async fn read(fs: &Fs, ino: u64) -> Vec<u8> {
    let handle = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    let data = fs.files().read(handle, 0, 1 << 20, &wait_limit()).await.expect("reads");
    fs.files().release(handle).expect("closes");
    data.to_vec()
}

/// The name that `make_files` gives a file.
fn name(number: u64) -> String {
    format!("small {number}")
}

fn content(name: &str, len: u64) -> Vec<u8> {
    let mut data = Random::new(1).bytes(len as usize);
    data[..name.len()].copy_from_slice(name.as_bytes());
    data
}

async fn folder(fs: &Fs, dir: u64, files: u64, len: u64) -> u64 {
    make_files(fs, dir, files as usize, |name| content(name, len)).await;
    settle(fs).await;
    dir
}

/// Fails if the server has refused anything.
async fn settle(fs: &Fs) {
    fs.flusher().wait_for_replies(&wait_limit()).await.expect("is acknowledged");
    assert_eq!(fs.flusher().losses().count(), 0);
}

fn is_quota(error: &FsError) -> bool {
    error.errno() == libc::EDQUOT
}

#[kfs_macros::simulated_test]
async fn shuffled_reads_wait_rarely_and_a_second_pass_never() {
    let (cluster, link) = TestCluster::with_downlink().await;
    link.set_rate(1_000_000_000);
    limit(&cluster, PLENTY).await;
    // The first folder's content comes with its metadata. That of the second needs downloads.
    for (files, len) in [(300, 1000), (1000, 10_000)] {
        let creator = cluster.fs_with(as_mount).await;
        let dir = folder(&creator, mkdir(&creator, ROOT, &len.to_string()).await, files, len).await;
        creator.client().clone().close().await;
        let (fs, mut random) = (cluster.fs_with(as_mount).await, Random::new(2));
        let mut all = entries(&fs, dir).await;
        for most in [files / 10, 0] {
            all.sort_by_cached_key(|_| random.number());
            let started = tokio::time::Instant::now();
            let pass = async {
                for file in &all {
                    assert!(read(&fs, file.ino).await == content(&String::from_utf8_lossy(&file.name), len));
                }
            };
            let ((), waits) = waited(&fs, pass).await;
            let round_trips = started.elapsed().as_millis() as u64 / 50;
            println!("{files} shuffled files: {waits} waits, {round_trips} round trips");
            assert!(waits <= most && round_trips <= 2 * most);
        }
        let other = cluster.fs_with(as_mount).await;
        let handle = other.files().open(all[0].ino, false, &wait_limit()).await.expect("opens").handle;
        other.files().write(handle, 0, b"changed", &wait_limit()).await.expect("writes");
        close(&other, handle).await;
        assert!(read(&fs, all[0].ino).await.starts_with(b"changed"));
    }
}

/// Writes pages as gocryptfs does. Returns how many it wrote before an allocation failed.
async fn write_preallocated(fs: &Fs, handle: u64, pages: u64) -> u64 {
    for page in 0..pages {
        if let Err(error) = fs.files().fallocate(handle, page * PAGE, PAGE, FallocateHow::Keep, &wait_limit()).await {
            assert!(is_quota(&error), "{error}");
            return page;
        }
        let written = fs.files().write(handle, page * PAGE, &[7; PAGE as usize], &wait_limit()).await;
        assert_eq!(u64::from(written.expect("has room")), PAGE);
    }
    pages
}

#[kfs_macros::simulated_test]
async fn preallocated_writes_wait_rarely() {
    const FILES: u64 = 100;
    let cluster = limited(PLENTY).await;
    let fs = cluster.fs_with(as_mount).await;
    let (dir, p) = (mkdir(&fs, ROOT, "vault").await, &wait_limit());
    let work = async {
        for number in 0..FILES {
            let (ino, handle) = create(&fs, dir, &name(number)).await;
            if number % 2 == 1 {
                fs.files().fallocate(handle, 0, 5 * PAGE, FallocateHow::Extend, p).await.expect("extends");
            }
            assert_eq!(write_preallocated(&fs, handle, 4).await, 4);
            assert_eq!(fs.attributes().getattr(ino, p).await.expect("is there").size, (4 + number % 2) * PAGE);
            close(&fs, handle).await;
        }
    };
    let ((), waits) = waited(&fs, work).await;
    println!("{FILES} preallocated files: {waits} waits");
    assert!(waits <= FILES / 10);
    for fs in [&cluster.fs().await, &fs] {
        for number in 0..FILES {
            let expected = [vec![7; 4 * PAGE as usize], vec![0; (number % 2 * PAGE) as usize]].concat();
            assert!(read(fs, find(fs, dir, &name(number)).await).await == expected, "{number}");
        }
    }
}

#[kfs_macros::simulated_test]
async fn fallocate_fails_exactly_at_the_quota_that_two_mounts_share() {
    let cluster = limited(100 * PAGE).await;
    let (one, other) = (cluster.fs_with(as_mount).await, cluster.fs_with(as_mount).await);
    let (_, a) = create(&one, mkdir(&one, ROOT, "a").await, "file").await;
    let (_, b) = create(&other, mkdir(&other, ROOT, "b").await, "file").await;
    assert_eq!(write_preallocated(&one, a, 30).await, 30);
    assert_eq!(write_preallocated(&other, b, 100).await, 70);
    other.files().fallocate(b, 0, 70 * PAGE, FallocateHow::Keep, &wait_limit()).await.expect("is filled already");
    for (fs, handle) in [(&one, a), (&other, b)] {
        close(fs, handle).await;
        settle(fs).await;
    }
}

#[kfs_macros::simulated_test]
async fn fallocate_never_shortens_what_another_mount_has_extended() {
    let cluster = limited(PLENTY).await;
    let (one, other, p) = (cluster.fs_with(as_mount).await, cluster.fs_with(as_mount).await, &wait_limit());
    let (ino, handle) = create(&one, mkdir(&one, ROOT, "dir").await, "file").await;
    one.files().fallocate(handle, 0, 10, FallocateHow::Extend, p).await.expect("extends");
    settle(&one).await;
    let second = other.files().open(ino, false, p).await.expect("opens").handle;
    assert_eq!(other.attributes().getattr(ino, p).await.expect("is there").size, 10);
    other.files().write(second, 30, b"x", p).await.expect("writes");
    close(&other, second).await;
    one.files().fallocate(handle, 0, 20, FallocateHow::Extend, p).await.expect("extends");
    assert_eq!(read(&one, ino).await, [&[0; 30][..], b"x"].concat());
}

/// Copies the files of a [`folder`] as cp does. Returns how many it copied before the quota was used up.
async fn copy_all(fs: &Fs, from: u64, to: u64, files: u64) -> u64 {
    for number in 0..files {
        let source =
            fs.files().open(find(fs, from, &name(number)).await, false, &wait_limit()).await.expect("opens").handle;
        let (_, target) = create(fs, to, &name(number)).await;
        let copied = fs.files().copy_range((source, 0), (target, 0), COPY, &wait_limit()).await;
        close(fs, source).await;
        close(fs, target).await;
        match copied {
            Ok(len) => assert_eq!(len, COPY),
            Err(error) if is_quota(&error) => return number,
            Err(error) => panic!("{error}"),
        }
    }
    files
}

async fn assert_copied(cluster: &TestCluster, dir: u64, files: u64) {
    let fs = cluster.fs().await;
    for name in (0..files).map(name) {
        assert!(read(&fs, find(&fs, dir, &name).await).await == content(&name, COPY), "{name}");
    }
}

#[kfs_macros::simulated_test]
async fn copies_wait_rarely() {
    const FILES: u64 = 120;
    let cluster = limited(PLENTY).await;
    let fs = cluster.fs_with(as_mount).await;
    let (from, to) = (mkdir(&fs, ROOT, "from").await, mkdir(&fs, ROOT, "to").await);
    folder(&fs, from, FILES, COPY).await;
    // The writes' reservation has ended by then.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let (copied, waits) = waited(&fs, copy_all(&fs, from, to, FILES)).await;
    println!("{FILES} copies: {waits} waits");
    assert!(copied == FILES && waits <= FILES / 10);
    assert_copied(&cluster, to, FILES).await;
    settle(&fs).await;
}

#[kfs_macros::simulated_test]
async fn copies_of_two_mounts_fill_the_quota_and_none_is_refused_later() {
    const FILES: u64 = 30;
    let cluster = limited(100 * COPY).await;
    let mut mounts = Vec::new();
    for top in ["a", "b"] {
        let fs = cluster.fs_with(as_mount).await;
        let top = mkdir(&fs, ROOT, top).await;
        let (from, to) = (mkdir(&fs, top, "from").await, mkdir(&fs, top, "to").await);
        folder(&fs, from, FILES, COPY).await;
        mounts.push((fs, from, to));
    }
    let copying = mounts.iter().map(|(fs, from, to)| copy_all(fs, *from, *to, FILES));
    let copied = futures_util::future::join_all(copying).await;
    assert_eq!(copied.iter().sum::<u64>(), 40, "{copied:?}");
    for ((fs, _, to), copied) in mounts.iter().zip(copied) {
        settle(fs).await;
        assert_copied(&cluster, *to, copied).await;
    }
}

#[kfs_macros::simulated_test]
async fn an_unsent_copy_survives_a_lowered_quota() {
    let cluster = TestCluster::with_durable_log().await;
    let limit = async |bytes| cluster.quota(Quota { bytes: Some(bytes), inodes: None }).await;
    limit(PLENTY).await;
    let (fs, held) = cluster.fs_held_with(Topic::Requests, as_mount).await;
    let from = folder(&fs, mkdir(&fs, ROOT, "from").await, 3, COPY).await;
    let (first, second) = (mkdir(&fs, ROOT, "first").await, mkdir(&fs, ROOT, "second").await);
    assert_eq!(copy_all(&fs, from, first, 3).await, 3);
    settle(&fs).await;
    held.send_replace(true);
    assert_eq!(waited(&fs, copy_all(&fs, from, second, 3)).await, (3, 0));
    limit(1).await;
    held.send_replace(false);
    settle(&fs).await;
    assert_copied(&cluster, second, 3).await;
}

const DIRS: u64 = 40;
const FILES_PER_DIR: u64 = 8;

/// Makes a tree of small directories, whose names sort in the order of their numbers.
async fn make_tree(fs: &Fs, top: &str) -> u64 {
    let top = mkdir(fs, ROOT, top).await;
    for dir in 0..DIRS {
        folder(fs, mkdir(fs, top, &format!("{dir:02}")).await, FILES_PER_DIR, 100).await;
    }
    top
}

/// Links the files of a tree into a new one, as `rsync --link-dest` does.
async fn link_tree(fs: &Fs, from: u64, top: &str) -> u64 {
    let (top, p) = (mkdir(fs, ROOT, top).await, &wait_limit());
    for dir in (0..DIRS).map(|dir| format!("{dir:02}")) {
        let (from, to) = (find(fs, from, &dir).await, mkdir(fs, top, &dir).await);
        for name in (0..FILES_PER_DIR).map(name) {
            fs.names().link(find(fs, from, &name).await, to, name.as_bytes(), p).await.expect("links");
        }
    }
    top
}

async fn assert_links(fs: &Fs, top: u64, links: u32) {
    for dir in entries(fs, top).await {
        let files = entries(fs, dir.ino).await;
        assert_eq!(files.len() as u64, FILES_PER_DIR);
        for file in files {
            assert_eq!(fs.attributes().getattr(file.ino, &wait_limit()).await.expect("is there").nlink, links);
        }
    }
}

#[kfs_macros::simulated_test]
async fn links_to_files_of_another_mount_wait_rarely() {
    let cluster = limited(PLENTY).await;
    let mounts = [cluster.fs_with(as_mount).await, cluster.fs_with(as_mount).await];
    let mut top = make_tree(&mounts[0], "day 0").await;
    // From the second day on, each file has its own lease.
    for day in 1..=3 {
        let (fs, other) = (&mounts[day % 2], &mounts[1 - day % 2]);
        // The other mount's burst ends, but it keeps its delegations.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let (linked, waits) = waited(fs, link_tree(fs, top, &format!("day {day}"))).await;
        println!("{} links on day {day}: {waits} waits", DIRS * FILES_PER_DIR);
        assert!(waits <= DIRS * FILES_PER_DIR / 10);
        // The other mount must not go on showing what it has cached.
        assert_links(other, top, day as u32 + 1).await;
        settle(fs).await;
        top = linked;
    }
}

#[kfs_macros::simulated_test]
async fn links_fail_for_a_file_that_is_gone() {
    let cluster = limited(PLENTY).await;
    let (fs, other, p) = (cluster.fs_with(as_mount).await, cluster.fs_with(as_mount).await, &wait_limit());
    let first = make_tree(&other, "first").await;
    let second = link_tree(&other, first, "second").await;
    let third = link_tree(&fs, second, "third").await;
    assert_links(&other, third, 3).await;
    let ino = find(&fs, find(&fs, first, "00").await, &name(0)).await;
    for top in [first, second, third] {
        other.names().unlink(find(&other, top, "00").await, name(0).as_bytes(), p).await.expect("removes");
    }
    let error = fs.names().link(ino, third, b"late", p).await.expect_err("is gone");
    assert!(error.is(Refusal::Stale) || error.is(Refusal::NotFound), "{error}");
    settle(&fs).await;
}

/// rsync opens each file to read its ACL. In a backup, most files have several links.
#[kfs_macros::simulated_test]
async fn comparing_the_attributes_of_linked_files_waits_rarely() {
    let cluster = limited(PLENTY).await;
    let creator = cluster.fs_with(as_mount).await;
    let top = link_tree(&creator, make_tree(&creator, "first").await, "second").await;
    settle(&creator).await;
    creator.client().clone().close().await;
    let (fs, p) = (cluster.fs_with(as_mount).await, &wait_limit());
    let compare = async {
        for dir in 0..DIRS {
            let dir = find(&fs, top, &format!("{dir:02}")).await;
            for name in (0..FILES_PER_DIR).map(name) {
                let ino = find(&fs, dir, &name).await;
                let handle = fs.files().open(ino, false, p).await.expect("opens").handle;
                fs.attributes().getxattr(ino, b"system.posix_acl_access", p).await.expect_err("has none");
                close(&fs, handle).await;
                assert_eq!(fs.attributes().listxattr(ino, true, p).await.expect("lists"), b"");
            }
        }
    };
    let ((), waits) = waited(&fs, compare).await;
    println!("{} compared files: {waits} waits", DIRS * FILES_PER_DIR);
    assert!(waits <= DIRS * FILES_PER_DIR / 10);
}

/// The lock calls of a SELECT in SQLite: the shared range is locked under the pending byte.
async fn select(fs: &Fs, handle: u64) {
    let call =
        |start, end| LockCall { owner: 1, kind: Some(LockKind::Process), pid: 1, range: LockRange { start, end } };
    let (pending, p) = (1 << 30, &wait_limit());
    fs.files().lock(handle, call(pending, pending), LockMode::Shared, false, p).await.expect("locks");
    fs.files().lock(handle, call(pending + 2, pending + 511), LockMode::Shared, false, p).await.expect("locks");
    fs.files().unlock(handle, call(pending, pending), p).await.expect("unlocks");
    fs.files().unlock(handle, call(0, LockRange::LAST), p).await.expect("unlocks");
}

#[kfs_macros::simulated_test]
async fn each_lock_call_that_asks_the_server_counts_as_a_wait() {
    let cluster = limited(PLENTY).await;
    let (one, other) = (cluster.fs_with(as_mount).await, cluster.fs_with(as_mount).await);
    let (ino, handle) = create(&one, mkdir(&one, ROOT, "dir").await, "database").await;
    settle(&one).await;
    assert_eq!(waited(&one, select(&one, handle)).await.1, 0, "the file is delegated");
    let second = other.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    for (fs, handle) in [(&other, second), (&one, handle)] {
        assert_eq!(waited(fs, select(fs, handle)).await.1, 4);
    }
}

#[kfs_macros::simulated_test]
async fn a_download_that_a_read_starts_counts_as_a_wait() {
    let cluster = limited(PLENTY).await;
    let creator = cluster.fs().await;
    let dir = folder(&creator, mkdir(&creator, ROOT, "dir").await, 1, COPY).await;
    let (fs, p) = (cluster.fs().await, &wait_limit());
    let handle = fs.files().open(find(&fs, dir, &name(0)).await, false, p).await.expect("opens").handle;
    for expected in [1, 0] {
        let (data, waits) = waited(&fs, fs.files().read(handle, 0, 100, p)).await;
        assert_eq!((data.expect("reads").len(), waits), (100, expected));
    }
}
