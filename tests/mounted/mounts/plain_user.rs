//! Reruns a sample of the tests, with their servers and mounts, as uid 65534. A mount namespace makes /dev/fuse
//! accessible.

use crate::executable;
use harness::broker::{Broker, Kind, PARENT_BROKER_VAR};
use harness::{Scratch, command};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

/// Name filters of the tests to run.
const SAMPLE: [&str; 14] = [
    "jobs::git_works",
    "events::read_only",
    "files::",
    "coherence::a_closed_file",
    "coherence::every_change",
    "crash::a_killed_mount",
    "crash::sigterm",
    "dev::everything",
    "history_dir::a_mount_shows",
    "owners::",
    "quota::writes_report_the_quota",
    "refusals::a_mountpoint",
    "restarts::",
    "sync::folders_merge",
];

/// Tests of the sample that need root. Root built this binary, so it does not ignore them.
const ROOT_ONLY: [&str; 3] =
    ["owners::a_root_mount", "crash::a_killed_mount_restarts_with_its", "crash::a_killed_mount_on_a_frozen"];

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn sample_tests_pass_as_an_unprivileged_user() {
    let scratch = Scratch::new("u");
    // Copy the binaries, because the target directory may be in root's home.
    let (tests, programs) = (scratch.join("tests"), scratch.join("kfs-programs"));
    std::fs::copy(std::env::current_exe().unwrap(), &tests).unwrap();
    std::fs::copy(executable(), &programs).unwrap();
    let home = scratch.join("home");
    std::fs::create_dir(&home).unwrap();
    for path in [scratch.path(), &home] {
        std::os::unix::fs::chown(path, Some(65_534), Some(65_534)).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let script = r#"
        mkdir "$HOME/node"
        mount -t tmpfs -o mode=755 tmpfs "$HOME/node"
        mknod -m 666 "$HOME/node/fuse" c 10 229
        mount --bind "$HOME/node/fuse" /dev/fuse
        cd "$HOME"
        exec setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
    "#;
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--propagation", "private", "bash", "-euc", script, "script"]);
    shell.arg(&tests).args(["--test-threads", "2"]).args(SAMPLE);
    shell.args(ROOT_ONLY.iter().flat_map(|name| ["--skip", name]));
    shell.env("HOME", &home).env("TMPDIR", scratch.path()).env("KFS_TEST_EXECUTABLE", &programs);
    shell.env_remove("XDG_CACHE_HOME").env_remove("XDG_STATE_HOME").env_remove("XDG_RUNTIME_DIR");
    // MinIO may be installed where only root can run it.
    shell.env_remove("KFS_TEST_OBJECTS");
    // Start Kafka here, because Java and Maven's downloads may be readable only by root.
    let broker = (Kind::from_env() == Kind::Kafka).then(|| Broker::shared("unused").unwrap());
    if let Some(broker) = &broker {
        shell.env(PARENT_BROKER_VAR, broker.bootstrap());
    }
    let finished = command::run(&mut shell, Duration::from_secs(900)).unwrap();
    assert!(finished.status.success(), "{}\n{}\n{}", finished.status, finished.text(), finished.stderr);
    assert!(finished.text().contains("test result: ok."), "{}", finished.text());
    // A filter that matches nothing must not pass for a success.
    assert!(!finished.text().contains("running 0 tests"), "{}", finished.text());
}
