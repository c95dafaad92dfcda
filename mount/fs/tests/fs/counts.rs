//! Bounds the requests, downloads and uploads of everyday workloads.

mod bulk;
mod deep;
mod large;
mod merge;
mod neighbours;
mod per_file;
mod random;
mod shared;
mod sweep;
mod thin;
mod traces;

use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, OWNERS, TestCluster, wait_limit};
use kfs_fs::{CreateHow, DirEntry, Fs, FsConfig, NewNode, ROOT, SetAttr, SetTime};
use proto::log::Topic;
use proto::message::{FileKind, Refusal};
use std::time::Duration;
use tokio::time::Instant;

const LARGE: u64 = 64 << 20;
const CHUNK: u64 = 512 << 10;

/// The numbers of requests (several may share a record), download request records and uploaded chunks.
#[derive(Debug, PartialEq, Eq)]
struct Cost {
    requests: u64,
    reads: u64,
    chunks: u64,
}

const NOTHING: Cost = Cost { requests: 0, reads: 0, chunks: 0 };

async fn cost<T>(fs: &Fs, work: impl Future<Output = T>) -> (T, Cost) {
    let before = fs.client().status().counters;
    let done = work.await;
    let after = fs.client().status().counters;
    let cost = Cost {
        requests: after.requests - before.requests,
        reads: after.reads - before.reads,
        chunks: after.chunks_uploaded - before.chunks_uploaded,
    };
    (done, cost)
}

/// Counts how often `work` waits for a reply.
async fn waited<T>(fs: &Fs, work: impl Future<Output = T>) -> (T, u64) {
    let before = waits(fs);
    let done = work.await;
    (done, waits(fs) - before)
}

/// Checks that `work` is served from the cache.
async fn costs_nothing(fs: &Fs, work: impl AsyncFn()) {
    assert_eq!(cost(fs, work()).await.1, NOTHING);
}

/// Creates `count` small files, each with its name as its content.
async fn make_small(creator: &Fs, dir: u64, count: usize) {
    make_files(creator, dir, count, |name| name.as_bytes().to_vec()).await;
}

async fn make_files(creator: &Fs, dir: u64, count: usize, content: impl Fn(&str) -> Vec<u8>) {
    for number in 0..count {
        let (name, how) = (format!("small {number}"), CreateHow::default());
        let (_, opened) =
            creator.files().create(CALLER, dir, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes");
        creator.files().write(opened.handle, 0, &content(&name), &wait_limit()).await.expect("writes");
        creator.files().flush(opened.handle, &wait_limit()).await.expect("closes");
        creator.files().release(opened.handle).expect("closes");
    }
}

/// All entries of a directory, as a listing brings them.
async fn entries(fs: &Fs, dir: u64) -> Vec<DirEntry> {
    let handle = fs.directories().opendir(dir);
    let (mut all, mut offset) = (Vec::new(), 0);
    loop {
        let entries = fs.directories().readdir(handle, offset, true, &wait_limit()).await.expect("lists");
        let Some(last) = entries.last() else { break };
        offset = last.offset;
        all.extend(entries.into_iter().filter(|entry| !matches!(&entry.name[..], b"." | b"..")));
    }
    fs.directories().releasedir(handle).expect("it is open");
    all
}

/// Lists and stats all entries, like `ls -l`.
async fn list(fs: &Fs, dir: u64) -> usize {
    let entries = entries(fs, dir).await;
    for entry in &entries {
        fs.attributes().getattr(entry.ino, &wait_limit()).await.expect("is there");
    }
    entries.len()
}

#[kfs_macros::simulated_test]
async fn a_listing_costs_a_request_for_each_thousand_names_and_nothing_the_second_time() {
    const NAMES: u64 = 2500;
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    let dir = creator.names().mkdir(CALLER, ROOT, b"dir", 0o755, &wait_limit()).await.expect("makes").ino;
    let made: Vec<_> = (0..NAMES)
        .map(|number| {
            let fs = creator.clone();
            let name = format!("file {number}");
            tokio::spawn(async move {
                let how = CreateHow::default();
                let (_, opened) =
                    fs.files().create(CALLER, dir, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes");
                fs.files().release(opened.handle).expect("closes");
            })
        })
        .collect();
    for made in made {
        made.await.expect("makes");
    }

    let fs = cluster.fs().await;
    let ((count, first), waits) = waited(&fs, cost(&fs, list(&fs, dir))).await;
    assert_eq!(count as u64, NAMES);
    assert!(first.requests.max(waits) <= 1 + NAMES / 1000, "{first:?}, {waits} waits");
    costs_nothing(&fs, async || assert_eq!(list(&fs, dir).await as u64, NAMES)).await;
    costs_nothing(&fs, async || {
        for number in 0..NAMES {
            let name = format!("file {number}");
            fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("is there");
            let absent = fs.names().lookup(dir, format!("{name}~").as_bytes(), &wait_limit()).await;
            assert!(absent.expect_err("is not").is(Refusal::NotFound));
        }
    })
    .await;
}

#[kfs_macros::simulated_test]
async fn a_file_larger_than_the_cache_does_not_evict_a_small_one() {
    const CACHE: u64 = 48 << 20;
    let cluster = TestCluster::in_memory().await;
    let with_cache = async || cluster.fs_with(|config| config.cache_bytes = CACHE as usize).await;
    let write = async |fs: &Fs, name: &[u8], size: u64| {
        let (stat, opened) =
            fs.files().create(CALLER, ROOT, name, 0o644, CreateHow::default(), &wait_limit()).await.expect("makes");
        for offset in (0..size).step_by(CHUNK as usize) {
            fs.files().write(opened.handle, offset, &vec![7; CHUNK as usize], &wait_limit()).await.expect("writes");
        }
        fs.flusher().sync_all(Duration::from_secs(600)).await.expect("syncs");
        fs.files().release(opened.handle).expect("closes");
        (stat.ino, size)
    };
    // Reads a file and returns the number of downloaded chunks.
    let read = async |fs: &Fs, (ino, size): (u64, u64)| {
        let downloaded = || fs.client().status().counters.chunks_downloaded;
        let (before, handle) = (downloaded(), fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle);
        for offset in (0..size).step_by(CHUNK as usize) {
            assert!(
                fs.files().read(handle, offset, CHUNK as u32, &wait_limit()).await.expect("reads")
                    == vec![7; CHUNK as usize]
            );
        }
        fs.files().release(handle).expect("closes");
        downloaded() - before
    };
    let writer = with_cache().await;
    let (small, large) = (write(&writer, b"small", CHUNK).await, write(&writer, b"large", LARGE).await);
    assert_eq!(read(&writer, small).await, 0);

    // Retry, because after a stall of 8 s the mount no longer knows which chunks the reader has passed.
    for _ in 0..5 {
        let reader = with_cache().await;
        assert!(read(&reader, small).await >= 1);
        assert!(read(&reader, large).await >= LARGE / CHUNK);
        if read(&reader, small).await == 0 {
            return;
        }
    }
    panic!("the small file is driven out each time");
}

#[kfs_macros::simulated_test]
async fn slow_uploads_are_referenced_in_batches() {
    const CHUNKS: usize = 32;
    let cluster = TestCluster::with_durable_log().await;
    let fs = cluster.fs_slow_on(Topic::Chunks, Duration::from_millis(30)).await;
    let begun = Instant::now();
    let ((), cost) = cost(&fs, make_files(&fs, ROOT, 1, |_| vec![7; CHUNKS * CHUNK as usize])).await;
    assert_eq!(cost.chunks, CHUNKS as u64);
    let late = begun.elapsed().as_millis() as u64 / 500;
    assert!(cost.requests <= 8 + late, "{cost:?}, {late}");
}

#[kfs_macros::simulated_test]
async fn small_files_are_prefetched_before_they_are_opened() {
    const NAMES: usize = 60;
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    make_small(&creator, ROOT, NAMES).await;
    let fs = cluster.fs().await;
    let handle = fs.directories().opendir(ROOT);
    let mut entries = Vec::new();
    while entries.len() < NAMES + 2 {
        let offset = entries.last().map_or(0, |entry: &DirEntry| entry.offset);
        entries.extend(fs.directories().readdir(handle, offset, true, &wait_limit()).await.expect("lists"));
    }
    entries.retain(|entry| entry.name.starts_with(b"small"));
    let read = async || {
        for entry in &entries {
            read_small(&fs, entry).await;
        }
    };
    let (_, first) = cost(&fs, read()).await;
    assert!(first.requests <= NAMES as u64 && first.reads == 0, "{first:?}");
    costs_nothing(&fs, read).await;
    // After a new mount opens three files, it prefetches the following ones.
    let other = cluster.fs().await;
    let handle = other.directories().opendir(ROOT);
    while !other
        .directories()
        .readdir(handle, 0, true, &wait_limit())
        .await
        .expect("lists")
        .iter()
        .any(|entry| entry.offset > 2)
    {}
    for entry in &entries[..3] {
        let opened = other.files().open(entry.ino, false, &wait_limit()).await.expect("opens");
        other.files().release(opened.handle).expect("closes");
    }
    let is_ahead = async {
        loop {
            let status = other.client().status();
            if status.counters.requests >= 3 + 8 && status.unanswered == 0 {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), is_ahead).await.expect("some are asked for before they are opened");
    costs_nothing(&other, async || {
        let opened = other.files().open(entries[4].ino, false, &wait_limit()).await.expect("opens");
        other.files().release(opened.handle).expect("closes");
    })
    .await;
}

/// Models repeated `stat dir/name` calls, or removing files one by one.
#[kfs_macros::simulated_test]
async fn names_of_an_unknown_directory_cost_a_few_requests_however_many() {
    const NAMES: usize = 500;
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    let dir = creator.names().mkdir(CALLER, ROOT, b"dir", 0o755, &wait_limit()).await.expect("makes").ino;
    let name = |number: usize| format!("file {number}");
    for number in 0..NAMES {
        let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
        creator.names().mknod(CALLER, dir, name(number).as_bytes(), node, &wait_limit()).await.expect("makes");
    }
    creator.client().durability().drain(Duration::from_secs(60)).await;

    let fs = cluster.fs().await;
    let dir = fs.names().lookup(ROOT, b"dir", &wait_limit()).await.expect("is there").ino;
    let stat =
        async |number: usize| fs.names().lookup(dir, name(number).as_bytes(), &wait_limit()).await.expect("is there");
    let ((), cost) = cost(&fs, async {
        for number in 0..NAMES {
            stat(number * 7 % NAMES).await;
        }
    })
    .await;
    // Two lookups: the first fetches part of the listing, and the second fetches the rest.
    assert_eq!(cost.requests, 4);
    costs_nothing(&fs, async || {
        let absent = fs.names().lookup(dir, b"absent", &wait_limit()).await;
        assert!(absent.is_err_and(|error| error.is(Refusal::NotFound)));
    })
    .await;
}

/// Covers both `ls -l` and lookups of one symlink after another.
#[kfs_macros::simulated_test]
async fn symlinks_come_with_the_listing() {
    const LINKS: usize = 300;
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    let dir = creator.names().mkdir(CALLER, ROOT, b"dir", 0o755, &wait_limit()).await.expect("makes").ino;
    for number in 0..LINKS {
        let name = format!("link {number}");
        creator
            .names()
            .symlink(CALLER, dir, name.as_bytes(), format!("to {name}").as_bytes(), &wait_limit())
            .await
            .expect("makes");
    }
    creator.client().durability().drain(Duration::from_secs(60)).await;

    let fs = cluster.fs().await;
    let ((), first) = cost(&fs, async {
        for link in entries(&fs, dir).await {
            let target = fs.names().readlink(link.ino, &wait_limit()).await.expect("is there");
            assert_eq!(target, [b"to ", &link.name[..]].concat());
        }
    })
    .await;
    assert!(first.requests <= 2, "{first:?}");

    let fs = cluster.fs().await;
    let dir = fs.names().lookup(ROOT, b"dir", &wait_limit()).await.expect("is there").ino;
    let ((), all) = cost(&fs, async {
        for number in 0..LINKS {
            let name = format!("link {number}");
            let link = fs.names().lookup(dir, name.as_bytes(), &wait_limit()).await.expect("is there");
            fs.names().readlink(link.ino, &wait_limit()).await.expect("is there");
        }
    })
    .await;
    // Four requests for the names, and one for a target that the first part of the listing may lack.
    assert!(all.requests <= 5, "{all:?}");
}

/// Models `find`.
#[kfs_macros::simulated_test]
async fn a_tree_costs_a_few_requests() {
    let (requests, waits) = walk_through(true).await;
    assert!(requests <= 6 && waits <= 4, "{requests} requests, {waits} waits");
}

/// After one unsuccessful tree prefetch, each directory takes one request, and few cause a wait.
///
/// A listing does not recall its subdirectories' delegations, so their attributes are not cached until their own
/// listings arrive. A faster program requests each of the 13 parent directories again, and may wait for that request
/// and for the first child.
#[kfs_macros::simulated_test]
async fn a_tree_that_another_mount_has_made_costs_a_request_for_each_directory() {
    let (requests, waits) = walk_through(false).await;
    assert!(requests <= 157 + 1 + 13 && waits <= 2 * 13, "{requests} requests, {waits} waits");
}

/// Walks a tree of 157 directories that another mount created. Returns the numbers of requests and waits.
async fn walk_through(creator_has_closed: bool) -> (u64, u64) {
    const WIDE: usize = 12;
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    let top = creator.names().mkdir(CALLER, ROOT, b"top", 0o755, &wait_limit()).await.expect("makes").ino;
    for number in 0..WIDE {
        let name = format!("dir {number}");
        let dir = creator.names().mkdir(CALLER, top, name.as_bytes(), 0o755, &wait_limit()).await.expect("makes").ino;
        for inner in 0..WIDE {
            let name = format!("inner {inner}");
            creator.names().mkdir(CALLER, dir, name.as_bytes(), 0o755, &wait_limit()).await.expect("makes");
        }
    }
    creator.client().durability().drain(Duration::from_secs(60)).await;
    if creator_has_closed {
        creator.client().clone().close().await;
    }

    let fs = cluster.fs().await;
    let top = fs.names().lookup(ROOT, b"top", &wait_limit()).await.expect("is there").ino;
    let before = waits(&fs);
    let (count, cost) = cost(&fs, walk(&fs, top)).await;
    assert_eq!(count, 1 + WIDE + WIDE * WIDE);
    (cost.requests, waits(&fs) - before)
}

/// Lists a directory recursively. Returns the number of directories.
async fn walk(fs: &Fs, dir: u64) -> usize {
    let (mut left, mut count) = (vec![dir], 0);
    while let Some(dir) = left.pop() {
        count += 1;
        let dirs = entries(fs, dir).await.into_iter().filter(|entry| entry.kind == FileKind::Dir);
        // Walk depth first, in listing order.
        left.extend(dirs.rev().map(|entry| entry.ino));
    }
    count
}

/// These programs call statfs only for the filesystem type. df needs current usage.
#[kfs_macros::simulated_test]
async fn find_and_rm_do_not_wait_for_statfs() {
    let (_place, fs, top) = tree(2, 1).await;
    fs.usage().ask_statfs_ahead();
    let inside = entries(&fs, top).await[0].ino;
    fs.names().mkdir(CALLER, ROOT, b"later", 0o755, &wait_limit()).await.expect("makes");
    let handle = fs.directories().opendir(top);
    fs.directories().readdir(handle, 0, true, &wait_limit()).await.expect("lists");
    let before = waits(&fs);
    assert_eq!(fs.usage().statfs_at(inside, &wait_limit()).await.expect("tells").inodes_used, 6);
    fs.usage().statfs_at(top, &wait_limit()).await.expect("tells");
    assert_eq!(waits(&fs), before);
    assert_eq!(fs.usage().statfs_at(ROOT, &wait_limit()).await.expect("tells").inodes_used, 7);
}

/// Models `grep -r`.
#[kfs_macros::simulated_test]
async fn reading_through_a_tree_waits_for_few_of_its_files() {
    let (_place, fs, top) = tree(30, 6).await;
    read_through(&fs, top, 30 * 6).await;
}

#[kfs_macros::simulated_test]
async fn reading_one_file_per_directory_rarely_waits() {
    let (_place, fs, top) = tree(100, 1).await;
    read_through(&fs, top, 100).await;
}

/// Reads in listing order (`find -type f | xargs cat`), creation order and name order (rsync, git).
#[kfs_macros::simulated_test]
async fn reading_previously_listed_files_rarely_waits() {
    for order in ["listed", "made", "named"] {
        let (_place, fs, top) = tree(50, 3).await;
        let mut files = Vec::new();
        for dir in entries(&fs, top).await {
            files.extend(entries(&fs, dir.ino).await.into_iter().map(|file| (dir.name.clone(), file)));
        }
        match order {
            "made" => files.sort_by_key(|(_, file)| file.ino),
            "named" => files.sort_by_key(|(dir, file)| (dir.clone(), file.name.clone())),
            _ => {}
        }
        let before = waits(&fs);
        for (_, file) in &files {
            read_small(&fs, file).await;
        }
        assert_eq!(files.len(), 50 * 3);
        assert!(waits(&fs) - before <= 20, "{} waits, {order}", waits(&fs) - before);
    }
}

/// Creates a tree of small files and returns a new mount of it. The directories' name order differs from their creation
/// order.
async fn tree(dirs: usize, files_in_each: usize) -> (TestCluster, Fs, u64) {
    let cluster = TestCluster::in_memory().await;
    let creator = cluster.fs().await;
    let top = creator.names().mkdir(CALLER, ROOT, b"top", 0o755, &wait_limit()).await.expect("makes").ino;
    for number in 0..dirs {
        let name = format!("dir {:03}", number * 23 % dirs);
        let dir = creator.names().mkdir(CALLER, top, name.as_bytes(), 0o755, &wait_limit()).await.expect("makes").ino;
        make_small(&creator, dir, files_in_each).await;
    }
    creator.client().durability().drain(Duration::from_secs(60)).await;
    // Return the delegations, or readers would wait for them to expire.
    creator.client().clone().close().await;
    let fs = cluster.fs().await;
    let top = fs.names().lookup(ROOT, b"top", &wait_limit()).await.expect("is there").ino;
    (cluster, fs, top)
}

/// Reads the whole tree. Checks for one request per file, batched listings and few waits.
async fn read_through(fs: &Fs, top: u64, expected: usize) {
    let before = waits(fs);
    let (files, cost) = cost(fs, async {
        let mut files = 0;
        for dir in entries(fs, top).await {
            for file in entries(fs, dir.ino).await {
                read_small(fs, &file).await;
                files += 1;
            }
        }
        files
    })
    .await;
    assert_eq!((files, cost.reads), (expected, 0));
    assert!(cost.requests as usize <= files + 8, "{cost:?}");
    assert!(waits(fs) - before <= 20, "{} waits", waits(fs) - before);
}

async fn read_small(fs: &Fs, file: &DirEntry) {
    let opened = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens");
    let content = fs.files().read(opened.handle, 0, 1000, &wait_limit()).await.expect("reads");
    assert_eq!(content[..], file.name[..]);
    fs.files().release(opened.handle).expect("closes");
}

fn waits(fs: &Fs) -> u64 {
    fs.client().status().counters.waits
}

/// Incompressible content.
fn noise(name: &[u8]) -> Vec<u8> {
    let mut content = vec![0; 16 << 10];
    blake3::Hasher::new().update(name).finalize_xof().fill(&mut content);
    content
}

/// Models reading one column of a table.
#[kfs_macros::simulated_test]
async fn strided_reads_are_prefetched_in_batches() {
    const STEP: u64 = 3 * CHUNK;
    let cluster = TestCluster::with_durable_log().await;
    let creator = cluster.fs().await;
    let (stat, opened) = creator
        .files()
        .create(CALLER, ROOT, b"table", 0o644, CreateHow::default(), &wait_limit())
        .await
        .expect("makes");
    let piece = noise(b"table").repeat((1 << 20) / (16 << 10));
    for offset in (0..LARGE).step_by(1 << 20) {
        creator.files().write(opened.handle, offset, &piece, &wait_limit()).await.expect("writes");
    }
    creator.files().flush(opened.handle, &wait_limit()).await.expect("closes");
    creator.files().release(opened.handle).expect("closes");
    make_files(&creator, ROOT, 40, |name| noise(name.as_bytes()).repeat(32)).await;
    creator.client().durability().drain(Duration::from_secs(60)).await;

    let fs = cluster.fs().await;
    // Warm up, because the download window stays small until the link has been measured.
    for file in entries(&fs, ROOT).await.iter().filter(|file| file.ino != stat.ino) {
        let opened = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens");
        fs.files().read(opened.handle, 0, 4096, &wait_limit()).await.expect("reads");
        fs.files().release(opened.handle).expect("closes");
    }
    let opened = fs.files().open(stat.ino, false, &wait_limit()).await.expect("opens");
    let offsets: Vec<u64> = (0..LARGE).step_by(STEP as usize).collect();
    let (_, cost) = cost(&fs, async {
        for offset in &offsets {
            let read = fs.files().read(opened.handle, *offset, 4096, &wait_limit()).await.expect("reads");
            assert!(read[..] == piece[(offset % (16 << 10)) as usize..][..4096]);
        }
    })
    .await;
    assert!(cost.reads <= offsets.len() as u64 / 3, "{cost:?} for {}", offsets.len());
}

/// Content that is too large for an open's reply is also prefetched, however much is already in flight.
#[kfs_macros::simulated_test]
async fn medium_files_are_prefetched_in_batches() {
    const FILES: usize = 400;
    let cluster = TestCluster::with_durable_log().await;
    let creator = cluster.fs().await;
    make_files(&creator, ROOT, FILES, |name| noise(name.as_bytes())).await;
    creator.client().durability().drain(Duration::from_secs(60)).await;

    // Hold all downloads until every file is open.
    let (fs, held) = cluster.fs_held(Topic::Reads).await;
    let (_, cost) = cost(&fs, async {
        held.send_replace(true);
        let mut open = Vec::new();
        for file in entries(&fs, ROOT).await {
            let opened = fs.files().open(file.ino, false, &wait_limit()).await.expect("opens");
            open.push((opened.handle, noise(&file.name)));
        }
        held.send_replace(false);
        for (handle, expected) in open {
            let content = fs.files().read(handle, 0, 100_000, &wait_limit()).await.expect("reads");
            assert!(content[..] == expected[..]);
            fs.files().release(handle).expect("closes");
        }
    })
    .await;
    assert!(cost.reads <= FILES as u64 / 8, "{cost:?}");
}

#[kfs_macros::simulated_test]
async fn truncating_to_the_current_size_costs_nothing() {
    let cluster = TestCluster::in_memory().await;
    let (fs, p) = (cluster.fs().await, wait_limit());
    let (stat, opened) =
        fs.files().create(CALLER, ROOT, b"extracted", 0o644, CreateHow::default(), &p).await.expect("makes");
    let end = SetAttr { size: Some(5000), mtime: Some(SetTime::Now), ..SetAttr::default() };
    // Background writeback may send the dirty data meanwhile, so this can take several attempts.
    costs_nothing(&fs, async || {
        fs.files().write(opened.handle, 0, &[7; 5000], &wait_limit()).await.expect("writes");
        let written = fs.attributes().getattr(stat.ino, &wait_limit()).await.expect("is there").mtime;
        let truncated = fs.attributes().setattr(stat.ino, end, &wait_limit()).await.expect("truncates");
        assert!(truncated.size == 5000 && truncated.mtime > written, "{truncated:?}");
    })
    .await;
    let shorter = fs.attributes().setattr(stat.ino, SetAttr { size: Some(4000), ..end }, &p).await.expect("truncates");
    assert_eq!(shorter.size, 4000);
    fs.files().flush(opened.handle, &p).await.expect("closes");
    fs.files().release(opened.handle).expect("closes");
    assert_eq!(cluster.fs().await.names().lookup(ROOT, b"extracted", &p).await.expect("is there").size, 4000);
}

/// On a busy machine, a listing that is processed too late to be cached makes each new name cost a round trip.
#[tokio::test(flavor = "multi_thread")]
async fn the_first_lookup_caches_the_listing_even_on_a_stalled_runtime() {
    let cluster = TestCluster::in_memory().await;
    let client = cluster.client().await;
    let lookups = move || {
        let stalled_runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let (config, root) = (FsConfig::new(OWNERS), std::path::Path::new("/"));
        let fs = stalled_runtime.block_on(Fs::open_root(client, config, root, &wait_limit())).expect("opens");
        tokio::runtime::Handle::current().block_on(async {
            let is_absent = async |name| {
                let found = fs.names().lookup(ROOT, name, &WaitLimit::within(Duration::from_secs(30))).await;
                found.is_err_and(|error| error.is(Refusal::NotFound))
            };
            assert!(is_absent(b"one").await);
            assert_eq!(cost(&fs, is_absent(b"two")).await, (true, NOTHING));
        });
    };
    tokio::task::spawn_blocking(lookups).await.expect("passes");
}
