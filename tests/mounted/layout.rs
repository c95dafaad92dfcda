//! A cluster with the small layout, operated through its commands.
//!
//! On Apache Kafka the topics have exactly 12 partitions. The embedded broker always has 177, as if an administrator
//! had added some.

use crate::executable;
use harness::Cluster;
use harness::broker::Broker;
use harness::tree::Random;
use proto::log::kafka::{KafkaLog, KafkaSettings};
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
