//! Sync loses and discloses nothing in folders with repositories, ignored files, copies and lost events.

use super::*;

const GIT: &str = r#"g() { git -c user.name=test -c user.email=test@example.org -C "$@"; }"#;

#[test]
fn deletions_continue_beside_a_hold() {
    let user = User::add(shared(), "sync-hold");
    user.sh("mkdir -p a/d; touch a/d/{1..12} a/{db,db-journal,later}");
    user.pair(&["a"]);
    for script in ["rm -r a/d a/db-journal", "rm a/later"] {
        user.sh(script);
        user.fails("sync a --once", "12 files is on hold");
    }
    assert_eq!(user.output("ls /s"), "d\ndb\n");
}

#[test]
fn git_starts_no_hold_and_works_after_a_conflict() {
    let user = User::add(shared(), "sync-git");
    let git = |script: &str| user.sh(&format!("{GIT}; {script}"));
    git("git init -q --template= -b main a; g a commit -q --allow-empty -m base
        g a checkout -qb many; for i in {1..30}; do echo $i >a/$i; done; g a add .; g a commit -qm many");
    user.pair(&["a", "b"]);
    git("g a gc -q; g a checkout -q main");
    user.sync(&["a", "b"]);
    git("for f in a b; do g $f commit -q --allow-empty -m $f; done");
    user.sync(&["a", "b"]);
    assert_eq!(git("ls b; g b gc -q; g b log --all --format=%s | sort"), "a\nb\nbase\nmany\n");
}

#[test]
fn a_project_that_moves_to_another_synced_folder_keeps_its_ignored_files_local() {
    let kinds = [("git init -q", ".git\n.gitignore\n"), ("mkdir -p", ".gitignore\n.kfsignore-git\n")];
    for (number, (create, entries)) in kinds.into_iter().enumerate() {
        for direction in ["two-way", "send-only"] {
            let user = User::add(shared(), &format!("mover-{number}-{direction}"));
            user.sh(&format!("{create} a/app; echo env >a/app/.gitignore; echo private >a/app/env; mkdir b"));
            user.output(&format!("sync a --once --init /s --gitignore --{direction}"));
            user.output("cp -r --delete /s/app /mirror");
            user.sh("mv a/app b; mkdir c; echo private >c/env");
            user.output("sync b --once --init /plain");
            user.output("sync c --once --init /mirror");
            for dir in ["/plain/app", "/mirror"] {
                assert_eq!(user.output(&format!("ls {dir}")), entries, "{create}, {direction}: {dir}");
            }
        }
    }
}

#[test]
fn a_project_that_is_copied_into_a_share_keeps_its_ignored_files_local() {
    let [owner, member] = ["marker-owner", "marker-member"].map(|name| User::add(shared(), name));
    owner.sh("mkdir -p a/letters app; echo env >app/.gitignore");
    for words in [
        "sync a --once --init /s --gitignore",
        // No sync sees this project, so it has no marker of its own.
        "put -r app /s",
        "mkdir /team",
        "share /team marker-member --rw",
        "cp -r /s/app /s/letters /team",
    ] {
        owner.output(words);
    }
    member.sh("mkdir -p b/app; echo private >b/app/env");
    member.output("sync b --once --init /Shared/marker-owner/team");
    assert_eq!(owner.output("ls /team/app"), ".gitignore\n.kfsignore-git\n");
    assert_eq!(owner.output("ls /team/letters"), "");
}

#[test]
fn ignored_files_stay_local_when_another_machine_moves_their_directory() {
    let user = User::add(shared(), "sync-moved");
    user.sh("mkdir -p {a,b}/site; echo /site/key >a/.kfsignore; touch a/site/page b/site/key");
    user.pair(&["a", "b"]);
    for rename in ["mv /s/site /s/old", "mv /s/old /s/older"] {
        user.output(rename);
        user.sync_with_question("b");
    }
    assert_eq!(user.output("ls /s/older"), "page\n");
    assert_eq!(user.status("b")["skipped"]["items"][0]["path"], "older/key");
    user.output("sync b --once --allow-uploads");
    assert_eq!(user.output("ls /s/older"), "key\npage\n");
}

#[test]
fn linked_rules_apply_before_the_first_upload() {
    let user = User::add(shared(), "sync-linked");
    user.sh("mkdir -p a/conf b/d; echo .env >a/conf/rules; ln -s conf/rules a/.kfsignore; touch b/d/{.env,file}");
    user.pair(&["a"]);
    user.output("sync b --once --init /s --only d");
    user.sh("rm b/conf/rules");
    user.fails("sync b --once", "symlink to a missing file");
    assert_eq!(user.output("ls /s/d"), "file\n");
}

#[test]
fn a_partly_restored_folder_is_merged_and_then_syncs_deletions() {
    let user = User::add(shared(), "sync-copy");
    user.sh("mkdir a; echo key | tee a/{.kfsignore,key,kept,missing,cut}");
    user.pair(&["a"]);
    user.sh("cp -a a b; rm b/{missing,.kfsignore}; : >b/cut");
    assert!(user.output("sync b --dry-run").contains("download missing\n"));
    user.sync(&["b"]);
    assert_eq!(
        user.sh("cat b/{missing,cut}; rm b/cut?* b/kept; cmp -s {a,b}/.kfs/pairing || echo own; mv b c"),
        "key\nkey\nown\n"
    );
    user.sync(&["c"]);
    assert_eq!(user.output("ls /s"), ".kfsignore\ncut\nmissing\n");
}

#[test]
fn a_pairing_that_overlaps_itself_is_refused() {
    let user = User::add(shared(), "sync-nested");
    user.sh("mkdir -p top/a; echo ignored >top/a/.kfsignore; ln -s top/a link");
    user.pair(&["top/a"]);
    for pairing in ["link/inner --init /s", "top/a/inner --init /s/inner/deeper", "top --init /s"] {
        user.fails(&format!("sync {pairing} --once"), "overlap");
    }
    assert_eq!(user.sh("ls -A top; ls top/a"), "a\n");
    user.pair(&["top/a/ignored"]);
}

#[test]
fn a_directory_that_is_renamed_during_an_inotify_overflow_stays_watched() {
    let user = User::add(shared(), "sync-overflow");
    user.sh("mkdir -p a/old; touch a/{1,2}");
    user.pair(&["a"]);
    let _syncer = user.keep_syncing("a");
    let pid = &user.status("a")["pid"];
    user.sh(&format!(
        "kill -STOP {pid}; for _ in $(seq $(cat /proc/sys/fs/inotify/max_queued_events)); do : <a/1 <a/2; done
        mv a/old a/new; touch a/3; kill -CONT {pid}"
    ));
    for (files, next) in [(3, "touch a/old; rm a/old; touch a/4"), (4, "touch a/new/5"), (5, ":")] {
        eventually("the upload", || {
            Some(user.status("a")).is_some_and(|now| now["files"] == files && now["state"] == "synced")
        });
        user.sh(next);
    }
    assert_eq!(user.output("ls /s/new"), "5\n");
}

#[test]
fn newly_ignored_and_unselected_files_stay_local_when_they_lose_their_rule() {
    let user = User::add(shared(), "sync-uncover");
    user.sh("mkdir -p a/{d,app}; echo .env >a/.kfsignore; echo old | tee a/d/db a/app/{.env,code}");
    user.pair(&["a"]);
    user.sh("echo /d/db >>a/.kfsignore; echo secret >a/d/db");
    user.output("mv /s/d /s/e");
    user.sync_with_question("a");
    user.output("rm /s/.kfsignore");
    user.sync_with_question("a --only e");
    user.sync_with_question("a --only .");
    assert_eq!(user.output("get /s/e/db -") + &user.output("ls /s/app"), "old\ncode\n");
}

#[test]
fn a_remote_edit_of_the_rules_uploads_no_ignored_file() {
    let user = User::add(shared(), "sync-rollback");
    user.sh("mkdir a; echo key | tee a/{.kfsignore,key}");
    user.pair(&["a"]);
    user.kfs("put - /s/.kfsignore").input("other\n").finish().unwrap();
    user.sync_with_question("a");
    assert_eq!(user.sh("cat a/.kfsignore") + &user.output("ls /s"), "other\n.kfsignore\n");
}
