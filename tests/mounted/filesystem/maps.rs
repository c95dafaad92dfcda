//! Files mapped into memory, on one mount and two.

use crate::{mounted, shared};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap, msync, munmap};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

/// A mapping of a file's first bytes.
struct Map {
    at: *mut u8,
    len: usize,
}

impl Map {
    fn of(path: &Path, len: usize, flags: MapFlags) -> Map {
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the kernel chooses the place; the mapping stays valid after the file is closed, until it is dropped.
        let at = unsafe { mmap(std::ptr::null_mut(), len, protection, flags, &file, 0) }.unwrap();
        Map { at: at.cast(), len }
    }

    fn get(&self, from: usize, len: usize) -> Vec<u8> {
        assert!(from + len <= self.len);
        // The reads are volatile because other writers change the mapped file.
        // SAFETY: within the mapping, which is readable.
        (from..from + len).map(|i| unsafe { self.at.add(i).read_volatile() }).collect()
    }

    fn set(&mut self, from: usize, bytes: &[u8]) {
        assert!(from + bytes.len() <= self.len);
        for (i, byte) in bytes.iter().enumerate() {
            // SAFETY: within the mapping, which is writable.
            unsafe { self.at.add(from + i).write_volatile(*byte) };
        }
    }

    fn sync(&self) {
        self.try_sync().unwrap();
    }

    fn try_sync(&self) -> rustix::io::Result<()> {
        // SAFETY: the range is exactly the mapping.
        unsafe { msync(self.at.cast(), self.len, MsyncFlags::SYNC) }
    }
}

impl Drop for Map {
    fn drop(&mut self) {
        // SAFETY: the mapping is not used again.
        unsafe { munmap(self.at.cast(), self.len) }.unwrap();
    }
}

const LEN: usize = 3 << 20;

#[test]
fn msync_reports_an_exceeded_quota() {
    let mount = mounted("maps-quota");
    let path = mount.join("file");
    File::create(&path).unwrap().set_len(LEN as u64).unwrap();
    shared().server_command(&["user", "quota", "maps-quota", "--bytes", "1M"]).finish().unwrap();
    let mut map = Map::of(&path, LEN, MapFlags::SHARED);
    map.set(0, &vec![b'x'; 512 << 10]);
    map.sync();
    map.set(0, &vec![b'y'; LEN]);
    map.try_sync().expect_err("two thirds of it have no room");
}

#[test]
fn mapped_writes_beyond_the_quota_fail_the_flush_and_fallocate_refuses_them() {
    let mount = mounted("maps-lost");
    shared().server_command(&["user", "quota", "maps-lost", "--bytes", "1M"]).finish().unwrap();
    let path = mount.join("result");
    let file = File::create(&path).unwrap();
    let allocate = |len: usize| rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len as u64);
    assert_eq!((allocate(LEN), allocate(1 << 20)), (Err(rustix::io::Errno::DQUOT), Ok(())));
    file.set_len(LEN as u64).unwrap();
    drop(file);
    // In another process, because munmap waits for the write-back and would stall this one's broker meanwhile.
    let fill = "import mmap, sys; f = open(sys.argv[1], 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:] = b'x' * len(m)";
    shared().shell(r#"python3 -c "$1" "$2""#).arg(fill).arg(&path).finish().unwrap();
    let error = crate::mounts::restarts::failed_flush(mount.path());
    assert!(error.contains("\"result\"") && error.contains("quota"), "{error}");
    assert!(shared().mount_status(&mount).unwrap()["losses"][0].as_str().unwrap().contains("result"));
    let stored = fs::read(shared().mount("maps-lost").unwrap().join("result")).unwrap();
    assert!(fs::read(&path).unwrap() == stored, "the writer's mount shows data that the server lacks");
}

#[test]
fn msync_stores_mapped_writes_on_the_server() {
    let mount = mounted("maps");
    let other = shared().mount("maps").unwrap();
    let path = mount.join("file");
    fs::write(&path, vec![b'.'; LEN]).unwrap();
    let mut map = Map::of(&path, LEN, MapFlags::SHARED);
    for (round, at) in [0, 4095, 4096, LEN / 2, LEN - 5].into_iter().enumerate() {
        let text = format!("map-{round}");
        map.set(at, text.as_bytes());
        map.sync();
        // After msync, a new open on another mount sees the data without a close or a wait.
        let mut seen = [0; 5];
        File::open(other.join("file")).unwrap().read_exact_at(&mut seen, at as u64).unwrap();
        assert_eq!(&seen, text.as_bytes());
    }
    // msync is as durable as fsync: the data survives a kill of the mount.
    map.set(100, b"durable");
    map.sync();
    drop(map);
    let mtime = fs::metadata(&path).unwrap().modified().unwrap();
    assert!(mtime.elapsed().unwrap_or_default() < Duration::from_secs(3600));
    mount.kill().unwrap();
    assert_eq!(&fs::read(other.join("file")).unwrap()[100..107], b"durable");
}

/// On ext4 a store sets the time, and writing the page out does not.
#[test]
fn a_time_that_is_set_while_a_mapping_is_dirty_is_kept() {
    let mount = mounted("maps-time");
    let path = mount.join("file");
    fs::write(&path, [b'.'; 8192]).unwrap();
    // In another process, because a fork of this one would write the pages out early.
    let script = "import mmap, os, sys
with open(sys.argv[1], 'r+b') as file: pages = mmap.mmap(file.fileno(), 0)
pages[:6] = b'mapped'
os.utime(sys.argv[1], (1000, 1000))
pages.close()";
    shared().shell(r#"python3 -c "$1" "$2""#).arg(script).arg(&path).finish().unwrap();
    let other = shared().mount("maps-time").unwrap();
    for path in [path, other.join("file")] {
        assert_eq!(&fs::read(&path).unwrap()[..7], b"mapped.");
        assert_eq!(fs::metadata(&path).unwrap().mtime(), 1000);
    }
}

/// Detects a loss reliably only when run alone. If a concurrent test forks, its child's exit flushes the mapping.
#[test]
fn a_terminated_mount_sends_mapped_writes() {
    let mount = mounted("maps-stopped");
    fs::write(mount.join("file"), vec![b'.'; LEN]).unwrap();
    let mut map = Map::of(&mount.join("file"), LEN, MapFlags::SHARED);
    map.set(LEN / 2, b"stored");
    mount.signal(libc::SIGTERM);
    mount.wait_gone().unwrap();
    let next = shared().mount("maps-stopped").unwrap();
    assert_eq!(&fs::read(next.join("file")).unwrap()[LEN / 2..][..6], b"stored");
}

#[test]
fn mappings_reads_and_writes_are_coherent_on_one_mount() {
    let mount = mounted("one-map");
    let path = mount.join("file");
    fs::write(&path, vec![b'.'; LEN]).unwrap();
    let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    let (mut shared, mut private) = (Map::of(&path, LEN, MapFlags::SHARED), Map::of(&path, LEN, MapFlags::PRIVATE));
    file.write_all_at(b"written", 5000).unwrap();
    assert_eq!(shared.get(5000, 7), b"written");
    assert_eq!(private.get(5000, 7), b"written");
    shared.set(5000, b"shared!");
    let mut seen = [0; 7];
    file.read_exact_at(&mut seen, 5000).unwrap();
    assert_eq!(&seen, b"shared!");
    private.set(5000, b"private");
    shared.set(5000, b"sharing");
    assert_eq!((private.get(5000, 7), shared.get(5000, 7)), (b"private".to_vec(), b"sharing".to_vec()));
    drop(private);
    // A mapping stays usable after the file is closed and unlinked.
    drop(file);
    fs::remove_file(&path).unwrap();
    shared.set(0, b"nameless");
    shared.sync();
    assert_eq!(shared.get(0, 8), b"nameless");
}

/// When many files are created in a row, their writes bypass the page cache.
#[test]
fn writes_that_bypass_the_page_cache_are_visible_to_reads_and_mappings() {
    let mount = mounted("past-pages");
    let make = |number: usize| {
        let path = mount.join(format!("file {number}"));
        (File::create_new(&path).unwrap(), path)
    };
    let mut made: Vec<_> = (0..40).map(make).collect();
    for (round, (file, path)) in made.iter_mut().enumerate().skip(20) {
        let byte = b'a' + round as u8 % 26;
        let mut expected = Vec::new();
        // The writes are not page-aligned.
        for part in 0..5 {
            file.write_all_at(&[byte; 3000], part * 3000).unwrap();
            expected.extend_from_slice(&[byte; 3000]);
            assert_eq!(fs::read(&*path).unwrap(), expected);
        }
        let reader = OpenOptions::new().read(true).write(true).open(&*path).unwrap();
        let (mut shared, private) =
            (Map::of(path, expected.len(), MapFlags::SHARED), Map::of(path, expected.len(), MapFlags::PRIVATE));
        assert_eq!((shared.get(0, 15_000), private.get(0, 15_000)), (expected.clone(), expected.clone()));
        file.write_all_at(b"beside the map", 7000).unwrap();
        expected[7000..7014].copy_from_slice(b"beside the map");
        let mut seen = vec![0; expected.len()];
        reader.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, expected);
        harness::run::wait_for("the maps", Duration::from_secs(20), || {
            (shared.get(0, 15_000) == expected && private.get(0, 15_000) == expected).then_some(())
        })
        .unwrap();
        shared.set(7100, b"through the map");
        shared.sync();
        expected[7100..7115].copy_from_slice(b"through the map");
        reader.read_exact_at(&mut seen, 0).unwrap();
        assert_eq!(seen, expected);
        reader.write_all_at(b"through another handle", 14_990).unwrap();
        expected.truncate(14_990);
        expected.extend_from_slice(b"through another handle");
        assert_eq!(fs::read(&*path).unwrap(), expected);
    }
    let written: Vec<_> = made.iter().map(|(_, path)| fs::read(path).unwrap()).collect();
    drop(made);
    for (number, written) in written.iter().enumerate() {
        let path = mount.join(format!("file {number}"));
        assert_eq!(fs::read(&path).unwrap(), *written, "file {number}");
        // A new handle writes through the page cache.
        let writer = OpenOptions::new().write(true).open(&path).unwrap();
        writer.write_all_at(b"again", 0).unwrap();
        assert_eq!(&fs::read(&path).unwrap()[..5], b"again");
    }
}

#[test]
fn new_mappings_show_remote_writes_immediately_and_old_ones_eventually() {
    let mount = mounted("two-maps");
    let other = self::shared().mount("two-maps").unwrap();
    fs::write(mount.join("file"), vec![b'0'; LEN]).unwrap();
    let early = Map::of(&other.join("file"), LEN, MapFlags::SHARED);
    assert_eq!(early.get(LEN - 1, 1), b"0");
    for round in 1..5u8 {
        let mut map = Map::of(&mount.join("file"), LEN, MapFlags::SHARED);
        map.set(LEN - 1, &[b'0' + round]);
        map.sync();
        drop(map);
        let late = Map::of(&other.join("file"), LEN, MapFlags::SHARED);
        assert_eq!(late.get(LEN - 1, 1), [b'0' + round], "round {round}");
        harness::run::wait_for("the early map", Duration::from_secs(20), || {
            (early.get(LEN - 1, 1) == [b'0' + round]).then_some(())
        })
        .unwrap();
    }
}
