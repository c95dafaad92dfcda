//! Packs in MinIO: moving there, outages, and backups from and to a bucket.

use crate::executable;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::minio::{self, Minio};
use harness::tree::Random;
use harness::{Cluster, Mount, run};
use std::fs::{self, File};
use std::io::Write;

/// Content that is large enough to produce a pack file.
fn content(seed: u64) -> Vec<u8> {
    Random::new(seed).bytes(5 << 20)
}

fn write(mount: &Mount, seed: u64) {
    let mut file = File::create(mount.join(seed.to_string())).unwrap();
    file.write_all(&content(seed)).and_then(|()| file.sync_all()).unwrap();
}

fn assert_intact(mount: &Mount, seed: u64) {
    assert!(fs::read(mount.join(seed.to_string())).unwrap() == content(seed), "file {seed}");
}

/// Ignores the first `seen` bytes of the server's log.
fn wait_for_outage(cluster: &mut Cluster, seen: usize) {
    let is_logged = || cluster.server().output()[seen..].contains("is unavailable").then_some(());
    run::wait_for("the server to log the outage", READY_BOUND, is_logged).unwrap();
}

#[test]
#[ignore = "needs MinIO"]
fn the_manuals_steps_move_a_mounted_cluster_to_s3() {
    let minio = Minio::start().unwrap();
    let mut cluster = Cluster::start_on(&executable(), Broker::shared, None).unwrap();
    cluster.user_add("ann").unwrap();
    let mount = cluster.mount("ann").unwrap();
    write(&mount, 1);
    let old = cluster.status().unwrap()["servers"][0]["server"].as_str().unwrap().to_owned();

    cluster.s3 = Some(minio.endpoint());
    let (_, section) =
        include_str!("../../../server/docs/maintenance.md").split_once("## Moving a cluster to S3").unwrap();
    let steps = section.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    let steps = steps.replace("/var/lib/kfs-server", r#""$1""#).replace("/var/lib/kfs-s3", r#""$2""#);
    cluster.shell(&steps).arg(cluster.data()).arg(cluster.data_of(1)).finish().unwrap();
    cluster.start_server_at(1).unwrap();
    cluster.stop_server().unwrap();
    cluster.server_command(&["deregister", &old]).finish().unwrap();
    write(&mount, 2);
    assert!(cluster.server_at(1).stop(READY_BOUND).unwrap().success());
    fs::remove_dir_all(cluster.data()).unwrap();
    fs::rename(cluster.data_of(1), cluster.data()).unwrap();
    cluster.start_server().unwrap();

    let cold = cluster.mount("ann").unwrap();
    (1..=2).for_each(|seed| assert_intact(&cold, seed));
    assert!(cluster.packs().unwrap().is_empty() && !minio.packs().unwrap().is_empty());
    assert!(fs::read_to_string(cluster.data().join("server.toml")).unwrap().contains("format = 2"));

    let (backup, before) = (cluster.dir().join("backup"), minio.packs().unwrap());
    cluster.server_command(&["backup"]).arg(&backup).finish().unwrap();
    let restore = r#"kfs-server restore "$1" --data "$1.new" --objects "$2"; kfs-server check --data "$1.new""#;
    cluster.shell(restore).arg(&backup).arg(minio::URL).finish().unwrap();
    let restored = minio.packs().unwrap().into_iter().find(|pack| pack.parent() != before[0].parent()).unwrap();
    fs::remove_dir_all(restored).unwrap();
    let checked = cluster.shell(r#"kfs-server check --data "$1.new""#).arg(&backup).run().unwrap();
    assert!(checked.code() == 1 && checked.text().contains("cannot be read"), "{checked:?}");
}

#[test]
#[ignore = "needs MinIO"]
fn an_outage_delays_clients_and_loses_nothing() {
    let mut minio = Minio::start().unwrap();
    let mut cluster = Cluster::start_on(&executable(), Broker::shared, Some(minio.endpoint())).unwrap();
    cluster.user_add("ann").unwrap();
    let [writer, reader] = [(); 2].map(|()| cluster.mount_with("ann", "timeout=120").unwrap());
    write(&writer, 1);
    // The restart empties the server's buffers.
    cluster.stop_server().and_then(|()| cluster.start_server()).unwrap();

    minio.kill();
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| assert_intact(&reader, 1));
        scope.spawn(|| write(&writer, 2));
        wait_for_outage(&mut cluster, 0);
        assert!(!reading.is_finished());
        minio.restart().unwrap();
    });

    // A server that is stopped during an outage does not hang, and replays the log afterwards.
    cluster.stop_server().and_then(|()| cluster.start_server()).unwrap();
    minio.kill();
    let seen = cluster.server().output().len();
    std::thread::scope(|scope| {
        scope.spawn(|| write(&writer, 3));
        wait_for_outage(&mut cluster, seen);
        assert_eq!(cluster.server().stop(READY_BOUND).unwrap().code(), Some(1));
        minio.restart().and_then(|()| cluster.start_server()).unwrap();
    });
    (2..=3).for_each(|seed| assert_intact(&reader, seed));
    assert!(!cluster.server().output().contains("damaged"), "{}", cluster.server().output());
}

#[test]
#[ignore = "needs MinIO"]
fn init_reports_a_wrong_bucket_or_key_and_leaves_nothing() {
    let minio = Minio::start().unwrap();
    let mut cluster = Cluster::bare(&executable(), Broker::embedded).unwrap();
    cluster.s3 = Some(minio.endpoint());
    let init =
        |url| cluster.server_command(&["init", "--objects", url]).arg("--recovery").arg(cluster.dir().join("key"));
    let line = init("s3://absent").refused(1).unwrap();
    assert!(line.contains("NoSuchBucket"), "{line}");
    let line = init(minio::URL).env("AWS_SECRET_ACCESS_KEY", "mistyped").refused(1).unwrap();
    assert!(line.contains("SignatureDoesNotMatch") && !line.contains("mistyped"), "{line}");
    init("s3://kfs/a b/ä/").finish().unwrap();
}
