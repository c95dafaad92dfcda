//! A backup under load, restored after the server and the broker are gone.

use crate::executable;
use harness::broker::{Broker, Kind};
use harness::cluster::READY_BOUND;
use harness::tree::{self, Depth, Random};
use harness::{Cluster, Mount, Process, Scratch, run, sh};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The embedded broker retains only 5 MiB per partition, so it gets few large files.
fn content(number: u64) -> Vec<u8> {
    let is_large = number.is_multiple_of(4) && (number < 32 || Kind::from_env() == Kind::Kafka);
    Random::new(number).bytes(if is_large { 300_000 } else { 5000 })
}

#[test]
fn a_backup_under_load_restores_everything_onto_an_empty_broker() {
    let scratch = Scratch::new("backup");
    let (source, backup) = (scratch.join("source"), scratch.join("backup"));
    tree::make(&source, 20, 67).unwrap();
    fs::write(source.join("large"), Random::new(1).bytes(4 << 20)).unwrap();

    let old = Cluster::start_with_own_broker(&executable()).unwrap();
    ["ann", "bob"].iter().for_each(|user| old.user_add(user).unwrap());
    old.server_command(&["user", "quota", "ann", "--bytes", "10G"]).finish().unwrap();
    let mount = old.mount("ann").unwrap();
    sh(mount.path(), r#"cp -a "$1" tree; mkdir team load; echo plan > team/plan; echo one > note"#, &[&source])
        .unwrap();
    old.kfs("ann", &["share", "/team", "bob"]).finish().unwrap();
    old.kfs("ann", &["snapshot", "create", "first"]).finish().unwrap();
    sh(mount.path(), "echo two > note; echo deleted > gone; sync gone; rm gone; sync .", &[]).unwrap();
    let synced = back_up_under_load(&old, &mount, &backup);
    assert_eq!(old.status().unwrap()["servers"].as_array().unwrap().len(), 1, "the backup has deregistered");
    assert!(old.server_command(&["backup"]).arg(&backup).refused(1).unwrap().contains("finished backup"));
    assert!(old.server_command(&["backup"]).arg(old.data()).refused(1).unwrap().contains("is a data directory"));
    refuses_used_topics(&old, &backup, &scratch.join("second"));
    sh(old.dir(), r#"cp -p ./*.password "$1""#, &[scratch.path()]).unwrap();
    drop((mount, old));

    let mut new = Cluster::bare(&executable(), Broker::shared).unwrap();
    sh(scratch.path(), r#"cp -p ./*.password "$1""#, &[new.dir()]).unwrap();
    let pack = backup.join("packs/000000000001.pack");
    let intact = fs::read(&pack).unwrap();
    fs::write(&pack, vec![0; intact.len()]).unwrap();
    let refused = new.server_command(&["restore"]).arg(&backup).run().unwrap();
    assert!(refused.code() == 1 && refused.stderr.contains("000000000001.pack is damaged"), "{refused:?}");
    fs::write(&pack, intact).unwrap();
    let restored = new.server_command(&["restore"]).arg(&backup).finish().unwrap();
    assert!(restored.stderr.contains("warning: revocations"), "{restored:?}");
    new.start_server().unwrap();

    let (ann, bob) = (new.mount("ann").unwrap(), new.mount("bob").unwrap());
    tree::compare(&source, &ann.join("tree"), Depth::Everything).unwrap();
    let count = fs::read_dir(ann.join("load")).unwrap().count() as u64;
    assert!(count >= synced, "{count} of {synced} synced files");
    (0..count).for_each(|n| assert!(fs::read(ann.join(format!("load/{n}"))).unwrap() == content(n), "file {n}"));
    assert_eq!(new.kfs("ann", &["get", "--at", "first", "/note", "-"]).finish().unwrap().text(), "one\n");
    new.kfs("ann", &["undelete", "/gone"]).finish().unwrap();
    assert_eq!(sh(ann.path(), "echo more >> team/plan; cat note gone", &[]).unwrap(), "two\ndeleted\n");
    assert!(fs::read(bob.join("Shared/ann/team/plan")).is_err(), "the membership is suspended");
    new.kfs("ann", &["share", "--confirm"]).finish().unwrap();
    let read = || fs::read_to_string(bob.join("Shared/ann/team/plan")).ok();
    assert_eq!(run::wait_for("the confirmation", READY_BOUND, read).unwrap(), "plan\nmore\n");
    assert!(fs::write(bob.join("Shared/ann/team/plan"), "").is_err(), "the share is still read-only");
    assert!(new.server_command(&["user", "list"]).finish().unwrap().text().contains(&(10_u64 << 30).to_string()));
    [ann, bob].iter().for_each(|mount| mount.unmount().unwrap());
}

#[test]
fn nightly_backups_share_intact_packs_and_each_is_complete() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let (dir, mount) = (cluster.dir(), cluster.mount("ann").unwrap());
    let back_up = |args: &str| cluster.shell(&format!(r#"cd "$1"; kfs-server backup --data data {args}"#)).arg(dir);
    // A backup reads content after the server's last checkpoint from the log again. `--move` waits for a checkpoint.
    fs::write(dir.join("large"), Random::new(1).bytes(4500 << 10)).unwrap();
    cluster.kfs("ann", &["put", "--move"]).arg(dir.join("large")).arg("/").finish().unwrap();
    assert!(back_up("first --from data").refused(1).unwrap().contains("not a backup"));
    assert!(back_up("series --keep 0").run().unwrap().stderr.contains("at least 1"));
    back_up("first").finish().unwrap();
    let own_disk = back_up("series --keep 1").refused(1).unwrap();
    assert!(own_disk.contains("server's disk") && own_disk.contains("--yes") && !dir.join("series").exists());
    for nested in ["data/nested", "first/nested --from first"] {
        assert!(back_up(nested).refused(1).unwrap().contains("is inside"));
    }
    assert!(!dir.join("data/nested").exists() && !dir.join("first/nested").exists());
    let checksums = || sh(dir, "find first -type f | sort | xargs cksum", &[]).unwrap();
    let (before, pack) = (checksums(), dir.join("first/packs/000000000001.pack"));

    sh(mount.path(), "head -c 100K /dev/urandom > small; sync small", &[]).unwrap();
    back_up("series --keep 1 --yes --from first").finish().unwrap();
    assert_eq!((fs::metadata(&pack).unwrap().nlink(), checksums()), (2, before));
    cluster.shell(r#"kfs-server restore "$1"/series/* --check"#).arg(dir).finish().unwrap();

    fs::write(&pack, "damaged in both backups").unwrap();
    let salvage = r#"cd "$1"; kfs-server restore series/* --anyway --data rest; ! kfs-server check --data rest 2>&1"#;
    let damage = cluster.shell(salvage).arg(dir).finish().unwrap().text();
    assert!(damage.contains("/large") && !damage.contains("/small"), "{damage}");
    let third = back_up("series --keep 1 --yes").finish().unwrap();
    assert!(third.stderr.contains("is damaged") && third.text().lines().count() == 1, "{third:?}");
    assert_eq!(sh(dir, "ls series | wc -l", &[]).unwrap(), "1\n", "the old backup is deleted");
    assert_eq!(fs::read_to_string(&pack).unwrap(), "damaged in both backups");
    let restore = r#"cd "$1"; rm -r first; kfs-server restore series/* --data new; kfs-server check --data new"#;
    cluster.shell(restore).arg(dir).finish().unwrap();
}

/// Kills the first attempt. Returns the number of files that were synced before the second one.
fn back_up_under_load(cluster: &Cluster, mount: &Mount, backup: &Path) -> u64 {
    let synced = AtomicU64::new(0);
    let attempts = || {
        let mut command = cluster.server_command(&["backup"]).arg(backup).command;
        let mut first = Process::start("backup", &mut command, &cluster.dir().join("backup.log")).unwrap();
        run::wait_for("the copy to begin", READY_BOUND, || backup.join("state/0.redb").exists().then_some(())).unwrap();
        first.kill();
        assert!(cluster.server_command(&["restore"]).arg(backup).refused(1).unwrap().contains("is incomplete"));
        let before = run::wait_for("a write", READY_BOUND, || Some(synced.load(Ordering::SeqCst)).filter(|n| *n > 0));
        let finished = cluster.server_command(&["backup"]).arg(backup).finish().unwrap();
        assert!(finished.text().contains("verified"), "{finished:?}");
        before.unwrap()
    };
    std::thread::scope(|scope| {
        let attempts = scope.spawn(attempts);
        for number in (0..400).take_while(|_| !attempts.is_finished()) {
            let mut file = File::create(mount.join("next")).unwrap();
            file.write_all(&content(number)).and_then(|()| file.sync_all()).unwrap();
            fs::rename(mount.join("next"), mount.join(format!("load/{number}"))).unwrap();
            File::open(mount.join("load")).unwrap().sync_all().unwrap();
            synced.store(number + 1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(20));
        }
        attempts.join().unwrap()
    })
}

/// A rehearsal that forgets `--prefix` must not roll back the live cluster.
fn refuses_used_topics(cluster: &Cluster, backup: &Path, data: &Path) {
    let script = r#"kfs-server restore "$1" --check; kfs-server restore "$1" --data "$2"; kfs-server run --data "$2""#;
    let finished = cluster.shell(script).arg(backup).arg(data).run().unwrap();
    assert!(finished.code() == 1 && finished.stderr.contains("requests is not empty"), "{finished:?}");
}

#[test]
fn a_series_reads_all_shared_content_within_its_length_and_says_how_much() {
    let cluster = Cluster::start_with_own_broker(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let dir = cluster.dir();
    fs::write(dir.join("large"), Random::new(1).bytes(4500 << 10)).unwrap();
    cluster.kfs("ann", &["put", "--move"]).arg(dir.join("large")).arg("/").finish().unwrap();
    let run = |script: &str| cluster.shell(&format!(r#"cd "$1"; {script}"#)).arg(dir);
    // The seed must not restart the turns, nor bring back a pack that the series has replaced.
    let night = || run("kfs-server backup series --keep 2 --from seed --yes --data data").finish().unwrap();
    let check = || run(r#"kfs-server restore "$(ls -d series/* | tail -1)" --check"#);
    run("kfs-server backup seed --data data").finish().unwrap();
    // The first run has the turn of the first pack, so the second misses this damage.
    assert!(night().text().contains("backed up and verified"));
    let flip = "pack=$(ls series/*/packs/*1.pack | tail -1); touch -r $pack time
        printf rot | dd of=$pack seek=99 bs=1 conv=notrunc; touch -r time $pack";
    run(flip).finish().unwrap();

    let unread = night().text();
    assert!(unread.contains("unread") && !unread.contains("verified"), "{unread}");
    let failed = check().run().unwrap();
    assert!(failed.code() == 1 && failed.stderr.contains("--verify"), "{failed:?}");
    assert!(night().stderr.contains("is damaged"));
    check().finish().unwrap();
    night();
    check().finish().unwrap();
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn no_copy_takes_a_running_servers_last_space() {
    let mut cluster = Cluster::bare(&executable(), Broker::own).unwrap();
    let disk = crate::storage::disk_full::small_disk(&cluster, "disk", "256M");
    sh(&disk, "mkdir -m 700 data", &[]).unwrap();
    std::os::unix::fs::symlink(disk.join("data"), cluster.data()).unwrap();
    let init = cluster.server_command(&["init", "--layout", "small"]);
    init.arg("--recovery").arg(cluster.dir().join("recovery.key")).finish().unwrap();
    cluster.start_server().unwrap();
    cluster.user_add("ann").unwrap();
    let dir = cluster.dir();
    fs::write(dir.join("large"), Random::new(1).bytes(4500 << 10)).unwrap();
    cluster.kfs("ann", &["put", "--move"]).arg(dir.join("large")).arg("/").finish().unwrap();
    let run = |script: &str| cluster.shell(&format!(r#"cd "$1"; {script}"#)).arg(dir);
    let elsewhere = run("kfs-server backup elsewhere --data data").finish().unwrap();
    assert!(!run("kfs-server doctor --data data").run().unwrap().text().contains("backups"), "{elsewhere:?}");
    run("kfs-server init --data disk/standby --join data").finish().unwrap();

    // The disk is low below 64 MiB, and the commands stop at 80.
    let free_bytes = || rustix::fs::statvfs(&disk).map(|disk| disk.f_bavail * disk.f_frsize).unwrap();
    run(&format!("fallocate -l {} disk/filler", free_bytes() - (83 << 20))).finish().unwrap();
    for command in [
        "backup disk/nightly --keep 7 --yes --data data",
        "restore elsewhere --data disk/restored",
        "bootstrap --data disk/standby",
    ] {
        let error = run(&format!("kfs-server {command}")).run().unwrap();
        assert!(error.code() == 1 && error.stderr.contains("would run low"), "{error:?}");
        assert!(free_bytes() > 81 << 20, "{command} has left its output");
    }
    let own = run("mv data/packs/index.redb data/packs/away; kfs-server bootstrap --data data").run().unwrap();
    assert_eq!(own.code(), 1);
    run("test -s data/state/0.redb; mv data/packs/away data/packs/index.redb").finish().unwrap();
    assert!(run("kfs-server doctor --data data").run().unwrap().text().contains("are on the server's own disk"));

    let again = run("rm disk/filler; kfs-server backup disk/nightly --keep 7 --yes --data data").finish().unwrap();
    assert!(again.stderr.contains("is on a server's disk"), "{again:?}");
    run("kfs-server bootstrap --data disk/standby").finish().unwrap();

    crate::storage::disk_full::small_disk(&cluster, "other", "256M");
    let night = |keep: u32| run(&format!("kfs-server backup other/nightly --keep {keep} --data data"));
    for _ in 0..2 {
        night(2).finish().unwrap();
    }
    assert!(night(1).refused(1).unwrap().contains("deletes up to 2 of the 2 intact backups"));
    assert_eq!(fs::read_dir(dir.join("other/nightly")).unwrap().count(), 2);
}
