//! `kfs doctor` and `kfs-server doctor` on any broker. `tenant` covers TLS, logins, ACLs and topic settings.

use crate::executable;
use harness::Cluster;
use harness::cluster::Invocation;
use serde::Deserialize;

#[derive(Debug, Deserialize)]
pub struct Problem {
    pub check: String,
    pub message: String,
    pub fix: String,
}

/// Runs a doctor and checks that its exit code matches its findings. Omits the disk, which tests do not control.
pub fn problems(doctor: Invocation) -> Vec<Problem> {
    let finished = doctor.arg("--json").run().unwrap();
    let report: serde_json::Value = serde_json::from_slice(&finished.stdout).expect(&finished.stderr);
    let findings = report["findings"].as_array().unwrap().iter().filter(|finding| finding["status"] == "problem");
    let mut problems: Vec<Problem> = findings.map(|finding| Problem::deserialize(finding).unwrap()).collect();
    assert_eq!(finished.code(), i32::from(!problems.is_empty()), "{report}\n{}", finished.stderr);
    assert_eq!(report["ok"], problems.is_empty());
    problems.retain(|problem| problem.check != "disk");
    problems
}

#[track_caller]
pub fn assert_fails(doctor: Invocation, checks: &[&str]) {
    let problems = problems(doctor);
    assert!(problems.iter().map(|problem| &problem.check).eq(checks), "{problems:#?}");
}

/// Kerberos's destructors crash a program whose Kafka threads are still logging in.
#[test]
fn programs_exit_without_running_library_destructors() {
    let cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let failing = cluster.kfs("ann", &["stat", "/absent"]);
    for (program, code) in
        [(cluster.kfs("ann", &["ls", "/"]), 0), (cluster.server_command(&["status"]), 0), (failing, 1)]
    {
        let finished = program.env("LD_DEBUG", "libs").run().unwrap();
        assert!(finished.stderr.contains("calling init") && !finished.stderr.contains("calling fini"), "{finished:?}");
        assert_eq!(finished.code(), code, "{finished:?}");
    }
}

#[test]
fn doctors_name_the_part_that_fails() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    assert_fails(cluster.kfs("ann", &["doctor"]), &[]);
    assert_fails(cluster.server_command(&["doctor"]), &[]);
    assert_fails(cluster.kfs("ann", &["doctor", "--user", "unknown"]), &["credential"]);
    assert_fails(cluster.kfs("ann", &["doctor", "--prefix", "misspelt"]), &["topics"; 6]);
    assert_fails(cluster.kfs("ann", &["doctor", "--config", "absent.toml"]), &["config"]);
    assert_fails(cluster.server_command(&["doctor", "--key-file", "absent.key"]), &["credential"]);

    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let brokers = silent.local_addr().unwrap().to_string();
    assert_fails(cluster.kfs("ann", &["doctor", "--timeout", "500ms", "--brokers", &brokers]), &["brokers"]);

    let in_a_file = cluster.kfs("ann", &["doctor"]).env("XDG_STATE_HOME", cluster.password_file("ann"));
    let text = in_a_file.run().unwrap().text();
    assert!(text.contains("PROBLEM  disk") && text.contains("fix: set XDG_STATE_HOME"), "{text}");

    cluster.stop_server().unwrap();
    std::thread::scope(|scope| {
        for doctor in [cluster.kfs("ann", &["doctor"]), cluster.server_command(&["doctor"])] {
            scope.spawn(|| assert_fails(doctor.arg("--timeout=8s"), &["server"]));
        }
    });
}
