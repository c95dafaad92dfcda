//! Many small files: the records that they take, and the descriptors.

use super::User;
use harness::Cluster;
use harness::broker::Kind;
use harness::tree::Random;
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};
use std::collections::BTreeSet;
use std::fs;

const FILES: u64 = 600;
/// Includes the session, the scans and the directories, and the polls and resends of a loaded machine.
const MAX_RECORDS: u64 = FILES / 3;

fn write_files(user: &User, count: u64) {
    user.sh("mkdir -p a/{0,1,2}; touch a/empty; truncate -s 999 a/zeros; echo x >a/private; chmod 400 a/private");
    for (number, size) in (0..count).zip([5000, 65_536, 65_537].into_iter().chain(std::iter::repeat(1024))) {
        fs::write(user.home.join(format!("a/{}/{number}", number % 3)), Random::new(number).bytes(size)).unwrap();
    }
}

const COMMANDS: [&str; 4] = ["sync a --once --init /s", "sync b --once --init /s", "put -rp b/1 /t", "get -rp /t c"];

#[test]
fn small_files_share_records_in_both_directions() {
    let cluster = Cluster::start_with(&crate::executable(), harness::broker::Broker::shared).unwrap();
    let user = User::add(&cluster, "small");
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    // The first user's partition has no heartbeats.
    let records = || log.bounds(Topic::Requests, 1).unwrap().1;
    write_files(&user, FILES);
    let counts = COMMANDS.map(|command| {
        let before = records();
        user.output(command);
        records() - before
    });
    user.assert_equal("a", "b");
    user.assert_equal("a/1", "c");
    println!("request records: {counts:?}");
    assert!(counts[..2].iter().all(|count| (1..=MAX_RECORDS).contains(count)));
    assert!(counts[2..].iter().all(|count| (1..=MAX_RECORDS / 2).contains(count)));
    // On Kafka the server may have trimmed the records by now. It never trims the embedded broker.
    if Kind::from_env() == Kind::Kafka {
        return;
    }
    let dump = cluster.server_command(&["log", "dump", "--namespace", "small"]).finish().unwrap().text();
    let renamed = dump.lines().filter(|line| line.contains(" rename "));
    let renamed = BTreeSet::from_iter(renamed.filter_map(|line| line.split(' ').find(|word| word.starts_with("to="))));
    assert!(renamed.len() <= 1, "only the file over 64 KiB needs a temporary name: {renamed:?}");
    assert!(dump.contains("size=1024"), "{dump}");
}

#[test]
fn transfers_stay_within_a_low_descriptor_limit() {
    let user = User::add(crate::shared(), "sync-nofile");
    write_files(&user, 300);
    let (config, program) = (user.config.display(), user.program.display());
    for command in ["put -rp a /s", "get -rp /s b", "sync c --once --init /s"] {
        user.sh(&format!("ulimit -n 256; KFS_CONFIG='{config}' '{program}' {command} --credential cred"));
    }
    user.assert_equal("a", "b");
    user.assert_equal("a", "c");
}

#[test]
fn a_start_and_a_rename_take_no_request_per_directory() {
    let cluster = Cluster::start_with(&crate::executable(), harness::broker::Broker::shared).unwrap();
    let user = User::add(&cluster, "wide");
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    let records = || log.bounds(Topic::Requests, 1).unwrap().1;
    let walks = || {
        let dump = cluster.server_command(&["log", "dump", "--namespace", "wide"]).finish().unwrap().text();
        dump.matches(" walk ").count()
    };
    user.sh("mkdir -p a/old/{1..20}/{1..20}; touch a/old/{1..20}/{1..20}/{1,2}");
    user.pair(&["a"]);
    let before = records();
    let _syncer = user.keep_syncing("a");
    let start = records() - before;

    let (earlier_walks, before) = (walks(), records());
    user.sh("mv a/old a/new");
    super::eventually("the rename", || records() > before + 5 && user.status("a")["state"] == "synced");
    let rename = records() - before;
    println!("request records: {start} for the start, {rename} for the rename");
    assert!(start < 50 && rename < 50);
    // On Kafka the server may have trimmed the records.
    assert!(Kind::from_env() == Kind::Kafka || earlier_walks > 0 && walks() == earlier_walks);
    assert_eq!(user.output("ls /s"), "new\n");
}

#[test]
fn an_idle_run_lists_nothing_and_misses_no_later_change() {
    // Only the embedded broker keeps all requests for the dump.
    let cluster = Cluster::start_with(&crate::executable(), harness::broker::Broker::embedded).unwrap();
    let user = User::add(&cluster, "idle");
    let dump = || cluster.server_command(&["log", "dump", "--namespace", "1"]).finish().unwrap().text();
    let listings = || dump().lines().filter(|line| line.contains(" walk ")).count();
    user.sh("mkdir -p a/deep/er b; echo one >a/deep/er/file; echo two >a/other");
    user.pair(&["a", "b"]);
    let before = listings();
    user.output("mkdir /elsewhere");
    user.sync(&["b", "b"]);
    assert!(before > 0 && listings() == before);

    for change in ["echo more >>a/deep/er/file", "chmod 600 a/other", "mv a/deep/er a/moved", "rm a/other"] {
        user.sh(change);
        user.sync(&["a", "a", "b", "b"]);
        user.assert_equal("a", "b");
    }

    // The base does not describe an ignored file, so its directory is listed each time.
    user.sh("echo '*.log' >b/.kfsignore; echo text >local");
    user.output("put local /s/deep/hidden.log");
    user.sync(&["b", "b", "b"]);
    user.sh("test ! -e b/deep/hidden.log; : >b/.kfsignore");
    user.sync(&["b"]);
    user.sh("test -e b/deep/hidden.log");
}
