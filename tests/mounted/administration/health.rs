//! `/health`, `status` and `doctor` agree on what is wrong with a server.

use crate::administration::metrics::Port;
use crate::executable;
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::Random;
use harness::{Cluster, run, sh};
use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;

/// Starts a server with the user `ann` and a health page.
fn start(cluster: &mut Cluster) -> Port {
    let port = Port(run::free_port());
    let mut config = fs::File::options().append(true).open(cluster.dir().join("config.toml")).unwrap();
    writeln!(config, "[server]\nmetrics = {}", port.0).unwrap();
    let init = cluster.server_command(&["init", "--layout", "small"]);
    init.arg("--recovery").arg(cluster.dir().join("recovery.key")).finish().unwrap();
    cluster.start_server().unwrap();
    cluster.user_add("ann").unwrap();
    port
}

/// Waits until all three mention `words`, or none does.
fn wait_for_reports(cluster: &Cluster, port: Port, words: &str, is_reported: bool) {
    port.wait_for_page("/health", words, |_, body| body.contains(words) == is_reported);
    for command in ["status", "doctor"] {
        let agrees = || cluster.server_command(&[command]).run().unwrap().text().contains(words) == is_reported;
        run::wait_for(command, READY_BOUND, || agrees().then_some(())).unwrap();
    }
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to mount a small file system")]
fn a_disk_without_inodes_is_full_until_some_are_freed() {
    let mut cluster = Cluster::bare(&executable(), Broker::own).unwrap();
    let disk = crate::storage::disk_full::small_disk(&cluster, "data", "512M,nr_inodes=200");
    let port = start(&mut cluster);
    sh(&disk, "mkdir other; for n in $(seq 200); do touch other/$n || break; done", &[]).unwrap();
    wait_for_reports(&cluster, port, "inodes", true);

    let large = cluster.dir().join("large");
    fs::write(&large, Random::new(1).bytes(4500 << 10)).unwrap();
    let put = || cluster.kfs("ann", &["put", "--move"]).arg(&large).arg("/").run().unwrap();
    assert_ne!(put().code(), 0);
    fs::remove_dir_all(disk.join("other")).unwrap();
    wait_for_reports(&cluster, port, "inodes", false);
    run::wait_for("a write", READY_BOUND, || put().done().ok()).unwrap();
}

#[test]
fn damage_without_a_repair_names_its_file_until_that_is_replaced() {
    crate::in_own_process(|| {
        let mut cluster = Cluster::bare(&executable(), Broker::embedded).unwrap();
        let port = start(&mut cluster);
        // The later files push the first out of the embedded broker.
        for (seed, name) in (1..).zip(["thesis", "second", "third"]) {
            let path = cluster.dir().join(name);
            fs::write(&path, Random::new(seed).bytes(4500 << 10)).unwrap();
            cluster.kfs("ann", &["put", "--move"]).arg(path).arg("/").finish().unwrap();
        }
        let pack = cluster.packs().unwrap().into_iter().min().unwrap();
        let intact = fs::read(&pack).unwrap();
        let write =
            |byte: u8| fs::File::options().write(true).open(&pack).unwrap().write_all_at(&[byte], 1000).unwrap();
        write(intact[1000] ^ 1);
        assert_ne!(cluster.kfs("ann", &["get", "/thesis", "-"]).run().unwrap().code(), 0);
        wait_for_reports(&cluster, port, r#""/thesis" of user ann"#, true);

        cluster.kfs("ann", &["put", "-", "/thesis"]).input("written again").finish().unwrap();
        wait_for_reports(&cluster, port, "repair", false);
        // Dropping the cluster checks it.
        write(intact[1000]);
    });
}

#[test]
fn records_under_another_key_are_reported() {
    let mut cluster = Cluster::bare(&executable(), Broker::shared).unwrap();
    let port = start(&mut cluster);
    wait_for_reports(&cluster, port, "another key", false);
    let other = r#"cd "$1"; kfs-server init --layout small --data other --recovery other.key; cp data/epoch other
        ! kfs-server user list --data other --timeout 9s"#;
    cluster.shell(other).arg(cluster.dir()).finish().unwrap();
    wait_for_reports(&cluster, port, "another key", true);
}
