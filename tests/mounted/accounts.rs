//! `kfs login`, `logout`, `passwd` and `devices`, and the administrator's side of them.

mod joining;
mod login;

use crate::{executable, in_own_process, shared};
use harness::cluster::{COMMAND_BOUND, Invocation};
use harness::{Cluster, Mount, Scratch, command, run};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::process::Command;

/// A machine with its own home directory and no configuration.
struct Device<'a> {
    cluster: &'a Cluster,
    home: Scratch,
}

impl Device<'_> {
    fn new(cluster: &Cluster) -> Device<'_> {
        Device { cluster, home: Scratch::new("device") }
    }

    fn program(&self, program: &str, args: &[&str]) -> Invocation {
        let mut invocation = self.cluster.kfs("", &[]);
        invocation.command = self.cluster.command(program);
        invocation.command.args(args).env_remove("KFS_CONFIG");
        invocation.env("HOME", self.home.path()).env("XDG_STATE_HOME", self.home.path())
    }

    fn kfs(&self, args: &[&str]) -> Invocation {
        self.program("kfs", args)
    }

    fn login(&self, user: &str, name: &str) -> Invocation {
        let (address, prefix) = (self.cluster.source(user), self.cluster.prefix());
        let login = self.kfs(&["login", &address, "--prefix", prefix, "--device", name, "--password-file", "-"]);
        login.input(&Cluster::password(user))
    }

    fn mount(&self) -> Mount {
        let dir = self.cluster.mountpoint().unwrap();
        Mount::start(self.program("kfs-mount", &[]).arg(&dir), dir).unwrap()
    }
}

#[test]
fn a_login_needs_no_flags_survives_passwd_and_ends_with_logout() {
    let mut cluster = Cluster::start(&executable()).unwrap();
    cluster.user_add("ann").unwrap();
    let (laptop, other) = (Device::new(&cluster), Device::new(&cluster));
    laptop.login("ann", "laptop").input("wrong").refused(1).unwrap();
    laptop.login("ann", "laptop").finish().unwrap();
    laptop.kfs(&["login"]).finish().unwrap();
    assert!(other.login("ann", "laptop").refused(1).unwrap().contains("already has a device"));
    laptop.kfs(&["mkdir", "/dir"]).finish().unwrap();
    let mount = laptop.mount();

    let passwd = laptop.kfs(&["passwd", "--password-file", "-", "--new-password-file", "-"]);
    passwd.input(&format!("{}\nnew\n", Cluster::password("ann"))).finish().unwrap();
    fs::write(mount.join("dir/file"), "kept").unwrap();
    other.login("ann", "other").refused(1).unwrap();
    other.login("ann", "other").input("new").finish().unwrap();

    laptop.kfs(&["logout"]).finish().unwrap();
    assert_eq!(fs::create_dir(mount.join("late")).unwrap_err().kind(), ErrorKind::PermissionDenied);
    assert!(laptop.kfs(&["logout"]).refused(1).unwrap().contains("not logged in"));
    assert!(other.kfs(&["ls", "/dir"]).finish().unwrap().text().contains("file"));
    let listed = other.kfs(&["devices"]).finish().unwrap().text();
    assert!(listed.contains("(this device)") && !listed.contains("laptop"), "{listed}");

    let admin = |args: &[&str]| cluster.server_command(&[&["user", "devices", "ann"], args].concat());
    assert!(admin(&["--json"]).finish().unwrap().text().contains(r#""name":"other""#));
    cluster.server_command(&["user", "disable", "ann"]).finish().unwrap();
    assert!(other.kfs(&["logout"]).refused(1).unwrap().contains("user is disabled"));
    admin(&["revoke", "other"]).finish().unwrap();
    assert!(admin(&["revoke", "other"]).refused(1).unwrap().contains("no device"));
    assert!(other.kfs(&["ls", "/"]).refused(1).unwrap().contains("revoked"));

    drop((mount, laptop, other));
    for line in [
        "audit: login: ann (device laptop)",
        "failed login: ann (password): wrong password",
        "failed login: ann (device other): unknown or revoked device",
        "ann (password) changed the password of ann",
        "ann (device laptop) revoked the device laptop",
        "an administrator revoked the device other of ann",
    ] {
        run::wait_for(line, COMMAND_BOUND, || cluster.server().output().contains(line).then_some(())).unwrap();
    }
}

#[test]
fn a_revoked_device_loses_access_and_keeps_its_unsent_data() {
    in_own_process(|| {
        let (cluster, user) = (shared(), "revoking");
        // Under a quota, the write below would need the server.
        cluster.user_add_with(user, &[]).unwrap();
        let (lost, desk) = (Device::new(cluster), Device::new(cluster));
        lost.login(user, "lost").finish().unwrap();
        desk.login(user, "desk").finish().unwrap();
        let mount = lost.mount();
        let mut open = File::create(mount.join("draft")).unwrap();
        open.sync_all().unwrap();

        desk.kfs(&["devices", "revoke", "lost"]).finish().unwrap();
        // The write is only buffered, so it succeeds.
        open.write_all(b"unsent").unwrap();
        assert!(open.sync_all().is_err());
        drop(open);
        let other = desk.mount();
        fs::write(other.join("secret"), "new").unwrap();
        assert_eq!(fs::read(mount.join("secret")).unwrap_err().kind(), ErrorKind::PermissionDenied);
        mount.unmount().unwrap();
        assert_eq!(fs::read(other.join("draft")).unwrap(), b"");

        lost.login(user, "found").finish().unwrap();
        // The journal has the write, unless the mount had already learnt of the revocation and saved it as a conflict.
        let replayed = fs::read_to_string(lost.mount().join("draft")).unwrap();
        lost.kfs(&["recover"]).arg(lost.home.join("recovered")).finish().unwrap();
        let recovered = fs::read_to_string(lost.home.join("recovered/draft")).unwrap_or_default();
        assert_eq!(replayed + &recovered, "unsent");
    });
}

#[test]
fn user_remove_needs_consent() {
    let (cluster, user) = (shared(), "confirming");
    cluster.user_add(user).unwrap();
    cluster.kfs(user, &["mkdir", "/a", "/b"]).finish().unwrap();
    let script = cluster.server_command(&["user", "remove", user]).refused(1).unwrap();
    assert!(script.contains("was not removed") && script.contains("--yes"), "{script}");
    for (answer, code) in [("\n", 1), ("y\n", 0)] {
        let mut terminal = Command::new("script");
        cluster.set_env(&mut terminal);
        terminal.args(["-qec", r#"kfs-server user remove confirming --data "$DATA""#, "/dev/null"]);
        let finished = command::run_with(terminal.env("DATA", cluster.data()), answer, COMMAND_BOUND).unwrap();
        assert!(finished.text().contains("has 2 files and directories with 0 bytes"), "{}", finished.text());
        assert_eq!(finished.code(), code);
    }
    cluster.kfs(user, &["ls", "/"]).refused(1).unwrap();
}

#[test]
fn a_login_and_its_folder_follow_the_cluster_to_a_new_address() {
    let (cluster, user) = (shared(), "moving");
    cluster.user_add(user).unwrap();
    let (laptop, old, new) = (Device::new(cluster), "127.0.0.1:1", cluster.broker.bootstrap_of_mounts());
    let folder = laptop.home.join("docs");
    let sync = |flags: &[&str]| laptop.kfs(&[&["sync", "--once"], flags].concat()).arg(&folder).finish().unwrap();
    laptop.login(user, "laptop").finish().unwrap();
    sync(&["--init", "/docs", "--brokers", &new]);

    // Both files now name an address of the same length at which nothing listens.
    let old = format!("{old:<0$}", new.len());
    let script = r#"truncate -s -16 docs/.kfs/pairing # A pairing without its hash is valid.
        LC_ALL=C sed -i "s/$1/$2/" docs/.kfs/pairing $(find . -name login.json)"#;
    harness::sh(laptop.home.path(), script, &[new.as_ref(), old.as_ref()]).unwrap();

    let dir = cluster.mountpoint().unwrap();
    let mount = Mount::start(
        laptop.program("kfs-mount", &[]).env("KFS_CONFIG", cluster.dir().join("config.toml")).arg(&dir),
        dir,
    )
    .unwrap();
    laptop.kfs(&["ls", "/docs", "--brokers", &new]).finish().unwrap();
    let wrong_user = laptop.kfs(&["login", "--moved", &cluster.source("typo"), "--prefix", cluster.prefix()]).finish();
    assert!(format!("{:#}", wrong_user.unwrap_err()).contains("no saved login of typo"));
    laptop.kfs(&["login", "--moved", &cluster.source(user), "--prefix", cluster.prefix()]).finish().unwrap();
    fs::write(folder.join("note"), "text").unwrap();
    sync(&[]);
    assert_eq!(fs::read(mount.join("docs/note")).unwrap(), b"text");
    mount.unmount().unwrap();
    laptop.kfs(&["logout"]).finish().unwrap();
    assert_eq!(harness::sh(laptop.home.path(), "find . -name credential", &[]).unwrap(), "");
}

#[test]
fn revoking_a_device_prints_commands_that_undo_its_actions() {
    let (cluster, user) = (shared(), "robbed");
    [user, "fence"].into_iter().for_each(|name| cluster.user_add_unprotected(name).unwrap());
    let (lost, desk) = (Device::new(cluster), Device::new(cluster));
    lost.login(user, "lost").finish().unwrap();
    desk.login(user, "desk").finish().unwrap();
    let run = |device: &Device, words: &str| device.kfs(&Vec::from_iter(words.split(' '))).finish().unwrap().text();
    for words in [
        "mkdir /taxes",
        "share /taxes fence",
        "snapshot create keep",
        "snapshot delete keep",
        "history retention 1h --yes",
        "logout",
    ] {
        run(&lost, words);
    }
    let shown = run(&desk, "devices revoke lost");
    let undo =
        Vec::from_iter(shown.lines().filter_map(|line| Some(line.strip_prefix("  undo")?.split_once(": kfs ")?.1)));
    assert_eq!(undo.len(), 4, "{shown}");
    undo.iter().for_each(|words| drop(run(&desk, words)));
    assert!(run(&desk, "snapshot list").contains("keep") && !run(&desk, "shares").contains("fence"));
    assert!(run(&desk, "history").contains("retention: 30 days"));
    let admin = cluster.server_command(&["user", "devices", user, "revoke", "lost"]).finish().unwrap().text();
    assert!(admin.lines().skip(1).eq(shown.lines().skip(1)), "{admin}");
}

#[test]
fn a_history_limit_that_erases_versions_needs_consent() {
    let cluster = shared();
    cluster.user_add_unprotected("typo").unwrap();
    cluster.kfs("typo", &["put", "-", "/draft"]).input(&"draft".repeat(1000)).finish().unwrap();
    cluster.kfs("typo", &["rm", "/draft"]).finish().unwrap();
    let history =
        |args: &[&str]| cluster.server_command(&[&["user", "history", "typo"], args].concat()).finish().unwrap();
    let before = history(&[]).text();

    let mut terminal = Command::new("script");
    cluster.set_env(&mut terminal);
    terminal.args(["-qec", r#"kfs-server user history typo --limit 50 --data "$DATA""#, "/dev/null"]);
    let declined = command::run_with(terminal.env("DATA", cluster.data()), "n\n", COMMAND_BOUND).unwrap();
    assert!(declined.code() == 1 && declined.text().contains("erases up to"), "{declined:?}");
    let script = cluster.server_command(&["user", "history", "typo", "--limit", "50"]).refused(1).unwrap();
    assert!(script.contains("--yes"), "{script}");
    assert_eq!(history(&[]).text(), before);
    assert_eq!(history(&["--limit", "50G"]).stderr, "");
    assert!(history(&["--limit", "50", "--yes"]).text().contains("(of 50)"));
}
