//! Versions, undelete, restore, snapshots and mounts of the past.

mod guard;
mod mistakes;

use crate::{executable, mounted, shared};
use harness::broker::Broker;
use harness::cluster::READY_BOUND;
use harness::tree::{self, Depth};
use harness::{Cluster, Mount, Scratch, run, sh};
use std::fs;
use std::path::Path;

/// Runs a script inside a mount. Its `kfs` has no configuration and no password.
pub fn script(cluster: &Cluster, mount: &Mount, body: &str, args: &[&Path]) -> String {
    let (programs, dir) = (cluster.programs().dir().display(), cluster.dir().display());
    let prelude = format!(
        r#"export PATH="{programs}:$PATH" HOME="{dir}/home" XDG_RUNTIME_DIR="{dir}/run"
        fails() {{ if said=$("${{@:2}}" 2>&1); then return 1; fi; grep -q -- "$1" <<<"$said"; }}
        instant() {{ sync .; sleep 2; date -Ins | tr , .; sleep 2; }}
        set -x"#
    );
    sh(mount.path(), &format!("{prelude}\n{body}"), args).unwrap()
}

#[test]
fn undelete_brings_back_a_git_repository() {
    let (mount, copy) = (mounted("undelete"), Scratch::new("copy"));
    let body = r#"
        git init -q work/repo
        for n in 1 2 3; do seq $n 9000 > work/repo/f$n; git -C work/repo add .; git -C work/repo commit -qm $n; done
        cp -a work/repo "$1"; sleep 1.1
        # The other writer puts a mark in the middle of the deletion.
        rm -rf work/repo/.git/objects; echo other > other; rm -rf work
        test "$(kfs ls --deleted)" = work
        kfs undelete work/repo
        git -C work/repo fsck --strict
        test -z "$(git -C work/repo status --porcelain)"
        diff -r -x index work/repo "$1/repo"
        fails 'never overwrites' kfs undelete work
        fails 'no such file' kfs undelete never
        rm other; kfs undelete other; test "$(cat other)" = other"#;
    script(shared(), &mount, body, &[copy.path()]);
}

#[test]
fn one_restore_brings_back_an_overwritten_tree_and_can_be_undone() {
    let (mount, scratch) = (mounted("restore"), Scratch::new("restore"));
    let source = scratch.join("source");
    tree::make(&source, 60, 63).unwrap();
    let body = r#"
        cp -a "$1" tree; echo old > note; setfattr -n user.a -v 1 note; truncate -s 1M note
        before=$(instant)
        find . -type f -exec chmod u+w {} + ; find . -type f -exec sh -c 'for f; do echo encrypted > "$f"; done' - {} +
        setfattr -x user.a note; echo new > newer
        kfs restore . --at "$before" | tail -1 | grep -o '@.*'
        test "$(kfs diff . --at "$before")" = 'added    /newer'
        test "$(getfattr --only-values -n user.a note) $(stat -c %s note)" = '1 1048576'
        test -z "$(kfs snapshot list)""#;
    let undo = script(shared(), &mount, body, &[&source]);
    tree::compare(&source, &mount.join("tree"), Depth::Everything).unwrap();
    shared().kfs("restore", &["restore", "/note", "--at", undo.trim()]).finish().unwrap();
    assert_eq!(fs::read_to_string(mount.join("note")).unwrap(), "encrypted\n");
}

#[test]
fn saves_by_vim_sed_rsync_and_append_each_make_a_version() {
    let (mount, scratch) = (mounted("saves"), Scratch::new("saves"));
    let body = r#"
        mkdir docs; cd docs; echo one > report
        vim -Nes -u NONE -i NONE -c 'set backupskip= backupcopy=no' -c s/one/vim/ -c wq report
        sed -i s/vim/sed/ report
        echo rsync > "$1/report"; rsync "$1/report" report
        echo more >> report; echo last >> report
        # A mark can also fall between creating and writing the file.
        ids=($(kfs versions report | awk '$3 > 0 { print $1 }'))
        for id in "${ids[@]}"; do kfs get --at $id report - | xargs; done
        kfs diff report --at ${ids[1]} --to ${ids[2]} | tail -2
        kfs stat --at ${ids[0]} --json report | grep -o '"size":[0-9]*'
        kfs versions --json report | grep -c '"current":true'"#;
    let expected = "one\nvim\nsed\nrsync\nrsync more\nrsync more last\n-vim\n+sed\n\"size\":4\n1\n";
    assert_eq!(script(shared(), &mount, body, &[scratch.path()]), expected);
}

#[test]
fn bad_requests_are_explained_and_change_nothing() {
    let mount = crate::mounted_unprotected("badwhen");
    shared().server_command(&["user", "quota", "badwhen", "--bytes", "1M"]).finish().unwrap();
    let body = r#"
        head -c 700K /dev/urandom > file; kfs snapshot create s
        for when in 2999-01-01 '1y ago' 01/02/2026 @999; do fails 'available from' kfs ls --at "$when"; done
        fails 'already exists' kfs snapshot create s
        fails 'look like a time' kfs snapshot create yesterday
        fails 'no snapshot' kfs snapshot delete t
        fails --yes kfs history purge
        head -c 600K /dev/urandom > file
        fails quota kfs restore file --at s
        test "$(ls -A) $(stat -c %s file)" = 'file 614400'
        fails --yes kfs history retention 7d; kfs history retention 7d --yes; kfs history | grep '7 days'"#;
    script(shared(), &mount, body, &[]);
}

#[test]
#[cfg_attr(unprivileged, ignore = "needs root to act as another user")]
fn only_the_mounts_owner_may_use_its_login() {
    shared().user_add("lender").unwrap();
    let mount = shared().mount_for_all("lender", "allow_other").unwrap();
    let body = "echo x > f; fails 'belongs to root' setpriv --reuid 65534 --regid 65534 --clear-groups kfs versions f";
    script(shared(), &mount, body, &[]);
}

#[test]
fn a_snapshot_mount_survives_a_purge_and_pack_rewriting() {
    let (mut cluster, copy) = (Cluster::start_on(&executable(), Broker::shared, None).unwrap(), Scratch::new("copy"));
    cluster.user_add_unprotected("ann").unwrap();
    let live = cluster.mount("ann").unwrap();
    // The holes leave a quarter of every pack in use.
    let body = r#"
        mkdir tree; echo small > tree/small; ln -s small tree/link
        dd if=/dev/urandom of=tree/large bs=1M count=24 conv=fsync status=none; instant
        for n in $(seq 0 2 22); do fallocate -p -o ${n}M -l 1536K tree/large; done
        cp -a tree "$1"; kfs snapshot create kept >&2"#;
    let time = script(&cluster, &live, body, &[copy.path()]);
    let (kept, expired) = (
        cluster.mount_with("ann", "at=kept").unwrap(),
        cluster.mount_with("ann", &format!("at={}", time.trim())).unwrap(),
    );
    let pack_bytes = |cluster: &Cluster| -> u64 {
        cluster.packs().unwrap().iter().filter_map(|pack| Some(fs::metadata(pack).ok()?.len())).sum()
    };
    run::wait_for("packs", READY_BOUND, || (pack_bytes(&cluster) > 16 << 20).then_some(())).unwrap();
    let body = r#"
        fails Read-only touch "$1/new"
        flock tree/small flock -n "$1/tree/small" true
        rm -r tree; kfs history purge --yes
        fails Stale cat "$2/tree/large""#;
    script(&cluster, &live, body, &[kept.path(), expired.path()]);
    // A restart skips the ten minutes for which freed chunks are kept.
    cluster.stop_server().unwrap();
    cluster.start_server().unwrap();
    run::wait_for("disk space", 2 * READY_BOUND, || (pack_bytes(&cluster) < 12 << 20).then_some(())).unwrap();
    tree::compare(&copy.join("tree"), &kept.join("tree"), Depth::Everything).unwrap();
}

#[test]
#[ignore = "needs Apache Kafka"]
fn a_past_mount_stays_equal_through_changes_and_failover() {
    let (mut cluster, scratch) = (Cluster::start(&executable()).unwrap(), Scratch::new("past"));
    cluster.add_server().unwrap();
    cluster.user_add("ann").unwrap();
    let (live, source) = (cluster.mount("ann").unwrap(), scratch.join("source"));
    tree::make(&source, 40, 64).unwrap();
    let time = script(&cluster, &live, r#"cp -a "$1" a; cp -a "$1" b; instant; chmod -R u+w .; rm -r a"#, &[&source]);
    let past = cluster.mount_with("ann", &format!("at={}", time.trim())).unwrap();
    tree::compare(&source, &past.join("a"), Depth::Everything).unwrap();
    let active = cluster.active_server().unwrap().expect("a server is active");
    cluster.kill_server_at(active);
    script(&cluster, &live, "find b -type f -exec truncate -s 1 {} +; mv b a; sync .", &[]);
    tree::compare(&source, &past.join("b"), Depth::Everything).unwrap();
}
