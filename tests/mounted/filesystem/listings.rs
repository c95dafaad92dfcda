//! Listings and readdir offsets of a directory that changes.

use crate::{mounted, shared};
use rustix::fs::{Mode, OFlags, RawDir, SeekFrom, open, seek};
use std::collections::BTreeSet;
use std::fs;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const STABLE_ENTRIES: usize = 1500;
const REMOVED_ENTRIES: usize = 1500;

fn opened(path: &Path) -> OwnedFd {
    open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap()
}

/// Reads up to `limit` entries from the current offset, each with the next entry's offset, as from telldir.
fn read(dir: &OwnedFd, limit: usize) -> Vec<(String, u64)> {
    // A small buffer forces many readdir calls.
    let mut buffer = [MaybeUninit::uninit(); 2048];
    let mut entries = RawDir::new(dir, &mut buffer);
    let mut out = Vec::new();
    while out.len() < limit
        && let Some(entry) = entries.next()
    {
        let entry = entry.unwrap();
        out.push((entry.file_name().to_str().unwrap().to_owned(), entry.next_entry_cookie()));
    }
    out
}

fn is_stable(name: &str) -> bool {
    name.starts_with("stays")
}

fn make(dir: &Path, what: &str, n: usize) {
    for i in 0..n {
        fs::write(dir.join(format!("{what}-{i}")), "").unwrap();
    }
}

#[test]
fn readdir_offsets_stay_valid_while_the_directory_changes() {
    let mount = mounted("listing-places");
    let other = shared().mount("listing-places").unwrap();
    let path = mount.join("dir");
    fs::create_dir(&path).unwrap();
    make(&path, "stays", STABLE_ENTRIES);
    make(&path, "goes", REMOVED_ENTRIES);
    let dir = opened(&path);
    let all = read(&dir, usize::MAX);
    assert_eq!(all.len(), STABLE_ENTRIES + REMOVED_ENTRIES + 2);
    assert_eq!(all.iter().map(|(name, _)| name).collect::<BTreeSet<_>>().len(), all.len());
    let next = |dir: &OwnedFd, offset: u64| {
        seek(dir, SeekFrom::Start(offset)).unwrap();
        read(dir, 1).pop().map(|(name, _)| name)
    };
    for i in (0..all.len()).step_by(37) {
        assert_eq!(next(&dir, all[i].1), all.get(i + 1).map(|(name, _)| name.clone()), "behind entry {i}");
    }
    assert_eq!(next(&dir, all.last().unwrap().1), None);
    // Both mounts remove and add entries. An old offset must then lead to the next surviving entry.
    for (i, mount) in [&mount, &other].into_iter().enumerate() {
        for number in (i..REMOVED_ENTRIES).step_by(2) {
            fs::remove_file(mount.join(format!("dir/goes-{number}"))).unwrap();
        }
        make(&mount.join("dir"), &format!("new{i}"), 100);
    }
    let fresh = opened(&other.join("dir"));
    for dir in [&dir, &fresh] {
        for i in (0..all.len()).step_by(101) {
            seek(dir, SeekFrom::Start(all[i].1)).unwrap();
            let behind: Vec<String> =
                read(dir, usize::MAX).into_iter().map(|(name, _)| name).filter(|n| is_stable(n)).collect();
            let expected: Vec<String> =
                all[i + 1..].iter().map(|(name, _)| name.clone()).filter(|n| is_stable(n)).collect();
            assert_eq!(behind, expected, "behind entry {i}");
        }
    }
}

#[test]
fn stable_entries_are_listed_once_during_concurrent_changes() {
    let mount = mounted("stays");
    let other = shared().mount("stays").unwrap();
    let path = mount.join("dir");
    fs::create_dir(&path).unwrap();
    make(&path, "stays", STABLE_ENTRIES);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for (writer, mount) in [&mount, &other].into_iter().enumerate() {
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    make(&mount.join("dir"), &format!("goes-{writer}"), 50);
                    for i in 0..50 {
                        fs::remove_file(mount.join(format!("dir/goes-{writer}-{i}"))).unwrap();
                    }
                }
            });
        }
        let listings = || {
            for round in 0..20 {
                let dir = opened(&[&mount, &other][round % 2].join("dir"));
                let names: Vec<String> = read(&dir, usize::MAX).into_iter().map(|(name, _)| name).collect();
                let unique: BTreeSet<&String> = names.iter().collect();
                assert_eq!(names.iter().filter(|name| is_stable(name)).count(), STABLE_ENTRIES, "round {round}");
                assert_eq!(unique.iter().filter(|name| is_stable(name)).count(), STABLE_ENTRIES, "round {round}");
            }
        };
        let listed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(listings));
        stop.store(true, Ordering::Relaxed);
        if let Err(panic) = listed {
            std::panic::resume_unwind(panic);
        }
    });
    // rm -rf removes entries while it lists the directory.
    harness::sh(other.path(), "rm -rf dir && [ ! -e dir ]", &[]).unwrap();
    assert!(!path.exists());
}
