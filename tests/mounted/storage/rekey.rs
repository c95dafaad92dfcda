//! The procedure that replaces the cluster key, with a standby, a backup and a mount that keeps writing.

use crate::executable;
use harness::Cluster;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use std::fs::{self, File};
use std::io::Write;

const LAST: u64 = 10;

/// Large enough for an upload, which the cluster key authenticates.
fn content(number: u64) -> Vec<u8> {
    Random::new(number).bytes(300_000)
}

/// Opens each file at once, and writes it some time after `go` appears. Some writes thus fall between the old key's last
/// record and the new epoch. They need their own processes: the test could not start a server with such a file open.
const WRITERS: &str = r#"cd "$1"
    for n in $(seq 9); do
        { until test -e go; do sleep 0.1; done; sleep $((45 + 4 * n))e-1; cat source$n; } |
            dd of="$2/$n" bs=1M iflag=fullblock conv=fsync & writers+=($!)
    done
    for writer in "${writers[@]}"; do wait $writer; done"#;

#[test]
fn a_cluster_replaces_its_key_under_a_running_mount() {
    let mut cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("ann").unwrap();
    let (standby, mount) = (cluster.add_server().unwrap(), cluster.mount_with("ann", "hard").unwrap());
    let run = |cluster: &Cluster, script: &str| {
        let fails = r#"fails() { ! "${@:2}" 2>said || exit 1; grep -E -- "$1" said; }"#;
        cluster.shell(&format!(r#"cd "$1"; {fails}; set -x; {script}"#)).arg(cluster.dir()).finish().unwrap();
    };
    for number in 0..=LAST {
        fs::write(cluster.dir().join(format!("source{number}")), content(number)).unwrap();
    }
    let write = |number: u64| {
        let mut file = File::create(mount.join(number.to_string())).unwrap();
        file.write_all(&content(number)).and_then(|()| file.sync_all()).unwrap();
    };
    write(0);
    run(
        &cluster,
        "kfs-server backup old --data data; fails 'in use' kfs-server rekey --data data
        kfs-server init --data unfinished --join data; touch unfinished/backup.incomplete",
    );
    let writers = cluster.shell(WRITERS).arg(cluster.dir()).arg(mount.path());
    let writers = std::thread::spawn(move || writers.finish());
    let are_open = || (1..LAST).all(|number| mount.join(number.to_string()).exists()).then_some(());
    harness::run::wait_for("the writers' files", READY_BOUND, are_open).unwrap();
    cluster.stop_server().unwrap();
    run(&cluster, "fails 'is active' kfs-server rekey --data data");
    cluster.server_at(standby).stop(READY_BOUND).unwrap();

    fs::write(cluster.dir().join("go"), "").unwrap();
    cluster.server_command(&["rekey"]).finish().unwrap();
    cluster.start_server().unwrap();
    writers.join().unwrap().unwrap();

    assert!(cluster.start_server_at(standby).unwrap_err().to_string().contains("bootstrap"));
    run(
        &cluster,
        "mkdir keys; cp -p old/{cluster.key,recovery.pub} data-2/server.toml keys
        for dir in data-2 keys; do fails 'rekey. has replaced it' kfs-server user list --data $dir --timeout 2s; done
        kfs-server restore old --data leaked 2>&1 | grep 'kfs-server rekey'; fails 'not empty' kfs-server run --data leaked
        kfs-server rekey --data data-2 --join data; kfs-server bootstrap --data data-2
        kfs-server backup unfinished --from old --data data; cmp {unfinished,data}/cluster.key
        kfs-server restore unfinished --data new; kfs-server check --data new",
    );
    cluster.start_server_at(standby).unwrap();
    cluster.stop_server().unwrap();
    write(LAST);
    let cold = cluster.mount("ann").unwrap();
    for number in 0..=LAST {
        assert!(fs::read(cold.join(number.to_string())).unwrap() == content(number), "{number}");
    }
}
