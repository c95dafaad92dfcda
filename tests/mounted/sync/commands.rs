//! History commands and mounts beside a sync.

use super::*;

const PRELUDE: &str = r#"
    says() { said=$("${@:2}" 2>&1); grep -q -- "$1" <<<"$said"; }
    fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }
    set -x; cd "$1/a"
"#;

impl User {
    /// Runs a script in the folder `a`, with that folder's login.
    fn in_folder(&self, script: &str) {
        let mut shell = shared().shell(&[PRELUDE, script].concat()).arg(self.home.path()).command;
        harness::command::run(&mut shell, harness::command::SCRIPT_BOUND).unwrap().done().unwrap();
    }
}

#[test]
fn history_commands_wait_for_sync_or_say_that_it_is_behind() {
    let user = User::add(shared(), "agree-wait");
    user.sh("mkdir -p a/d; echo one >a/file; touch a/d/{1..12}");
    user.pair(&["a"]);
    user.in_folder(
        "kfs snapshot create one; echo two >file; says '^+two' kfs diff file --at one
         says '^restored .* on the server$' kfs restore file --at one",
    );
    let _syncer = user.keep_syncing("a");
    user.in_folder(
        "head -c 3M /dev/urandom >large; kfs snapshot create two; kfs get large - --at two | cmp - large
         echo two >file; says '^+two' kfs diff file --at one
         echo three >file; kfs restore file --at one; grep one file
         mv large ..; kfs undelete large; cmp large ../large
         mv d ..; fails --undo-deletes kfs undelete -r d; fails --undo-deletes kfs restore d --at one
         rm file; kfs undelete file; grep one file",
    );
}

#[test]
fn a_snapshot_has_the_folders_changes_or_fails() {
    let user = User::add(shared(), "agree-snapshot");
    user.sh("mkdir a; echo old >a/file");
    user.pair(&["a"]);
    user.in_folder("echo new >file; kfs snapshot create stopped; kfs get file - --at stopped | cmp - file");
    user.sh("ln -s missing a/.kfsignore; echo newer >a/file");
    user.in_folder("fails 'no snapshot was created' kfs snapshot create stuck");
    let _syncer = user.start("sync a");
    eventually("the error", || user.status("a")["state"] == "incomplete");
    user.in_folder("fails 'no snapshot was created.*kfsignore' kfs snapshot create stuck");
    assert_eq!(user.output("snapshot list").lines().count(), 1);
}

#[test]
fn a_flush_fails_while_a_file_is_half_overwritten() {
    let user = User::add(shared(), "agree-half");
    user.sh("mkdir a; echo old >a/file");
    user.pair(&["a"]);
    let mut file = fs::File::create(user.home.join("a/file")).unwrap();
    file.write_all(b"half").unwrap();
    let awaited = "waiting for file: a program is overwriting it (";
    user.fails("flush a --timeout 3s", "timed out");
    let _syncer = user.start("sync a");
    eventually("the wait", || user.status("a")["pending"]["items"][0]["path"] == "file");
    user.fails("flush a --timeout 3s", &format!("timed out while {awaited}"));
    let writer = format!(", pid {})\n", std::process::id());
    for (path, start) in [("a", awaited), ("a/file", "file is waiting: a program is overwriting it (")] {
        let status = user.output(&format!("status {path}"));
        assert!(status.contains(start) && status.ends_with(&writer), "{status}");
    }
    assert_eq!(user.output("cat /s/file"), "old\n");
    file.write_all(b" and rest").unwrap();
    drop(file);
    user.output("flush a");
    assert_eq!(user.output("cat /s/file"), "half and rest");
    assert_eq!(user.output("status a/file"), "file is synced\n");
    assert_eq!(user.status("a/file")["path"]["state"], "synced");
}

#[test]
fn a_command_syncs_a_stopped_folder_only_for_unsent_changes_of_its_paths() {
    let user = User::add(shared(), "agree-stopped");
    user.sh("mkdir a; echo old | tee a/{file,same}");
    user.pair(&["a"]);
    user.sh("echo new >a/file");
    user.in_folder(r#"test "$(kfs cat same 2>&1)" = old; says 'not running' kfs cp file copy --dry-run"#);
    assert_eq!(user.output("cat /s/file"), "old\n");
    user.in_folder("rm same; says 'not running' kfs get same ..; grep old ../same");
    user.in_folder(r#"said=$(kfs cp file copy 2>&1); test -z "$said""#);
    assert_eq!(user.output("cat /s/copy"), "new\n");
}

#[test]
fn once_fails_like_a_flush_while_a_file_is_withheld() {
    let user = User::add(shared(), "agree-withheld");
    user.sh("mkdir a; echo key >a/.kfsignore; touch a/key");
    user.pair(&["a"]);
    assert_eq!(user.output("status a/key"), "key is ignored: an ignore rule excludes it (.kfsignore:1:key)\n");
    user.sh("rm a/.kfsignore");
    user.fails("sync a --once", "sync waits for your answer: key");
    user.fails("flush a", "sync waits for your answer: key");
    assert_eq!(user.status("a")["questions"][0]["question"], "publish");
    user.in_folder("kfs snapshot create without-key; kfs sync . --once --allow-uploads");
}

#[test]
fn a_folder_remembers_no_delete_until_it_passes_deletes_again() {
    let user = User::add(shared(), "agree-no-delete");
    user.sh("mkdir -p a/d; touch a/{1,d/2}");
    user.output("sync a --once --init /s --no-delete");
    user.sh("rm a/1; mv a/d .; ln -s ../d a/d");
    user.in_folder("kfs flush .; for path in 1 d/2; do says 'no-delete keeps it' kfs status $path; done; test ! -e 1");
    assert_eq!(user.output("ls /s"), "1\nd\n");
    user.in_folder("rm d; kfs sync . --once --pass-deletes; test -e d/2; rm 1; kfs flush .");
    assert_eq!(user.output("ls /s"), "d\n");
}

#[test]
fn a_restore_starts_no_hold_on_any_machine() {
    let user = User::add(shared(), "agree-prune");
    user.sh("mkdir a; touch a/kept");
    user.pair(&["a", "b"]);
    let _syncer = user.keep_syncing("a");
    user.in_folder(
        "kfs snapshot create clean; mkdir junk; touch junk/{1..12}; kfs snapshot create full; kfs sync ../b --once
         kfs restore . --at clean --delete; test ! -e junk; kfs sync ../b --once; test ! -e ../b/junk
         kfs restore . --at full; kfs sync ../b --once",
    );
    user.output("rm -r /s/junk");
    user.fails("sync b --once", "12 files is on hold");
}

#[test]
fn holds_are_answered_separately() {
    let user = User::add(shared(), "agree-holds");
    user.sh("mkdir -p a/{w,x,y,z}; touch a/{w,x,y,z}/{1..3}");
    user.pair(&["a"]);
    user.sh("rm -r a/*");
    user.fails("sync a --once --allow-deletes --hold w", "9 files is on hold");
    user.fails("sync a --once --undo-deletes --hold x", "6 files is on hold");
    let _syncer = user.start("sync a");
    eventually("the start", || user.status("a")["state"] == "incomplete");
    assert!(user.output("status a").contains("y: 3 files\n    z: 3 files"));
    user.fails("sync a --allow-deletes --hold x", "no deletion is held");
    user.output("sync a --allow-deletes --hold y");
    eventually("the deletion", || user.output("ls /s") == "x\nz\n");
    user.output("sync a --undo-deletes --hold z");
    eventually("the files", || user.tree("a").len() == 8 && user.status("a")["state"] == "synced");
}

#[test]
fn a_shared_folder_returns_with_its_files() {
    let [owner, member] = ["agree-owner", "agree-member"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/work/team/sub; echo text | tee a/{own,work/team/1,work/team/sub/2}");
    owner.pair(&["a"]);
    owner.output("share /s/work/team agree-member --rw");
    owner.in_folder(
        "is_back() { kfs sync . --once; cat work/team/{1,sub/2}; test ! -e old; }
         remove() { rm -r $1; kfs sync . --once --allow-deletes; }
         is_back; kfs snapshot create good
         remove work; test -d work/team; test ! -e work/team/1; kfs undelete -r work; is_back
         kfs unshare work/team agree-member
         mv work old; kfs sync . --once
         says 'gets a copy' kfs restore work --at good; kfs sync . --once; cat work/team/1; remove work
         kfs restore . --at good --delete; is_back
         remove work/team; fails 'undelete /s/work/team. first' kfs undelete work/team/1
         kfs undelete work/team; is_back
         remove work; test ! -e work; kfs undelete work; is_back
         remove work/team; kfs undelete -r work/team; is_back
         remove work; kfs restore . --at good; is_back
         kfs share work/team agree-member --rw
         mv work old; kfs sync . --once; kfs restore . --at good --delete; is_back",
    );
    assert_eq!(member.output("ls /Shared/agree-owner/team"), "1\nsub\n");
}

#[test]
fn an_overwrite_on_a_mount_arrives_after_its_close() {
    let user = User::add(shared(), "agree-close");
    user.sh("mkdir a; echo old | tee a/{cut,recreated,log}");
    user.pair(&["a"]);
    let mount = shared().mount("agree-close").unwrap();
    let reader = fs::File::open(mount.join("s/cut")).unwrap();
    fs::remove_file(mount.join("s/recreated")).unwrap();
    let mut log = fs::File::options().append(true).open(mount.join("s/log")).unwrap();
    let mut files = ["s/cut", "s/recreated"].map(|name| fs::File::create(mount.join(name)).unwrap());
    for file in files.iter_mut().chain([&mut log]) {
        file.write_all(b"half").and_then(|()| file.sync_all()).unwrap();
    }
    let _syncer = user.start("sync a");
    eventually("the append", || user.sh("cat a/log") == "old\nhalf" && user.status("a")["pending"]["count"] == 2);
    assert_eq!(user.sh("cat a/{cut,recreated}"), "old\nold\n");
    files.into_iter().for_each(|mut file| file.write_all(b" and rest\n").unwrap());
    // Without the close, sync would wait for a minute.
    user.in_folder("kfs flush . --timeout 40s");
    assert_eq!(user.sh("cat a/{cut,recreated}"), "half and rest\nhalf and rest\n");
    drop((reader, log));
    mount.unmount().unwrap();
}

#[test]
fn a_purge_names_the_copies_of_editors() {
    let user = User::unprotected(shared(), "agree-purge");
    user.sh("mkdir a; echo secret | tee a/{key,.key.swp,key~}");
    user.pair(&["a"]);
    user.in_folder(
        r#"rm key .key.swp; kfs sync . --once
           says 'purge /s/.key.swp' kfs history purge key --yes
           kfs history purge .key.swp --yes
           fails /s/key~ kfs history purge key --yes; [[ $said != *swp* ]]"#,
    );
}

#[test]
fn flushes_and_a_sync_can_start_together() {
    let user = User::add(shared(), "sync-together");
    user.sh("mkdir a");
    user.pair(&["a"]);
    user.sh("echo new >a/file");
    let (flushes, mut syncer) = ([user.start("flush a"), user.start("flush a")], user.start("sync a"));
    for mut flush in flushes {
        assert_eq!(flush.wait(BOUND).unwrap().code(), Some(0));
    }
    assert_eq!(user.output("cat /s/file"), "new\n");
    eventually("the sync's start", || user.status("a")["state"] == "synced");
    assert!(syncer.ended().is_none());
}

#[test]
fn a_busy_log_delays_no_flush_or_snapshot() {
    let user = User::add(shared(), "agree-busy");
    user.sh("mkdir a; echo start >a/log");
    user.pair(&["a"]);
    let _syncer = user.keep_syncing("a");
    let mut log = fs::File::options().append(true).open(user.home.join("a/log")).unwrap();
    let script = "echo flushed >>log; kfs flush . --timeout 60s; kfs cat --at now log | grep -c flushed
        echo kept >>log; kfs snapshot create busy; kfs cat --at busy log | grep -c kept";
    std::thread::scope(|scope| {
        let commands = scope.spawn(|| user.in_folder(script));
        while !commands.is_finished() {
            log.write_all(b"appended\n").unwrap();
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
    });
}

#[test]
fn a_flush_does_not_wait_for_a_remote_file_that_keeps_growing() {
    let user = User::add(shared(), "agree-growing");
    user.sh("mkdir a; head -c 2M /dev/urandom >a/log");
    user.pair(&["a"]);
    let (mount, _syncer) = (shared().mount("agree-growing").unwrap(), user.keep_syncing("a"));
    let mut log = fs::File::options().append(true).open(mount.join("s/log")).unwrap();
    let script = "until grep -q appended log; do sleep 0.1; done; touch own; kfs flush . --timeout 60s";
    std::thread::scope(|scope| {
        let flush = scope.spawn(|| user.in_folder(script));
        while !flush.is_finished() {
            log.write_all(b"appended\n").and_then(|()| log.sync_all()).unwrap();
        }
    });
    assert_eq!(user.output("ls /s"), "log\nown\n");
}
