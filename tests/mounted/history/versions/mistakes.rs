//! Large mistakes under tight quotas, and the commands that repair them.

use super::script;
use crate::{mounted, shared};
use harness::tree::{self, Depth};
use harness::{Scratch, sh};

fn set(user: &str, command: &str, flag: &str, value: &str) {
    shared().server_command(&["user", command, user, flag, value]).finish().unwrap();
}

#[test]
fn a_tree_that_fills_nine_tenths_of_the_quota_is_restored_and_the_restore_undone() {
    let (mount, scratch) = (crate::mounted_unprotected("ninety"), Scratch::new("ninety"));
    let source = scratch.join("source");
    tree::make(&source, 40, 65).unwrap();
    let prepare = r#"
        chmod -R u+w .; find . -type f -size +200k -exec truncate -s 200K {} +
        for n in $(seq 20); do head -c 200K /dev/urandom > blob$n; done
        find . -type f -printf '%i %s\n' | sort -u | awk '{ sum += $2 } END { print int(sum / 0.9) }'"#;
    set("ninety", "quota", "--bytes", sh(&source, prepare, &[]).unwrap().trim());
    let body = r#"
        digest() { find tree -type f -exec sha256sum {} + | sort | sha256sum; }
        cp -a "$1" tree; good=$(digest); before=$(instant)
        find tree -type f -exec sh -c 'for f; do n=$(stat -c %s "$f"); head -c $n /dev/urandom > "$f"; done' - {} +
        noise=$(digest); test "$noise" != "$good"
        undo=$(kfs restore tree --at "$before" | tail -1 | grep -o '@.*'); test "$(digest)" = "$good"
        kfs restore tree --at $undo; test "$(digest)" = "$noise"
        rm -r tree; kfs undelete tree; test "$(digest)" = "$noise"
        kfs restore tree --at "$before""#;
    script(shared(), &mount, body, &[&source]);
    tree::compare(&source, &mount.join("tree"), Depth::Everything).unwrap();
}

#[test]
fn a_members_restore_can_be_repeated_and_undone_whatever_the_limit() {
    let (owner, member) = (crate::mounted_unprotected("holder"), mounted("repairer"));
    set("holder", "quota", "--bytes", "2M");
    let damage = r#"
        mkdir team; kfs share team repairer --rw >&2
        for n in 1 2 3; do head -c 500K /dev/urandom > team/$n; done; instant
        for n in 1 2 3; do echo bad > team/$n; done; head -c 1300K /dev/urandom > filler; sync ."#;
    let restore = format!("kfs restore Shared/holder/team --at {}", script(shared(), &owner, damage, &[]).trim());
    let failure = format!("fails 'quota exceeded' {restore}; grep -oP '\\S+(?= to go back)' <<<$said");
    let undo = script(shared(), &member, &failure, &[]);
    shared().server_command(&["user", "history", "holder", "--limit", "1K", "--yes"]).finish().unwrap();
    script(shared(), &owner, "rm filler; sync .", &[]);
    let body = format!(
        r#"touch Shared/holder/team/.kfs-restore-0123456789abcdef0123456789abcdef
        {restore}; cd Shared/holder/team
        test "$(ls -A | xargs) $(cat * | wc -c)" = '1 2 3 1536000'
        kfs history | grep 'expired early'
        kfs restore . --at {undo}
        test "$(cat * | xargs)" = 'bad bad bad'"#
    );
    script(shared(), &member, &body, &[]);
}

#[test]
fn an_undelete_that_splits_hard_links_names_the_restore_that_joins_them() {
    let body = r#"
        mkdir d; echo one > d/a; ln d/a d/b; kfs snapshot create s; rm d/b
        said=$(kfs undelete -r d 2>&1); grep '1 of its 2 hard links' <<<"$said"
        kfs restore d --at "$(grep -oP 'DIR --at \K@[0-9]+' <<<"$said")"; test d/a -ef d/b"#;
    script(shared(), &mounted("splitlinks"), body, &[]);
}

#[test]
fn restore_with_delete_does_what_its_dry_run_prints() {
    let body = r#"
        mkdir d; for name in same changed gone retyped; do echo old > d/$name; done; kfs snapshot create s >&2
        echo new > d/changed; rm d/gone d/retyped; mkdir -p d/retyped d/new/deep; touch d/retyped/f d/new/deep/f outside
        kfs restore d --at s --dry-run | xargs
        kfs restore d --at s --dry-run --delete | xargs
        test "$(cat d/changed)" = new; before=$(find . | sort)
        undo=$(kfs restore d --at s --delete | tail -1 | grep -o '@.*')
        test "$(kfs diff . --at s)" = 'added    /outside'
        kfs restore d --at $undo --delete >&2; test "$(find . | sort)" = "$before""#;
    let expected = "replace /d/changed create /d/gone skip /d/retyped\n\
        replace /d/changed create /d/gone delete /d/new delete /d/new/deep delete /d/new/deep/f \
        replace /d/retyped delete /d/retyped/f\n";
    assert_eq!(script(shared(), &mounted("exact"), body, &[]), expected);
}

#[test]
fn files_that_undelete_skips_stay_listed_and_restorable() {
    let body = r#"
        mkdir -p d/sub d/.git; for name in a b sub/c db db-journal .git/index.lock; do echo $name > d/$name; done
        kfs snapshot create s; rm d/a d/sub/c d/db-journal d/.git/index.lock; echo x > d/autosave; sync d/autosave; rm -r d
        kfs undelete d 2>&1 | grep 'deleted earlier'
        test "$(kfs ls --deleted d | xargs) $(kfs ls --deleted d/sub)" = 'a db-journal c'
        echo edited > d/b; fails 'undelete -r' kfs undelete d; kfs undelete -r d
        test "$(cat d/a d/b d/sub/c | xargs)" = 'a edited sub/c'
        test ! -e d/db-journal -a ! -e d/.git/index.lock
        rm d/a; mv d e; kfs undelete e/a; test "$(cat e/a)" = a"#;
    script(shared(), &mounted("refill"), body, &[]);
}

#[test]
fn versions_follow_renames_of_a_file_and_of_its_directory() {
    let body = r#"
        mkdir old other; echo 1 > old/draft; kfs snapshot create one >&2; sed -i s/1/2/ old/draft; kfs snapshot create two >&2
        mv old/draft other/final; echo 3 >> other/final; kfs snapshot create three >&2; mv other new
        for id in $(kfs versions new/final | awk '$3 > 0 { print $1 }'); do kfs get --at $id new/final - | xargs; done
        kfs versions new/final | grep 'as /old/draft' >&2
        kfs diff new/final --at two | tail -1
        kfs restore new/final --at one >&2; cat new/final; ls old"#;
    assert_eq!(script(shared(), &mounted("renamer"), body, &[]), "1\n2\n2 3\n+3\n1\n");
}
