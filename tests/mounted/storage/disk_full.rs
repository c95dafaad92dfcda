//! Full disks under a mount's journal and under the server.

use crate::executable;
use harness::broker::Broker;
use harness::cluster::{Mount, READY_BOUND};
use harness::tree::Random;
use harness::{Cluster, run, sh};
use kfs_client::{JournalConfig, Request, RequestOptions};
use proto::message::{Delete, Op};
use proto::{Name, SessionId};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Mounts a tmpfs of this size. The run's cleanup detaches it.
pub(crate) fn small_disk(cluster: &Cluster, name: &str, size: &str) -> PathBuf {
    let dir = cluster.dir().join(name);
    fs::create_dir(&dir).unwrap();
    sh(cluster.dir(), &format!("mount -t tmpfs -o size={size},mode=700 kfs-test \"$1\""), &[&dir]).unwrap();
    dir
}

fn journaling_on(disk: &Path, cluster: &Cluster, user: &str, options: &str) -> Mount {
    let dir = cluster.mountpoint().unwrap();
    let mounting = cluster.mount_command(user, options, &dir).env("XDG_STATE_HOME", disk);
    Mount::start(mounting, dir).expect("mounts")
}

fn content(i: usize) -> Vec<u8> {
    Random::new(i as u64).bytes(100_000 + i)
}

fn assert_whole(dir: &Path, files: impl IntoIterator<Item = usize>) {
    for i in files {
        let read = fs::read(dir.join(format!("file{i}"))).unwrap_or_else(|error| panic!("file{i}: {error}"));
        assert!(read == content(i), "file{i} has {} bytes, not {}", read.len(), content(i).len());
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn with_a_full_journal_closing_waits_for_the_server() {
    let mut cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("cramped").unwrap();
    let disk = small_disk(&cluster, "small-state", "300k");
    let mount = journaling_on(&disk, &cluster, "cramped", "timeout=10");
    for i in 0..20 {
        fs::write(mount.join(format!("file{i}")), content(i)).unwrap_or_else(|error| panic!("file{i}: {error}"));
    }
    // Leave no space even for a small journal entry.
    sh(&disk, "cat /dev/zero > ballast || true", &[]).unwrap();
    for i in 20..30 {
        fs::write(mount.join(format!("file{i}")), content(i)).unwrap_or_else(|error| panic!("file{i}: {error}"));
    }
    let other = cluster.mount("cramped").unwrap();
    assert_whole(other.path(), 0..30);

    // With a full journal, a close needs the server, so it must fail during an outage.
    cluster.kill_server();
    let start = Instant::now();
    let closed = fs::write(mount.join("file30"), content(30));
    assert!(closed.is_err(), "closed after {:?} with neither journal nor server", start.elapsed());
    assert!(start.elapsed() < Duration::from_secs(40), "it took {:?} to say so", start.elapsed());
    cluster.start_server().unwrap();
    run::wait_for("the mount to write again", READY_BOUND, || fs::write(mount.join("file30"), content(30)).ok())
        .unwrap();

    // All closed files survive a kill and a new mount on the same full disk.
    mount.kill().unwrap();
    let again = journaling_on(&disk, &cluster, "cramped", "");
    assert_whole(again.path(), 0..31);
    fs::write(again.join("file31"), content(31)).unwrap();
    assert_whole(other.path(), 0..32);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn flushes_fail_while_a_conflict_cannot_be_saved() {
    let cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("cramped").unwrap();
    let disk = small_disk(&cluster, "small-state", "300k");
    let kfs = |args: &[&str]| cluster.kfs("cramped", args).env("XDG_STATE_HOME", &disk);
    // A write that is bound to a dead session becomes a conflict, like one under a lost lock.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let journal = JournalConfig::new(disk.join("kfs"), 1 << 20);
    let client = runtime.block_on(cluster.client_with("cramped", Some(journal))).unwrap();
    sh(&disk, "cat /dev/zero > ballast || true", &[]).unwrap();
    runtime.block_on(async {
        let options =
            RequestOptions { time: client.now(), only_in: Some(SessionId::random()), local: None, known: None };
        let unlink = Op::Delete(Delete::Unlink { dir: client.root(), name: Name::new(b"rejected").unwrap() });
        client.requests().submit(Request::new(unlink).with_options(options)).await.expect_err("it is not sent");
        client.close().await;
    });

    let mount = journaling_on(&disk, &cluster, "cramped", "journal=4M");
    for _ in 0..2 {
        let flush = kfs(&["flush"]).arg(mount.path()).run().unwrap();
        assert!(flush.code() == 1 && flush.stderr.contains("cannot be saved as conflicts"), "{flush:?}");
    }
    let status = kfs(&["status"]).arg(mount.path()).run().unwrap().text();
    assert!(status.contains("cannot be saved as conflicts"), "{status}");

    fs::remove_file(disk.join("ballast")).unwrap();
    let is_saved = || kfs(&["recover"]).finish().unwrap().text().contains("rejected").then_some(());
    run::wait_for("the mount to save the conflict", READY_BOUND, is_saved).unwrap();
    fs::remove_dir_all(disk.join("kfs/conflicts")).unwrap();
    kfs(&["flush"]).arg(mount.path()).finish().unwrap();
}

/// A server on a small disk of its own, on which something else takes up `taken` bytes.
fn server_on_small_disk(size: &str, taken: u64) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::bare(&executable(), Broker::own).expect("the broker starts");
    let disk = small_disk(&cluster, "data", size);
    assert_eq!(disk, cluster.data());
    let recovery = cluster.dir().join("recovery.key");
    cluster.server_command(&["init"]).arg("--recovery").arg(recovery).finish().unwrap();
    let ballast = fs::File::create(disk.join("ballast")).unwrap();
    rustix::fs::fallocate(ballast, rustix::fs::FallocateFlags::empty(), 0, taken).unwrap();
    cluster.start_server().expect("the server starts");
    // Protected history would keep the space of deleted files.
    cluster.user_add_unprotected("hoarder").unwrap();
    (cluster, disk)
}

/// Writes files, numbered from after `last`, until one fails with `ENOSPC`. Returns that file's number.
fn fill(dir: &Path, mut last: u64) -> u64 {
    let full = run::wait_for("the server to be full", Duration::from_secs(240), || {
        (0..50).find_map(|_| {
            last += 1;
            fs::write(dir.join(last.to_string()), Random::new(last).bytes(20_000)).err()
        })
    })
    .unwrap();
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
    last
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn on_a_full_server_users_free_space_by_removing_and_purging_files() {
    // The server reserves an eighth of the disk. Slightly more than that is free.
    let (mut cluster, _) = server_on_small_disk("1g", 850 << 20);
    let mount = cluster.mount_with("hoarder", "timeout=10").unwrap();
    fs::write(mount.join("kept"), content(7)).unwrap();
    fs::create_dir(mount.join("much")).unwrap();
    let written = fill(&mount.join("much"), 0);
    assert!(written > 100, "{written} files");
    let other = cluster.mount_with("hoarder", "timeout=10").unwrap();
    assert!(fs::read(other.join("kept")).unwrap() == content(7), "what is there can be read");
    // Free space can rise above the reserve again, as when a database shrinks, so some more writes may fit.
    fill(&other.join("much"), written);

    fs::remove_dir_all(other.join("much")).unwrap();
    cluster.kfs("hoarder", &["history", "purge", "--yes"]).finish().unwrap();
    run::wait_for("room for something new", Duration::from_secs(240), || fs::write(mount.join("new"), content(8)).ok())
        .unwrap();
    assert!(cluster.server().ended().is_none(), "it has served all the while");
    assert!(fs::read(other.join("new")).unwrap() == content(8));
}

/// Stores `mib` MiB that are new for each `seed`. Returns whether they fit.
fn upload(cluster: &Cluster, user: &str, path: &str, mib: usize, seed: u64) -> bool {
    let local = cluster.dir().join("upload");
    fs::write(&local, Random::new(seed).bytes(mib << 20)).unwrap();
    let finished = cluster.kfs(user, &["put"]).arg(&local).arg(path).run().unwrap();
    assert!(finished.code() == 0 || finished.stderr.contains("no space"), "{finished:?}");
    finished.code() == 0
}

/// A server whose disk is low below 32 MiB and full below 16, and on which ann has just deleted files of `mib` MiB.
fn server_with_anns_deletions(taken: u64, mib: [usize; 2]) -> Cluster {
    let (cluster, _) = server_on_small_disk("128m", taken);
    cluster.user_add_unprotected("ann").unwrap();
    for (path, mib) in ["/draft", "/thesis"].into_iter().zip(mib) {
        assert!(upload(&cluster, "ann", path, mib, mib as u64));
        cluster.kfs("ann", &["rm", path]).finish().unwrap();
    }
    cluster
}

fn assert_ann_can_read_her_deletions(cluster: &Cluster, mib: [usize; 2]) {
    let read = r#"kfs cat --at "$(kfs versions "$1" | grep -o -m1 '^@[0-9]*')" "$1" | wc -c"#;
    for (path, mib) in ["/draft", "/thesis"].into_iter().zip(mib) {
        let shell = cluster.shell(read).arg(path).env("KFS_USER", "ann");
        let size = shell.env("KFS_PASSWORD_FILE", cluster.password_file("ann")).finish().unwrap().text();
        assert_eq!(size.trim(), (mib << 20).to_string());
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn uploads_fail_before_anothers_recent_history_goes_and_the_log_names_the_purge() {
    let mut cluster = server_with_anns_deletions(40 << 20, [1, 24]);
    assert!((100..140).any(|seed| !upload(&cluster, "hoarder", &format!("/{seed}"), 4, seed)));
    let advice = || cluster.server().output().contains("`kfs-server user history ann --limit 0`").then_some(());
    run::wait_for("the advice", READY_BOUND, advice).unwrap();
    assert_ann_can_read_her_deletions(&cluster, [1, 24]);

    cluster.server_command(&["user", "history", "ann", "--limit", "0", "--yes"]).finish().unwrap();
    let fits = || upload(&cluster, "hoarder", "/last", 1, 0).then_some(());
    run::wait_for("room after the purge", Duration::from_secs(240), fits).unwrap();
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_user_who_churns_thins_only_their_own_history() {
    let cluster = server_with_anns_deletions(30 << 20, [1, 20]);
    // Together, these versions exceed the disk.
    for seed in 100..120 {
        let fits = || upload(&cluster, "hoarder", "/database", 4, seed).then_some(());
        run::wait_for("room for the next version", Duration::from_secs(240), fits).unwrap();
    }
    assert_ann_can_read_her_deletions(&cluster, [1, 20]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn an_upload_larger_than_the_disk_fails_and_the_server_survives() {
    let (mut cluster, _) = server_on_small_disk("128m", 88 << 20);
    let (small, large) = (cluster.dir().join("small"), cluster.dir().join("large"));
    fs::write(&small, "kept").unwrap();
    fs::write(&large, Random::new(1).bytes(48 << 20)).unwrap();
    cluster.kfs("hoarder", &["put"]).arg(&small).arg("/small").finish().unwrap();
    let refused = cluster.kfs("hoarder", &["put"]).arg(&large).arg("/large").run().unwrap();
    assert!(refused.code() == 1 && refused.stderr.contains("no space"), "{refused:?}");
    assert_eq!(cluster.kfs("hoarder", &["get", "/small", "-"]).finish().unwrap().text(), "kept");
    assert!(cluster.server().ended().is_none());
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_server_without_free_space_starts_on_its_ballast_or_says_what_to_do() {
    let (mut cluster, disk) = server_on_small_disk("400m", 1 << 20);
    let mount = cluster.mount_with("hoarder", "timeout=10").unwrap();
    for i in 0..20 {
        fs::write(mount.join(format!("file{i}")), content(i)).unwrap();
    }
    cluster.kill_server();
    assert!(disk.join("kfs-ballast").exists());
    sh(&disk, "cat /dev/zero >> ballast || true", &[]).unwrap();
    cluster.start_server().expect("the ballast file makes room");
    cluster.kfs("hoarder", &["rm", "/file0"]).finish().unwrap();
    assert_whole(mount.path(), 1..20);
    cluster.stop_server().unwrap();

    // A shrinking database frees blocks, so exhaust the inodes too.
    let fill = r#"rm lock
        cat /dev/zero >> ballast || true
        mount -o remount,nr_inodes=64 "$1"
        for i in $(seq 64); do touch ballast$i || break; done"#;
    sh(&disk, fill, &[&disk]).unwrap();
    let refused = cluster.start_server().expect_err("it can write nothing").to_string();
    assert!(refused.contains("No space left on device") && refused.contains("enlarge the disk"), "{refused}");

    sh(&disk, "rm ballast*", &[]).unwrap();
    cluster.start_server().expect("with room it starts");
    run::wait_for("the mount to write again", READY_BOUND, || fs::write(mount.join("file20"), content(20)).ok())
        .unwrap();
    assert_whole(mount.path(), 1..=20);
    let cold = cluster.mount("hoarder").unwrap();
    assert_whole(cold.path(), 1..=20);
    assert!(disk.join("kfs-ballast").exists());
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn df_shows_the_smaller_of_quota_and_free_disk_space() {
    let (cluster, disk) = server_on_small_disk("256m", 128 << 20);
    let mount = cluster.mount("hoarder").unwrap();
    let expect_free = |mib: std::ops::RangeInclusive<u64>| {
        let free = || rustix::fs::statvfs(mount.path()).map(|fs| (fs.f_bavail * fs.f_frsize) >> 20).unwrap();
        run::wait_for(&format!("{mib:?} MiB in df"), READY_BOUND, || mib.contains(&free()).then_some(())).unwrap();
    };
    // The server reserves 32 MiB.
    expect_free(32..=96);
    fs::remove_file(disk.join("ballast")).unwrap();
    expect_free(160..=224);
    for (quota, mib) in [("8M", 8..=8), ("1T", 160..=224)] {
        cluster.server_command(&["user", "quota", "hoarder", "--bytes", quota]).finish().unwrap();
        expect_free(mib);
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_folder_is_not_shared_if_its_copy_would_leave_the_disk_low() {
    let (cluster, disk) = server_on_small_disk("128m", 1);
    cluster.user_add("peer").unwrap();
    let mount = cluster.mount("hoarder").unwrap();
    sh(mount.path(), "mkdir team; head -c 2M /dev/urandom > team/film; sync team/film", &[]).unwrap();
    // The disk is low below 32 MiB, and full below 16.
    sh(&disk, "fallocate -l $(($(df -k --output=avail . | tail -1) - 30 * 1024))K filler", &[]).unwrap();
    let refused = cluster.kfs("hoarder", &["share", "/team", "peer"]).run().unwrap();
    assert!(refused.code() == 1 && refused.stderr.contains("before history expires"), "{refused:?}");
}
