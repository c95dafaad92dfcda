//! A Kafka quota on the server slows transfers, fails none, and is named.

use super::*;
use harness::kafka::USER;

#[test]
#[ignore = "needs Apache Kafka"]
fn a_file_stays_readable_under_a_quota_on_the_server() {
    alter("--client throttled-server", "consumer_byte_rate=262144");
    let mut cluster = new_cluster(&(plain_login(USER) + "'client.id' = 'throttled-server'"));
    cluster.start_server().unwrap();
    write_config(&cluster, "config.toml", &plain_login(USER));
    cluster.user_add("ann").unwrap();
    // The server needs longer for the file than the reader's timeout.
    let (writer, reader) = (cluster.mount("ann").unwrap(), cluster.mount_with("ann", "timeout=10s").unwrap());
    let script = r#"head -c 6M /dev/urandom >video; dd if=video of="$WRITER/video" conv=fsync bs=1M
        cmp <(tail -c 1000 video) <(tail -c 1000 "$READER/video"); cmp video "$READER/video""#;
    let script = format!("cd {:?}; {script}", cluster.dir());
    cluster.shell(&script).env("WRITER", writer.path()).env("READER", reader.path()).finish().unwrap();

    let status = || cluster.server_command(&["status"]).finish().unwrap().text();
    eventually(status, |status| status.contains("throttled by a Kafka quota"));
    let log = cluster.server().output();
    assert!(log.contains("throttles the client throttled-server") && !log.contains("stalled"), "{log}");
}
