//! Authors, snapshots and versions from before sharing, as the users of a share see them.

use crate::shared;
use crate::sharing::shares::User;

#[test]
fn versions_deleted_names_and_watch_name_their_authors() {
    let [owner, member] = ["whoowner", "whomember"].map(User::new);
    // Protection must not prevent the purge that ends the copy.
    shared().server_command(&["user", "history", "whoowner", "--protect", "7d"]).finish().unwrap();
    let share = r#"mkdir team; echo copied > team/plan; kfs share team whomember --rw
        echo one >> team/plan; echo x > team/budget; echo x > team/draft"#;
    owner.run(share, &[]);
    let body = r#"team=Shared/whoowner/team
        login timeout 60 sh -c "echo \$\$ > pid; exec kfs watch --author /$team" > $T/watch 2>&1 &
        soon 'grep -q watching $T/watch'; cd $team; echo two >> plan; rm budget; mv draft final
        soon "grep -qP 'delete\t/$team/budget\twhomember$' $T/watch"; kill $(cat $T/pid)
        test "$(kfs versions --author plan | awk '{ print $4 $5 }' | xargs)" = '- whoowner whomembercurrent'
        kfs versions --author final | grep 'whoowner, placed by whomember'
        kfs versions --json plan | tail -1 | grep '"user":"whomember"'
        test "$(kfs ls --deleted --author | xargs)" = 'whomember budget'; test "$(kfs ls --deleted)" = budget"#;
    member.run(body, &[]);
}

#[test]
fn a_snapshot_covers_owned_shares_and_leaves_their_own_snapshots_alone() {
    let [owner, member] = ["partowner", "partmember"].map(|name| User::unprotected(name, "rw"));
    let body = r#"mkdir team; kfs share team partmember --rw; echo one > team/plan
        kfs snapshot create daily; echo two > team/plan; grep one team/.kfs-history/daily/plan
        long=$(printf 'x%.0s' $(seq 128)); kfs snapshot create $long --at daily
        kfs restore team/plan --at $long; grep one team/plan; kfs snapshot delete $long
        echo three > team/plan; kfs get -r --at daily . $T/copy; grep one $T/copy/team/plan
        kfs diff . --at daily > $T/changes; grep team/plan $T/changes; login kfs du / | grep '1 file'
        fails 'snapshot name' kfs snapshot create a@b; kfs snapshot create daily --share team"#;
    owner.run(body, &[]);
    let body = r#"team=Shared/partowner/team; grep one $team/.kfs-history/partowner@daily/plan
        echo x > $team/gone; kfs versions $team/gone; rm $team/gone; fails 'only the owner' kfs history purge --yes $team/gone
        kfs snapshot create mine; fails 'does not contain' kfs restore $team/plan --at mine"#;
    member.run(body, &[]);
    let body = r#"kfs snapshot delete daily; test "$(kfs snapshot list --share team | awk '{ print $3 }')" = daily
        kfs snapshot delete daily --share team; kfs snapshot create last
        rm team/plan; kfs unshare team partmember
        fails 'nothing was deleted' script -qec 'kfs unshare --delete team' /dev/null <<< n
        fails --yes kfs unshare --delete team; kfs unshare --delete team --yes; kfs snapshot delete last"#;
    owner.run(body, &[]);
}

#[test]
fn only_the_user_who_shared_a_folder_restores_its_earlier_versions() {
    let [owner, member] = ["preowner", "premember"].map(User::new);
    let body = r#"mkdir -p old/sub; cd old; echo one > plan; echo secret > sub/gone; ln sub/gone sub/twin; ln -s plan link
        head -c 1200K /dev/urandom > large; truncate -s 2M large; setfattr -n user.a -v 1 large; cd ..
        cp -a old $T/expected; mkdir moved; touch moved/other; kfs snapshot create first; rm -r moved
        mv old team; rm -r team/{sub,link,large}; echo two > team/plan
        kfs share team premember --rw; mv team moved; mv moved/plan moved/renamed
        id=$(kfs versions moved/renamed | awk '/before sharing/ && $3 == 4 && !seen++ { print $1 }')
        kfs diff moved/renamed --at $id | grep -x -- -one; echo $id"#;
    let id = owner.run(body, &[]).lines().last().unwrap().to_owned();
    let body = r#"cd Shared/preowner/team; test "$(kfs versions renamed | wc -l)" = 1
        for at in first $1; do fails 'cannot use' kfs get --at $at renamed -; fails 'cannot use' kfs restore . --at $at; done"#;
    member.run(body, &[id.as_ref()]);
    let body = r#"kfs restore moved/renamed --at $1; grep one moved/renamed
        fails 'could publish' kfs restore moved --at $(kfs snapshot list --json | grep -oP '"time":"\K[^"]+') < /dev/null
        fails 'nothing was restored' script -qec 'kfs restore moved --at first' /dev/null <<< n
        fails 'does not contain' kfs restore moved/other --at first; test "$(ls moved)" = renamed
        kfs restore moved/sub/gone --at first; kfs restore moved --at first --delete
        test -z "$(kfs restore -n /Shared/preowner/team --at first --delete)""#;
    owner.run(body, &[id.as_ref()]);
    let body = r#"cd Shared/preowner/team; diff -r --no-dereference . "$1/expected"
        test "$(getfattr --only-values -n user.a large) $(stat -c %h sub/twin)" = '1 2'"#;
    member.run(body, &[owner.state.path()]);
}

#[test]
fn listings_omit_the_original_of_a_shared_folder() {
    let body = r#"mkdir dir; kfs snapshot create empty
        login timeout 60 sh -c "echo \$\$ > pid; exec kfs watch" > $T/watch 2>&1 &
        soon 'grep -q watching $T/watch'; mkdir -p dir/.kfs-moved-4194304/sub; touch last
        soon 'grep -q last $T/watch'; kill $(cat $T/pid); test "$(grep -c moved $T/watch)" = 0
        kfs snapshot create full; kfs get -r --at full dir $T/copy
        { ls -A dir; ls -A dir/.kfs-history/full; ls -A $T/copy; kfs ls --at full dir; kfs diff dir --at empty; } > $T/listed
        test ! -s $T/listed"#;
    User::new("hiddenoriginal").run(body, &[]);
}

#[test]
fn a_restore_onto_the_link_of_a_deleted_share_fails() {
    let body = r#"mkdir team; touch team/plan; kfs snapshot create old; rm -r team; ln -s .kfs-shared/deadlink/team team
        fails 'remove the link' kfs restore /team --at old; fails 'remove the link' kfs undelete /team/plan"#;
    User::new("deadlink").run(body, &[]);
}

#[test]
fn a_restore_of_the_parent_publishes_no_earlier_file_and_spares_a_transferred_share() {
    let [giver, _taker] = ["parentgiver", "parenttaker"].map(User::new);
    let body = r#"mkdir -p top/team; touch top/mine top/team/secret; kfs snapshot create private; rm top/team/secret
        kfs share top/team parenttaker --rw
        fails 'nothing was restored' kfs restore top --at private; test ! -e top/team/secret
        kfs share top/team --transfer parenttaker; kfs snapshot create given; rm top/mine; touch top/team/later
        kfs get -r --at given top $T/saved; test -e $T/saved/mine -a -L $T/saved/team
        test -L top/.kfs-history/given/team
        kfs restore top --at given --delete; soon 'test -e top/mine'; test -e top/team/later
        kfs restore top --at private --delete; soon 'test -e top/team/secret'
        test "$(ls Shared/parentgiver/team)" = later"#;
    giver.run(body, &[]);
}

#[test]
fn authors_snapshots_and_earlier_versions_survive_a_transfer() {
    let [old, new] = ["firstkeeper", "nextkeeper"].map(User::new);
    let body = r#"mkdir team; echo private > team/plan; kfs snapshot create first; echo copied > team/plan
        kfs share team nextkeeper --rw; echo one > team/plan; kfs snapshot create daily
        kfs share team --transfer nextkeeper; kfs snapshot delete daily"#;
    old.run(body, &[]);
    let body = r#"plan=Shared/firstkeeper/team/plan; kfs versions --author $plan > $T/versions
        grep 'firstkeeper  current' $T/versions; test "$(grep -c 'before sharing' $T/versions)" = 0
        echo two | login kfs put - /$plan; kfs snapshot create daily; fails 'cannot use' kfs get --at first $plan -
        test "$(kfs get --at firstkeeper@daily $plan -) $(kfs get --at daily $plan -)" = 'one two'"#;
    new.run(body, &[]);
    old.run("kfs restore team/plan --at first; soon 'grep private team/plan'", &[]);
}

#[test]
fn the_past_names_a_deleted_share_and_gives_the_rest() {
    shared().user_add("gonemember").unwrap();
    let body = r#"mkdir -p top/team other; echo old | tee top/{mine,team/plan}; kfs share top/team gonemember
        kfs snapshot create s; kfs unshare top/team gonemember; rm top/team/plan; kfs unshare --delete top/team --yes
        gone() { fails 'top/team: its share was deleted' "$@"; }
        gone kfs get -r --at s top $T/saved; grep old $T/saved/mine; test ! -L $T/saved/team
        gone login kfs find --at s /top
        kfs get -r --at s --exclude team/ top $T/rest
        rm top/mine; gone kfs restore top --at s; soon 'test -e top/mine'; test ! -L top/team
        kfs share other gonemember; rm top/mine; gone kfs restore top --at s; soon 'test -e top/mine'"#;
    User::unprotected("goneowner", "rw").run(body, &[]);
}
