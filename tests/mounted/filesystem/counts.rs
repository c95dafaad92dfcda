//! Counts the records and server waits that real programs cause through the kernel. The in-process filesystem tests
//! count more precisely. Calls share a record only if they are under 10 ms apart, so these tests run alone.

use crate::shared;
use harness::{Mount, Scratch, sh};
use std::path::Path;

const FILES: u64 = 200;
const DIRS: u64 = 10;

/// Checks that `script` raises the counters by at most `limits`.
fn costs_at_most(mount: &Mount, (before, script): (&str, &str), archive: &Path, limits: &[(&str, u64)]) {
    let counters = || shared().mount_status(mount).unwrap()["client"]["counters"].take();
    sh(mount.path(), before, &[archive]).unwrap();
    let then = counters();
    sh(mount.path(), script, &[archive]).unwrap();
    let now = counters();
    for (name, limit) in limits {
        let cost = now[name].as_u64().unwrap() - then[name].as_u64().unwrap();
        assert!(cost <= *limit, "`{script}` costs {cost} {name}, and not {limit}");
    }
}

#[test]
fn tar_rm_ls_and_git_status_stay_within_their_request_budgets() {
    let scratch = Scratch::new("counts");
    let make = format!(
        "mkdir tree && cd tree && for n in $(seq {FILES}); do d=d$((n % {DIRS})); mkdir -p $d; seq $n > $d/f$n; done
         tar -cf ../tree.tar ."
    );
    sh(scratch.path(), &make, &[]).unwrap();
    let archive = scratch.join("tree.tar");
    shared().user_add("counts").unwrap();
    // Access times leave 3 s after a read, and would count for a later step.
    let mount = shared().mount_with("counts", "noatime").unwrap();

    let unpacks = ("mkdir t0", "tar -xf \"$1\" -C t0 && sync t0");
    costs_at_most(&mount, unpacks, &archive, &[("records_sent", FILES * 12 / 10 + DIRS), ("waits", 10 + 1)]);
    let removes = ("mkdir r0 && tar -xf \"$1\" -C r0 && sync r0", "rm -rf r0 && sync .");
    costs_at_most(&mount, removes, &archive, &[("records_sent", FILES + DIRS), ("waits", 10)]);

    // Without `--no-optional-locks`, git would write its index.
    const READ_ONLY_COMMANDS: &str =
        "ls -lR t0 && cat t0/d1/* && ! stat t0/absent && git -C t0 --no-optional-locks status";
    let commit = "git init -q && git add . && git commit -qm 1";
    sh(&mount.join("t0"), commit, &[]).unwrap();
    costs_at_most(
        &mount,
        (READ_ONLY_COMMANDS, READ_ONLY_COMMANDS),
        &archive,
        &[("requests", 0), ("reads", 0), ("waits", 0)],
    );
    mount.unmount().unwrap();
}
