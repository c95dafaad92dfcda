//! The procedure that replaces the cluster key, with a standby, a backup and a mount that keeps writing.

use crate::executable;
use harness::Cluster;
use harness::tree::Random;
use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

const LAST: u64 = 10;

/// Large enough for an upload, which the cluster key authenticates.
fn content(number: u64) -> Vec<u8> {
    Random::new(number).bytes(300_000)
}

fn write(mut file: File, number: u64) {
    file.write_all(&content(number)).and_then(|()| file.sync_all()).unwrap();
}

#[test]
fn a_cluster_replaces_its_key_under_a_running_mount() {
    let mut cluster = Cluster::start(&executable()).expect("the cluster starts");
    cluster.user_add("ann").unwrap();
    let (standby, mount) = (cluster.add_server().unwrap(), cluster.mount_with("ann", "hard").unwrap());
    let run = |cluster: &Cluster, script: &str| {
        let fails = r#"fails() { ! "${@:2}" 2>said || exit 1; grep -E -- "$1" said; }"#;
        cluster.shell(&format!(r#"cd "$1"; {fails}; set -x; {script}"#)).arg(cluster.dir()).finish().unwrap();
    };
    let create = |number: u64| File::create(mount.join(number.to_string())).unwrap();
    write(create(0), 0);
    let files = Vec::from_iter((1..LAST).map(create));
    File::open(mount.path()).unwrap().sync_all().unwrap();
    run(
        &cluster,
        "kfs-server backup old --data data; fails 'in use' kfs-server rekey --data data
        kfs-server init --data unfinished --join data; touch unfinished/backup.incomplete",
    );
    cluster.stop_server().unwrap();
    run(&cluster, "fails 'is active' kfs-server rekey --data data");
    cluster.server_at(standby).stop(Duration::from_secs(60)).unwrap();

    // Some of these writes fall between the old key's last record and the new epoch.
    std::thread::scope(|scope| {
        for (number, file) in (1..).zip(files) {
            scope.spawn(move || {
                std::thread::sleep(Duration::from_millis(4500 + 400 * number));
                write(file, number);
            });
        }
        let replaced = cluster.server_command(&["rekey"]).finish().and_then(|_| cluster.start_server());
        replaced.inspect_err(|_| mount.kill().unwrap()).unwrap();
    });

    assert!(cluster.start_server_at(standby).unwrap_err().to_string().contains("bootstrap"));
    run(
        &cluster,
        "fails 'with this cluster key' kfs-server user list --data data-2 --timeout 2s
        kfs-server restore old --data leaked 2>&1 | grep 'kfs-server rekey'; fails 'not empty' kfs-server run --data leaked
        kfs-server rekey --data data-2 --join data; kfs-server bootstrap --data data-2
        kfs-server backup unfinished --from old --data data; cmp {unfinished,data}/cluster.key
        kfs-server restore unfinished --data new; kfs-server check --data new",
    );
    cluster.start_server_at(standby).unwrap();
    cluster.stop_server().unwrap();
    write(create(LAST), LAST);
    let cold = cluster.mount("ann").unwrap();
    for number in 0..=LAST {
        assert!(fs::read(cold.join(number.to_string())).unwrap() == content(number), "{number}");
    }
}
