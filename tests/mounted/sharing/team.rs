//! Several members, their authorship, the limit of a share, and the beginning and end of a membership.

use crate::executable;
use crate::sharing::shares::User;
use harness::broker::Broker;
use harness::{Cluster, Scratch, sh};

#[test]
fn one_command_adds_all_members_or_none_and_a_listing_names_the_authors() {
    let [owner, first, second] = ["teamlead", "teamfirst", "teamsecond"].map(User::new);
    let body = r#"mkdir team; echo one >team/plan; install -m600 /dev/null team/key
        fails 'no user nobody' kfs share team teamfirst nobody
        fails 'key of one user' kfs share team teamfirst teamsecond --fingerprint 1234
        fails 'such as /team/key.*add --yes' kfs share team teamfirst teamsecond --rw
        test -z "$(kfs shares)"
        kfs share team teamfirst teamsecond --rw --yes >$T/out
        test "$(grep -c '^shared .* (read-write' $T/out)" = 2"#;
    owner.run(body, &[]);
    first.run("soon 'cd Shared/teamlead/team'; echo idea >note; echo two >>plan; kfs flush .", &[]);
    let body = r#"soon 'cd Shared/teamlead/team'; echo three >>plan; chmod 640 note; kfs flush .
        login kfs ls -l --author /Shared/teamlead/team >$T/out
        grep '^teamfirst .* note$' $T/out; grep '^teamsecond .* plan$' $T/out
        login kfs ls --author --json /Shared/teamlead/team/note | grep -F '"user":"teamfirst"'"#;
    second.run(body, &[]);
    owner.run("login kfs ls -R --author / | grep '^teamsecond .* plan$'", &[]);
}

#[test]
fn a_key_that_cannot_be_pinned_stops_a_first_share_before_it_moves_anything() {
    let [owner, _member] = ["pinowner", "pinmember"].map(User::new);
    let body = r#"mkdir team other; echo one >team/plan; kfs share other pinmember
        pin=$(grep -rlF "$(kfs shares | awk '$1 == "pinmember" {print $3}')" $T); rm $pin; mkdir -p $pin/blocked
        fails . kfs share team pinmember --fingerprint "$(kfs shares | awk '$1 == "pinmember" {print $3}')"
        test "$(kfs shares --json | wc -l)" = 1"#;
    owner.run(body, &[]);
}

#[test]
fn a_new_member_undoes_later_deletions_and_finds_no_earlier_ones() {
    let [owner, early, late] = ["joinowner", "joinedearly", "joinedlate"].map(User::new);
    let body = r#"mkdir team; kfs share team joinedearly; echo salaries >team/pay; echo one >team/plan
        kfs snapshot create layoffs; rm team/pay; kfs share team joinedlate --rw; rm team/plan; kfs flush ."#;
    owner.run(body, &[]);
    early.run("login kfs ls --deleted /Shared/joinowner/team | grep pay", &[]);
    let body = r#"team=/Shared/joinowner/team; login kfs ls --deleted $team >$T/out
        grep plan $T/out; test "$(grep -c pay $T/out)" = 0
        fails . login kfs undelete $team/pay; fails . login kfs cat --at layoffs $team/pay
        login kfs undelete $team/plan; test "$(login kfs cat $team/plan)" = one"#;
    late.run(body, &[]);
}

#[test]
fn a_limit_stops_commands_and_mounts_in_the_share_but_not_its_owner() {
    let [owner, member] = ["limitowner", "limitmember"].map(User::new);
    let body = r#"mkdir team; fails 'not shared' kfs share team --limit 1M; fails unit kfs share team --limit 15
        kfs share team limitmember --rw --limit 1M | grep 'limited to 1.00 MiB'
        kfs shares | grep 'limit 1.00 MiB'; kfs shares --json | grep -F '"limit_bytes":1048576'
        kfs df | grep 'team  limit 1.00 MiB'; test "$(df -k --output=size team | tail -1)" -eq 1024"#;
    owner.run(body, &[]);
    let body = r#"team=Shared/limitowner/team; soon "test -d $team"; head -c 700K /dev/urandom >$T/video
        login kfs put video /$team/one
        fails 'under its limit, which limitowner can raise' login kfs put video /$team/two
        fails 'quota exceeded' cp $T/video $team/two; kfs flush .
        test "$(df -k --output=size $team | tail -1)" -eq 1024; test "$(cat $team/* | wc -c)" -le 1048576
        rm $team/*; cp $T/video $team/three; kfs flush ."#;
    member.run(body, &[]);
    let body = r#"head -c 1200K /dev/urandom >private; kfs flush .
        kfs share team --limit none; cp private team; kfs flush ."#;
    owner.run(body, &[]);
}

#[test]
fn after_a_restore_members_wait_until_the_owner_confirms_them() {
    let prelude = r#"cd "$1"; dir=$(dirname "$KFS_CONFIG")
        as() { KFS_USER=$1 KFS_PASSWORD_FILE=$dir/$1.password kfs "${@:2}"; }
        fails() { if said=$("${@:2}" 2>&1); then return 1; fi; grep -qE -- "$1" <<<"$said"; }
        set -x"#;
    let scratch = Scratch::new("restore");
    let run = |cluster: &Cluster, body: &str| {
        cluster.shell(&format!("{prelude}\n{body}")).arg(scratch.path()).finish().unwrap();
    };
    let old = Cluster::start_with_own_broker(&executable()).unwrap();
    ["ann", "bob", "eve"].iter().for_each(|user| old.user_add(user).unwrap());
    run(
        &old,
        "for name in team wiki; do as ann mkdir /$name; as ann share /$name bob eve; done; cp -p $dir/*.password .",
    );
    old.server_command(&["backup"]).arg(scratch.join("backup")).finish().unwrap();
    drop(old);

    let mut new = Cluster::bare(&executable(), Broker::shared).unwrap();
    sh(scratch.path(), r#"cp -p ./*.password "$1""#, &[new.dir()]).unwrap();
    let restored = new.server_command(&["restore"]).arg(scratch.join("backup")).finish().unwrap();
    assert!(restored.stderr.contains("kfs share --confirm"), "{restored:?}");
    new.start_server().unwrap();
    let mount = new.mount("bob").unwrap();
    let body = r#"echo later | as ann put - /team/plan
        fails 'suspended.*restored.*ask ann to run' as bob cat /Shared/ann/team/plan
        fails 'suspended.*ask ann' as bob sync copy --init /Shared/ann/team --once
        test "$(as ann shares | grep -c '(suspended)')" = 4; as ann doctor 2>&1 | grep 'share --confirm'"#;
    run(&new, body);
    assert!(std::fs::read(mount.join("Shared/ann/team/plan")).is_err());
    let body = r#"as ann unshare /team eve; as ann share /wiki eve
        as eve ls /Shared/ann/wiki; fails suspended as bob ls /Shared/ann/wiki
        test "$(as ann share --confirm /wiki)" = 'bob has read-only access to /Shared/ann/wiki again'
        test "$(as ann share --confirm)" = 'bob has read-only access to /Shared/ann/team again'
        test -z "$(as ann share --confirm)"; fails . as eve cat /Shared/ann/team/plan"#;
    run(&new, body);
    assert_eq!(std::fs::read_to_string(mount.join("Shared/ann/team/plan")).unwrap(), "later\n");
    mount.unmount().unwrap();

    new.stop_server().unwrap();
    new.start_server().unwrap();
    run(&new, "as bob cat /Shared/ann/team/plan");
}
