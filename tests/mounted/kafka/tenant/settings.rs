//! Unsafe topic settings stop a new cluster, and cause warnings in one that has run.

use super::*;
use crate::commands::doctor::{assert_fails, problems};
use harness::kafka::USER;

#[test]
#[ignore = "needs Apache Kafka"]
fn unsafe_settings_stop_a_new_cluster_unless_accepted() {
    let mut cluster = new_cluster(&plain_login(USER));
    let refusal = cluster.server_command(&["topics", "--create", "--replication=5"]).refused(1).unwrap();
    assert!(refusal.contains("only 1 broker"), "the broker's explanation is missing: {refusal}");
    cluster.server_command(&["topics", "--create", "--retention", "2h"]).finish().unwrap();
    let chunks = format!("--topic {}.chunks", cluster.prefix());
    let warnings = || cluster.server_command(&["topics"]).finish().unwrap().stderr;
    alter(&chunks, "retention.bytes=1073741824,max.message.bytes=131072");
    eventually(warnings, |warnings| warnings.contains("retention.bytes"));

    let refused = cluster.server_command(&["run"]).run().unwrap();
    for part in ["retention.bytes=1073741824", "retention.ms=7200000", "--accept-unsafe retention.bytes,retention.ms"] {
        assert!(refused.code() == 1 && refused.stderr.contains(part), "{refused:?}");
    }
    let refused = cluster.server_command(&["run", "--accept-unsafe", "retention.bytes,retention.ms"]).run().unwrap();
    assert!(refused.code() == 1 && refused.stderr.contains("max.message.bytes=131072"), "{refused:?}");
    assert!(!refused.stderr.contains("retention"), "{refused:?}");

    alter(&chunks, "max.message.bytes=901024");
    eventually(warnings, |warnings| !warnings.contains("max.message.bytes"));
    let accept = "[topics]\naccept_unsafe = ['retention.bytes', 'retention.ms']";
    write_config(&cluster, "config.toml", &(plain_login(USER) + accept));
    cluster.start_server().unwrap();
    assert_eq!(cluster.status().unwrap()["warnings"][0]["severity"], "accepted");
    assert_fails(cluster.server_command(&["doctor"]), &[]);
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_cluster_that_has_run_rechecks_its_settings_and_keeps_starting() {
    const UNSAFE: &str = "retention.bytes=1073741824";
    let mut cluster = new_cluster(&(plain_login(USER) + "[topics]\ncheck_interval = '1s'"));
    cluster.start_server().unwrap();
    assert_eq!(cluster.status().unwrap()["warnings"], serde_json::json!([]));
    alter(&format!("--topic {}.requests", cluster.prefix()), UNSAFE);
    eventually(|| cluster.server().output(), |log| log.contains(UNSAFE));

    cluster.stop_server().unwrap();
    cluster.start_server().unwrap();
    eventually(|| cluster.server().output(), |log| log.matches(UNSAFE).count() == 2);
    let status = cluster.server_command(&["status"]).finish().unwrap().text();
    assert!(status.contains(UNSAFE), "{status}");
    cluster.add_server().expect("a new standby is not a new cluster");

    let found = problems(cluster.server_command(&["doctor"]));
    assert!(found.len() == 1 && found[0].message.contains(UNSAFE), "{found:?}");
    administer(&found[0].fix);
    eventually(|| cluster.server().output(), |log| log.contains("retention.bytes is fixed"));
}
