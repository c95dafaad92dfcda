//! The targets and flags of `kfs put` and `get`; `transfers.sh` has the steps.

mod live;
mod scanner;
mod scripts;

use crate::{executable, shared};
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use harness::{Cluster, Process, Scratch, command, run};
use std::fs;
use std::path::Path;

#[test]
fn targets_are_defaulted_created_filtered_and_confirmed() {
    follow("targets");
}

#[test]
fn update_sees_changes_that_keep_size_and_time() {
    follow("update");
}

#[test]
fn only_an_unfinished_transfer_resumes_in_its_target() {
    follow("resume");
}

#[test]
fn a_transfer_that_never_created_its_target_resumes_only_in_an_empty_one() {
    follow("empty_record");
}

#[test]
fn the_outbox_recipe_moves_only_finished_files() {
    follow("recipe");
}

#[test]
fn move_keeps_a_source_that_could_be_the_only_copy() {
    follow("unsafe_moves");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_moved_file_survives_the_loss_of_the_log_and_a_server_crash() {
    let mut cluster = Cluster::start_on(&executable(), Broker::own_kafka, None).unwrap();
    cluster.user_add("mover").unwrap();
    let (scratch, content) = (Scratch::new("move"), Random::new(1).bytes(600_000));
    let [moved, slow] = ["moved", "slow"].map(|name| scratch.join(name));
    fs::write(&moved, &content).unwrap();
    // This file prevents the logout, which would ask for a checkpoint too.
    fs::write(&slow, vec![1; 30 << 20]).unwrap();
    let mut put = cluster.kfs("mover", &["put", "--move", "--bwlimit", "500K"]).arg(&moved).arg(&slow).arg("/").command;
    let mut put = Process::start("put", &mut put, &scratch.join("log")).unwrap();
    run::wait_for("the deletion", READY_BOUND, || (!moved.exists()).then_some(())).unwrap();
    cluster.kill_server();
    put.kill();

    cluster.broker.wipe().unwrap();
    let mut begin = cluster.command("kfs-server");
    command::run(begin.args(["epoch", "--from"]).arg(cluster.data()), READY_BOUND).unwrap().done().unwrap();
    cluster.start_server().unwrap();
    cluster.kfs("mover", &["get", "/moved"]).arg(&moved).finish().unwrap();
    assert!(fs::read(&moved).unwrap() == content);
}

fn follow(test: &str) {
    let (cluster, scratch, tests) = (shared(), Scratch::new("transfers"), Path::new(env!("CARGO_MANIFEST_DIR")));
    let user = format!("transfer-{}", test.replace('_', "-"));
    let add = cluster.server_command(&["user", "add", &user, "--password-file=-"]).input(&Cluster::password(&user));
    add.arg("--credential").arg(scratch.join("credential")).finish().unwrap();
    let shell = cluster.shell(r#". "$3""#).arg(test).arg(scratch.path()).arg(tests.join("mounted/transfers.sh"));
    let shell = shell.env("MANUAL", tests.join("../mount/docs/recipes.md")).env("SOURCE", cluster.source(&user));
    // The port stays reserved, but refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let shell = shell.env("DATA", cluster.data()).env("CLOSED_ADDRESS", closed.local_addr().unwrap().to_string());
    let mut shell = shell.env("MOUNT", cluster.mountpoint().unwrap()).command;
    command::run(&mut shell, command::SCRIPT_BOUND).unwrap().done().unwrap_or_else(|error| panic!("{error:#}"));
}
