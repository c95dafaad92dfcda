//! Nodes keep their identity through moves, deletions and times in which they are not synced.

use super::*;

/// The folder `a` has `mine/file`, and a share with `team/1` and `team/2`. Also returns the share's path.
fn with_share(name: &str) -> (User, User, String) {
    let [owner, member] = [name, &format!("{name}-member")].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/{mine,team}; echo old | tee a/{mine/file,team/1,team/2}");
    owner.pair(&["a"]);
    owner.output(&format!("share /s/team {name}-member --rw"));
    owner.sync(&["a"]);
    (owner, member, format!("/Shared/{name}/team"))
}

#[test]
fn a_selection_follows_renames_on_both_sides() {
    let (owner, member, share) = with_share("sync-follow");
    owner.output("sync b --once --init /s --only mine --only team");
    owner.sh("mkdir b/done; mv b/mine b/done/; touch b/team/3");
    owner.output("mv /s/team /s/crew");
    owner.sync(&["b"]);
    assert_eq!(owner.status("b")["only"], serde_json::json!(["crew", "done/mine"]));
    assert_eq!(owner.output("ls /s/done/mine") + &member.output(&format!("ls {share}")), "file\n1\n2\n3\n");
}

#[test]
fn a_share_stays_one_through_a_swap_and_the_loss_of_its_link() {
    let (owner, member, share) = with_share("sync-relink");
    owner.sh("cd a; mv team t; mv mine team; mkdir mine; mv t mine/inner");
    owner.sync(&["a"]);
    assert_eq!(owner.output("ls /s/team") + &member.output(&format!("ls {share}")), "file\n1\n2\n");
    owner.output("unshare /s/mine/inner sync-relink-member");
    owner.output("rm -r /s/mine");
    owner.sh("touch a/mine/inner/3");
    owner.sync(&["a"]);
    owner.output(&format!("share {share} sync-relink-member"));
    assert_eq!(member.output(&format!("ls {share}")), "3\n");
    // The new link is the share's folder.
    owner.fails("rm -r /s/mine", "with members");
}

#[test]
fn a_directory_that_takes_the_name_of_a_share_is_published_only_on_request() {
    let (owner, member, share) = with_share("sync-replaced");
    owner.sh("mv a/team old; cp -a old a/team; touch a/team/diary");
    owner.sync_with_question("a");
    owner.sync_with_question("a");
    assert_eq!(owner.status("a")["skipped"]["items"][0]["path"], "team");
    assert_eq!(member.output(&format!("ls {share}")), "1\n2\n");
    owner.output("sync a --once --allow-uploads");
    assert_eq!(member.output(&format!("ls {share}")), "1\n2\ndiary\n");
}

#[test]
fn rejoining_and_reverting_a_refused_move_change_nothing_remote() {
    let (former, heir, share) = with_share("sync-rejoin");
    former.output(&format!("share {share} --transfer sync-rejoin-member"));
    former.output(&format!("leave {share}"));
    former.fails("sync a --once", "not a member");
    heir.output(&format!("rm {share}/1"));
    heir.output(&format!("share {share} sync-rejoin"));
    former.sh("mv a/mine a/team/");
    former.fails("sync a --once", "the server keeps the old name");
    assert_eq!(former.sh("ls a/team"), "2\nmine\n");
    former.output("sync a --once --revert");
    assert_eq!(former.sh("ls a/team; cat a/mine/file"), "2\nold\n");
}

#[test]
fn rejoining_without_the_link_brings_no_deleted_file_back() {
    let (former, heir, share) = with_share("sync-unlinked");
    former.output(&format!("share {share} --transfer sync-unlinked-member"));
    for command in [format!("leave {share}"), "rm /s/team".to_owned()] {
        former.output(&command);
        former.fails("sync a --once", "not a member");
    }
    heir.output(&format!("rm {share}/1"));
    heir.output(&format!("share {share} sync-unlinked --rw"));
    former.sync(&["a"]);
    assert_eq!(former.sh("ls a/team") + &heir.output(&format!("ls {share}")), "2\n2\n");
}

#[test]
fn a_rule_from_elsewhere_is_reported_and_deletes_nothing() {
    let user = User::add(shared(), "sync-stopped");
    user.sh("mkdir -p a/d; echo old | tee a/d/{edited,freed}");
    user.pair(&["a", "b"]);
    user.sh("echo d >b/.kfsignore; rm b/d/freed; echo new >b/d/edited");
    user.sync(&["b", "a", "a"]);
    assert_eq!(user.status("a")["skipped"]["items"][0]["path"], "d");
    assert_eq!(user.status("b")["ignored"]["items"][0]["path"], "d");
    user.sh(": >b/.kfsignore");
    user.sync(&["b"]);
    assert_eq!(user.sh("cat b/d/*") + &user.output("get /s/d/edited -"), "new\nold\nnew\n");
}

#[test]
fn an_undelete_does_not_conflict_with_an_edit() {
    let user = User::add(shared(), "sync-undeleted");
    user.sh("mkdir a; echo old >a/file");
    user.pair(&["a"]);
    user.sh("echo new >a/file");
    for command in ["rm /s/file", "undelete /s/file", "sync a --once"] {
        user.output(command);
    }
    assert_eq!(user.sh("cat a/*"), "new\n");
}

#[test]
fn one_run_uploads_into_the_room_that_its_deletions_make() {
    let user = User::add(shared(), "sync-room");
    shared().server_command(&["user", "quota", "sync-room", "--bytes", "1M"]).finish().unwrap();
    user.sh("mkdir a; head -c 700K /dev/urandom >a/old");
    user.pair(&["a"]);
    user.sh("head -c 800K /dev/urandom >a/new; sleep 0.1");
    user.fails("sync a --once", "quota exceeded");
    user.sh("rm a/old");
    user.sync(&["a"]);
    assert_eq!(user.output("ls /s"), "new\n");
}

#[test]
fn unsynced_targets_neither_delete_nor_publish() {
    let user = User::add(shared(), "sync-target");
    user.sh("mkdir -p a/{work,private}; echo '*.bak' >a/.kfsignore; touch a/{work/file,private/secret}");
    user.output("sync a --once --init /s --only work");
    for script in ["mv a/work/file a/work/file.bak", "echo saved >new; mv new a/work/file.bak"] {
        user.sh(script);
        user.sync_with_question("a");
    }
    user.output("mv /s/work /s/private");
    user.sync_with_question("a");
    assert_eq!(user.output("ls /s/private"), "file\n");
}

#[test]
fn a_remote_move_into_the_selection_uploads_no_unselected_file() {
    let user = User::add(shared(), "sync-inward");
    user.sh("mkdir -p a/{x/chosen,y}; touch a/x/{chosen/file,private}");
    for command in ["sync a --once --init /s --only x/chosen --only y", "mv /s/x /s/y/x"] {
        user.output(command);
    }
    user.sync_with_question("a");
    assert_eq!(user.status("a")["questions"][0]["kind"], "unselected");
    assert_eq!(user.output("ls /s/y/x"), "chosen\n");
    assert_eq!(user.status("a")["skipped"]["items"][0]["path"], "y/x/private");
}

#[test]
fn a_folder_follows_the_rename_of_its_remote_parent() {
    let user = User::add(shared(), "sync-parent");
    user.output("sync a --once --init /old/docs");
    user.output("mv /old /new");
    user.sh("touch a/file");
    user.sync(&["a"]);
    assert_eq!(user.output("ls /new/docs"), "file\n");
    assert_eq!(user.status("a")["remote"], "/new/docs");
}

#[test]
fn a_folder_follows_the_rename_of_a_directory_above_its_share() {
    let (owner, member, share) = with_share("sync-above");
    owner.output("sync b --once --init /s/team");
    owner.output("mv /s /new");
    owner.sh("touch b/3");
    owner.sync(&["b"]);
    assert_eq!(member.output(&format!("ls {share}")), "1\n2\n3\n");
}

#[test]
fn pairing_a_folder_with_another_directory_needs_consent() {
    let (owner, _member, _) = with_share("sync-repair");
    owner.sh("mkdir b; touch b/private");
    owner.output("sync b --once --init /docs");
    for other in ["/s/team", "/s/team/new", "/new"] {
        owner.fails(&format!("sync b --once --init {other}"), "add --yes");
    }
    assert!(owner.output("sync b --dry-run --init /s/team").contains("private"));
    assert_eq!(owner.output("ls /s/team"), "1\n2\n");
    assert_eq!(owner.status("b")["remote"], "/docs");

    // Another spelling, a new name and a private replacement publish nothing.
    for words in ["sync b --once --init docs/", "mv /docs /papers", "sync b --once --init /papers", "rm -r /papers"] {
        owner.output(words);
    }
    owner.output("sync b --once --init /papers");
    assert_eq!(owner.output("ls /papers"), "private\n");

    owner.output("rm -r /papers");
    owner.output("mv /s/team /papers");
    owner.fails("sync b --once --init /papers", "add --yes");
    owner.output("sync b --once --init /papers --yes");
    assert_eq!(owner.output("ls /papers"), "1\n2\nprivate\n");
}

#[test]
fn questions_are_answered_by_path() {
    let user = User::add(shared(), "sync-answers");
    user.sh("mkdir -p a/done; echo '*.key' >a/.kfsignore; echo '*' >a/done/.kfsignore; touch a/{other,1.key,2.key}; seq 9 >a/file");
    user.pair(&["a"]);
    user.sh("cp a/file a/done; rm a/{file,.kfsignore}");
    user.fails("sync a --once --allow-uploads --hold 1.key", "on hold");
    let _syncer = user.start("sync a");
    eventually("the start", || user.status("a")["state"] == "incomplete");
    user.output("sync a --allow-deletes --hold file");
    eventually("the deletion", || user.output("ls /s") == "1.key\ndone\nother\n");
}
