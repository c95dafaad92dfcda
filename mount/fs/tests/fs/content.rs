//! Reading and writing.

mod fragmented;
mod remote_changes;

use crate::locks::SlowKernel;
use kfs_client::WaitLimit;
use kfs_cluster::{CALLER, TestCluster, wait_limit};
use kfs_fs::{CreateHow, Fs, Pages, ROOT, Seek, SetAttr, SetTime, WriteHow};
use kfs_support::random::Random;
use proto::Time;
use proto::log::Topic;
use proto::message::{AclKind, FallocateHow, RenameHow, XattrHow};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Incompressible bytes.
pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    Random::new(seed).bytes(len)
}

pub async fn make(fs: &Fs, name: &str, how: CreateHow) -> (u64, u64) {
    let (stat, opened) =
        fs.files().create(CALLER, ROOT, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes");
    (stat.ino, opened.handle)
}

async fn write_all(fs: &Fs, handle: u64, mut offset: u64, data: &[u8]) {
    for part in data.chunks(1 << 20) {
        assert_eq!(fs.files().write(handle, offset, part, &wait_limit()).await.expect("writes"), part.len() as u32);
        offset += part.len() as u64;
    }
}

async fn read_all(fs: &Fs, ino: u64) -> Vec<u8> {
    let p = wait_limit();
    let opened = fs.files().open(ino, false, &p).await.expect("opens");
    let mut out = Vec::new();
    loop {
        let data = fs.files().read(opened.handle, out.len() as u64, 128 << 10, &p).await.expect("reads");
        if data.is_empty() {
            break;
        }
        out.extend_from_slice(&data);
    }
    fs.files().flush(opened.handle, &p).await.expect("closes");
    fs.files().release(opened.handle).expect("closes");
    out
}

async fn close(fs: &Fs, handle: u64) {
    fs.files().flush(handle, &wait_limit()).await.expect("closes");
    fs.files().release(handle).expect("closes");
}

#[kfs_macros::simulated_test]
async fn a_burst_of_write_only_creates_bypasses_the_page_cache() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let p = wait_limit();
    let how = CreateHow { may_bypass: true, ..CreateHow::default() };
    let mut made = Vec::new();
    // Bypassing depends on the rate of creates, so a stalled machine needs more files. A unit test has the threshold.
    for number in 0..500 {
        made.push(
            fs.files().create(CALLER, ROOT, format!("f{number}").as_bytes(), 0o644, how, &p).await.expect("makes"),
        );
        if made[number].1.pages != Pages::Keep {
            break;
        }
    }
    let pages: Vec<Pages> = made.iter().map(|(_, opened)| opened.pages).collect();
    assert!(pages.len() > 16 && pages.ends_with(&[Pages::Bypass]), "{pages:?}");
    let (stat, writer) = made.pop().expect("was made");
    // Other handles also bypass the page cache, as long as any bypassing handle is open.
    let first = fs.files().open(stat.ino, false, &p).await.expect("opens");
    fs.files().release(writer.handle).expect("closes");
    let second = fs.files().open(stat.ino, false, &p).await.expect("opens");
    assert_eq!([first.pages, second.pages], [Pages::Bypass; 2]);
    fs.files().release(first.handle).expect("closes");
    fs.files().release(second.handle).expect("closes");
    let mut later = Vec::new();
    for _ in 0..2 {
        let opened = fs.files().open(stat.ino, false, &p).await.expect("opens");
        fs.files().read(opened.handle, 0, 1, &p).await.expect("reads");
        later.push(opened.pages);
    }
    assert_eq!(later, [Pages::Drop, Pages::Keep], "what was mapped meanwhile may be older");
    let (_, opened) =
        fs.files().create(CALLER, ROOT, b"read too", 0o644, CreateHow::default(), &p).await.expect("makes");
    assert_eq!(opened.pages, Pages::Keep);
}

/// The kernel drops the pages only when the first opener is scheduled again.
#[kfs_macros::simulated_test]
async fn pages_are_kept_only_once_an_open_that_drops_them_has_returned() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (ino, handle) = make(&other, "f", CreateHow::default()).await;
    // For an open file, the kernel invalidation follows shortly after the other mount's write returns.
    let is_invalidated = Arc::<AtomicBool>::default();
    fs.set_kernel(Arc::new(SlowKernel(Arc::clone(&is_invalidated), Duration::ZERO)));
    fs.files().open(ino, false, &p).await.expect("opens");
    for content in [b"old", b"new"] {
        write_all(&other, handle, 0, content).await;
        other.files().flush(handle, &p).await.expect("is sent");
        let invalidated = async {
            while !is_invalidated.swap(false, Ordering::AcqRel) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), invalidated).await.expect("the kernel is told");
        let (first, second) = (fs.files().open(ino, false, &p).await, fs.files().open(ino, false, &p).await);
        let (first, second) = (first.expect("opens"), second.expect("opens"));
        assert_eq!([first.pages, second.pages], [Pages::Drop; 2]);
        assert_eq!(fs.files().read(first.handle, 0, 3, &p).await.expect("reads")[..], content[..]);
        let third = fs.files().open(ino, false, &p).await.expect("opens");
        assert_eq!(third.pages, Pages::Keep);
        for opened in [first, second, third] {
            close(&fs, opened.handle).await;
        }
    }
}

#[kfs_macros::simulated_test]
async fn a_sync_write_that_bypasses_the_page_cache_waits_until_durable() {
    let cluster = TestCluster::in_memory().await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let how = CreateHow { may_bypass: true, ..CreateHow::default() };
    let mut last = 0;
    for number in 0..20 {
        let name = format!("f{number}");
        last =
            fs.files().create(CALLER, ROOT, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes").1.handle;
    }
    held.send(true).expect("somebody listens");
    let short_limit = || WaitLimit::within(Duration::from_millis(300));
    let synced = WriteHow { appends: false, syncs: true };
    assert_eq!(fs.files().write_now(last, 0, b"one", synced).expect("is open"), None);
    fs.files().write_as(last, 0, b"one", synced, &short_limit()).await.expect_err("it is in no log");
    assert_eq!(fs.files().write_as(last, 3, b"two", WriteHow::default(), &short_limit()).await.expect("writes"), 3);
    held.send(false).expect("somebody listens");
    fs.files().write_as(last, 6, b"three", synced, &wait_limit()).await.expect("is safe");
}

#[kfs_macros::simulated_test]
async fn closed_files_are_readable_on_both_mounts() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    for (i, len) in [0, 1, 4000, 5000, 64 << 10, (64 << 10) + 1, 256 << 10, (256 << 10) + 1, 512 << 10, (3 << 20) + 17]
        .into_iter()
        .enumerate()
    {
        let (ino, handle) = make(&fs, &format!("f{i}"), CreateHow::default()).await;
        let data = bytes(i as u64 + 1, len);
        write_all(&fs, handle, 0, &data).await;
        assert_eq!(fs.attributes().getattr(ino, &wait_limit()).await.expect("is there").size, len as u64);
        close(&fs, handle).await;
        assert!(read_all(&fs, ino).await == data, "{len} bytes here");
        assert!(read_all(&other, ino).await == data, "{len} bytes elsewhere");
        assert_eq!(other.attributes().getattr(ino, &wait_limit()).await.expect("is there").size, len as u64);
    }
    assert_eq!(fs.flusher().dirty_bytes(), 0);
}

/// The server's reply moves the size from the open file's state to the attribute cache, and that state is then dropped.
/// A concurrent listing must never see the file as empty.
#[kfs_macros::simulated_test]
async fn a_closed_file_keeps_its_size_while_its_write_is_acknowledged() {
    const FILES: u64 = 200;
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let dir = fs.names().mkdir(CALLER, ROOT, b"d", 0o755, &wait_limit()).await.expect("makes").ino;
    for i in 0..FILES {
        let name = format!("f{i}");
        let how = CreateHow::default();
        let (_, opened) =
            fs.files().create(CALLER, dir, name.as_bytes(), 0o644, how, &wait_limit()).await.expect("makes");
        write_all(&fs, opened.handle, 0, b"1\n").await;
        close(&fs, opened.handle).await;
        let handle = fs.directories().opendir(dir);
        let entries = fs.directories().readdir(handle, 2, true, &wait_limit()).await.expect("lists");
        fs.directories().releasedir(handle).expect("closes");
        assert_eq!(entries.len() as u64, i + 1);
        for entry in entries {
            assert_eq!(entry.stat.expect("it was asked for").size, 2, "{}", String::from_utf8_lossy(&entry.name));
        }
    }
}

#[kfs_macros::simulated_test]
async fn write_times_do_not_change_when_the_write_is_sent() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    // An inline write, and a write that takes several requests.
    for len in [100, 12 << 20] {
        write_all(&fs, handle, 0, &bytes(3, len)).await;
        let written = fs.attributes().getattr(ino, &p).await.expect("is there");
        assert_eq!(written.mtime, written.ctime);
        fs.files().flush(handle, &p).await.expect("is sent");
        for fs in [&fs, &other] {
            let sent = fs.attributes().getattr(ino, &p).await.expect("is there");
            assert_eq!((sent.mtime, sent.ctime), (written.mtime, written.ctime), "after {len} bytes");
        }
    }
    let before = fs.attributes().getattr(ino, &p).await.expect("is there");
    let after = fs.attributes().setattr(ino, SetAttr::default(), &p).await.expect("owners are kept");
    assert!(after.ctime > before.ctime && after.mtime == before.mtime, "as chown(-1, -1) has it");
    // A write replaces an explicitly set mtime, even one in the future.
    let far = Time { secs: 5_000_000_000, nanos: 0 };
    let set = SetAttr { mtime: Some(SetTime::At(far)), ..SetAttr::default() };
    fs.attributes().setattr(ino, set, &p).await.expect("is set");
    write_all(&fs, handle, 0, b"more").await;
    let written = fs.attributes().getattr(ino, &p).await.expect("is there").mtime;
    assert!(written < far, "{written:?}");
    close(&fs, handle).await;
    assert_eq!(fs.attributes().getattr(ino, &p).await.expect("is there").mtime, written);
}

/// A change that is later in the log gets a later time.
#[kfs_macros::simulated_test]
async fn attribute_changes_are_ordered_after_earlier_writes() {
    /// `user::rw-,group::r--,other::r--`
    const ACL: &[u8] =
        b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x04\0\x04\0\xff\xff\xff\xff\x20\0\x04\0\xff\xff\xff\xff";
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    for what in ["chmod", "setxattr", "removexattr", "setfacl"] {
        write_all(&fs, handle, 0, what.as_bytes()).await;
        let written = fs.attributes().getattr(ino, &p).await.expect("is there").mtime;
        match what {
            "chmod" => {
                let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
                fs.attributes().setattr(ino, set, &p).await.map(drop)
            }
            "setxattr" => fs.attributes().setxattr(ino, b"user.a", b"value", XattrHow::Set, &p).await,
            "removexattr" => fs.attributes().removexattr(ino, b"user.a", &p).await,
            _ => fs.attributes().set_acl(ino, AclKind::Access, ACL, |_| true, &p).await,
        }
        .expect(what);
        let changed = fs.attributes().getattr(ino, &p).await.expect("is there");
        assert!(changed.mtime == written && changed.ctime > written, "{what}: {written:?}, then {changed:?}");
        fs.files().flush(handle, &p).await.expect("is sent");
        for fs in [&fs, &other] {
            let sent = fs.attributes().getattr(ino, &p).await.expect("is there");
            assert_eq!((sent.mtime, sent.ctime), (changed.mtime, changed.ctime), "{what}");
        }
    }
}

#[kfs_macros::simulated_test]
async fn random_writes_reads_and_truncations_agree_with_a_byte_vector() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    for seed in 1..6 {
        let mut random = Random::new(seed);
        let (ino, handle) = make(&fs, &format!("r{seed}"), CreateHow::default()).await;
        let mut model: Vec<u8> = Vec::new();
        for step in 0..120 {
            let offset = random.below(2 << 20) as usize;
            match random.below(10) {
                0 => {
                    fs.attributes()
                        .setattr(ino, SetAttr { size: Some(offset as u64), ..SetAttr::default() }, &p)
                        .await
                        .expect("truncates");
                    model.resize(offset, 0);
                }
                1 if step % 3 == 0 => fs.files().fsync(handle, &p).await.expect("syncs"),
                1 => {
                    let len = random.below(700_000) + 1;
                    use FallocateHow::{Clear, ClearAndExtend, Extend, Keep};
                    let how = [Extend, Clear, ClearAndExtend, Keep][random.below(4) as usize];
                    let end = offset + len as usize;
                    fs.files().fallocate(handle, offset as u64, len, how, &p).await.expect("allocates");
                    if how.extends() {
                        model.resize(model.len().max(end), 0);
                    }
                    let end = end.min(model.len());
                    if how.clears() && offset < end {
                        model[offset..end].fill(0);
                    }
                }
                2 => tokio::time::sleep(Duration::from_millis(random.below(80))).await,
                3 | 4 => {
                    let len = random.below(300_000) as u32;
                    let read = fs.files().read(handle, offset as u64, len, &p).await.expect("reads");
                    let from = offset.min(model.len());
                    let to = (offset + len as usize).min(model.len());
                    assert!(read[..] == model[from..to.max(from)], "seed {seed}, step {step}");
                }
                what => {
                    let len = if what < 8 { random.below(5000) } else { random.below(900_000) } as usize + 1;
                    let data = bytes(seed * 1000 + step, len);
                    write_all(&fs, handle, offset as u64, &data).await;
                    model.resize(model.len().max(offset + len), 0);
                    model[offset..offset + len].copy_from_slice(&data);
                }
            }
            assert_eq!(
                fs.attributes().getattr(ino, &p).await.expect("is there").size,
                model.len() as u64,
                "seed {seed}, step {step}"
            );
        }
        close(&fs, handle).await;
        assert!(read_all(&fs, ino).await == model, "seed {seed} here");
        assert!(read_all(&other, ino).await == model, "seed {seed} elsewhere");
    }
}

#[kfs_macros::simulated_test]
async fn holes_are_found_where_they_were_made() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (ino, handle) = make(&fs, "holes", CreateHow::default()).await;
    write_all(&fs, handle, 0, &bytes(1, 5000)).await;
    write_all(&fs, handle, 3 << 30, &bytes(2, 700_000)).await;
    let end = (3 << 30) + 700_000;
    fs.files().fallocate(handle, 1000, 500, FallocateHow::Clear, &p).await.expect("makes a hole");
    let before = fs.attributes().getattr(ino, &p).await.expect("is there");
    fs.files().fallocate(handle, 0, 1 << 40, FallocateHow::Keep, &p).await.expect("changes nothing but times");
    let after = fs.attributes().getattr(ino, &p).await.expect("is there");
    assert!(after.mtime > before.mtime && (after.size, after.blocks) == (before.size, before.blocks));
    let there = other.files().open(ino, false, &p).await.expect("opens").handle;
    for (fs, handle) in [(&fs, handle), (&other, there)] {
        let holes = [(0, Some(1000)), (1000, Some(1000)), (1499, Some(1499)), (1500, Some(5000)), (end - 1, Some(end))];
        for (from, found) in holes.into_iter().chain([(end, None), (u64::MAX, None)]) {
            assert_eq!(
                fs.files().seek(handle, from, Seek::Hole, &p).await.expect("seeks"),
                found,
                "a hole from {from} on"
            );
        }
        let data = [(0, Some(0)), (1000, Some(1500)), (1200, Some(1500)), (5000, Some(3 << 30)), (end, None)];
        for (from, found) in data {
            assert_eq!(
                fs.files().seek(handle, from, Seek::Data, &p).await.expect("seeks"),
                found,
                "data from {from} on"
            );
        }
    }
    fs.files().fallocate(handle, end, 10, FallocateHow::Extend, &p).await.expect("makes it longer");
    assert_eq!(fs.attributes().getattr(ino, &p).await.expect("is there").size, end + 10);
    assert_eq!(fs.files().seek(handle, end, Seek::Data, &p).await.expect("seeks"), None);
    assert!(fs.files().fallocate(handle, 1 << 50, 1, FallocateHow::Extend, &p).await.is_err());
    assert_eq!(other.attributes().getattr(ino, &p).await.expect("is there").size, end + 10);
}

#[kfs_macros::simulated_test]
async fn a_copy_sends_nothing_but_one_request() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let mut model = bytes(1, 20 << 20);
    let (ino, from) = make(&fs, "from", CreateHow::default()).await;
    write_all(&fs, from, 0, &model).await;
    let (copy, to) = make(&fs, "to", CreateHow::default()).await;
    write_all(&fs, to, 0, &bytes(2, 5000)).await;
    fs.files().flush(from, &p).await.expect("flushes");
    fs.files().flush(to, &p).await.expect("flushes");

    let sent = || {
        let counters = fs.client().status().counters;
        (counters.requests, counters.chunks_uploaded)
    };
    let (requests, chunks) = sent();
    assert_eq!(fs.files().copy_range((from, 0), (to, 3000), u64::from(u32::MAX), &p).await.expect("copies"), 20 << 20);
    assert_eq!(sent(), (requests + 1, chunks));
    let mut copied = bytes(2, 3000);
    copied.extend_from_slice(&model);
    assert!(read_all(&other, copy).await == copied);
    assert!(read_all(&fs, copy).await == copied);

    // Copy within one file, then from its end. Overlapping ranges are refused.
    assert_eq!(fs.files().copy_range((from, 1_000_000), (from, 7), 300_000, &p).await.expect("copies"), 300_000);
    model.copy_within(1_000_000..1_300_000, 7);
    assert_eq!(fs.files().copy_range((from, 20 << 20), (to, 0), 1, &p).await.expect("has no more"), 0);
    assert!(fs.files().copy_range((from, 0), (from, 10), 11, &p).await.is_err());
    // Later writes to the source do not affect the copy.
    write_all(&fs, from, 100, &[7; 1000]).await;
    model[100..1100].fill(7);
    fs.files().flush(from, &p).await.expect("flushes");
    assert!(read_all(&other, ino).await == model);
    assert!(read_all(&other, copy).await == copied);
}

#[kfs_macros::simulated_test]
async fn two_mounts_with_one_file_open_append_without_loss() {
    let cluster = TestCluster::in_memory().await;
    // The slow mount learns the offsets of its appends late.
    let (one, two) = (cluster.fs_slow(Duration::from_millis(20)).await, cluster.fs().await);
    let append = CreateHow { append: true, ..CreateHow::default() };
    let (ino, a) = make(&one, "log", append).await;
    let b = two.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    for i in 0..40 {
        let line = |who: &str| format!("{who} {i:05}{}\n", "!".repeat(i * 37 % 100)).into_bytes();
        for _ in 0..3 {
            // Keep writing, so that the dirty data is never idle long enough for background writeback.
            tokio::time::sleep(Duration::from_millis(20)).await;
            write_all(&one, a, 0, b"-\n").await;
        }
        write_all(&one, a, 0, &line("one")).await;
        write_all(&two, b, 0, &line("two")).await;
        if i % 3 == 0 {
            one.files().flush(a, &wait_limit()).await.expect("flushes");
        }
        if i % 4 == 0 {
            two.files().flush(b, &wait_limit()).await.expect("flushes");
        }
    }
    close(&one, a).await;
    close(&two, b).await;
    let here = String::from_utf8(read_all(&one, ino).await).expect("text");
    let there = String::from_utf8(read_all(&two, ino).await).expect("text");
    assert_eq!(here, there);
    assert_eq!(here.lines().count(), 200, "{here}");
    for who in ["one", "two"] {
        let lines: Vec<&str> = here.lines().filter(|line| line.starts_with(who)).collect();
        let expected = (0..40).map(|i: usize| format!("{who} {i:05}{}", "!".repeat(i * 37 % 100)));
        assert_eq!(lines, expected.collect::<Vec<_>>());
    }
}

#[kfs_macros::simulated_test]
async fn a_remote_append_is_visible_despite_a_dirty_local_append() {
    let cluster = TestCluster::in_memory().await;
    let (one, two) = (cluster.fs().await, cluster.fs().await);
    let append = CreateHow { append: true, ..CreateHow::default() };
    let (ino, a) = make(&one, "log", append).await;
    let b = two.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    write_all(&one, a, 0, b"one\n").await;
    write_all(&two, b, 0, b"two\n").await;
    two.files().flush(b, &wait_limit()).await.expect("closed");
    // The kernel asks for the size first, and reads no further.
    let size = one.attributes().getattr(ino, &wait_limit()).await.expect("looked at").size;
    let read = read_all(&one, ino).await;
    assert!(read == b"two\none\n" || read == b"one\ntwo\n", "{read:?}");
    assert_eq!(size, 8);
}

/// The local append is sent under a lease that is newer than the cached file size. So are further appends, made before
/// or during a read.
#[kfs_macros::simulated_test]
async fn a_remote_append_is_read_before_a_local_append_in_flight() {
    for is_before in [false, true] {
        let cluster = TestCluster::in_memory().await;
        let ((one, held), two, p) = (cluster.fs_held(Topic::Requests).await, cluster.fs().await, &wait_limit());
        let (ino, a) = make(&one, "log", CreateHow { append: true, ..CreateHow::default() }).await;
        let b = two.files().open(ino, true, p).await.expect("opens").handle;
        write_all(&one, a, 0, b"one\n").await;
        write_all(&two, b, 0, b"two\n").await;
        two.files().flush(b, p).await.expect("closed");
        let reader = one.files().open(ino, false, p).await.expect("opens").handle;
        held.send_replace(true);
        let _ = one.files().flush(a, &WaitLimit::within(Duration::from_millis(50))).await;
        if is_before {
            write_all(&one, reader, 3, b"\n").await;
            write_all(&one, a, 0, b"new\n").await;
        }
        let (read, ()) = tokio::join!(one.files().read(reader, 0, 8, p), async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            write_all(&one, a, 0, b"end\n").await;
            held.send_replace(false);
        });
        assert_eq!(read.expect("reads")[..], read_all(&two, ino).await[..8], "{is_before}");
    }
}

/// The server may queue a write, and a later rename would overtake it.
#[kfs_macros::simulated_test]
async fn a_rename_waits_until_earlier_writes_are_acknowledged() {
    let cluster = TestCluster::in_memory().await;
    let ((one, held), two, p) = (cluster.fs_held(Topic::Requests).await, cluster.fs().await, &wait_limit());
    let (ino, handle) = make(&one, "f", CreateHow::default()).await;
    two.files().open(ino, false, p).await.expect("opens");
    held.send_replace(true);
    write_all(&one, handle, 0, b"content").await;
    let (renamed, sent) = tokio::join!(one.names().rename((ROOT, b"f"), (ROOT, b"g"), RenameHow::Replace, p), async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let sent = format!("{:?}", one.client().durability().unanswered()).to_lowercase();
        held.send_replace(false);
        sent
    });
    renamed.expect("renames");
    assert!(!sent.contains("rename"), "{sent}");
}

/// After the link, a different lease covers the file, and a client gets no notification of its own change.
#[kfs_macros::simulated_test]
async fn a_timed_out_link_still_updates_the_link_count() {
    let cluster = TestCluster::in_memory().await;
    let ((fs, held), p) = (cluster.fs_held(Topic::Requests).await, &wait_limit());
    let dir = fs.names().mkdir(CALLER, ROOT, b"dir", 0o755, p).await.expect("makes").ino;
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    close(&fs, handle).await;
    // A second mount's lookup recalls the delegation, so the link cannot complete locally.
    let other = cluster.fs().await;
    other.names().lookup(dir, b"g", p).await.expect_err("is not there");
    assert_eq!(fs.attributes().getattr(ino, p).await.expect("is there").nlink, 1);
    held.send_replace(true);
    fs.names().link(ino, dir, b"g", &WaitLimit::within(Duration::from_millis(50))).await.expect_err("gives up");
    held.send_replace(false);
    fs.client().durability().drain(Duration::from_secs(60)).await;
    // Let the filesystem process the reply. Until then, getattr would bypass the cache.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(fs.attributes().getattr(ino, p).await.expect("is there").nlink, 2);
}

/// A write elsewhere in the file must neither establish the file's size nor absorb a pending append.
#[kfs_macros::simulated_test]
async fn appends_land_at_the_end_despite_other_dirty_writes() {
    let cluster = TestCluster::in_memory().await;
    let (one, two) = (cluster.fs().await, cluster.fs().await);
    let (ino, writer) = make(&one, "f", CreateHow::default()).await;
    write_all(&one, writer, 0, &[b'.'; 1000]).await;
    one.files().fsync(writer, &wait_limit()).await.expect("syncs");
    let log = one.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    let theirs = two.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    let mut expected = vec![b'.'; 1000];
    for is_first in [true, false] {
        // From here on the first mount does not know where the file ends.
        write_all(&two, theirs, 0, b"theirs").await;
        two.files().fsync(theirs, &wait_limit()).await.expect("syncs");
        expected.extend_from_slice(b"theirs");
        if is_first {
            write_all(&one, writer, 0, b"head").await;
            write_all(&one, log, 0, b"tail").await;
        } else {
            write_all(&one, log, 0, b"tail").await;
            write_all(&one, writer, 0, b"HEAD").await;
        }
        expected[..4].copy_from_slice(if is_first { b"head" } else { b"HEAD" });
        expected.extend_from_slice(b"tail");
        one.files().fsync(log, &wait_limit()).await.expect("syncs");
        assert_eq!(String::from_utf8(read_all(&two, ino).await), String::from_utf8(expected.clone()));
    }
    close(&one, log).await;
    close(&one, writer).await;
    close(&two, theirs).await;
}

#[kfs_macros::simulated_test]
async fn an_append_queued_behind_an_upload_leaves_no_hole_when_others_append() {
    let cluster = TestCluster::in_memory().await;
    let ((one, held), two) = (cluster.fs_held(Topic::Chunks).await, cluster.fs().await);
    let (ino, writer) = make(&one, "f", CreateHow::default()).await;
    write_all(&one, writer, 0, &[b'.'; 600_000]).await;
    one.files().fsync(writer, &wait_limit()).await.expect("syncs");
    let log = one.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    let theirs = two.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
    held.send(true).expect("somebody listens");
    write_all(&one, writer, 0, &[b','; 300_000]).await;
    write_all(&one, log, 0, b"first, ").await;
    // Wait until background writeback has picked up the dirty data.
    tokio::time::sleep(Duration::from_millis(300)).await;
    write_all(&two, theirs, 0, b"theirs, ").await;
    two.files().fsync(theirs, &wait_limit()).await.expect("syncs");
    write_all(&one, log, 0, b"second").await;
    held.send(false).expect("somebody listens");
    one.files().fsync(log, &wait_limit()).await.expect("syncs");
    let read = read_all(&two, ino).await;
    assert_eq!(String::from_utf8_lossy(&read[600_000..]), "theirs, first, second");
}

#[kfs_macros::simulated_test]
async fn written_data_survives_a_timed_out_truncate() {
    let cluster = TestCluster::in_memory().await;
    let (fs, held) = cluster.fs_held(Topic::Requests).await;
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    write_all(&fs, handle, 0, b"first").await;
    fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
    held.send(true).expect("somebody listens");
    write_all(&fs, handle, 5, b", and more").await;
    let short_limit = WaitLimit::within(Duration::from_millis(200));
    let set = SetAttr { size: Some(7), ..SetAttr::default() };
    fs.attributes().setattr(ino, set, &short_limit).await.expect_err("nobody answers");
    held.send(false).expect("somebody listens");
    fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
    assert_eq!(read_all(&cluster.fs().await, ino).await, b"first, and more");
    close(&fs, handle).await;
}

/// An unmount attempt syncs everything, and other processes close their own or inherited handles. None of these may
/// consume the error.
#[kfs_macros::simulated_test]
async fn a_write_error_reaches_the_writer_despite_other_syncs_and_closes() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs_refused(Topic::Chunks).await;
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    // Too large to be inline, so the write needs the refused chunk upload.
    write_all(&fs, handle, 0, &bytes(1, 600_000)).await;
    for _ in 0..2 {
        fs.flusher().sync_all(Duration::from_secs(60)).await.expect_err("it is in no log");
    }
    let other = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    for handle in [other, handle] {
        fs.files().flush(handle, &wait_limit()).await.expect_err("nobody has told it yet");
    }
    fs.files().release(other).expect("closes");
    fs.files().fsync(handle, &wait_limit()).await.expect_err("it may not have been this program's close");
    fs.files().fsync(handle, &wait_limit()).await.expect("it was told");
    fs.files().flush(handle, &wait_limit()).await.expect("it was told");
    let late = fs.files().open(ino, false, &wait_limit()).await.expect("opens").handle;
    fs.files().fsync(late, &wait_limit()).await.expect("it has nothing to do with it");
    fs.files().release(late).expect("closes");
    fs.files().release(handle).expect("closes");
}

#[kfs_macros::simulated_test]
async fn a_remote_truncate_is_visible_while_a_write_reply_is_lost() {
    let (cluster, reply_loss) = TestCluster::with_reply_loss().await;
    let (one, two) = (cluster.fs().await, cluster.fs().await);
    let (ino, handle) = make(&one, "f", CreateHow::default()).await;
    write_all(&one, handle, 0, b"first").await;
    one.files().fsync(handle, &wait_limit()).await.expect("syncs");
    reply_loss
        .drop_replies_during(async {
            write_all(&one, handle, 5, b", and more").await;
            // Under a delegation, the flush returns without the reply. Otherwise it is interrupted.
            let short_limit = wait_limit().or(Arc::new(|| Box::pin(tokio::time::sleep(Duration::from_millis(100)))));
            let _ = one.files().flush(handle, &short_limit).await;
        })
        .await;
    let set = SetAttr { size: Some(3), ..SetAttr::default() };
    assert_eq!(two.attributes().setattr(ino, set, &wait_limit()).await.expect("truncates").size, 3);
    assert_eq!(one.names().lookup(ROOT, b"f", &wait_limit()).await.expect("looks").size, 3);
    assert_eq!(one.attributes().getattr(ino, &wait_limit()).await.expect("looks").size, 3);
}

#[kfs_macros::simulated_test]
async fn sparse_files_are_large_and_holes_are_zeros() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs().await;
    let (ino, handle) = make(&fs, "sparse", CreateHow::default()).await;
    let far = (1 << 40) - 5;
    write_all(&fs, handle, far, b"end").await;
    write_all(&fs, handle, 1 << 30, b"middle").await;
    fs.files().fsync(handle, &wait_limit()).await.expect("syncs");
    let stat = fs.attributes().getattr(ino, &wait_limit()).await.expect("is there");
    assert_eq!(stat.size, (1 << 40) - 2);
    assert!(stat.blocks < 1024);
    let read = fs.files().read(handle, (1 << 30) - 2, 10, &wait_limit()).await.expect("reads");
    assert_eq!(&read[..], b"\0\0middle\0\0");
    assert_eq!(&fs.files().read(handle, far - 1, 100, &wait_limit()).await.expect("reads")[..], b"\0end");
    close(&fs, handle).await;
}

#[kfs_macros::simulated_test]
async fn handles_outlive_names() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let p = wait_limit();
    let (ino, handle) = make(&fs, "f", CreateHow::default()).await;
    write_all(&fs, handle, 0, b"content").await;
    let theirs = other.files().open(ino, false, &p).await.expect("opens").handle;
    other.names().unlink(ROOT, b"f", &p).await.expect("takes away");
    write_all(&fs, handle, 7, b" and more").await;
    fs.files().fsync(handle, &p).await.expect("syncs");
    assert_eq!(fs.attributes().getattr(ino, &p).await.expect("is there").nlink, 0);
    assert_eq!(&other.files().read(theirs, 0, 100, &p).await.expect("reads")[..], b"content and more");
    close(&fs, handle).await;
    assert_eq!(&other.files().read(theirs, 0, 100, &p).await.expect("reads")[..], b"content and more");
    close(&other, theirs).await;
}

#[kfs_macros::simulated_test]
async fn more_than_the_buffer_holds_is_written_in_bounded_memory() {
    let cluster = TestCluster::in_memory().await;
    let (fs, other) = (cluster.fs().await, cluster.fs().await);
    let (ino, handle) = make(&fs, "big", CreateHow::default()).await;
    let part = bytes(3, 1 << 20);
    for i in 0..100 {
        write_all(&fs, handle, i << 20, &part).await;
        assert!(fs.flusher().dirty_bytes() <= 64 << 20);
    }
    close(&fs, handle).await;
    let read = read_all(&other, ino).await;
    assert_eq!(read.len(), 100 << 20);
    assert!(read.chunks(1 << 20).all(|chunk| chunk == part));
}

#[test]
fn an_append_that_waits_for_buffer_space_refreshes_the_file_size() {
    // Use a runtime that can be abandoned, because a write that spins would never yield its thread.
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("starts");
    let ended = runtime.block_on(async {
        let cluster = TestCluster::on_broker().await;
        let (fs, other) = (cluster.fs().await, cluster.fs().await);
        let (ino, log) = make(&fs, "log", CreateHow { append: true, ..CreateHow::default() }).await;
        let (_, big) = make(&fs, "big", CreateHow::default()).await;
        let theirs = other.files().open(ino, true, &wait_limit()).await.expect("opens").handle;
        let (filler, large_append) = (vec![5; 63 << 20], vec![6; 48 << 20]);
        // The small append finds the buffer nearly full, and the large one must wait until it is nearly empty. By then
        // the small one is sent and another mount has appended, so the file's size is unknown.
        assert_eq!(fs.files().write(big, 0, &filler, &wait_limit()).await.expect("writes") as usize, filler.len());
        write_all(&fs, log, 0, b"a little, ").await;
        let (appending, len) = (fs.clone(), large_append.len());
        let append = tokio::spawn(async move { appending.files().write(log, 0, &large_append, &wait_limit()).await });
        write_all(&other, theirs, 0, b"theirs").await;
        close(&other, theirs).await;
        let Ok(written) = tokio::time::timeout(Duration::from_secs(60), append).await else { return false };
        assert_eq!(written.expect("does not panic").expect("writes") as usize, len);
        close(&fs, log).await;
        close(&fs, big).await;
        let read = read_all(&other, ino).await;
        assert_eq!(read.len(), b"a little, theirs".len() + len);
        true
    });
    runtime.shutdown_background();
    assert!(ended, "it has to end");
}

#[kfs_macros::simulated_test]
async fn a_file_whose_write_has_failed_gets_no_new_name() {
    let cluster = TestCluster::in_memory().await;
    let fs = cluster.fs_refused(Topic::Chunks).await;
    let (old, _) = make(&fs, "doc", CreateHow::default()).await;
    let (_, handle) = make(&fs, "new", CreateHow::default()).await;
    write_all(&fs, handle, 0, &bytes(1, 600_000)).await;
    let renamed = fs.names().rename((ROOT, b"new"), (ROOT, b"doc"), RenameHow::Replace, &wait_limit()).await;
    renamed.expect_err("the content is incomplete");
    assert_eq!(fs.names().lookup(ROOT, b"doc", &wait_limit()).await.expect("exists").ino, old);
    fs.files().fsync(handle, &wait_limit()).await.expect_err("the writer gets the error too");

    let (stat, opened) = fs.files().tmpfile(CALLER, ROOT, 0o644, false, &wait_limit()).await.expect("creates");
    write_all(&fs, opened.handle, 0, &bytes(1, 600_000)).await;
    fs.names().link(stat.ino, ROOT, b"linked", &wait_limit()).await.expect_err("the content is incomplete");
    fs.names().lookup(ROOT, b"linked", &wait_limit()).await.expect_err("does not exist");
}
