//! Shares inside synced folders, and read-only shares.

use super::*;

#[test]
fn a_directory_keeps_syncing_after_it_is_shared() {
    let [owner, member] = ["sync-owner", "sync-member"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/team; echo old | tee a/{outside,team/edited,team/deleted,team/kept}");
    owner.pair(&["a", "b"]);
    owner.output("sync top --once --init /s/team");
    let _syncers = ["a", "top"].map(|folder| owner.keep_syncing(folder));
    owner.sh("echo new >b/team/edited; rm b/team/deleted; mv b/outside b/team/");
    owner.output("share /s/team sync-member --rw");
    owner.sync(&["b"]);
    eventually("the changes", || owner.tree("a") == owner.tree("b") && owner.tree("top") == owner.tree("b/team"));
    assert_eq!(member.output("ls /Shared/sync-owner/team"), "edited\nkept\noutside\n");

    owner.sh("mv a/team a/renamed");
    eventually("the rename", || owner.output("ls /s") == "renamed\n");
    member.kfs("put - /Shared/sync-owner/team/reply").input("reply").finish().unwrap();
    eventually("the member's file", || owner.home.join("a/renamed/reply").exists());
    owner.sh("touch a/other");
    eventually("the upload", || owner.status("a")["files"] == 5);
    owner.sh("mv a/renamed gone");
    eventually("the hold", || owner.status("a")["held_deletions"] == 4);
    owner.output("sync a --allow-deletes");
    eventually("the empty folder", || owner.home.join("a/renamed").exists());
    assert_eq!(owner.output("ls /s") + &member.output("ls /Shared/sync-owner/team"), "other\nrenamed\n");
    owner.output("flush a");
}

#[test]
fn a_new_pairing_enters_only_the_users_own_folders() {
    let [owner, member] = ["sync-aliased", "sync-rooted"].map(|name| User::add(shared(), name));
    let link = "ln -s .kfs-shared/sync-aliased/team a/alias";
    owner.sh("mkdir -p a/team; touch a/team/file");
    owner.pair(&["a"]);
    owner.output("share /s/team sync-rooted --rw");
    owner.sh(link);
    owner.sync(&["a"]);
    owner.pair(&["b"]);
    owner.sh("test -L a/alias; test -L b/alias; test -f b/team/file; rm b/alias");
    owner.output("flush b");
    assert_eq!(owner.output("ls /s") + &owner.output("ls /s/team"), "team\nfile\n");

    member.sh(&format!("mkdir a; {link}"));
    for folder in ["a", "b"] {
        member.output(&format!("sync {folder} --once --init /"));
        assert_eq!(member.sh(&format!("ls {folder}; test -L {folder}/alias")), "alias\n");
    }
}

#[test]
fn a_link_is_followed_where_the_folder_has_a_directory() {
    let [owner, member] = ["sync-lender", "sync-linker"].map(|name| User::add(shared(), name));
    owner.sh("mkdir a; touch a/file");
    owner.pair(&["a"]);
    owner.output("share /s sync-linker --rw");
    member.sh("mkdir -p a/team s; ln -s .kfs-shared/sync-lender/s s/team");
    member.output("put -r s /");
    member.pair(&["a"]);
    member.output("mv /s/team /s/crew");
    member.sh("touch a/team/new");
    member.sync(&["a"]);
    assert_eq!(member.sh("ls a a/crew") + &owner.output("ls /s"), "a:\ncrew\n\na/crew:\nfile\nnew\nfile\nnew\n");

    member.sh("rm a/.kfs/state");
    member.sync(&["a"]);
    assert_eq!(member.sh("ls a a/crew"), "a:\ncrew\n\na/crew:\nfile\nnew\n");
}

#[test]
fn a_full_share_keeps_moved_files_until_its_limit_grows() {
    let [owner, _] = ["sync-capped", "sync-capped-peer"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/team; head -c 900K /dev/urandom >a/video");
    owner.pair(&["a"]);
    owner.output("share /s/team sync-capped-peer");
    owner.output("share /s/team --limit 500K");
    let _syncer = owner.keep_syncing("a");
    owner.sh("mv a/video a/team/; echo private >a/note");
    eventually("the error", || owner.status("a")["errors"].to_string().contains("share limit"));
    owner.fails("flush a", "team/video");
    assert_eq!(owner.output("ls /s") + &owner.sh("ls a/team"), "note\nteam\nvideo\nvideo\n");
    owner.output("share /s/team --limit 5M");
    eventually("the move", || owner.output("ls /s") + &owner.output("ls /s/team") == "note\nteam\nvideo\n");
}

#[test]
fn a_folder_paired_below_a_new_share_continues_only_with_the_same_directory() {
    let [owner, _] = ["sync-below", "sync-below-peer"].map(|name| User::unprotected(shared(), name));
    owner.sh("mkdir a private; echo old | tee a/{edited,deleted,kept} private/diary");
    for (folder, remote) in [("a", "deep/docs"), ("b", "deep/docs"), ("private", "replaced")] {
        owner.output(&format!("sync {folder} --once --init /s/{remote}"));
    }
    let _syncer = owner.keep_syncing("a");
    owner.sh("echo new >b/edited; rm b/deleted");
    for command in ["rm -r /s/replaced", "mkdir /s/replaced", "share /s sync-below-peer", "history purge --yes"] {
        owner.output(command);
    }
    owner.sync(&["b"]);
    eventually("the changes", || owner.tree("a") == owner.tree("b"));
    assert_eq!(owner.sh("ls a; cat a/edited"), "edited\nkept\nnew\n");
    owner.fails("sync private --once", "pair them again");
}

#[test]
fn a_read_only_share_keeps_updating_after_local_changes() {
    let [owner, reader] = ["sync-author", "sync-reader"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/d; echo old | tee a/{file,d/plan}");
    owner.pair(&["a"]);
    owner.output("share /s sync-reader");
    reader.output("sync b --once --init /Shared/sync-author/s");
    reader.sh("rm b/file; mv b/d b/mine");
    owner.sh("echo new >a/d/plan");
    owner.sync(&["a"]);
    reader.fails("sync b --once", "the share is read-only");
    assert_eq!(reader.sh("cat b/{file,d/plan,mine/plan}"), "old\nnew\nold\n");
    reader.output("sync b --once --revert");
    assert_eq!(reader.tree("b"), owner.tree("a"));
}

#[test]
fn deleting_a_share_is_held_even_if_its_directory_stays() {
    let [owner, _] = ["sync-holder", "sync-guest"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/team; touch a/{other,team/1,team/2}");
    owner.pair(&["a"]);
    owner.output("share /s/team sync-guest");
    owner.output("put a/other /s/team/new");
    owner.sh("rm -r a/team");
    owner.fails("sync a --once", "2 files is on hold");
}

#[test]
fn losing_a_linked_share_deletes_nothing_and_stops_no_other_path() {
    let [owner, member] = ["sync-host", "sync-leaver"].map(|name| User::add(shared(), name));
    owner.sh("mkdir a; echo kept >a/file; touch a/old");
    owner.pair(&["a"]);
    owner.output("share /s sync-leaver --rw");
    let mount = shared().mount("sync-leaver").unwrap();
    sh(mount.path(), "mkdir s; ln -s .kfs-shared/sync-host/s s/team; sync s", &[]).unwrap();
    member.sh("mkdir -p {a,b}/team");
    member.pair(&["a", "b"]);
    mount.unmount().unwrap();

    member.sh("rm cred; touch a/own");
    crate::sharing::members::reset_password("sync-leaver")
        .arg("--credential")
        .arg(member.home.join("cred"))
        .finish()
        .unwrap();
    owner.output("rm /s/old");
    member.fails("sync a --once", "password reset");
    assert_eq!(member.output("ls /s"), "own\nteam\n");
    let key = member.output("shares --fingerprint");
    owner.output(&format!("share /s sync-leaver --rw --fingerprint {}", key.trim()));
    let _syncer = member.keep_syncing("a");
    eventually("the deletion", || !member.home.join("a/team/old").exists());

    member.output("leave /s/team");
    eventually("the error", || member.status("a")["errors"].to_string().contains("not a member"));
    member.fails("sync b --once", "not a member");
    assert_eq!(member.sh("cat {a,b}/team/file; echo new >a/team/new"), "kept\nkept\n");
    owner.output("share /s sync-leaver --rw");
    eventually("the upload", || owner.output("ls /s") == "file\nnew\n");

    // A member's deletion removes only the link, as it does in a mount.
    member.sync(&["b"]);
    member.sh("rm -r b/team");
    member.output("sync b --once --allow-deletes");
    assert_eq!(member.output("ls /s") + &owner.output("ls /s"), "own\nfile\nnew\n");
}
