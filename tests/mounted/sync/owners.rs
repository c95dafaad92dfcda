//! Synced folders and mounts while a share changes its owner, loses it, and is deleted.

use super::*;

fn admin(words: &str) -> Invocation {
    shared().server_command(&Vec::from_iter(words.split(' ')))
}

fn with_recovery(words: &str) -> Invocation {
    admin(words).arg("--recovery").arg(shared().dir().join("recovery.key"))
}

#[test]
fn a_transfer_keeps_files_history_locks_and_paths() {
    let (old, new) = (User::add(shared(), "giver"), crate::sharing::shares::User::new("taker"));
    old.sh("mkdir -p a/team; echo first | tee a/team/{plan,log}");
    old.pair(&["a"]);
    old.output("share /s/team taker --rw");
    old.output("snapshot create before --share /s/team");
    let _syncer = old.keep_syncing("a");
    let team = new.mount.join("Shared/giver/team");
    let mut log = fs::File::options().append(true).open(team.join("log")).unwrap();
    log.lock().unwrap();

    admin("user quota taker --bytes 5").finish().unwrap();
    old.fails("share /s/team --transfer taker", "does not fit the new owner's quota");
    assert!(old.output("shares").starts_with("/Shared/giver/team  owner  key "));
    admin("user quota taker --bytes 1M").finish().unwrap();
    for _ in 0..2 {
        log.write_all(b"more\n").unwrap();
        old.output("share /s/team --transfer taker");
    }
    log.sync_all().unwrap();
    assert!(fs::File::open(team.join("log")).unwrap().try_lock().is_err());
    old.sh("echo second >a/team/plan");
    eventually("the upload", || fs::read(team.join("plan")).is_ok_and(|text| text == b"second\n"));
    eventually("the download", || old.sh("cat a/team/log") == "first\nmore\nmore\n");
    old.fails("unshare /s/team taker", "only taker");
    new.run(
        "cd Shared/giver/team; grep first .kfs-history/before/plan; kfs snapshot delete before --share .; kfs share . giver",
        &[],
    );
    assert!(old.output("shares").starts_with("/Shared/giver/team  read-only (owned by taker)  key "));
}

#[test]
fn the_givers_folder_holds_a_deletion_and_a_new_one_gets_a_symlink() {
    let [old, new] = ["sync-giver", "sync-taker"].map(|name| User::add(shared(), name));
    old.sh("mkdir -p a/top/team; echo kept | tee a/{mine,top/team/plan}");
    old.pair(&["a"]);
    old.output("share /s/top/team sync-taker --rw");
    old.sync(&["a"]);
    old.output("share /s/top/team --transfer sync-taker");
    old.sync(&["a"]);
    old.pair(&["b"]);
    old.sh("grep kept a/top/team/plan; test -L b/top/team; mv a/top away");
    old.kfs("sync a --once").run().unwrap();
    assert_eq!(old.status("a")["held_deletions"], 1);
    assert_eq!(new.output("get /Shared/sync-giver/team/plan -"), "kept\n");

    old.sh("mv away a/top");
    new.output("share /Shared/sync-giver/team --transfer sync-giver");
    old.sync(&["a", "b"]);
    assert_eq!(old.sh("test ! -L b/top/team; cat {a,b}/top/team/plan"), "kept\nkept\n");

    old.output("share /s/top/team --transfer sync-taker");
    old.sh("rm -r a/top");
    old.output("sync a --once --allow-deletes");
    old.sync(&["b"]);
    assert_eq!(old.output("ls /s") + &old.sh("ls b"), "mine\nmine\n");
    assert_eq!(new.output("get /Shared/sync-giver/team/plan -"), "kept\n");
}

#[test]
fn a_share_outlives_its_owner_until_the_administrator_deletes_it() {
    let [owner, member, heir] = ["founder", "colleague", "heir"].map(|name| User::add(shared(), name));
    owner.output("mkdir /team");
    let early = member.kfs("sync b --once --init /Shared/founder/team").refused(1).unwrap();
    assert!(early.contains("nobody has shared that"), "{early}");
    owner.output("share /team colleague --rw");
    member.output("sync b --once --init /Shared/founder/team");
    let syncer = member.keep_syncing("b");
    assert!(admin("user remove founder --yes").finish().unwrap().text().contains("/Shared/founder/team"));
    assert!(member.output("shares").contains("(owner removed)"));
    member.sh("echo work >b/file");
    eventually("the upload", || member.output("ls /Shared/founder/team") == "file\n");

    let namesake = User::add(shared(), "founder");
    namesake.output("mkdir /team");
    namesake.fails("share /team colleague", "--name");
    namesake.fails("ls /Shared/founder/team", "no such");
    assert!(admin("share list").finish().unwrap().text().contains("founder (removed)"));

    with_recovery("share transfer /Shared/founder/team heir").finish().unwrap();
    fs::remove_file(heir.home.join("cred")).unwrap();
    let reset =
        with_recovery("user passwd heir --yes --password-file -").arg("--credential").arg(heir.home.join("cred"));
    assert!(reset.input("another password\n").finish().unwrap().stderr.contains("  /Shared/founder/team ("));
    assert_eq!(heir.output("get /Shared/founder/team/file -"), "work\n");

    assert!(admin("share delete /Shared/founder/team").refused(1).unwrap().contains("--yes"));
    admin("share delete /Shared/founder/team --yes").finish().unwrap();
    eventually("the erasure", || admin("user quota heir").finish().unwrap().text().contains(" 0 bytes"));
    drop(syncer);
    namesake.fails("share /team colleague", "--name");
    member.kfs("sync b --once").run().unwrap();
    assert_eq!(member.sh("cat b/file"), "work\n");
}
