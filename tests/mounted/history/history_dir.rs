//! `.kfs-history`, through shell tools.

use super::versions;
use crate::shared;
use crate::sharing::shares::{User, mount};
use harness::Scratch;
use harness::tree::{self, Depth};

#[test]
fn a_view_shows_the_past_read_only_until_it_is_purged() {
    let (user, scratch) = (User::unprotected("browser", "rw"), Scratch::new("source"));
    let source = scratch.join("tree");
    tree::make(&source, 20, 75).unwrap();
    let body = r#"
        cp -a "$1" tree; mkdir docs many; echo one > docs/report; setfattr -n user.a -v 1 docs/report
        head -c 1200K /dev/urandom > $T/sparse; truncate -s 9M $T/sparse; echo end >> $T/sparse; cp $T/sparse docs
        sqlite3 docs/db 'create table t(n); insert into t values (7)'; (cd many; touch $(seq 1100))
        kfs snapshot create friday
        cp -r docs/.kfs-history/now copy; diff -r docs copy
        echo two > docs/report; test "$(cat docs/.kfs-history/now/report)" = two
        id=$(kfs versions docs/report | tail -1 | cut -d' ' -f1)
        chmod -R u+w tree; rm -r tree docs; mkdir docs new; mv many renamed

        test "$(ls .kfs-history | grep -v '^2')" = friday
        fails 'No such' ls new/.kfs-history/friday
        test "$(ls renamed/.kfs-history/friday | sort -n)" = "$(seq 1100)"
        test -z "$(find . -name '.kfs*')"
        for name in v1 2999-01-01 @999999 .git; do fails 'No such' ls .kfs-history/$name; done

        cd docs; past=.kfs-history/friday
        cp -a $past/report $past/sparse .; cmp sparse $T/sparse; cmp $past/sparse sparse
        test "$(cat report) $(getfattr --only-values -n user.a report) $(sqlite3 $past/db 'select * from t')" = 'one 1 7'
        flock report flock -n $past/report true
        for change in touch rm 'chmod 0' 'truncate -s 0' 'mv report'; do fails Read-only $change $past/report; done
        fails Read-only mkdir $past/new

        cd .kfs-history/$id; test "$(cat report)" = two
        login kfs history purge --yes
        fails 'Stale|No such' cat report"#;
    user.run(body, &[&source]);
    tree::compare(&source, &user.mount.join(".kfs-history/friday/tree"), Depth::Everything).unwrap();
    user.run("kfs snapshot delete friday --yes; fails 'No such' ls .kfs-history/friday; rm -r docs", &[]);
}

#[test]
fn a_new_users_recent_states_are_listed_in_order_of_time() {
    let body = r#"
        for text in one two three; do echo $text > note; sync note; kfs versions note; sleep 1.1; done
        ls -l .kfs-history/*/
        test "$(cat .kfs-history/*_*/note | uniq | xargs)" = 'one two three'
        test "$(ls .kfs-history | wc -l)" -le 12"#;
    User::new("firstday").run(body, &[]);
}

#[test]
fn a_file_has_one_inode_number_in_all_snapshots_and_mounts_until_it_changes() {
    let user = User::new("pastnumbers");
    let body = r#"
        echo one | tee same > edited; kfs snapshot create a; echo two > edited; kfs snapshot create b
        numbers() { stat -c %i "$@" | sort -u | wc -l; }
        ls -l .kfs-history/a
        test "$(numbers {.,"$1"}/.kfs-history/{a,b}/same)" = 1
        test "$(numbers edited .kfs-history/{a,b}/edited)" = 3
        fails edited diff -r .kfs-history/{a,b}"#;
    user.run(body, &[shared().mount("pastnumbers").unwrap().path()]);
}

#[test]
fn a_member_reads_a_shares_past_until_removed() {
    let [owner, member] = ["pastowner", "pastmember"].map(User::new);
    let body = r#"
        mkdir team; echo private > team/plan; kfs snapshot create home
        echo one > team/plan; kfs share team pastmember; (cd team; kfs snapshot create s --share .; echo two > plan)
        cd "$1/Shared/pastowner/team"
        fails 'No such' ls .kfs-history/home
        test "$(ls -F ../.kfs-history/s) $(cat ../../.kfs-history/s/pastowner/team/plan)" = 'team@ one'
        for name in 2999-01-01 s/other home/team/; do fails 'No such' ls ../.kfs-history/$name; done
        fails Read-only mkdir ../.kfs-history/s/new
        cd .kfs-history/s; test "$(cat plan)" = one
        login kfs unshare /team pastmember
        fails 'denied|No such' cat plan"#;
    owner.run(body, &[member.mount.path()]);
}

#[test]
fn only_the_user_who_shared_a_folder_browses_the_time_before() {
    let [owner, member] = ["earlyowner", "earlymember"].map(User::new);
    let body = r#"mkdir -p old/sub team; echo private > old/sub/plan; touch team/other; kfs snapshot create early
        date -u +%FT%T.%NZ > $T/time; rm -r team; mv old team; echo public > team/sub/plan
        kfs share team earlymember; kfs snapshot create late; kfs share team --transfer earlymember"#;
    owner.run(body, &[]);
    let body = r#"id=$(kfs versions team/sub/plan | awk '/before sharing/ && $3 == 8 && !seen++ { print $1 }')
        for at in early $(cat $T/time) ${id:?}; do
            test "$(ls team/.kfs-history/$at)" = sub
            for dir in team/sub "$1"; do grep private "$dir/.kfs-history/$at/plan"; done
            fails 'No such' ls "$2/Shared/earlyowner/team/.kfs-history/$at"
        done
        test "$(ls team/.kfs-history | grep '^[a-z]' | xargs)" = 'early earlyowner@late'
        test "$(ls "$2/Shared/earlyowner/team/.kfs-history" | grep '^[a-z]')" = earlyowner@late"#;
    owner.run(body, &[mount("earlyowner", &owner.state, "/team/sub").path(), member.mount.path()]);
}

#[test]
fn a_mount_shows_no_past_from_outside_its_directory_or_its_time() {
    let user = User::new("pastsubdir");
    user.run("mkdir -p sub/in out; echo old > sub/in/f; touch out/secret; kfs snapshot create s; rm */secret sub/in/f; mv out sub", &[]);
    let (sub, pinned) = (mount("pastsubdir", &user.state, "/sub"), shared().mount_with("pastsubdir", "at=s").unwrap());
    let body = r#"cd "$1"
        test "$(cat .kfs-history/s/in/f in/.kfs-history/s/f | xargs)" = 'old old'
        fails 'No such' ls out/.kfs-history/s
        fails 'No such' ls "$2/.kfs-history""#;
    user.run(body, &[sub.path(), pinned.path()]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn local_users_see_only_the_past_of_their_own_directories() {
    shared().user_add("pastlocal").unwrap();
    let mount = shared().mount_with("pastlocal", "allow_other").unwrap();
    let body = r#"
        other() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
        umask 022; chmod 755 .; mkdir own given; echo text | tee exposed given/secret own/{note,closed,setuid}
        chown 65534 own; setfacl -m u:65534:- own/closed; setfacl -m u:65534:rx given; chmod 4755 own/setuid
        kfs snapshot create s
        chmod 600 exposed; rm given/secret; chown 65534 given
        test "$(other cat own/.kfs-history/s/note) $(stat -c %a own/.kfs-history/s/setuid)" = 'text 755'
        for file in .kfs-history/s/exposed given/.kfs-history/s/secret own/.kfs-history/s/closed; do
            cat $file; fails denied other cat $file
        done"#;
    versions::script(shared(), &mount, body, &[]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to see its callers' system calls")]
fn a_real_entry_of_that_name_wins() {
    let body = r#"
        echo real | tee file moved; kfs snapshot create s
        for create in mkdir touch mkfifo 'ln -T file' 'ln -sT file' 'mv -T moved' 'login kfs mkdir'; do
            test -f .kfs-history/s/file
            $create .kfs-history
            ls -A | grep -x .kfs-history; test ! -e .kfs-history/s
            rm -r .kfs-history
        done"#;
    User::new("pastreal").run(body, &[]);
}
