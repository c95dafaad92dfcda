//! Restore points in MinIO, restored after the broker and the data directory are gone.

use crate::executable;
use harness::broker::Broker;
use harness::cluster::{Invocation, READY_BOUND};
use harness::minio::{self, Minio};
use harness::tree::Random;
use harness::{Cluster, Scratch, run, sh};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Both files end up in one pack, which is mostly unused once the large file is overwritten.
fn files(round: u64) -> [(String, Vec<u8>); 2] {
    [
        (format!("confidential-{round}"), Random::new(round).bytes(300_000)),
        ("large".to_owned(), Random::new(round + 10).bytes(4 << 20)),
    ]
}

#[test]
#[ignore = "needs MinIO"]
fn every_kept_point_restores_from_the_bucket_and_the_recovery_key() {
    let (minio, secrets) = (Minio::start().unwrap(), Scratch::new("secrets"));
    let mut old = Cluster::bare(&executable(), Broker::own).unwrap();
    old.s3 = Some(minio.endpoint());
    old.run_args = schedule("1d", "2");
    old.init_and_start().unwrap();
    wait_for_points(&mut old, 1);
    ["ann", "bob"].iter().for_each(|user| old.user_add_unprotected(user).unwrap());
    change_files(&old, 1);
    request_point(&mut old, 2);
    let first_pack = minio.packs().unwrap().remove(0);
    change_files(&old, 2);
    force_rewrite(&mut old, &minio);
    change_files(&old, 3);
    request_point(&mut old, 3);
    change_files(&old, 4);
    old.kill_server();
    sh(old.dir(), r#"cp -p ./*.password recovery.key "$1""#, &[secrets.path()]).unwrap();
    drop(old);
    sh(first_pack.parent().unwrap(), "test -d points; ! grep -rqE 'confidential|kfs cluster key' .", &[]).unwrap();

    let mut new = empty_site(&minio, &secrets);
    let listing = restore(&new, "--list").finish().unwrap().text();
    let names = Vec::from_iter(listing.lines().filter_map(|line| line.split(' ').next()));
    assert_eq!(names.len(), 2, "{listing}");
    let oldest = format!("--point {}", names[1]);
    restore(&new, &format!("{oldest} --local --data data")).finish().unwrap();
    assert_restored(&mut new, 1);
    assert!(!new.packs().unwrap().is_empty());
    refuses_bad_input(&new, &oldest, &first_pack);
    let mut partial = empty_site(&minio, &secrets);
    restore(&partial, &format!("{oldest} --data data --objects s3://kfs/partial --anyway")).finish().unwrap();
    partial.run_args = schedule("1d", "1");
    partial.start_server().unwrap();
    let is_reported = || partial.server().output().contains("chunks that this server has lost").then_some(());
    run::wait_for("a damaged point", READY_BOUND, is_reported).unwrap();
    partial.kill_server();
    fs::remove_dir_all(partial.data()).unwrap();
    let check = partial.shell(r#"kfs-server restore s3://kfs/partial --check --recovery "$1""#);
    assert!(check.arg(secrets.join("recovery.key")).refused(1).unwrap().contains("was damaged before"));
    drop((new, partial));

    // The first pack is gone by now, so this also proves that it was rewritten.
    let mut new = empty_site(&minio, &secrets);
    restore(&new, "--data data").finish().unwrap();
    fs::remove_dir_all(first_pack.parent().unwrap()).unwrap();
    new.run_args = schedule("1s", "1");
    assert_restored(&mut new, 3);
    assert_eq!(new.packs().unwrap(), Vec::<PathBuf>::new());
    wait_for_points(&mut new, 2);
    new.kill_server();
    restore(&new, "--check").finish().unwrap();
}

#[test]
#[ignore = "needs MinIO"]
fn a_server_without_options_can_be_restored_from_its_bucket() {
    let (minio, secrets) = (Minio::start().unwrap(), Scratch::new("secrets"));
    let mut old = Cluster::start_on(&executable(), Broker::own, Some(minio.endpoint())).unwrap();
    wait_for_points(&mut old, 1);
    old.user_add("ann").unwrap();
    old.kfs("ann", &["put", "-", "/note"]).input("text").finish().unwrap();
    request_point(&mut old, 2);
    old.kill_server();
    sh(old.dir(), r#"cp -p ./*.password recovery.key "$1""#, &[secrets.path()]).unwrap();
    drop(old);

    let mut new = empty_site(&minio, &secrets);
    restore(&new, "--data data").finish().unwrap();
    new.start_server().unwrap();
    assert_eq!(new.kfs("ann", &["get", "/note", "-"]).finish().unwrap().text(), "text");
}

fn schedule(interval: &'static str, count: &'static str) -> Vec<&'static str> {
    vec!["--restore-point-interval", interval, "--restore-point-count", count]
}

fn request_point(cluster: &mut Cluster, number: usize) {
    fs::write(cluster.data().join("restore-point-now"), "").unwrap();
    wait_for_points(cluster, number);
}

fn wait_for_points(cluster: &mut Cluster, count: usize) {
    let written = || cluster.server().output().matches("wrote the restore point").nth(count - 1).map(drop);
    assert!(run::wait_for("a restore point", READY_BOUND, written).is_ok(), "{}", cluster.server().output());
}

fn change_files(cluster: &Cluster, round: u64) {
    if round == 1 {
        cluster.kfs("ann", &["mkdir", "/team"]).finish().unwrap();
        cluster.kfs("ann", &["share", "/team", "bob"]).finish().unwrap();
    } else {
        cluster.kfs("ann", &["snapshot", "delete", "draft", "--yes"]).finish().unwrap();
    }
    let mount = cluster.mount("ann").unwrap();
    for (name, content) in files(round) {
        fs::write(mount.join(&name), content).unwrap();
        sh(mount.path(), r#"sync "$1""#, &[name.as_ref()]).unwrap();
    }
    sh(mount.path(), &format!("echo {round} | tee note team/plan; sync note"), &[]).unwrap();
    cluster.kfs("ann", &["snapshot", "create", "draft"]).finish().unwrap();
    sh(mount.path(), &format!("echo final > note; seq {round} 9999 > gone; sync gone; rm gone"), &[]).unwrap();
    mount.unmount().unwrap();
}

/// A restart ends the grace period of the chunks that the purge has freed by then.
fn force_rewrite(cluster: &mut Cluster, minio: &Minio) {
    cluster.kfs("ann", &["history", "purge", "--yes"]).finish().unwrap();
    cluster.stop_server().unwrap();
    let before = minio.packs().unwrap();
    for _ in 0..6 {
        cluster.start_server().unwrap();
        let new_pack = || (minio.packs().ok()?.last() > before.last()).then_some(());
        let is_rewritten = run::wait_for("a rewritten pack", Duration::from_secs(8), new_pack).is_ok();
        cluster.stop_server().unwrap();
        if is_rewritten {
            // A start deletes the packs that the index no longer uses.
            return cluster.start_server().unwrap();
        }
    }
    panic!("no pack was rewritten: {}", cluster.server().output());
}

fn empty_site(minio: &Minio, secrets: &Scratch) -> Cluster {
    let mut cluster = Cluster::bare(&executable(), Broker::shared).unwrap();
    cluster.s3 = Some(minio.endpoint());
    sh(secrets.path(), r#"cp -p ./* "$1""#, &[cluster.dir()]).unwrap();
    cluster
}

fn restore(cluster: &Cluster, args: &str) -> Invocation {
    let script = format!(r#"cd "$1"; kfs-server restore {} --recovery recovery.key {args}"#, minio::URL);
    cluster.shell(&script).arg(cluster.dir())
}

fn assert_restored(cluster: &mut Cluster, round: u64) {
    cluster.start_server().unwrap();
    let (ann, expected) = (cluster.mount("ann").unwrap(), format!("{round}\n"));
    for (name, content) in std::collections::BTreeMap::from_iter((1..=round).flat_map(files)) {
        assert!(fs::read(ann.join(&name)).unwrap() == content, "{name} of round {round}");
    }
    assert_eq!(cluster.kfs("ann", &["get", "--at", "draft", "/note", "-"]).finish().unwrap().text(), expected);
    assert!(cluster.kfs("bob", &["ls", "/Shared/ann/team"]).run().unwrap().stderr.contains("suspended"));
    cluster.kfs("ann", &["share", "--confirm"]).finish().unwrap();
    assert_eq!(cluster.kfs("bob", &["get", "/Shared/ann/team/plan", "-"]).finish().unwrap().text(), expected);
    cluster.kfs("ann", &["undelete", "/gone"]).finish().unwrap();
    sh(ann.path(), &format!("grep final note; seq {round} 9999 | cmp - gone"), &[]).unwrap();
    ann.unmount().unwrap();
}

/// Deletes `pack`, which `point` needs, and replaces the site's recovery key.
fn refuses_bad_input(cluster: &Cluster, point: &str, pack: &Path) {
    let assert_fails = |args: &str, reason: &str| {
        let finished = restore(cluster, args).run().unwrap();
        assert!(finished.code() == 1 && finished.stderr.contains(reason), "{finished:?}");
    };
    assert_fails("--point yesterday --check", "no such restore point");
    assert_fails("--data data", "initialised already");
    let intact = restore(cluster, &format!("{point} --check")).finish().unwrap().text();
    let (_, full_size) = intact.trim().split_once("is intact:").unwrap();
    fs::remove_dir_all(pack).unwrap();
    assert_fails(&format!("{point} --data partial"), "1.pack is missing or damaged");
    let partial = restore(cluster, &format!("{point} --data partial --local --anyway")).finish().unwrap();
    assert!(partial.stderr.contains("has everything else"), "{partial:?}");
    assert!(partial.text().starts_with("restored") && !partial.text().contains(full_size), "{partial:?}");
    let other_key = r#"cd "$1"; rm recovery.key; kfs-server init --data other --recovery recovery.key"#;
    cluster.shell(other_key).arg(cluster.dir()).finish().unwrap();
    assert_fails("--list", "the recovery key does not open");
}
