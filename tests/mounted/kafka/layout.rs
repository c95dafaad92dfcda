//! A cluster with the small layout, operated through its commands.
//!
//! On Apache Kafka the topics have exactly 12 partitions. The embedded broker always has 177, and the rest
//! stay unused.

use crate::executable;
use harness::Cluster;
use harness::broker::Broker;
use harness::tree::Random;
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Layout, Log, LogError, Topic};
use std::fs;

fn output(cluster: &Cluster, args: &[&str]) -> String {
    cluster.server_command(args).finish().unwrap().text()
}

fn printed_partitions(commands: &str) -> u32 {
    let count = |rest: &str| rest.split(' ').next().unwrap().parse::<u32>().unwrap();
    commands.split("--partitions ").skip(1).map(count).sum()
}

#[test]
fn a_small_cluster_uses_twelve_partitions() {
    let mut cluster = Cluster::bare(&executable(), Broker::shared).unwrap();
    assert_eq!(printed_partitions(&output(&cluster, &["topics", "--print"])), 177);
    assert_eq!(printed_partitions(&output(&cluster, &["topics", "--print", "--layout", "small"])), 12);
    let recovery = cluster.dir().join("recovery.key");
    cluster.server_command(&["init", "--layout", "small"]).arg("--recovery").arg(recovery).finish().unwrap();
    assert_eq!(printed_partitions(&output(&cluster, &["topics", "--print"])), 12);
    let refused = cluster.server_command(&["topics", "--create", "--layout", "standard"]).refused(1).unwrap();
    assert!(refused.contains("has the small layout"), "{refused}");
    output(&cluster, &["topics", "--create"]);

    cluster.start_server().unwrap();
    cluster.user_add("small").unwrap();
    let content = Random::new(1).bytes(700_000);
    let mount = cluster.mount("small").unwrap();
    fs::write(mount.join("report"), &content).unwrap();
    let dump = output(&cluster, &["log", "dump", "--namespace", "small"]);
    assert!(dump.contains(" small "), "{dump}");
    cluster.server_command(&["log", "dump", "--partition", "1"]).refused(1).unwrap();
    mount.unmount().unwrap();
    assert_eq!(cluster.status().unwrap()["partitions"].as_array().unwrap().len(), 1);

    cluster.stop_server().unwrap();
    cluster.server_command(&["epoch", "--anyway"]).arg("--from").arg(cluster.data()).finish().unwrap();
    cluster.start_server().unwrap();
    let standby = cluster.add_server().unwrap();
    cluster.kill_server_at(standby);
    cluster.bootstrap(standby).unwrap().done().unwrap();
    cluster.start_server_at(standby).unwrap();
    cluster.stop_server().unwrap();
    assert!(fs::read(cluster.mount("small").unwrap().join("report")).unwrap() == content);

    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    for topic in Topic::ALL {
        for partition in Layout::Small.partitions(topic)..topic.partitions() {
            match log.bounds(topic, partition) {
                Err(LogError::NoTopic { .. }) => break,
                bounds => assert_eq!(bounds.unwrap(), (0, 0), "{topic:?}/{partition} is in use"),
            }
        }
    }
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_running_cluster_uses_added_reply_partitions() {
    let mut cluster = Cluster::bare(&executable(), Broker::own_kafka).unwrap();
    let recovery = cluster.dir().join("recovery.key");
    cluster.server_command(&["init", "--layout", "small"]).arg("--recovery").arg(recovery).finish().unwrap();
    cluster.start_server().unwrap();
    cluster.user_add("ann").unwrap();
    let content = Random::new(1).bytes(700_000);
    let (writer, idle) = (cluster.mount("ann").unwrap(), cluster.mount("ann").unwrap());
    fs::write(writer.join("report"), &content).unwrap();

    let script = output(&cluster, &["topics", "--print", "--reply-partitions", "12"]);
    assert_eq!(script.matches("--alter").count(), 2, "{script}");
    for _ in 0..2 {
        output(&cluster, &["topics", "--reply-partitions", "12"]);
    }
    let refused = cluster.server_command(&["topics", "--reply-partitions", "8"]).refused(1).unwrap();
    assert!(refused.contains("cannot be removed"), "{refused}");

    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    let is_used = |topic| (4..12).any(|partition| log.bounds(topic, partition).unwrap().1 > 0);
    let has_spread = (0..30).any(|_| {
        std::thread::sleep(std::time::Duration::from_secs(4));
        assert!(fs::read(cluster.mount("ann").unwrap().join("report")).unwrap() == content);
        is_used(Topic::Replies) && is_used(Topic::Bulk)
    });
    assert!(has_spread, "no login got an added partition");
    assert!(fs::read(idle.join("report")).unwrap() == content, "a paused consumer resumes");
}
