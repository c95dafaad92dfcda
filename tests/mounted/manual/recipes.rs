//! Runs the blocks of `mount/docs/recipes.md`; `recipes.sh` has the steps.

use crate::shared;
use harness::{Cluster, Scratch, command, run};
use std::path::Path;
use std::process::Command;

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn samba_shows_previous_versions_also_in_shares() {
    follow("samba");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn a_container_survives_restarts_of_the_mount() {
    follow("container");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn restic_reads_only_changed_files_from_a_snapshot() {
    follow("restic");
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root for a mount namespace")]
fn updatedb_stays_out() {
    follow("updatedb");
}

fn follow(recipe: &str) {
    run_steps(shared(), recipe, &format!("{recipe}alice"), &format!("{recipe}bob"));
}

/// Runs a test of `recipes.sh` or `guides.sh` with two new users. The namespaces hide every change to the system, and end
/// every process with the script.
pub fn run_steps(cluster: &Cluster, test: &str, alice: &str, bob: &str) {
    let (scratch, tests) = (Scratch::new("recipe"), Path::new(env!("CARGO_MANIFEST_DIR")));
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--propagation", "private", "--pid", "--mount-proc", "--kill-child", "bash"]);
    shell.arg(tests.join("mounted/manual/recipes.sh")).arg(test).current_dir(scratch.path());
    cluster.set_env(&mut shell);
    shell.env("TOP", tests.join("..")).env("DATA", cluster.data());
    shell.env("UNPACKED", std::env::home_dir().unwrap().join(".cache/kfs-tests/debian"));
    shell.env("SOURCE", cluster.source(alice)).env("ALICE", alice).env("BOB", bob);
    shell.env("PORT", run::free_port().to_string());
    command::run(&mut shell, command::SCRIPT_BOUND).unwrap().done().unwrap_or_else(|error| panic!("{error:#}"));
}
