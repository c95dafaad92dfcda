//! A mount's memory stays bounded when the workload exceeds its caches.

use crate::{mounted, shared};
use harness::{Mount, command};
use proto::message::{FileKind, NewInode, Op, Outcome, Owner, Upload};
use proto::{Ino, Name};
use std::process::Command;
use std::time::Duration;

/// The limit on a mount's memory, for a tree of any size.
const MAX_RESIDENT_BYTES: u64 = 512 << 20;
const FILES_PER_DIRECTORY: usize = 1000;
/// Enough for a million files on a busy machine.
const WALK_BOUND: Duration = Duration::from_secs(1800);

fn number_of(variable: &str, default: usize) -> usize {
    match std::env::var(variable) {
        Ok(number) => number.parse().unwrap_or_else(|_| panic!("{variable} is a number")),
        Err(_) => default,
    }
}

/// The daemon's resident memory, in bytes.
fn resident(mount: &Mount) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", mount.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().unwrap();
    kib << 10
}

/// Creates directories of empty files with concurrent client library calls.
fn make_tree(user: &str, directories: usize) {
    const CONCURRENCY: usize = 128;
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let client = shared().client(user).await.unwrap();
        let create = |dir: Ino, name: String, kind: FileKind| {
            let (uid, gid) = (Owner::Namespace, Owner::Namespace);
            let mode = if kind == FileKind::Dir { 0o755 } else { 0o644 };
            let new = NewInode { kind, mode, umask: 0, uid, gid, rdev: 0, target: None, ino: None, reserved: false };
            Op::Upload(Upload::Create { dir, name: Name::new(name.as_bytes()).unwrap(), new })
        };
        let mut dirs = Vec::new();
        for number in 0..directories {
            let op = create(client.root(), format!("directory-{number:04}"), FileKind::Dir);
            match client.requests().call(op, &client.patience()).await.unwrap().outcome {
                Outcome::Entry(attr) => dirs.push(attr.ino),
                other => panic!("{other:?}"),
            }
        }
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..CONCURRENCY {
            let (client, dirs) = (client.clone(), dirs.clone());
            tasks.spawn(async move {
                for (dir, file) in dirs
                    .iter()
                    .flat_map(|dir| (0..FILES_PER_DIRECTORY).map(move |file| (*dir, file)))
                    .skip(task)
                    .step_by(CONCURRENCY)
                {
                    let op = create(dir, format!("a-file-with-a-longer-name-{file:04}"), FileKind::File);
                    client.requests().call(op, &client.patience()).await.unwrap();
                }
            });
        }
        while let Some(done) = tasks.join_next().await {
            done.unwrap();
        }
        client.close().await;
    });
}

/// `KFS_TEST_FILES=1000000` tests the full scale. The default suits a debug build on two cores.
#[test]
fn walking_a_large_tree_takes_bounded_memory() {
    let directories = number_of("KFS_TEST_FILES", 3000).div_ceil(FILES_PER_DIRECTORY);
    let files = directories * FILES_PER_DIRECTORY;
    shared().user_add("large-tree").unwrap();
    make_tree("large-tree", directories);
    let mount = shared().mount("large-tree").unwrap();
    for walk in 1..=2 {
        // The predicates force a stat of each file. Each match prints one letter.
        let mut find = Command::new("find");
        find.args([".", "-type", "f", "-size", "0", "-newermt", "2001-01-01", "-printf", "f"])
            .current_dir(mount.path());
        let found = command::run(&mut find, WALK_BOUND).unwrap().done().unwrap().text();
        assert_eq!(found.len(), files);
        let resident = resident(&mount);
        eprintln!("walk {walk} of {files} files: {} MiB", resident >> 20);
        assert!(resident < MAX_RESIDENT_BYTES, "{resident} bytes after walk {walk}");
    }
}

/// `KFS_TEST_LOOKUPS=10000000` tests the full scale.
#[test]
fn lookups_do_not_leak_memory() {
    const THREADS: usize = 8;
    const ROUND: usize = 4_000;
    let lookups = number_of("KFS_TEST_LOOKUPS", 2 * ROUND);
    let mount = mounted("lookups");
    std::fs::write(mount.join("there"), "").unwrap();
    let mut first = None;
    for round in 0..lookups.div_ceil(ROUND) {
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                let mount = &mount;
                scope.spawn(move || {
                    for i in 0..ROUND / THREADS / 2 {
                        // Look up a new missing name and an existing one.
                        let absent = mount.join(format!("absent-{round}-{thread}-{i}"));
                        assert!(std::fs::symlink_metadata(absent).is_err());
                        assert!(std::fs::symlink_metadata(mount.join("there")).is_ok());
                    }
                });
            }
        });
        let now = resident(&mount);
        let first = *first.get_or_insert(now);
        if round.is_power_of_two() {
            eprintln!("{} lookups: {} MiB", (round + 1) * ROUND, now >> 20);
        }
        // The name cache stays below 128 MiB, however many names were looked up.
        assert!(
            now < first + (128 << 20) && now < MAX_RESIDENT_BYTES,
            "{now} bytes after round {round}, {first} after the first"
        );
    }
}
