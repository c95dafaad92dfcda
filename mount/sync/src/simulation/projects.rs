//! Git's ignore rules on several machines, and folders that return after a pause or run at their quota.

use super::device::Device;
use super::laptop::Laptop;
use super::link::Gate;
use super::script::{Answer, Choice, Command, DeviceSetup, User};
use super::trace::sleep_ms;
use crate::Pairing;

const PROJECT: &str = "mkdir app; echo env >app/.gitignore; echo secret >app/env";

#[test]
fn the_marker_follows_a_project_into_a_share() {
    for (top, moves) in [(".", "mv app team/"), ("work", "mv app ../team/")] {
        Laptop::test(async |laptop| {
            // Inside a repository, the project gets no marker of its own.
            laptop.sh(&format!("cd {top}; mkdir .git; touch .kfsignore-git; {PROJECT}"));
            laptop.sync().await;
            assert_eq!(laptop.server().await.matches(".kfsignore-git").count(), 1);
            laptop.sh(&format!("cd {top}; {moves}"));
            assert_eq!(laptop.sync().await.questions(), [] as [&str; 0]);
            let mut other = laptop.other_device(User::Bob);
            laptop.switch(&mut other);
            laptop.sh("mkdir app; echo secret >app/env");
            assert_eq!(laptop.sync().await.named(), []);
            assert!(!laptop.server().await.contains("secret"), "{moves}");
        });
    }
}

/// The folder is a subdirectory of a repository, so no marker in a `.git` covers it.
#[test]
fn a_folder_keeps_gits_rules_and_its_marker_when_git_cleans_it() {
    for (choice, keeps_running) in [(Choice::Everything, false), (Choice::Everything, true), (Choice::SendOnly, false)]
    {
        Laptop::test(async |laptop| {
            laptop
                .sh("git init -q --template= ..; echo env >.gitignore; touch club/file; git add .; git commit -qm one");
            laptop.device.gitignore = Some(true);
            laptop.device.new_choice = Some(choice);
            laptop.settle().await.unwrap();
            if !keeps_running {
                laptop.device.stop().await.unwrap();
            }
            laptop.sh("git clean -qfd; test ! -e .kfsignore-git; echo secret >env");
            assert_eq!(laptop.sync().await.named(), []);
            laptop.device = laptop.other_device(User::Alice);
            laptop.sh("echo secret >env");
            laptop.sync().await;
            assert!(!laptop.server().await.contains("secret"));
        });
    }
}

#[test]
fn only_the_flag_ends_the_rules_of_a_marker_that_another_machine_has_created() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("mkdir .kfsignore-git; {PROJECT}; git init -q --template= app; echo key >.gitignore"));
        let mut other = laptop.other_device(User::Alice);
        laptop.sync().await;
        laptop.switch(&mut other);
        laptop.sync().await;
        laptop.device.gitignore = Some(false);
        laptop.sync().await;
        assert_eq!(laptop.sh("find . -name .kfsignore-git"), "");
        laptop.switch(&mut other);
        laptop.sh("echo secret >key");
        assert_eq!(laptop.sync().await.questions(), [] as [&str; 0]);
        laptop.sh("test -d .kfsignore-git");

        for _ in 0..2 {
            laptop.device.gitignore = Some(false);
            laptop.sync().await;
            laptop.switch(&mut other);
        }
        laptop.sh("echo public >work/key");
        assert_eq!(laptop.sync().await.questions(), ["rule_ended: app/env, key"]);
        let server = laptop.server().await;
        assert!(server.contains("public") && !server.contains("secret") && !server.contains("ignore-git"), "{server}");
    });
}

#[test]
fn a_pairing_of_an_earlier_release_keeps_the_rules_of_a_cleaned_marker() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir .kfsignore-git; echo env >.gitignore");
        laptop.sync().await;
        let mut pairing = Pairing::load(&laptop.device.root).unwrap().unwrap();
        pairing.gitignore = false;
        pairing.save(&laptop.device.root).unwrap();
        laptop.sh("rmdir .kfsignore-git; echo secret >env");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.sh("test -d .kfsignore-git");
        assert!(!laptop.server().await.contains("secret"));
    });
}

#[test]
fn a_corrected_git_configuration_reaches_a_paused_repository() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("cd work; touch .kfsignore-git; {PROJECT}; git init -q --template= app"));
        laptop.sync().await;
        let mut other = laptop.other_device(User::Alice);
        laptop.switch(&mut other);
        laptop.sync().await;
        laptop.sh("cd work/app; echo '[broken' >>.git/config; echo secret >env; echo waiting >new");
        laptop.sync().await;
        assert!(!laptop.server().await.contains("waiting"));
        laptop.switch(&mut other);
        laptop.sync().await;
        laptop.sh("sed -i /broken/d work/app/.git/config");
        laptop.sync().await;
        laptop.switch(&mut other);
        laptop.sync().await;
        laptop.sync().await;
        let stored = laptop.server().await;
        assert!(stored.contains("waiting") && !stored.contains("secret"), "{stored}");
    });
}

#[test]
fn a_repository_keeps_its_rules_in_a_folder_without_a_marker() {
    for keeps_running in [false, true] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("cd work; touch .kfsignore-git; {PROJECT}; cd app; git init -q --template=; git add ."));
            laptop.sync().await;
            assert_eq!(laptop.sh("git -C work/app status --porcelain"), "A  .gitignore\n");
            // Sync sees no move: the project leaves the folder, and a copy returns to a share.
            laptop.sh("mv work/app ..; rm work/.kfsignore-git");
            laptop.sync().await;
            laptop.sh("cp -r ../app team/");
            assert_eq!(laptop.sync().await.named(), []);
            laptop.device = laptop.other_device(User::Bob);
            laptop.sh("mkdir app; echo secret >app/env; echo code >app/main");
            let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
            assert_eq!(status.named(), []);
            laptop.sh("git -C app fsck");
            let server = laptop.server().await;
            assert!(server.contains("app/main=code") && !server.contains("secret"), "{server}");
        });
    }
}

#[test]
fn a_project_without_a_git_directory_keeps_its_rules_in_any_copy() {
    for (extra, keeps_running) in [("true", false), ("true", true), ("echo gitdir: /elsewhere >app/.git", false)] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("cd work; touch .kfsignore-git; {PROJECT}; {extra}"));
            let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
            assert_eq!(status.named(), []);
            laptop.sh("mv work/app ..; rm work/.kfsignore-git");
            laptop.sync().await;
            laptop.sh("cp -r ../app team/");
            assert_eq!(laptop.sync().await.named(), []);
            let mut other = laptop.other_device(User::Bob);
            laptop.switch(&mut other);
            laptop.sh("mkdir app; echo secret >app/env; echo code >app/main");
            let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
            assert_eq!(status.named(), []);
            let server = laptop.server().await;
            assert!(server.contains("app/main=code") && !server.contains("secret"), "{server}");

            // The owner deletes the project. The member's file keeps its rules, and brings nothing back.
            for script in ["true", "rm -r team/app"] {
                laptop.switch(&mut other);
                laptop.sh(script);
                laptop.sync().await;
                laptop.switch(&mut other);
                assert_eq!(laptop.sync().await.questions(), [] as [&str; 0]);
            }
            laptop.sh("test -e app/env -a ! -e app/main");
            assert!(!laptop.server().await.contains("app/"));
        });
    }
}

#[test]
fn git_never_sees_a_projects_marker() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("touch .kfsignore-git; {PROJECT}"));
        laptop.sync().await;
        laptop.sh("cd app; test -e .kfsignore-git; git init -q --template=; mkdir lib; echo built >lib/.gitignore");
        laptop.sync().await;
        laptop.sh("test ! -e app/lib/.kfsignore-git");
        assert_eq!(laptop.sh("cd app; git add .; git ls-files"), ".gitignore\nlib/.gitignore\n");
    });
}

#[test]
fn a_repositorys_marker_does_not_undo_its_deletion() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("touch .kfsignore-git; {PROJECT}; cd app; git init -q --template=; git add ."));
        let mut other = laptop.other_device(User::Alice);
        for script in ["true", "true", "true", "rm -rf app/.git", "true", "true"] {
            laptop.sh(script);
            assert_eq!(laptop.sync().await.named(), []);
            laptop.switch(&mut other);
        }
        laptop.sh("test ! -e app/.git -a ! -e ../other/app/.git -a -e app/env");
    });
}

#[test]
fn a_new_share_gets_the_marker_before_its_owner_syncs_again() {
    Laptop::test(async |laptop| {
        laptop.sh("touch .kfsignore-git");
        laptop.sync().await;
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.run(&Command::Share("club".into()), &files).await.unwrap();
        assert!(laptop.remote.read().await.unwrap().alice.contains_key(&"club/.kfsignore-git".into()));
    });
}

#[test]
fn a_project_that_is_paired_alone_obeys_the_marker_above_it() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("touch .kfsignore-git; cd work; {PROJECT}"));
        laptop.sync().await;
        laptop.device = laptop.other_device(User::Alice);
        laptop.device.remote_dir = "/Documents/work/app";
        laptop.sh("echo secret >env; echo code >main");
        assert_eq!(laptop.sync().await.named(), []);
        let server = laptop.server().await;
        assert!(server.contains("main=code") && !server.contains("secret"), "{server}");
    });
}

#[test]
fn tracked_files_arrive_and_excluded_ones_stay() {
    for keeps_running in [false, true] {
        Laptop::test(async |laptop| {
            laptop.sh(
                "touch .kfsignore-git; git init -q --template= ../origin; cd ../origin; mkdir lib; echo code >lib/code
                git add .; git commit -qm one; cd -; git init -q --template= app; cd app; mkdir lib .git/info
                printf 'lib/\n*.o\n' >.gitignore; echo notes >.git/info/exclude; echo secret | tee notes lib/built
                git -c protocol.file.allow=always submodule -q add -f ../../origin lib/sub; echo blob >later.o",
            );
            let mut other = laptop.other_device(User::Alice);
            for script in ["", "mkdir app; echo secret >app/notes", "git -C app add -f later.o", ""] {
                laptop.sh(&format!("{script}\n"));
                let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
                assert_eq!(status.named(), [], "{script}: {status}");
                laptop.switch(&mut other);
            }
            laptop.switch(&mut other);
            assert_eq!(laptop.sh("cat app/lib/sub/lib/code app/later.o"), "code\nblob\n");
            assert!(!laptop.server().await.contains("secret"));
        });
    }
}

#[test]
fn another_machines_index_does_not_uncover_a_private_file() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("touch .kfsignore-git; {PROJECT}; cd app; git init -q --template=; git add ."));
        let mut other = laptop.other_device(User::Alice);
        laptop.sync().await;
        laptop.switch(&mut other);
        laptop.sync().await;
        laptop.sh("cd app; echo example >env; git add -f env");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.switch(&mut other);
        assert_eq!(laptop.sync().await.questions(), ["rule_ended: app/env"]);
        assert!(!laptop.server().await.contains("secret"));
        assert_eq!(laptop.answer(Answer::AllowUploads).await.named(), []);
        assert!(laptop.server().await.contains("secret"));
    });
}

#[test]
fn a_new_repository_withholds_the_untracked_files_that_the_outer_one_ignored() {
    Laptop::test(async |laptop| {
        laptop.sh("touch .kfsignore-git; cd work; git init -q --template=; echo lib/ >.gitignore
            mkdir -p inner/lib; echo code >inner/lib/code; echo secret >inner/lib/key");
        laptop.settle().await.unwrap();
        laptop.sh("cd work/inner; git init -q --template=; git add lib/code");
        assert_eq!(laptop.sync().await.questions(), ["rule_ended: work/inner/lib/key"]);
        let server = laptop.server().await;
        assert!(server.contains("lib/code=") && !server.contains("secret"), "{server}");
    });
}

#[test]
fn a_stale_folder_is_updated_when_it_is_paired_again() {
    Laptop::test(async |laptop| {
        laptop.sh("seq 900000 >large; ln -s a link; git init -q --template= app; cd app; touch f; git add f; git commit -qm 1");
        let mut other = laptop.other_device(User::Alice);
        for _ in 0..2 {
            laptop.sync().await;
            laptop.switch(&mut other);
        }
        // History keeps the versions that have lasted.
        sleep_ms(120_000).await;
        laptop.sh("sed -i 's/^/new/' a team/f work/b large .kfsignore; ln -sf other link
            cd app; echo new >f; git commit -qam 2; git gc -q");
        laptop.sync().await;
        laptop.switch(&mut other);
        laptop.sh("rm -r .kfs; sed -i 's/^B/own/' work/b; git -C app status");
        assert_eq!(laptop.sync().await.questions(), ["share_path: team"]);
        let conflicts = laptop.answer(Answer::AllowUploads).await.paths("conflicts");
        assert!(conflicts.len() == 1 && conflicts[0].parent() == "work".into(), "{conflicts:?}");
        let script =
            "cat a team/f large .kfsignore | cksum; readlink link; git -C app status --porcelain; git -C app log";
        let updated = laptop.sh(script);
        laptop.switch(&mut other);
        assert_eq!(updated, laptop.sh(script));
    });
}

#[test]
fn a_single_run_uses_the_space_that_its_deletions_free() {
    for latency_ms in [1, 15] {
        Laptop::test(async |laptop| {
            let setup = DeviceSetup { user: User::Alice, choice: Choice::Everything, latency_ms };
            let root = laptop.device.root.with_file_name("far");
            laptop.device = Device::new(root, &setup, &laptop.cluster, &Gate::default(), &laptop.kernel);
            laptop.cluster.set_quota(User::Alice, Some(10 << 20)).await.unwrap();
            for day in 0..2 {
                laptop.sh(&format!("rm -f day*; for n in {{1..6}}; do head -c 1500K /dev/urandom >day{day}-$n; done"));
                laptop
                    .device
                    .run_once(&laptop.cluster)
                    .await
                    .unwrap_or_else(|error| panic!("{latency_ms} ms: {error}"));
            }
            let files = laptop.remote.read().await.unwrap().alice;
            assert_eq!(files.keys().filter(|path| path.name().starts_with(b"day1")).count(), 6);
        });
    }
}

#[test]
fn a_file_that_loses_a_rule_from_outside_the_folder_is_withheld() {
    let global = ("mkdir -p ../laptop.home/.config/git; git init -q --template=", "../laptop.home/.config/git/ignore");
    for (setup, file) in [global, ("git init -q --template= ..", "../.gitignore")] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("{setup}; echo env >{file}; touch .kfsignore-git; echo secret | tee env team/env"));
            assert_eq!(laptop.sync().await.named(), []);
            laptop.sh(&format!("rm {file}"));
            assert_eq!(laptop.sync().await.questions(), ["rule_ended: env, team/env"]);
            assert!(!laptop.server().await.contains("secret"));
        });
    }
}

#[test]
fn gits_files_are_read_as_bytes() {
    Laptop::test(async |laptop| {
        laptop.sh(r"touch .kfsignore-git; cd work; printf '# caf\xe9\nIcon\r\r\n[z-a]\nenv\n' >.gitignore
            mkdir Icon; echo code >Icon/logo; echo secret | tee env $'Icon\r'");
        assert_eq!(laptop.sync().await.named(), []);
        let server = laptop.server().await;
        assert!(server.contains("Icon/logo=code") && !server.contains("secret"), "{server}");
    });
}
