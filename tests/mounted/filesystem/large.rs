//! Large directories: every entry is listed once, found, and removed.

use crate::{mounted, shared};
use kfs_client::CallError;
use proto::message::{Delete, Op, Outcome, Upload, View};
use proto::{Ino, Name};
use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::DirEntryExt;

/// The entries that are created and removed through the mount, at one server wait each.
const MOUNT_ENTRIES: usize = 3_000;

/// The remaining entries, which the client library creates and removes concurrently. `KFS_TEST_ENTRIES` sets the total,
/// up to 1,000,000. The default suits a debug build on two cores.
fn library_entries() -> std::ops::Range<usize> {
    let all = match std::env::var("KFS_TEST_ENTRIES") {
        Ok(number) => number.parse().expect("KFS_TEST_ENTRIES is a number"),
        Err(_) => MOUNT_ENTRIES + 2_000,
    };
    MOUNT_ENTRIES..all
}

fn entry(i: usize) -> String {
    format!("entry-{i:07}")
}

/// Creates or removes the library's entries, which are hard links to `file` in `dir`.
fn change_library_entries(adding: bool) {
    const CONCURRENCY: usize = 128;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = shared().client("large").await.unwrap();
        let named = |name: &str| Name::new(name.as_bytes()).unwrap();
        let find = async |name: &str| -> Ino {
            let op = Op::View(View::Lookup { dir: client.root(), name: named(name) });
            match client.requests().call(op, &client.patience()).await.unwrap().outcome {
                Outcome::Entry(attr) => attr.ino,
                other => panic!("{other:?}"),
            }
        };
        let (dir, file) = (find("dir").await, find("file").await);
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..CONCURRENCY {
            let client = client.clone();
            tasks.spawn(async move {
                for i in library_entries().skip(task).step_by(CONCURRENCY) {
                    let name = named(&entry(i));
                    let op = match adding {
                        true => Op::Upload(Upload::Link { ino: file, dir, name }),
                        false => Op::Delete(Delete::Unlink { dir, name }),
                    };
                    client.requests().call(op, &client.patience()).await?;
                }
                Ok::<_, CallError>(())
            });
        }
        while let Some(done) = tasks.join_next().await {
            done.unwrap().unwrap();
        }
        client.close().await;
    });
}

#[test]
fn a_large_directory_is_listed_completely() {
    const THREADS: usize = 16;
    let n = library_entries().end;
    let mount = mounted("large");
    let dir = mount.join("dir");
    fs::create_dir(&dir).unwrap();
    fs::write(mount.join("file"), "one file with many names").unwrap();
    let started = std::time::Instant::now();
    let log_progress = |what: &str| eprintln!("{what} after {:.1} s", started.elapsed().as_secs_f64());
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let (dir, file) = (dir.clone(), mount.join("file"));
            scope.spawn(move || {
                for i in (thread..MOUNT_ENTRIES).step_by(THREADS) {
                    // Directories, files and links, so that every kind of entry is there.
                    match i % 100 {
                        0 => fs::create_dir(dir.join(entry(i))).unwrap(),
                        1 => std::os::unix::fs::symlink("target", dir.join(entry(i))).unwrap(),
                        2 => fs::write(dir.join(entry(i)), "x").unwrap(),
                        _ => fs::hard_link(&file, dir.join(entry(i))).unwrap(),
                    }
                }
            });
        }
    });
    log_progress("made by the mount");
    change_library_entries(true);
    log_progress("made by the library");
    let cold = shared().mount("large").unwrap();
    for mount in [&mount, &cold] {
        let mut seen = HashSet::new();
        for entry in fs::read_dir(mount.join("dir")).unwrap() {
            let entry = entry.unwrap();
            assert!(entry.ino() != 0);
            assert!(seen.insert(entry.file_name()), "{:?} is listed twice", entry.file_name());
        }
        assert_eq!(seen.len(), n);
        log_progress("listed");
    }
    for i in (0..n).step_by(n / 50) {
        assert!(fs::symlink_metadata(cold.join("dir").join(entry(i))).is_ok(), "{}", entry(i));
    }
    change_library_entries(false);
    log_progress("taken away by the library");
    // rm -rf removes entries while it lists the directory.
    harness::sh(cold.path(), "rm -rf dir && [ ! -e dir ]", &[]).unwrap();
    assert!(!mount.join("dir").exists());
    assert_eq!(std::os::unix::fs::MetadataExt::nlink(&fs::metadata(mount.join("file")).unwrap()), 1);
}
