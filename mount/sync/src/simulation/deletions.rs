//! Local deletions that are not meant for the other machines, or that need no question.

use super::laptop::Laptop;
use super::script::{Answer, Choice, Edit, User};
use super::trace::sleep_ms;
use crate::model::RelPath;

const REBUILD: &str = "mkdir -p dist; for i in {1..20}; do echo $RANDOM$i >dist/$build-$i.js; done";

#[test]
fn a_move_behind_a_symlink_asks_before_it_deletes() {
    for (script, question) in [
        ("mv work ../large; ln -s ../large work", "may_have_moved: work"),
        ("mv work ../large; ln -s ../unmounted work", "may_have_moved: work"),
        ("mv work/b ../b2; ln -s ../../unmounted/b2 work/b", "may_have_moved: work/b"),
        ("cp work/b ..; rm work/b; ln -s ../../b work/b", "may_have_moved: work/b"),
    ] {
        for answer in [Answer::AllowDeletes, Answer::UndoDeletes] {
            Laptop::test(async |laptop| {
                laptop.sh(script);
                for _ in 0..2 {
                    assert_eq!(laptop.sync().await.questions(), [question], "{script}");
                    assert!(laptop.server().await.contains("work/b=B"), "{script}");
                }
                assert_eq!(laptop.answer(answer).await.named(), [], "{script}");
                laptop.sh(if answer == Answer::UndoDeletes {
                    "test ! -L work -a ! -L work/b -a -f work/b"
                } else {
                    ":"
                });
                assert_eq!(laptop.server().await.contains("work/b=B"), answer == Answer::UndoDeletes, "{script}");
            });
        }
    }
}

#[test]
fn a_symlink_to_other_or_synced_files_asks_nothing() {
    for script in [
        "mv work renamed; ln -s renamed work",
        "cp -r work v2; rm -r work; ln -s v2 work",
        "mkdir ../empty; rm -r work; ln -s ../empty work",
        "echo other >../config; ln -sf ../../config work/b",
    ] {
        Laptop::test(async |laptop| {
            laptop.sh(script);
            assert_eq!(laptop.sync().await.named(), [], "{script}");
            assert!(!laptop.server().await.contains("work/b=B"), "{script}");
        });
    }
}

#[test]
fn a_rebuild_with_new_names_asks_nothing_on_any_machine() {
    for (keeps_running, build_ms) in [(false, 0), (true, 0), (true, 30_000)] {
        Laptop::test(async |laptop| {
            let mut other = laptop.other_device(User::Alice);
            for build in 0..4 {
                laptop.sh("rm -rf dist");
                sleep_ms(build_ms).await;
                laptop.sh(&format!("build={build}; {REBUILD}"));
                for _ in 0..2 {
                    let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
                    assert_eq!(status.named(), [], "{keeps_running} {build_ms} {build}: {status}");
                    assert_eq!(laptop.sh("ls dist | cut -c1 | uniq"), format!("{build}\n"));
                    laptop.switch(&mut other);
                }
            }
        });
    }
}

#[test]
fn a_later_run_ends_the_hold_of_a_rebuild() {
    for (build_minutes, is_held) in [(1, false), (11, true)] {
        Laptop::test(async |laptop| {
            for script in [&format!("build=0; {REBUILD}"), "rm -r dist"] {
                laptop.sh(script);
                assert_eq!(laptop.sync().await.has_hold(), script.starts_with("rm"));
            }
            sleep_ms(build_minutes * 60_000).await;
            laptop.sh("mkdir dist; touch dist/{1..20}");
            sleep_ms(11 * 60_000).await;
            assert_eq!(laptop.sync().await.has_hold(), is_held);
        });
    }
}

#[test]
fn a_rename_takes_along_only_the_freed_files_of_that_directory() {
    Laptop::test(async |laptop| {
        laptop.device.no_delete = true;
        for script in [
            "mkdir current; echo 1 >current/one",
            "rm -r current",
            "mkdir current; echo 2 | tee current/{two,kept}",
            "mv current second",
            "rm second/two",
            "mv second done",
        ] {
            laptop.sh(script);
            let status = laptop.sync().await;
            assert_eq!(status.named(), status.paths("freed"), "{script}");
        }
        let server = laptop.server().await;
        assert!(["current/one=", "done/two=", "done/kept="].iter().all(|it| server.contains(it)), "{server}");
        assert!(["current/two", "second"].iter().all(|it| !server.contains(it)), "{server}");
    });
}

#[test]
fn new_files_elsewhere_end_no_hold() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("build=0; {REBUILD}"));
        laptop.settle().await.unwrap();
        for script in ["rm -r dist", "mkdir photos; touch photos/{1..40}"] {
            laptop.sh(script);
            sleep_ms(5000).await;
            assert_eq!(laptop.settle().await.unwrap().questions(), ["mass_deletion: dist"]);
        }
    });
}

#[test]
fn emptying_the_folder_asks_although_a_file_is_new() {
    Laptop::test(async |laptop| {
        laptop.device = laptop.other_device(User::Alice);
        laptop.device.remote_dir = "/Documents/small";
        laptop.sh("touch 1 2 3");
        laptop.sync().await;
        laptop.sh("rm *; echo new >new");
        assert_eq!(laptop.sync().await.questions(), ["mass_deletion: ."]);
    });
}

#[test]
fn an_instrument_frees_its_disk_and_nothing_comes_back() {
    for (choice, keeps_running) in [(Choice::Everything, false), (Choice::Everything, true), (Choice::SendOnly, false)]
    {
        Laptop::test(async |laptop| {
            laptop.device.new_choice = Some(choice);
            laptop.device.no_delete = true;
            for (script, local) in [
                ("mkdir runs runs/1; seq 99 | tee runs/1/{1..30} runs/log", "1 log"),
                ("rm -r runs/1", "log"),
                // A file that resembles a missing one must not take its place on the server.
                ("rm runs/log; mkdir runs/2.tmp; seq 99 >runs/2.tmp/log", "2.tmp"),
                ("mv runs/2.tmp runs/2; mkdir runs/1; echo late >runs/1/late", "1 2"),
                ("test $(ls runs/1) = late; mv runs/2 ../2; ln -s ../../2 runs/2", "1 2"),
                ("rm -r ../2/* runs/1", "2"),
                ("rm -r runs/*", ""),
                (":", ""),
            ] {
                laptop.sh(script);
                let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
                assert_eq!(status.named(), status.paths("freed"), "{script}: {status}");
                assert!(!keeps_running || laptop.device.passes_flush(), "{script}: {status}");
                assert_eq!(laptop.sh("ls runs | xargs").trim(), local, "{script}");
            }
            let server = laptop.remote.read().await.unwrap().alice;
            let runs = RelPath::from("runs");
            assert_eq!(runs.below(&server).count(), 35, "{:?}", server.keys());
            assert!(["runs/log", "runs/2/log"].iter().all(|path| server.contains_key(&(*path).into())));
        });
    }
}

#[test]
fn freed_files_stay_away_after_a_remote_move_until_the_choice_ends() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir one two; touch one/{a,b} two/c");
        laptop.sync().await;
        laptop.sh("rm -r one two");
        laptop.device.no_delete = true;
        laptop.sync().await;
        for (from, to) in [("one", "work/one"), ("two/c", "club/c")] {
            let files = laptop.remote.read().await.unwrap().alice;
            laptop.remote.edit(&Edit::Move(from.into(), to.into()), &files).await.unwrap();
            assert!(laptop.sync().await.paths("freed").contains(&to.into()));
            laptop.sh(&format!("test ! -e {to}"));
        }
        // A new local file makes the scan enter the renamed directory.
        laptop.sh("touch new");
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.edit(&Edit::Move("work".into(), "done".into()), &files).await.unwrap();
        laptop.sync().await;
        laptop.sh("test -e done/b -a ! -e done/one");
        laptop.device.no_delete = false;
        assert_eq!(laptop.sync().await.named(), []);
        laptop.sh("ls done/one/{a,b} club/c two");
    });
}

#[test]
fn stale_journals_and_refs_go_but_the_content_of_a_repository_stays() {
    Laptop::test(async |laptop| {
        laptop.device.no_delete = true;
        for script in [
            "touch db db-journal; git init -q --template=; git commit -qm one --allow-empty; git branch stale",
            "rm -r db-journal .git/refs/heads/stale .git/objects/??",
        ] {
            laptop.sh(script);
            let status = laptop.sync().await;
            assert_eq!(status.named(), status.paths("freed"));
        }
        let server = laptop.remote.read().await.unwrap().alice;
        assert!(["db-journal", ".git/refs/heads/stale"].iter().all(|path| !server.contains_key(&(*path).into())));
        assert_eq!(RelPath::from(".git/objects").below(&server).filter(|(_, entry)| !entry.is_dir()).count(), 2);
    });
}
