//! "Your files" include your shared folders, and a named `/Shared/` is a directory.

use crate::shared;
use crate::sharing::shares::User;

#[test]
fn shared_folders_follow_the_retention_of_the_home() {
    shared().user_add("keepmember").unwrap();
    let body = r#"days() { kfs history --json "$@" | jq '.retention_ms / 86400000'; }
        are() { test "$(days) $(days --share old) $(days --share new)" = "$1"; }
        mkdir old new; kfs share old keepmember; kfs history retention 365d; kfs share new keepmember; are '365 365 365'
        kfs history retention 60d --yes 2>&1 | grep 'stays longer in /Shared/keepowner/old'; are '60 365 365'
        kfs history retention 90d; are '90 365 365'
        fails 'also in /Shared/keepowner/old' script -qec 'kfs history retention 90d' /dev/null <<< n; are '90 365 365'
        script -qec 'kfs history retention 90d' /dev/null <<< y; are '90 90 90'
        kfs history retention 100d --share new
        kfs history retention 10d --yes --with-shares 2>&1 | grep 'their own applies in /Shared/keepowner/new'
        are '10 10 100'"#;
    User::new("keepowner").run(body, &[]);
}

#[test]
fn a_purge_covers_shared_folders_unless_a_script_may_not_expect_that() {
    shared().user_add("erasemember").unwrap();
    let body = r#"deleted() { kfs ls --deleted . | grep -c gone || true; kfs ls --deleted team | grep -c gone || true; }
        delete() { echo secret | tee gone team/gone; kfs versions gone; kfs versions team/gone; rm gone team/gone; }
        mkdir team; kfs share team erasemember; delete
        kfs history purge --yes 2>&1 | grep -- --with-shares; test "$(deleted | xargs)" = '0 1'
        script -qec 'kfs history purge' /dev/null <<< y | grep 'members of /Shared/eraseowner/team'
        test "$(deleted | xargs)" = '0 0'
        delete; kfs history purge --yes --with-shares --before now; test "$(deleted | xargs)" = '0 0'"#;
    User::unprotected("eraseowner", "rw").run(body, &[]);
}

#[test]
fn a_snapshot_from_inside_a_shared_folder_covers_all_your_files() {
    let [owner, member] = ["insideowner", "insidemember"].map(User::new);
    shared().user_add("insideguest").unwrap();
    let body = r#"mkdir team; kfs share team insideguest; echo old | tee mine team/plan; cd team
        kfs snapshot create daily; echo new | tee ../mine plan; test "$(kfs cat --at daily /mine plan | xargs)" = 'old old'
        kfs snapshot list | grep ' daily$'; id=$(kfs snapshot list --json | jq -r .id); test "$(kfs cat --at $id plan)" = old
        kfs snapshot create spare --at $id; test "$(kfs cat --at spare plan)" = old; kfs snapshot delete spare
        kfs snapshot create own --share .; fails 'snapshots of its own' kfs snapshot delete daily
        kfs share . insidemember"#;
    owner.run(body, &[]);
    let body = r#"soon 'test -d Shared/insideowner/team'; cd Shared/insideowner/team
        fails 'only the owner' kfs snapshot create mine; fails 'after you joined' kfs cat --at own plan"#;
    member.run(body, &[]);
}

#[test]
fn commands_walk_a_named_shared_directory() {
    let [owner, member] = ["walkowner", "walkmember"].map(User::new);
    owner.run("for name in a b; do mkdir $name; echo $name > $name/file; kfs share $name walkmember --rw; done", &[]);
    let body = r#"soon 'test -d Shared/walkowner/b'; cd $T; top=$OLDPWD
        test "$(login kfs find /Shared/ -type f | xargs)" = '/Shared/walkowner/a/file /Shared/walkowner/b/file'
        test "$(kfs find $top/Shared -maxdepth 1 | xargs)" = "$top/Shared $top/Shared/walkowner"
        login kfs du /Shared/walkowner | grep '2 files and 3 directories'; login kfs stat /Shared | grep directory
        login kfs get -rL /Shared/ .; diff -r Shared $top/Shared/
        login kfs cp -r /Shared/walkowner /copy; diff -r $top/copy Shared/walkowner
        fails 'not inside a share' login kfs find /Shared/ -delete; fails . login kfs rm -r /Shared/
        test "$(login kfs find / -type f | xargs)" = '/copy/a/file /copy/b/file'"#;
    member.run(body, &[]);
}

#[test]
fn status_and_df_name_a_full_share() {
    let [owner, member] = ["fullowner", "fullmember"].map(User::new);
    let body = r#"mkdir team; kfs share team fullmember --rw --limit 100K; test "$(kfs status | wc -l)" = 1
        head -c 100K /dev/urandom > team/data; kfs snapshot create s; kfs flush
        kfs df --json | jq -e '.shares[0] | .used_bytes == 102400 and .available_bytes == 0'"#;
    owner.run(body, &[]);
    let body = "soon 'test -d Shared/fullowner'; kfs status | grep 'share /Shared/fullowner/team, which fullowner owns, is full'";
    member.run(body, &[]);
    owner.run(body, &[]);
}

/// With the standard layout, the two homes are in different partitions.
#[test]
fn a_watch_and_the_retention_cover_a_share_that_was_received() {
    let [giver, taker] = ["relaygiver", "relaytaker"].map(User::new);
    giver.run("mkdir team; kfs share team relaytaker; kfs share team --transfer relaytaker", &[]);
    let body = r#"mkdir in; ln -s .kfs-shared/relaygiver/team in/team; kfs share --primary in/team
        kfs history retention 400d
        soon 'kfs history --json --share in/team | jq -e ".retention_ms == 400 * 86400000"'
        login timeout 120 sh -c "echo \$\$ > pid; exec kfs watch --closed --author /in" > $T/watch 2>&1 &
        soon 'grep -q watching $T/watch'; soon 'echo > in/team/probe; grep -q "close./in/team/probe" $T/watch'
        kill $(cat $T/pid)"#;
    taker.run(body, &[]);
    giver.run("echo one > team/late; kfs flush", &[]);
    let body = r#"cursor=$(grep -m1 probe $T/watch | cut -f1)
        login timeout 120 sh -c "echo \$\$ > pid; exec kfs watch --closed --author /in --since $cursor" > $T/resumed &
        soon 'grep -q "close./in/team/late.relaygiver" $T/resumed'; kill $(cat $T/pid); test -z "$(grep rescan $T/resumed)"
        kfs share in/team --transfer relaygiver
        login timeout 120 sh -c "echo \$\$ > pid; exec kfs watch /in --since $cursor" > $T/ended &
        soon 'grep -q "rescan./in/team" $T/ended'; kill $(cat $T/pid)"#;
    taker.run(body, &[]);
}
