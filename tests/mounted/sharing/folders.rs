//! The mount option `share_dirs`.

use crate::shared;
use crate::sharing::shares::{User, mount_with};
use harness::{Cluster, Mount, sh};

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

fn mount_again(name: &str, user: &User, path: &str) -> Mount {
    mount_with(name, &user.state, path, "share_dirs")
}

/// A mount without the option.
fn mount(name: &str, state: &harness::Scratch, path: &str) -> Mount {
    mount_with(name, state, path, harness::setup::SHARE_LINKS)
}

#[test]
fn tools_see_an_ordinary_directory_and_meet_its_files_once() {
    let user = owner("dirtools");
    let body = r#"test "$(stat -c %F work/team) $(stat -c %h work)" = 'directory 1'
        test "$(cd Shared/dirtools/team/sub; pwd -P)" = "$PWD/work/team/sub"; test work/team/.. -ef work
        test "$(tar c . | tar t | grep plan)" = ./work/team/sub/plan; test "$(du -a | grep -c plan)" = 1
        rsync -a work $T; grep one $T/work/team/sub/plan
        cp -r work/team trial; echo two > trial/sub/plan; rm -rf trial/; grep one work/team/sub/plan
        cd "$1"; test "$(find Shared work -name plan)" = work/team/sub/plan
        cd "$2"; stat -f team; test "$(find . -type f)" = ./team/sub/plan
        test -L "$3/work/team"; test ! -L "$3/Shared/dirtools/team""#;
    let [whole, part] = ["", "/work"].map(|path| mount_again("dirtools", &user, path));
    user.run(body, &[whole.path(), part.path(), mount("dirtools", &user.state, "").path()]);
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
        rm -r near/sub; mv -T full near; test -d near/x; test -z "$(ls Shared/dirmover/team/)""#;
    owner("dirmover").run(body, &[]);
}

#[test]
fn a_removed_directory_can_return_while_a_program_still_holds_it() {
    let body = r#"ln -s .kfs-shared/dirremover/team work/second; exec 3< work/team; rm -r work
        test -z "$(login kfs ls /Shared/dirremover/team)"; kfs shares | grep dirremover2
        touch Shared/dirremover/team/late; test "$(find . -name late)" = ./Shared/dirremover/team/late
        ln -s .kfs-shared/dirremover/team back; test ! -L back; test "$(find . -name late)" = ./back/late"#;
    owner("dirremover").run(body, &[]);
}

#[test]
fn only_the_oldest_link_to_an_own_share_is_a_directory() {
    let (user, other) = (owner("dirlinker"), User::new("dirstranger"));
    other.run("mkdir theirs; kfs share theirs dirlinker --rw", &[]);
    let body = r#"mkdir private; touch private/secret; kfs share private dirstranger; login kfs rm /private
        ln -s .kfs-shared/dirlinker/team team; mv work/team work/renamed; ln -s .kfs-shared/dirlinker/none none
        ln -s .kfs-shared/dirstranger/theirs theirs; ln -s .kfs-shared/dirlinker/private work/renamed/bait
        for top in . "$1" "$2/.kfs-history/now"; do
            for link in team none theirs work/renamed/bait; do test -L "$top/$link"; done
            test ! -L "$top/work/renamed"; test ! -e "$top/work/renamed/bait/secret"
        done
        grep one team/sub/plan; rm -r team; grep one work/renamed/sub/plan"#;
    let [live, past] = [(); 2].map(|()| mount_again("dirlinker", &user, ""));
    user.run(body, &[live.path(), past.path()]);
}

#[test]
fn a_link_beyond_the_first_search_is_found_too() {
    let user = owner("dirdeep");
    let body = r#"deep=$(seq -s / 12); mkdir -p $deep; mv work/team $deep
        cd "$1"; test "$(find Shared 1 -name plan)" = $deep/team/sub/plan; ln -s .kfs-shared/dirdeep/team short
        cd "$2"; test -L short; grep one short/sub/plan; rm -r short
        test ! -L $deep/team; grep one $deep/team/sub/plan"#;
    let [first, second] = [(); 2].map(|()| mount_again("dirdeep", &user, ""));
    user.run(body, &[first.path(), second.path()]);
}

#[test]
fn a_copy_stays_a_symlink_however_far_the_original_is() {
    let user = owner("dircopier");
    let body = r#"deep=$(seq -s / 12); mkdir -p $deep
        copies_stay() { cd "$1"; tar c -C $deep real | tar x; mv real untarred; cp -a $deep/real team; sync .
            cd "$2"; test -L team; test -L untarred; rm -r team untarred; test ! -L $deep/real; grep one $deep/real/sub/plan; }
        cd "$1"; test "$(stat -c %a work/team)" = 777; mv work/team $deep/real; copies_stay "$1" "$2"
        # The link of an earlier release.
        cd "$1"; ln -sfn .kfs-shared/dircopier/team $deep/real; copies_stay "$1" "$3"
        cd "$1"; cp -al $deep/real twin; test -L "$4/twin"; fails 'hard link' kfs share --primary twin; rm twin
        kfs share --primary $deep/real; cp -a $deep/real chosen; kfs share --primary chosen
        fails 'not a link' kfs share --primary work; fails 'not a link' kfs share --primary chosen/sub
        fails 'path of its link' kfs share --primary /Shared/dircopier/team
        cd "$5"; test -L $deep/real; test ! -L chosen"#;
    let [a, b, c, d] = [(); 4].map(|()| mount_again("dircopier", &user, ""));
    user.run(body, &[mount("dircopier", &user.state, "").path(), a.path(), b.path(), c.path(), d.path()]);
}

#[test]
fn the_past_of_a_parent_includes_the_share() {
    let body = r#"kfs snapshot create daily; grep one .kfs-history/now/work/team/sub/plan
        echo two > work/team/sub/plan; grep two .kfs-history/now/work/team/sub/plan; diff -r work/.kfs-history/now work
        kfs snapshot create daily --share work/team; rm -r work/team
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
    let mount = cluster.mount_with("alice", "share_dirs,offline_reads,noatime").unwrap();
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
fn one_undelete_brings_back_a_removed_directory_still_shared() {
    let body = r#"kfs snapshot create before
        for removed in work/team work; do
            rm -r $removed; kfs undelete $removed
            test ! -L work/team; grep one work/team/sub/plan; login kfs ls /Shared/dirundelete/team/sub | grep plan
        done
        mv work/team moved; fails 'share has moved' kfs restore work --at before; test -z "$(ls work)""#;
    owner("dirundelete").run(body, &[]);
}

#[test]
fn a_restore_finds_each_share_that_was_undeleted_and_moved() {
    let body = r#"mkdir work/other; touch work/other/note; kfs share work/other dirfinder2; kfs snapshot create before
        for name in team other; do login kfs rm /work/$name; kfs undelete work/$name; mv work/$name work/$name.moved; done
        kfs restore work --at before; test "$(ls work | xargs)" = 'other team'
        grep one work/team/sub/plan; test -e work/other/note"#;
    owner("dirfinder").run(body, &[]);
}

#[test]
fn the_primary_link_outranks_an_older_link_in_the_past() {
    let user = owner("dirranker");
    let body = r#"cd "$1"; ln -s .kfs-shared/dirranker/team older; touch -h -d 2020-01-01 older; sync .
        cd "$2"; test ! -L work/team
        cd .kfs-history/now; test -L older; test ! -L work/team; grep one work/team/sub/plan"#;
    user.run(body, &[mount("dirranker", &user.state, "").path(), mount_again("dirranker", &user, "").path()]);
}
