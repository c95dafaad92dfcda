//! `kfs-server log dump`, and the keys that administrative commands need.

use crate::{executable, shared};
use harness::{Cluster, Scratch};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::log::{Log, Topic};
use serde_json::Value;
use std::fs;

#[test]
fn the_log_dump_shows_operations_but_no_content() {
    // Use a dedicated cluster, because other tests' load would push records out of the embedded broker.
    let cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("logged").unwrap();
    let mount = cluster.mount("logged").unwrap();
    fs::create_dir(mount.join("a directory")).unwrap();
    fs::write(mount.join("a directory/notes"), "nobody else may read this\n").unwrap();
    fs::rename(mount.join("a directory/notes"), mount.join("moved")).unwrap();
    std::os::unix::fs::symlink("a target to hide", mount.join("link")).unwrap();
    fs::remove_file(mount.join("moved")).unwrap();
    mount.unmount().unwrap();

    let dump = |args: &[&str]| {
        let mut all = vec!["log", "dump"];
        all.extend(args);
        cluster.server_command(&all).finish().unwrap().text()
    };
    let text = dump(&["--namespace", "logged"]);
    for (what, part) in [
        ("open", "namespace="),
        ("create", "name=\"a directory\" kind=dir"),
        ("create", "name=notes kind=file"),
        ("write", "pieces=[0..26:inline("),
        ("rename", "to=moved"),
        ("create", "name=link kind=symlink"),
        ("unlink", "name=moved"),
        ("close", "acked="),
    ] {
        let found = text.lines().any(|line| line.contains(&format!(" {what} ")) && line.contains(part));
        assert!(found, "no {what} with {part} in\n{text}");
    }
    assert!(!text.contains("nobody else") && !text.contains("a target to hide"), "{text}");
    assert!(!text.contains(" tick "), "a namespace's story needs no ticks:\n{text}");

    // JSON output and offset ranges.
    let objects: Vec<Value> = dump(&["--namespace", "logged", "--json"])
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}")))
        .collect();
    let create = objects.iter().find(|line| line["what"] == "create").expect("something was created");
    assert_eq!((create["user"].as_str(), create["with"]["name"].as_str()), (Some("logged"), Some("a directory")));
    let (partition, offset) = (create["partition"].to_string(), create["offset"].as_u64().unwrap());
    let (from, to) = (offset.to_string(), (offset + 1).to_string());
    let one = dump(&["--partition", &partition, "--from", &from, "--to", &to]);
    // A record can hold several requests.
    assert!(one.lines().all(|line| line.split(['@', '+', ' ']).nth(1) == Some(&from)), "{one}");
    assert!(one.contains("name=\"a directory\""), "{one}");
    let line = cluster.server_command(&["log", "dump", "--namespace", "never-there"]).refused(1).unwrap();
    assert!(line.contains("never-there"), "{line}");
}

/// Any cluster that has run for a minute has trimmed such records.
#[test]
#[ignore = "needs Apache Kafka"]
fn a_session_whose_open_was_trimmed_is_read_while_the_server_runs() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("trimmed").unwrap();
    let mount = cluster.mount_with("trimmed", "sync,timeout=60").unwrap();
    fs::create_dir(mount.join("before")).unwrap();
    let dump = |cluster: &Cluster| cluster.server_command(&["log", "dump", "--json"]).finish().unwrap().text();
    let lines = dump(&cluster);
    let create =
        lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|line| line["what"] == "create");
    let [partition, offset] = ["partition", "offset"].map(|of| create.as_ref().unwrap()[of].as_u64().unwrap());
    // A clean stop writes a checkpoint.
    cluster.stop_server().unwrap();
    cluster.start_server().unwrap();
    let log = KafkaLog::connect(KafkaSettings::new(cluster.broker.bootstrap(), cluster.prefix())).unwrap();
    log.trim(Topic::Requests, partition as u32, offset).unwrap();

    fs::create_dir(mount.join("after")).unwrap();
    let lines = dump(&cluster);
    assert!(lines.contains(r#""name":"after""#) && !lines.contains(r#""unread""#), "{lines}");
}

#[test]
fn a_copy_of_the_keys_is_enough_for_an_administrator() {
    let cluster = shared();
    cluster.user_add("listed").unwrap();
    let scratch = Scratch::new("keys");
    for file in ["cluster.key", "recovery.pub", "server.toml"] {
        fs::copy(cluster.data().join(file), scratch.join(file)).unwrap();
    }
    let mut list = cluster.command("kfs-server");
    list.args(["user", "list", "--data"]).arg(scratch.path());
    let listed = harness::command::run(&mut list, harness::cluster::COMMAND_BOUND).unwrap().done().unwrap().text();
    assert!(listed.contains("listed"), "{listed}");
}
