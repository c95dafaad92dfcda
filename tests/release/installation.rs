//! kfs works when installed outside the checkout.

use crate::{USER, artifact, cluster_of};
use harness::broker::Broker;
use harness::programs::Programs;
use harness::{Scratch, command, sh};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;

const TESTS: &str = env!("CARGO_MANIFEST_DIR");

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn programs_from_cargo_install_store_a_source_tree() {
    let prefix = Scratch::new("prefix");
    sh(prefix.path(), r#"cp -a "$1" bin"#, &[&artifact("installed/bin")]).unwrap();
    let cluster = cluster_of(Programs::at(prefix.join("bin")));
    let (writer, reader) = (cluster.mount(USER).unwrap(), cluster.mount(USER).unwrap());
    sh(writer.path(), r#"cp -a "$1" tree; diff -r "$1" "$2/tree""#, &[Path::new(TESTS), reader.path()]).unwrap();
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn a_crate_with_its_own_allocator_runs_the_library_example() {
    let cluster = cluster_of(Programs::at(artifact("installed/bin")));
    cluster.kfs(USER, &["login", &cluster.source(USER)]).finish().unwrap();
    let output = cluster.shell(r#"cd; "$1""#).arg(artifact("release/kfs-dependent")).finish().unwrap().text();
    let stored = cluster.kfs(USER, &["get", "/kfs-example/hello.txt", "-"]).finish().unwrap().text();
    assert_eq!(stored, "Hello from Rust\n");
    assert!(output.starts_with(&stored), "{output}");
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn packages_mount_from_fstab_and_a_purge_keeps_the_data() {
    let broker = Broker::shared("kfs").unwrap();
    let scratch = Scratch::new("packages");
    let systemd = UnixDatagram::bind(scratch.join("notify")).unwrap();
    std::fs::set_permissions(scratch.join("notify"), PermissionsExt::from_mode(0o666)).unwrap();

    let mut script = Command::new("unshare");
    script.args([
        "--mount",
        "--propagation",
        "private",
        "bash",
        "-euxo",
        "pipefail",
        "-c",
        &command::strict(include_str!("packages.sh")),
    ]);
    script.current_dir(scratch.path()).env_clear().env("PATH", "/usr/sbin:/usr/bin").env("HOME", scratch.path());
    script.env("DEBS", artifact("debian")).env("TESTS", TESTS).env("BROKERS", broker.bootstrap());
    command::run(&mut script, command::SCRIPT_BOUND).unwrap().done().unwrap();

    systemd.set_nonblocking(true).unwrap();
    for expected in ["READY=1\n", "STOPPING=1\n"] {
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).expect(expected);
        assert_eq!(&message[..length], expected.as_bytes());
    }
}
