//! The last release's clients work with today's servers, and its cluster can be upgraded while it runs.

use crate::synced::SyncedFolders;
use crate::{EXECUTABLE, USER, artifact, cluster_of};
use harness::cluster::READY_BOUND;
use harness::programs::Programs;
use harness::tree::{self, Random};
use harness::writers::Writer;
use harness::{Cluster, Process, Scratch, run, sh};
use kfs_machine::MACHINE_VERSION;
use std::fs;
use std::time::Duration;

/// The last release. `.ci/release` names it too.
const RELEASE: &str = "cc90f8f8";
const RELEASED_MACHINE_VERSION: u32 = 8;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

fn released() -> Programs {
    Programs::at(artifact(&format!("released/{RELEASE}/bin")))
}

fn current() -> Programs {
    Programs::install(EXECUTABLE).unwrap()
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn released_clients_use_a_transferred_share() {
    let mut cluster = cluster_of(current());
    cluster.user_add("bob").unwrap();
    let (share, file) = (format!("/Shared/{USER}/team"), format!("/Shared/{USER}/team/file"));
    for args in [&["mkdir", "/team"][..], &["share", "/team", "bob"], &["share", "/team", "--transfer", "bob"]] {
        cluster.kfs(USER, args).finish().unwrap();
    }
    cluster.kfs("bob", &["rekey", &share]).finish().unwrap();
    cluster.use_programs(released());
    cluster.kfs("bob", &["put", "-", &file]).input("text").finish().unwrap();
    for programs in [released(), current()] {
        cluster.use_programs(programs);
        assert_eq!(cluster.kfs(USER, &["get", "/team/file", "-"]).finish().unwrap().text(), "text");
    }
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn released_clients_work_with_the_current_server() {
    let mut cluster = cluster_of(current());
    let native = cluster.mount(USER).unwrap();
    cluster.use_programs(released());
    // The tree is larger than this journal, so the mount must release what the server has stored.
    let mount = cluster.mount_with(USER, "journal=8M").unwrap();
    let local = Scratch::new("tree");
    tree::make(&local.join("tree"), 100, 1).unwrap();
    fs::write(local.join("tree/large"), Random::new(1).bytes(20 << 20)).unwrap();
    let script = r#"
        seq 1000000 >tree/compressible
        cp -a tree "$1/tree"
        diff -r --no-dereference tree "$2/tree"
        mv "$2/tree" "$2/moved"
        diff -r --no-dereference tree "$1/moved"
        flock "$1/lock" sh -c '! flock -n "$0" true' "$2/lock"
        flock -w 30 "$2/lock" true
    "#;
    sh(local.path(), script, &[mount.path(), native.path()]).unwrap();
    // Random reads beyond the cache ask for parts of chunks.
    let script = r#"for page in 3000 900 4100; do cmp -i $((page * 4096)) -n 4096 tree/large "$1/moved/large"; done"#;
    sh(local.path(), script, &[cluster.mount_with(USER, "cache=8M").unwrap().path()]).unwrap();
    assert!(cluster.mount_status(&native).unwrap()["client"].is_object());

    cluster.user_add("bob").unwrap();
    cluster.server_command(&["user", "quota", "bob", "--bytes", "1G"]).finish().unwrap();
    assert!(cluster.server_command(&["user", "list"]).finish().unwrap().text().contains("bob"));
    assert_eq!(cluster.active_server().unwrap(), Some(0));
    cluster.kfs("bob", &["put"]).arg(local.join("tree/large")).arg("/large").finish().unwrap();
    cluster.kfs("bob", &["mv", "/large", "/renamed"]).finish().unwrap();
    assert_eq!(cluster.kfs("bob", &["ls", "/"]).finish().unwrap().text(), "renamed\n");
    cluster.kfs("bob", &["get", "/renamed"]).arg(local.join("copy")).finish().unwrap();
    sh(local.path(), "cmp tree/large copy", &[]).unwrap();
    mount.unmount().unwrap();
    // For the final check of the data directory.
    cluster.use_programs(current());
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn a_killed_mounts_journal_is_replayed_once_by_the_other_version() {
    let mut cluster = cluster_of(current());
    for (name, writer, reader) in [("upgrade", released(), current()), ("downgrade", current(), released())] {
        cluster.use_programs(writer);
        let mount = cluster.mount(USER).unwrap();
        fs::create_dir(mount.join(name)).unwrap();
        sh(&mount.join(name), "echo one >>log; sync log; ls", &[]).unwrap();
        cluster.server().signal(libc::SIGSTOP);
        sh(&mount.join(name), "echo two >>log; echo unsent >file", &[]).unwrap();
        mount.kill().unwrap();
        cluster.server().signal(libc::SIGCONT);

        cluster.use_programs(reader);
        let mount = cluster.mount(USER).unwrap();
        assert_eq!(sh(&mount.join(name), "cat log file", &[]).unwrap(), "one\ntwo\nunsent\n", "{name}");
        mount.unmount().unwrap();
    }
    cluster.use_programs(current());
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn servers_upgrade_one_by_one_under_load() {
    let mut cluster = cluster_of(released());
    cluster.add_server().unwrap();
    let mount = cluster.mount_with(USER, "timeout=60").unwrap();
    let append = || sh(mount.path(), "for i in $(seq 100); do echo $i >>log; sync log; done", &[]).unwrap();
    append();
    let mut folders = SyncedFolders::start(&mut cluster, &mount, [released(), released()]);
    // This keeps writing through every restart, and fails on any error.
    let old_writer = Writer::start(mount.join("old"), WRITE_INTERVAL).unwrap();

    // While one server is the released one, the other can be upgraded and downgraded.
    for (server, programs) in [(0, current()), (0, released()), (1, current())] {
        restart(&mut cluster, server, programs);
        append();
        wait_for_agreement(&cluster, RELEASED_MACHINE_VERSION);
        folders.wait_for_progress();
    }
    restart(&mut cluster, 0, current());
    append();
    wait_for_agreement(&cluster, MACHINE_VERSION);
    // Only now can clients be upgraded. They work beside the released ones.
    folders.add(&mut cluster, current());
    let upgraded = cluster.mount(USER).unwrap();
    let writers = [("old", old_writer), ("new", Writer::start(upgraded.join("new"), WRITE_INTERVAL).unwrap())];
    let fresh = cluster.mount(USER).unwrap();
    // All load ends first, or it would add files as fast as they are verified.
    let ledgers = writers.map(|(dir, mut writer)| {
        writer.wait_for_steps(20, READY_BOUND).unwrap();
        (dir, writer.finish().unwrap())
    });
    folders.verify(&fresh);
    for (dir, ledger) in ledgers {
        ledger.verify(&fresh.join(dir)).unwrap();
        ledger.verify(&mount.join(dir)).unwrap();
    }
    let log = fs::read_to_string(fresh.join("log")).unwrap();
    assert_eq!(log, (1..=100).map(|line| format!("{line}\n")).collect::<String>().repeat(5));

    cluster.stop_server().unwrap();
    cluster.use_programs(released());
    assert!(cluster.start_server().is_err(), "the released server opened an upgraded data directory");
    cluster.use_programs(current());
    cluster.start_server().unwrap();
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn a_team_upgrades_with_a_share_a_git_project_and_backups() {
    let mut cluster = cluster_of(released());
    cluster.add_server().unwrap();
    cluster.user_add("bob").unwrap();
    let mount = cluster.mount_with(USER, "timeout=60").unwrap();
    let home = Scratch::new("team");
    let step = |cluster: &Cluster, script: &str| {
        let prelude = r#"
            set -x; cd "$1"; export GIT_{AUTHOR,COMMITTER}_NAME=a GIT_{AUTHOR,COMMITTER}_EMAIL=a@example.org
            commit() { echo $1 >>projects/app/code; git -C projects/app add .; git -C projects/app commit -m $1; }
            as_bob() { kfs "$@" --user bob --password-file "${KFS_CONFIG%/*}/bob.password"; }"#;
        let shell = cluster.shell(&format!("{prelude}\n{script}")).arg(home.path()).env("MOUNT", mount.path());
        let shell = shell.env("KFS_USER", USER).env("KFS_PASSWORD_FILE", cluster.password_file(USER));
        shell.env("DATA", cluster.data()).finish().unwrap();
    };
    let sync = |cluster: &Cluster, log: &str| {
        let mut command = cluster.kfs(USER, &["sync"]).arg(home.join("projects")).command;
        Process::start("kfs sync", &mut command, &home.join(log)).unwrap()
    };
    let before = r#"
        mkdir "$MOUNT/team"; echo old >"$MOUNT/team/plan"; kfs share "$MOUNT/team" bob --rw
        git init projects/app; echo .env >projects/app/.gitignore; echo secret >projects/app/.env; commit one
        kfs sync projects --init /projects --gitignore --once
        kfs-server backup backups --keep 3 --yes --data "$DATA""#;
    step(&cluster, before);
    let mut old_sync = sync(&cluster, "old.log");
    let mut writer = Writer::start(mount.join("busy"), WRITE_INTERVAL).unwrap();

    for server in [1, 0] {
        restart(&mut cluster, server, current());
    }
    wait_for_agreement(&cluster, MACHINE_VERSION);
    step(&cluster, r#"commit two; exec 3>>"$MOUNT/open"; kfs-mount --replace "$MOUNT" 3>&-; echo kept >&3"#);
    assert!(old_sync.stop(READY_BOUND).unwrap().success());
    let _new_sync = sync(&cluster, "new.log");
    writer.wait_for_steps(20, READY_BOUND).unwrap();
    writer.finish().unwrap().verify(&mount.join("busy")).unwrap();

    let after = r#"
        commit three; kfs flush projects; kfs flush "$MOUNT"; grep kept "$MOUNT/open"
        kfs sync laptop --init /projects --once
        git -C laptop/app fsck; test "$(git -C laptop/app log --format=%s | xargs)" = 'three two one'
        test ! -e laptop/app/.env
        echo new | as_bob put - /Shared/alice/team/plan; grep new "$MOUNT/team/plan"
        kfs restore "$MOUNT/team/plan"; test "$(as_bob cat /Shared/alice/team/plan)" = old
        kfs-server backup backups --keep 3 --yes --data "$DATA"
        test "$(ls backups | wc -l)" = 2
        for backup in backups/*; do kfs-server restore "$backup" --check; done"#;
    step(&cluster, after);
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn a_postponed_upgrade_can_be_undone() {
    let mut cluster = cluster_of(released());
    cluster.stop_server().unwrap();
    cluster.use_programs(current());
    let mut command =
        cluster.server_command(&["run", "--machine-version", &RELEASED_MACHINE_VERSION.to_string()]).command;
    let mut server = Process::start("kfs-server", &mut command, &cluster.dir().join("postponed.log")).unwrap();
    let content = Random::new(2).bytes(1 << 20);
    cluster.use_programs(released());
    let mount = cluster.mount_with(USER, "timeout=60").unwrap();
    fs::write(mount.join("file"), &content).unwrap();
    mount.unmount().unwrap();
    assert_current_clients_are_refused(&mut cluster);
    assert!(server.stop(READY_BOUND).unwrap().success());

    cluster.start_server().unwrap();
    assert!(fs::read(cluster.mount(USER).unwrap().join("file")).unwrap() == content);
}

#[test]
#[ignore = "needs the artifacts of .ci/release"]
fn current_clients_ask_for_an_upgrade_of_the_released_server() {
    assert_current_clients_are_refused(&mut cluster_of(released()));
}

/// Leaves the released programs selected.
fn assert_current_clients_are_refused(cluster: &mut Cluster) {
    cluster.use_programs(current());
    let folder = Scratch::new("folder");
    let errors = [
        cluster.kfs(USER, &["ls", "/"]).refused(1).unwrap(),
        cluster.kfs(USER, &["sync", "--init", "/synced"]).arg(folder.join("synced")).refused(1).unwrap(),
        format!("{:#}", cluster.mount(USER).err().expect("the mount is refused")),
    ];
    for error in errors {
        assert!(error.contains("upgrade the servers first"), "{error}");
    }
    cluster.use_programs(released());
}

fn restart(cluster: &mut Cluster, server: usize, programs: Programs) {
    assert!(cluster.server_at(server).stop(READY_BOUND).unwrap().success());
    cluster.use_programs(programs);
    cluster.start_server_at(server).unwrap();
}

/// Waits until the standby's state hashes equal the active server's, at this state machine version.
fn wait_for_agreement(cluster: &Cluster, version: u32) {
    let agree = || {
        let status = cluster.status().unwrap();
        let is_same = status["servers"].as_array()?.iter().any(|server| server["state"] == "same");
        (is_same && status["version"] == version).then_some(())
    };
    run::wait_for(&format!("equal states at version {version}"), READY_BOUND, agree).unwrap();
}
