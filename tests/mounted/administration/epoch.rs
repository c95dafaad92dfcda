//! After Kafka loses its data, a new epoch starts from a server's state while mounts keep running.

use crate::executable;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use harness::{Cluster, run};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};
use std::fs;
use std::io::{Read, Seek, SeekFrom, Write};

fn content(i: usize) -> Vec<u8> {
    Random::new(i as u64).bytes(i * 40_000)
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_mount_lives_through_the_loss_of_the_whole_log() {
    let mut cluster = Cluster::start_on(&executable(), Broker::own_kafka, None).expect("the cluster starts");
    cluster.user_add("survivor").unwrap();
    let mount = cluster.mount_with("survivor", "timeout=10").unwrap();
    let write = |i: usize| fs::write(mount.join(format!("file{i}")), content(i));
    for i in 0..10 {
        write(i).unwrap();
    }
    // Write enough for a pack file. Smaller amounts stay in the pack index.
    write(200).unwrap();
    fs::write(mount.join("tiny"), "stored in a row").unwrap();
    let mut open = fs::File::open(mount.join("file9")).unwrap();

    // A clean stop puts all acknowledged changes on the server's disk.
    cluster.stop_server().unwrap();
    cluster.broker.wipe().expect("Kafka starts with empty disks");
    let refused = cluster.start_server().expect_err("nothing is applied on top of another log").to_string();
    assert!(refused.contains("epoch"), "{refused}");
    let mut begin = cluster.command("kfs-server");
    begin.args(["epoch", "--from"]).arg(cluster.data());
    let begun = harness::command::run(&mut begin, READY_BOUND).unwrap().done().unwrap().text();
    assert!(begun.contains("epoch 2"), "{begun}");
    // A wiped Kafka assigns producer ids from 0 again, while the mount still uses its old id. A server that gets the
    // same id exits once, so retry.
    let start = || cluster.start_server().inspect_err(|error| eprintln!("{error:#}")).ok();
    run::wait_for("the server to start in the new epoch", READY_BOUND, start).unwrap();

    // The running mount logs in again automatically and discards its caches.
    run::wait_for("the mount to write again", READY_BOUND, || write(10).ok()).unwrap();
    let whole = |i: usize, dir: &std::path::Path| {
        let read = fs::read(dir.join(format!("file{i}"))).unwrap_or_else(|error| panic!("file{i}: {error}"));
        assert!(read == content(i), "file{i} has {} bytes", read.len());
    };
    (0..=10).for_each(|i| whole(i, mount.path()));
    let mut again = Vec::new();
    open.seek(SeekFrom::Start(0)).unwrap();
    open.read_to_end(&mut again).unwrap();
    assert!(again == content(9), "a file that was open is read on");
    let other = cluster.mount("survivor").unwrap();
    (0..=10).chain([200]).for_each(|i| whole(i, other.path()));
    fs::rename(other.join("file10"), other.join("file11")).unwrap();
    assert!(!mount.join("file10").exists() && mount.join("file11").exists());
    drop(open);

    // An undelete references content of the old epoch that its client has no copy of.
    harness::sh(mount.path(), "sleep 2; rm file200 tiny; sync .", &[]).unwrap();
    cluster.kfs("survivor", &["undelete", "/file200", "/tiny"]).finish().unwrap();
    whole(200, other.path());
    assert_eq!(fs::read_to_string(other.join("tiny")).unwrap(), "stored in a row");
    mount.unmount().unwrap();
    other.unmount().unwrap();

    assert_state_copy_reports_missing_chunks(&mut cluster);
}

/// Kafka deletes a file's chunks while the server is stopped, as retention does.
#[test]
#[ignore = "needs Apache Kafka"]
fn check_names_a_file_with_deleted_chunks_until_its_mount_repairs_it() {
    let mut cluster = Cluster::start_with(&executable(), Broker::own_kafka).expect("the cluster starts");
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    cluster.user_add("ann").unwrap();
    let mount = cluster.mount_with("ann", "timeout=180").unwrap();
    let mut file = fs::File::create(mount.join("file")).unwrap();
    file.write_all(b"overwritten").and_then(|()| file.sync_all()).and_then(|()| file.rewind()).unwrap();
    cluster.stop_server().unwrap();
    file.write_all(&content(50)).unwrap();
    let syncing = std::thread::spawn(move || file.sync_all());
    // The mount reports the outage only long after it has sent the write.
    let is_offline = || cluster.mount_status(&mount).ok()?["client"]["offline_ms"].as_u64();
    run::wait_for("the mount to miss the server", READY_BOUND, is_offline).unwrap();
    let partition = 1;
    let (_, end) = log.bounds(Topic::Chunks, partition).unwrap();
    assert!(end > 0, "the first user's chunks are in partition {partition}");
    log.trim(Topic::Chunks, partition, end).unwrap();

    let mut begin = cluster.command("kfs-server");
    harness::command::run(begin.args(["epoch", "--from"]).arg(cluster.data()), READY_BOUND).unwrap().done().unwrap();
    let checked = cluster.server_command(&["check"]).run().unwrap();
    assert!(checked.text().contains("UNREADABLE: \"/file\" of user ann"), "{checked:?}");

    cluster.start_server().unwrap();
    syncing.join().unwrap().unwrap();
    // Later requests wait for the repair.
    fs::create_dir(mount.join("later")).unwrap();
    mount.unmount().unwrap();
    let other = cluster.mount("ann").unwrap();
    assert!(fs::read(other.join("file")).unwrap() == content(50));
    other.unmount().unwrap();
}

/// Content from an earlier epoch exists only in packs, so the log cannot repair them.
fn assert_state_copy_reports_missing_chunks(cluster: &mut Cluster) {
    cluster.stop_server().unwrap();
    let packs: Vec<_> = cluster.packs().unwrap().into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
    assert!(!packs.is_empty());
    packs.iter().for_each(|(_, path)| fs::write(path, "").unwrap());
    cluster.start_server().unwrap();

    cluster.join(1).unwrap();
    let taken = cluster.bootstrap(1).unwrap();
    assert!(taken.code() == 1 && taken.stderr.contains("chunks are missing because"), "{taken:?}");

    // Undo the damage, because dropping the cluster checks its data.
    cluster.stop_server().unwrap();
    packs.iter().for_each(|(whole, path)| fs::write(path, whole).unwrap());
}
