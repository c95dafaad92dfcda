//! A shared folder in its owner's mounts.

use crate::shared;
use crate::sharing::shares::{User, mount, mount_with};
use harness::{Cluster, sh};

/// A user who has shared `work/team` with `NAME2`.
fn owner(name: &'static str) -> User {
    with_share(name, User::new(name))
}

fn with_share(name: &str, user: User) -> User {
    shared().user_add(&format!("{name}2")).unwrap();
    let share = r#"mkdir -p work/team/sub; echo one > work/team/sub/plan; kfs share work/team "$1"2 --rw"#;
    user.run(share, &[name.as_ref()]);
    user
}

#[test]
fn tools_see_an_ordinary_directory_and_meet_its_files_once() {
    let user = owner("dirtools");
    let body = r#"test "$(stat -c %F work/team) $(stat -c %h work) $(stat -c %h work/team)" = 'directory 1 3'
        test "$(cd Shared/dirtools/team/sub; pwd -P)" = "$PWD/work/team/sub"; test work/team/.. -ef work
        test "$(tar c . | tar t | grep plan)" = ./work/team/sub/plan; test "$(du -a | grep -c plan)" = 1
        rsync -a work $T; grep one $T/work/team/sub/plan; fails 'not allowed for directory' ln work/team twin
        cp -r work/team trial; echo two > trial/sub/plan; rm -rf trial/; grep one work/team/sub/plan
        git init -q work; git -C work add .; test "$(git -C work ls-files)" = team/sub/plan; rm -rf work/.git
        chmod 751 work/team; touch -d @1000 work/team
        cd "$1"; test "$(find Shared/ work -name plan)" = work/team/sub/plan
        cd "$2"; cp -a . $T/copy; test "$(stat -c '%a %Y' $T/copy/team)" = '751 1000'; grep one $T/copy/team/sub/plan
        stat -f team; test "$(find . -type f)" = ./team/sub/plan"#;
    let [whole, part] = ["", "/work"].map(|path| mount_with("dirtools", &user.state, path, "share_dirs,hide_shares"));
    user.run(body, &[whole.path(), part.path()]);
}

#[test]
fn a_long_listing_opens_no_share_and_other_calls_still_work() {
    let user = owner("dirlister");
    let body = r#"mkdir work/other work/third; chmod 750 work/other; touch work/third/file
        for name in other third; do kfs share work/$name dirlister2; done
        ls -lR work > /dev/null; ls -l --full-time work > $T/expected; kfs flush .
        cd "$1"; ls work; ls -l --full-time work | diff - $T/expected
        kfs status --json . | grep -F '"shares":[]'
        python3 -c 'if True:
            import os
            calls = dict(team=os.statvfs, third=os.listdir, other=lambda name: os.chmod(name, 0o700, follow_symlinks=False))
            for name, call in calls.items():
                os.listdir("work"); os.stat("work/" + name); call("work/" + name)'
        test "$(stat -c %a work/other)" = 700"#;
    user.run(body, &[mount("dirlister", &user.state, "").path()]);
}

#[test]
fn renames_keep_the_share_and_never_replace_files() {
    let body = r#"is_at() { test "$(readlink Shared/dirmover/team)" = ../../$1; test ! -L $1; grep one $1/sub/plan; }
        mkdir -p empty full/x; mv work/team moved; is_at moved
        fails 'not empty' rmdir moved; fails 'not empty' mv -T empty moved; fails 'not empty' mv -T moved full
        mv -T moved empty; is_at empty
        login kfs mv /empty /work/far; is_at work/far
        login kfs mv /work /job; is_at job/far
        login kfs mv /job/far /near; test ! -L near; is_at near
        mkdir second; kfs share second dirmover2; fails busy mv near second/; is_at near
        rm -r near/sub; fails busy mv -T full near; fails busy mv -T second near; test -d full/x
        login kfs unshare /near dirmover2; mv -T full near; test -d near/x; test -z "$(ls Shared/dirmover/team/)""#;
    owner("dirmover").run(body, &[]);
}

#[test]
fn a_removal_empties_a_folder_with_members_and_fails() {
    let body = r#"fails busy rm -rf work; test "$(find work | xargs)" = 'work work/team'
        mkdir -p work/team; echo two > work/team/built; login kfs ls /Shared/dirbuilder/team | grep built
        rm work/team/built; kfs flush ."#;
    owner("dirbuilder").run(body, &[]);
}

#[test]
fn a_removed_folder_can_return_while_a_program_still_holds_it() {
    let body = r#"kfs unshare work/team dirremover2; exec 3< work/team; rm -r work
        test -z "$(login kfs ls /Shared/dirremover/team)"; touch Shared/dirremover/team/late
        ln -s .kfs-shared/dirremover/team back; test -L back; login kfs share --primary /back
        soon 'test ! -L back'; test "$(find . -name late)" = ./back/late"#;
    owner("dirremover").run(body, &[]);
}

#[test]
fn a_running_mount_follows_what_another_machine_shares_and_deletes() {
    let user = User::unprotected("dirfollower", "rw");
    shared().user_add("dirfollower2").unwrap();
    let body = r#"mkdir -p work/team; echo one > work/team/plan; cd "$1"; grep one team/plan
        login kfs share /work/team dirfollower2; test "$(find . -type f)" = ./team/plan
        rm team/plan; fails busy rmdir team
        login kfs unshare /work/team dirfollower2; login kfs unshare --delete /work/team --yes
        test -z "$(ls -A)"; mkdir team; rmdir team"#;
    user.run("mkdir work", &[]);
    user.run(body, &[mount("dirfollower", &user.state, "/work").path()]);
}

#[test]
fn every_other_link_to_a_share_is_a_symlink() {
    let (user, other) = (owner("dirlinker"), User::new("dirstranger"));
    other.run("mkdir theirs; kfs share theirs dirlinker --rw", &[]);
    let body = r#"mkdir private; touch private/secret; kfs share private dirstranger
        ln -s .kfs-shared/dirlinker/team team; touch -h -d 2020-01-01 team; mv work/team work/renamed
        ln -s .kfs-shared/dirlinker/none none; ln -s .kfs-shared/dirstranger/theirs theirs
        ln -s .kfs-shared/dirlinker/private work/renamed/bait
        for top in . "$1" "$1/.kfs-history/now"; do
            for link in team none theirs work/renamed/bait; do test -L "$top/$link"; done
            test ! -L "$top/work/renamed"; test ! -e "$top/work/renamed/bait/secret"
        done
        grep one team/sub/plan; rm -r team; grep one work/renamed/sub/plan"#;
    user.run(body, &[mount("dirlinker", &user.state, "").path()]);
}

#[test]
fn another_link_becomes_the_folder_in_running_mounts() {
    let body = r#"ln -s .kfs-shared/dirchooser/team chosen; ln chosen twin; ls -lR
        fails 'hard link' kfs share --primary twin; rm twin; kfs share --primary chosen
        soon 'test -L work/team && test ! -L chosen'; grep one work/team/sub/plan
        fails 'not a link' kfs share --primary work; fails 'not a link' kfs share --primary chosen/sub
        fails 'path of its link' kfs share --primary /Shared/dirchooser/team"#;
    owner("dirchooser").run(body, &[]);
}

#[test]
fn a_mount_of_the_past_includes_the_share() {
    let user = owner("dirpinned");
    let body = r#"kfs snapshot create daily; echo two > work/team/sub/plan; kfs versions work/team/sub/plan
        date -u +%FT%T.%NZ"#;
    let time = format!("at={}", user.run(body, &[]).lines().last().unwrap());
    let by_time = mount_with("dirpinned", &user.state, "/work", &time);
    let by_name = mount_with("dirpinned", &user.state, "", "at=daily");
    let body = r#"echo three > work/team/sub/plan; mv work/team moved; kfs flush .
        cd "$1"; test "$(find . -type f)" = ./team/sub/plan; grep two team/sub/plan
        cd "$2"; test "$(ls -A)" = work; cp -r work $T/old; grep one $T/old/team/sub/plan
        fails Read-only touch work/team/new"#;
    user.run(body, &[by_time.path(), by_name.path()]);
}

#[test]
fn the_past_of_a_parent_includes_the_share() {
    let body = r#"kfs snapshot create daily; grep one .kfs-history/now/work/team/sub/plan
        echo two > work/team/sub/plan; grep two .kfs-history/now/work/team/sub/plan; diff -r work/.kfs-history/now work
        kfs snapshot create daily --share work/team; rm -r work/team/sub; mv work/team moved
        cd work/.kfs-history/daily; test "$(find . -type f)" = ./team/sub/plan; grep one team/sub/plan
        fails Read-only touch team/new"#;
    owner("dirpast").run(body, &[]);
}

#[test]
fn commands_take_local_paths_in_the_directory() {
    let body = r#"top=$PWD; cd work/team/sub; kfs snapshot create s; echo two > plan
        kfs snapshot list --share /Shared/dircommands/team | grep -w s; kfs flush .; kfs status .
        kfs versions ../sub/plan | grep current; kfs diff plan --at s | grep -x +two
        kfs restore . --at s; grep one plan; rm plan; test "$(kfs ls --deleted)" = plan
        kfs undelete "$PWD/plan"; grep one plan; kfs ls --at now ../.. | grep team
        cd ..; kfs snapshot delete s; kfs share "$top/Shared/dircommands/team" dircommands2
        kfs unshare . dircommands2; rm -r sub; cd ..; kfs unshare --delete team; test -z "$(ls)"; mkdir team; rmdir team"#;
    with_share("dircommands", User::unprotected("dircommands", "rw")).run(body, &[]);
}

#[test]
fn the_directory_stays_readable_offline() {
    let mut cluster = Cluster::start(&crate::executable()).unwrap();
    for user in ["alice", "bob"] {
        cluster.user_add(user).unwrap();
    }
    cluster.kfs("alice", &["mkdir", "/team"]).finish().unwrap();
    cluster.kfs("alice", &["put", "-", "/team/plan"]).input("cached").finish().unwrap();
    cluster.kfs("alice", &["share", "/team", "bob"]).finish().unwrap();
    let mount = cluster.mount_with("alice", "offline_reads,noatime").unwrap();
    let read = || sh(mount.path(), "ls -lR; cat team/plan Shared/alice/team/plan; cd team; /bin/pwd", &[]).unwrap();
    let online = read();
    cluster.kill_server();
    let is_offline = || {
        sh(mount.path(), "ls -l . team; df .", &[]).unwrap();
        (cluster.mount_status(&mount).unwrap()["serving_stale"] == true).then_some(())
    };
    harness::run::wait_for("the outage", 2 * harness::cluster::READY_BOUND, is_offline).unwrap();
    assert_eq!(read(), online);
    cluster.start_server().unwrap();
}

#[test]
fn one_undelete_brings_back_a_removed_folder() {
    let body = r#"kfs unshare work/team dirundelete2
        for removed in work/team work; do
            rm -r $removed; kfs undelete $removed
            test ! -L work/team; grep one work/team/sub/plan; login kfs ls /Shared/dirundelete/team/sub | grep plan
        done"#;
    owner("dirundelete").run(body, &[]);
}

#[test]
fn a_restore_finds_each_share_that_was_undeleted_and_moved() {
    let body = r#"mkdir work/other; touch work/other/note; kfs share work/other dirfinder2; kfs snapshot create before
        for name in team other; do
            kfs unshare work/$name dirfinder2; rm -r work/$name; kfs undelete work/$name; mv work/$name work/$name.moved
        done
        kfs restore work --at before --delete; test "$(ls work | xargs)" = 'other team'
        grep one work/team/sub/plan; test -e work/other/note"#;
    owner("dirfinder").run(body, &[]);
}
