//! The commands that manage several servers: join, bootstrap from a state copy, deregister and status.

use crate::executable;
use harness::cluster::COMMAND_BOUND;
use harness::tree::Random;
use harness::{Cluster, command, run};
use serde_json::Value;
use std::fs::{self, File};
use std::time::Duration;

const BOUND: Duration = Duration::from_secs(30);

/// Every twentieth file needs a chunk upload. The others together fit the embedded broker's retention.
fn content(i: usize) -> Vec<u8> {
    Random::new(i as u64).bytes(if i.is_multiple_of(20) { 300_000 } else { i * 7919 % 60_000 })
}

fn servers(cluster: &Cluster) -> Vec<Value> {
    let status = cluster.status().expect("a server answers");
    status["servers"].as_array().expect("the status lists the servers").clone()
}

fn id_of(cluster: &Cluster, server: usize) -> String {
    let text = fs::read_to_string(cluster.data_of(server).join("server.toml")).expect("the server has an id");
    text.lines().find_map(|line| line.strip_prefix("server = \"")?.strip_suffix('"')).expect("an id").to_owned()
}

#[test]
fn a_server_joins_bootstraps_takes_over_and_deregisters() {
    let mut cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("several").unwrap();
    let mount = cluster.mount_with("several", "timeout=60").unwrap();
    for i in 0..60 {
        fs::write(mount.join(format!("{i}")), content(i)).unwrap();
    }
    let second = cluster.add_server().expect("a second server joins");
    let both = || {
        let servers = servers(&cluster);
        let roles: Vec<&str> = servers.iter().filter_map(|server| server["role"].as_str()).collect();
        let states: Vec<&str> = servers.iter().filter_map(|server| server["state"].as_str()).collect();
        let agree = roles.contains(&"answering") && roles.contains(&"quiet") && states.contains(&"same");
        agree.then_some(())
    };
    run::wait_for("both servers to agree", BOUND, both).unwrap();
    let shown = cluster.server_command(&["status"]).finish().unwrap().text();
    assert!(
        shown.contains("answering") && shown.contains("quiet") && shown.contains(&id_of(&cluster, second)),
        "{shown}"
    );
    let shows_progress = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [server, applied, hashed, hash] if server == id_of(&cluster, 0) => {
            let [applied, hashed] = [applied, hashed].map(|records| records.parse::<u64>().unwrap());
            applied > 0 && applied >= hashed && hash.len() == if hashed == 0 { 1 } else { 16 }
        }
        _ => false,
    };
    assert!(shown.lines().any(shows_progress) && shown.lines().all(|line| line.len() <= 120), "{shown}");

    // A running server's data directory is locked.
    let refused = cluster.bootstrap(second).unwrap();
    assert_eq!(refused.code(), 1);
    cluster.kill_server_at(second);
    let taken = cluster.bootstrap(second).unwrap().done().unwrap().text();
    assert!(taken.starts_with("copied ") && taken.contains(&id_of(&cluster, 0)), "{taken}");
    cluster.start_server_at(second).unwrap();

    // From here on, the second server serves everything from its state copy and the log.
    cluster.kill_server_at(0);
    fs::write(mount.join("after"), "the takeover").unwrap();
    let cold = cluster.mount("several").unwrap();
    for i in 0..60 {
        assert!(fs::read(cold.join(format!("{i}"))).unwrap() == content(i), "{i}");
    }
    assert_eq!(fs::read_to_string(cold.join("after")).unwrap(), "the takeover");

    // A new epoch is refused while a server is active. The dead server can be deregistered.
    let mut epoch = cluster.command("kfs-server");
    epoch.arg("epoch").arg("--from").arg(cluster.data_of(0));
    let refused = command::run(&mut epoch, COMMAND_BOUND).unwrap();
    assert!(refused.code() == 1 && refused.stderr.contains("a server of this cluster is active"), "{refused:?}");
    let first = id_of(&cluster, 0);
    cluster.server_command(&["deregister", &first]).finish().unwrap();
    assert!(!servers(&cluster).iter().any(|server| server["server"] == first.as_str()));
    cluster.server_command(&["deregister", &first]).refused(1).unwrap();
    cluster.start_server_at(0).unwrap();
    run::wait_for("it to be registered again", BOUND, || (servers(&cluster).len() == 2).then_some(())).unwrap();
}

#[test]
fn status_counts_sessions_locks_and_waiters() {
    let cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("busy").unwrap();
    let [one, other] = [(); 2].map(|()| cluster.mount("busy").unwrap());
    let busy = || -> Vec<[u64; 3]> {
        let servers = servers(&cluster);
        let partitions = servers[0]["partitions"].as_array().expect("it tells of partitions");
        let counts = |of: &Value| ["sessions", "locks", "waiting"].map(|what| of[what].as_u64().expect("a number"));
        partitions.iter().map(counts).filter(|counts| *counts != [0; 3]).collect()
    };
    let wait_for_counts = |expected: [u64; 3]| {
        run::wait_for(&format!("the status to tell of {expected:?}"), BOUND, || (busy() == [expected]).then_some(()))
            .unwrap();
    };
    let held = File::create(one.join("file")).unwrap();
    held.lock().unwrap();
    std::thread::scope(|scope| {
        // Move the file into the scope, so that a panic releases the lock and the waiting thread ends.
        let held = held;
        scope.spawn(|| File::open(other.join("file")).unwrap().lock().unwrap());
        wait_for_counts([2, 1, 1]);
        let shown = cluster.server_command(&["status"]).finish().unwrap().text();
        let shows_counts = |line: &str| line.split_whitespace().skip(1).take(3).eq(["2", "1", "1"]);
        assert!(shown.lines().any(shows_counts), "{shown}");
        held.unlock().unwrap();
    });
    wait_for_counts([2, 0, 0]);
}
