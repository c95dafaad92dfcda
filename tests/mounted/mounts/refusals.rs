//! Bad input or a bad environment gives one line with the cause and the fix, and exit code 1. Nothing stays running or
//! mounted.

use crate::{executable, shared};
use harness::broker::Broker;
use harness::cluster::{is_mounted, is_root, reason};
use harness::{Cluster, Scratch, command};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// `kfs-mount` for this user at `dir` is refused with a line that has one of `words`.
fn mount_refused(cluster: &Cluster, user: &str, options: &str, dir: &Path, words: &[&str]) {
    let line = cluster.mount_command(user, options, dir).refused(1).unwrap();
    let lower = line.to_lowercase();
    assert!(words.iter().any(|word| lower.contains(word)), "{line:?} has none of {words:?}");
    assert!(line.contains(dir.to_str().unwrap()) || words.iter().any(|word| lower.contains(word)), "{line:?}");
}

#[test]
fn a_mountpoint_that_is_unusable_is_refused() {
    let cluster = shared();
    cluster.user_add("places").unwrap();
    let scratch = Scratch::new("places");
    mount_refused(cluster, "places", "", &scratch.join("absent"), &["no such", "does not exist", "missing"]);
    fs::write(scratch.join("file"), "").unwrap();
    mount_refused(cluster, "places", "", &scratch.join("file"), &["not a directory"]);
    fs::create_dir(scratch.join("full")).unwrap();
    fs::write(scratch.join("full/file"), "").unwrap();
    mount_refused(cluster, "places", "", &scratch.join("full"), &["not empty", "nonempty"]);
    assert!(!is_mounted(&scratch.join("full")));

    let mount = cluster.mount("places").unwrap();
    mount_refused(cluster, "places", "", mount.path(), &["already"]);
    assert!(is_mounted(mount.path()), "the first mount has not suffered");
    // An unprivileged user cannot mount on an empty directory that root owns.
    let is_empty = |dir: &&&str| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none());
    if let (false, Some(dir)) = (is_root(), ["/srv", "/media", "/opt", "/mnt"].iter().find(is_empty)) {
        mount_refused(cluster, "places", "", Path::new(dir), &["permi"]);
    }
}

#[test]
fn options_that_do_not_exist_are_wrong_usage() {
    let cluster = shared();
    cluster.user_add("options").unwrap();
    let dir = cluster.mountpoint().unwrap();
    let line = cluster.mount_command("options", "frobnicate=1", &dir).refused(2).unwrap();
    assert!(line.contains("frobnicate"), "{line}");
    assert_eq!(cluster.command("kfs-mount").output().unwrap().status.code(), Some(2));
    let without_dir = cluster.command("kfs-mount").arg("ann@127.0.0.1:9092").output().unwrap();
    let stderr = String::from_utf8_lossy(&without_dir.stderr).into_owned();
    assert!(without_dir.status.code() == Some(2) && stderr.contains("directory"), "{stderr}");
    assert!(!is_mounted(&dir));
    // A wrong value in the configuration is named with its file and line.
    let config = cluster.dir().join("wrong.toml");
    fs::write(&config, "# fine\nbrokers = 7\n").unwrap();
    let wrong = cluster.mount_command("options", "", &dir).env("KFS_CONFIG", &config).refused(1).unwrap();
    assert!(wrong.contains("wrong.toml:2"), "{wrong}");
}

#[test]
fn an_unreachable_broker_is_named() {
    let cluster = shared();
    let port = harness::run::free_port();
    let dir = cluster.mountpoint().unwrap();
    let mut mount = cluster.mount_command("nobody-there", "timeout=3", &dir);
    fs::write(cluster.password_file("nobody-there"), "x").unwrap();
    mount.command = cluster.command("kfs-mount");
    let password = format!("timeout=3,password_file={}", cluster.password_file("nobody-there").display());
    let mount = mount.arg("-o").arg(password).arg(format!("nobody-there@127.0.0.1:{port}")).arg(&dir);
    let line = mount.refused(1).unwrap();
    assert!(line.contains(&format!("127.0.0.1:{port}")), "{line}");
    assert!(!is_mounted(&dir));
    let line = cluster.kfs("nobody-there", &["ls", "--timeout", "3s", "--brokers", &format!("127.0.0.1:{port}")]);
    let line = line.refused(1).unwrap();
    assert!(line.contains(&format!("127.0.0.1:{port}")), "{line}");
}

#[test]
fn a_cluster_without_a_server_says_so() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("early").unwrap();
    cluster.stop_server().unwrap();
    let dir = cluster.mountpoint().unwrap();
    mount_refused(&cluster, "early", "timeout=3", &dir, &["kfs-server"]);
    assert!(!is_mounted(&dir));
}

#[test]
fn data_directories_are_checked_before_anything_is_served() {
    let cluster = Cluster::bare(&executable(), Broker::shared).unwrap();
    let line = cluster.server_command(&["run"]).refused(1).unwrap();
    assert!(line.contains("init"), "{line}");
    let recovery = cluster.dir().join("recovery.key");
    cluster.server_command(&["init"]).arg("--recovery").arg(&recovery).finish().unwrap();
    let again = cluster.server_command(&["init"]).arg("--recovery").arg(cluster.dir().join("other.key"));
    let line = again.refused(1).unwrap();
    assert!(line.contains(cluster.data().to_str().unwrap()), "{line}");
    for file in [&recovery, &cluster.dir().join("data")] {
        let mode = std::os::unix::fs::PermissionsExt::mode(&fs::metadata(file).unwrap().permissions());
        assert_eq!(mode & 0o077, 0, "{file:?} has mode {mode:o}");
    }
}

#[test]
fn no_secret_lands_in_a_data_directory_a_mount_or_a_synced_folder() {
    let user = "keykeeper";
    shared().user_add(user).unwrap();
    let mount = shared().mount(user).unwrap();
    let scratch = Scratch::new("secrets");
    shared().kfs(user, &["sync", "--once", "--init", "/synced"]).arg(scratch.join("synced")).finish().unwrap();
    let script = r#"
        fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -F -- "$1" <<<"$said"; }
        set -x; top=$1; cd "$top"; mkdir empty synced/sub "$2/sub"; ln -s "$2/sub" mounted; ln -s empty link
        fails 'in the data directory' env -C empty kfs-server init --data .
        fails 'in the data directory' kfs-server init --data empty --recovery link/key
        fails 'in the data directory' kfs-server init --data new --recovery empty/../new/key
        fails 'in a mount of kfs' env -C mounted kfs-server init --data "$top/new"
        fails 'in a mount of kfs' kfs-server init --data new --recovery mounted/key
        fails 'in a synced folder' env -C synced/sub kfs-server init --data "$top/new"
        fails 'in a mount of kfs' env -C mounted kfs-server user invite keykeeper --data "$3"
        fails 'in a synced folder' env -C synced/sub kfs-server user invite keykeeper --data "$3"
        test ! -e new; test -z "$(find empty/ mounted/ synced/sub/ -mindepth 1)"

        env -C mounted kfs-server init --data "$top/new" --recovery "$top/new.key"
        kfs-server user invite keykeeper --invite mounted/named.kfs --data "$3""#;
    shared().shell(script).arg(scratch.path()).arg(mount.path()).arg(shared().data()).finish().unwrap();
}

#[test]
fn the_data_of_another_cluster_is_refused() {
    // On Kafka, a stopping server trims the log. A new server is then refused before it has read any record.
    let mut cluster = Cluster::start_small(&executable(), Broker::embedded).unwrap();
    cluster.user_add("someone").unwrap();
    cluster.stop_server().unwrap();
    // A second, fresh cluster key on the topics of the first one.
    let scratch = Scratch::new("foreign");
    let foreign = scratch.join("data");
    let mut init = cluster.command("kfs-server");
    init.args(["init", "--layout", "small", "--data"]).arg(&foreign).arg("--recovery").arg(scratch.join("key"));
    command::run(&mut init, Duration::from_secs(60)).unwrap().done().unwrap();
    let mut run = cluster.command("kfs-server");
    run.args(["run", "--data"]).arg(&foreign);
    let finished = command::run(&mut run, Duration::from_secs(60)).unwrap();
    assert_eq!(finished.code(), 1, "{finished:?}");
    let line = reason(&finished.stderr).unwrap();
    assert!(line.contains("another kfs cluster"), "{line}");
    // The original server still works.
    cluster.start_server().unwrap();
    cluster.mount("someone").unwrap().unmount().unwrap();
}

#[test]
fn topics_that_are_missing_and_cannot_be_created_are_named() {
    // The embedded broker does not let clients create topics.
    let cluster = Cluster::bare(&executable(), Broker::embedded).unwrap();
    cluster.server_command(&["init"]).arg("--recovery").arg(cluster.dir().join("recovery.key")).finish().unwrap();
    let finished = cluster.server_command(&["run", "--prefix", "absent", "--timeout", "5s"]).run().unwrap();
    assert_eq!(finished.code(), 1, "{finished:?}");
    // This error has several lines, because it lists the commands for the Kafka administrator.
    assert!(finished.stderr.contains("kafka-topics.sh") && finished.stderr.contains("absent.requests"), "{finished:?}");
}

/// Runs the script `before` in a new mount namespace, then `kfs-mount` as root or as uid 65534. Returns the exit code
/// and stderr.
fn in_namespace(user: &str, before: &str, as_nobody: bool, options: &str) -> (i32, String) {
    let cluster = shared();
    cluster.user_add(user).unwrap();
    let scratch = Scratch::new("namespace");
    let (dir, password, home) = (scratch.join("dir"), scratch.join("password"), scratch.join("home"));
    fs::write(&password, Cluster::password(user)).unwrap();
    for dir in [&dir, &home] {
        fs::create_dir(dir).unwrap();
    }
    let owner = if as_nobody { 65_534 } else { 0 };
    for path in [&dir, &password, &home] {
        std::os::unix::fs::chown(path, Some(owner), Some(owner)).unwrap();
    }
    let config = scratch.join("config.toml");
    fs::copy(cluster.dir().join("config.toml"), &config).unwrap();
    let become_user = if as_nobody { "setpriv --reuid 65534 --regid 65534 --clear-groups" } else { "" };
    let script =
        format!("{before}\nexec {become_user} kfs-mount -o \"password_file=$PASSWORD{options}\" \"$SOURCE\" \"$DIR\"");
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "--propagation", "private", "bash", "-euc", &script]);
    cluster.set_env(&mut shell);
    shell
        .env("DIR", &dir)
        .env("SCRATCH", scratch.path())
        .env("PASSWORD", &password)
        .env("SOURCE", cluster.source(user));
    shell.env("KFS_CONFIG", &config).env("HOME", &home).env("XDG_STATE_HOME", &home).env("XDG_RUNTIME_DIR", &home);
    let finished = command::run(&mut shell, Duration::from_secs(60)).unwrap();
    assert!(!is_mounted(&dir));
    (finished.code(), finished.stderr.trim_end().to_owned())
}

fn assert_refused_with(result: (i32, String), words: &[&str]) {
    let (code, line) = result;
    assert_eq!((code, line.lines().count()), (1, 1), "{line}");
    assert!(words.iter().all(|word| line.contains(word)), "{line:?} has not all of {words:?}");
}

const OPEN_NODE: &str = "mkdir $SCRATCH/node; mount -t tmpfs tmpfs $SCRATCH/node; mknod -m 666 $SCRATCH/node/fuse c 10 229; mount --bind $SCRATCH/node/fuse /dev/fuse;";
const CLOSED_NODE: &str = "mkdir $SCRATCH/node; mount -t tmpfs tmpfs $SCRATCH/node; mknod -m 600 $SCRATCH/node/fuse c 10 229; mount --bind $SCRATCH/node/fuse /dev/fuse;";

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to make a machine lack something")]
fn missing_system_prerequisites_are_named() {
    let no_device = "mkdir $SCRATCH/dev; mount -t tmpfs tmpfs $SCRATCH/dev; cp -a /dev/null /dev/zero /dev/urandom /dev/random $SCRATCH/dev/; mount --bind $SCRATCH/dev /dev;";
    assert_refused_with(in_namespace("no-device", no_device, false, ""), &["/dev/fuse"]);
    assert_refused_with(in_namespace("closed-device", CLOSED_NODE, true, ""), &["/dev/fuse"]);
    let no_fusermount = format!(
        "{OPEN_NODE} touch $SCRATCH/empty; mount --bind $SCRATCH/empty $(readlink -f $(command -v fusermount3));"
    );
    assert_refused_with(in_namespace("no-fusermount", &no_fusermount, true, ""), &["fusermount3"]);
    let strict = format!("{OPEN_NODE} touch $SCRATCH/fuse.conf; mount --bind $SCRATCH/fuse.conf /etc/fuse.conf;");
    if Path::new("/etc/fuse.conf").exists() {
        assert_refused_with(in_namespace("allow-other", &strict, true, ",allow_other"), &["user_allow_other"]);
    }
}
