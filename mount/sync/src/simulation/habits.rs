//! What people do with real tools: sync publishes and deletes only when it is sure, and otherwise asks nothing.

use super::laptop::Laptop;
use super::script::{Answer, Choice, Command, Edit, User};
use super::trace::sleep_ms;
use crate::Decision;

#[test]
fn an_ordinary_day_asks_no_question() {
    const DAY: [&str; 12] = [
        "mkdir src; seq 9 | tee src/{main,old}.c notes; printf '*.o\nbuild/\n*.txt\n' >.gitignore
         ln -s .gitignore .kfsignore; git init -q --template= -b main; git add .; git commit -qm one",
        "mkdir build; echo secret | tee src/{main,old}.o build/app; echo plan >plan.txt",
        "sed -i s/1/one/ src/main.c; rm src/old.c src/*.o; echo secret >src/main.o; git commit -qam two",
        "git checkout -qb topic; mkdir docs; seq 5 | tee docs/{1..12}; echo '*.tmp' >>.gitignore
         git add .; git commit -qm docs",
        "rm -r build; mkdir build; cp -r docs build/; git checkout -q main; echo secret >build/app",
        "git checkout -q topic",
        "mv src lib",
        "cp c.log build/; rm c.log; echo secret >lib/new.o",
        "sed -i s/2/two/ notes; mv notes docs/todo",
        r#"rules=$(grep -v txt .gitignore); echo "$rules" >.gitignore; touch -d @1600003600 .gitignore"#,
        "echo '!kept.key' >../club/.kfsignore; echo kept >../club/kept.key",
        "touch 'minutes (conflict of interest)'; cd ..; git init -q --template=; ! git clean -nd | grep -F .kfs/",
    ];
    for keeps_running in [false, true] {
        Laptop::test(async |laptop| {
            for script in DAY {
                laptop.sh(&format!("cd work; {script}"));
                let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
                assert!(status.named().is_empty() && status.paths("conflicts").is_empty(), "{script}: {status}");
            }
            let server = laptop.server().await;
            assert!(["plan.txt=", "docs/todo=", "kept.key="].iter().all(|it| server.contains(it)), "{server}");
            assert!(["secret", "old.c=", "notes="].iter().all(|it| !server.contains(it)), "{server}");
        });
    }
}

#[test]
fn a_rule_that_lapses_is_no_consent() {
    for lapse in [
        "git checkout -q old",
        "git restore --source old .gitignore",
        "git diff HEAD old | git apply",
        "git checkout -q old; echo other >>.gitignore",
        "rm .kfsignore",
        "mv art pictures",
        "echo other >new; touch -d 2001-01-01 new; mv new .gitignore",
    ] {
        Laptop::test(async |laptop| {
            laptop.sh("cd team; touch .gitignore; ln -s .gitignore .kfsignore; git init -q --template=; git add .
                git commit -qm one; git branch old; echo '/art/**/pay' >.gitignore; git commit -qam two");
            laptop.sync().await;
            laptop.sh(&format!("cd team; mkdir art/new; echo secret | tee art/pay art/new/pay; {lapse}"));
            assert_eq!(laptop.sync().await.paths("skipped").len(), 2, "{lapse}");
            laptop.sh("cd team; echo unrelated >new; mv new .gitignore");
            laptop.sync().await;
            assert!(!laptop.server().await.contains("secret"), "{lapse}");
            laptop.answer(Answer::AllowUploads).await;
            assert_eq!(laptop.server().await.matches("secret").count(), 2, "{lapse}");
        });
    }
}

#[test]
fn a_slow_extraction_waits_for_its_ignore_file() {
    Laptop::test(async |laptop| {
        laptop.settle().await.unwrap();
        laptop.sh("mkdir team/new");
        sleep_ms(5000).await;
        for number in 0..12_u32 {
            sleep_ms(400).await;
            laptop.sh(&format!("mkdir -p team/new/secrets; echo more >>team/new/secrets/{}", number.min(5)));
        }
        laptop.sh("cd team/new; echo 'sec*' >.kfsignore; touch public");
        assert_eq!(laptop.sync().await.named(), []);
        let server = laptop.server().await;
        assert!(server.contains("public") && !server.contains("secret"), "{server}");
    });
}

#[test]
fn a_saved_file_that_moves_to_an_unsynced_path_stays_on_the_server() {
    for (target, answer) in [("club", Answer::AllowDeletes), ("work/done.key", Answer::UndoDeletes)] {
        Laptop::test(async |laptop| {
            laptop.device.new_choice = Some(Choice::Only(vec!["work".into()]));
            laptop.settle().await.unwrap();
            laptop.sh(&format!("mkdir -p {target}; seq 9999 >new; mv new work/b; mv work/b {target}"));
            for _ in 0..2 {
                assert_eq!(laptop.sync().await.questions(), ["may_have_moved: work/b"]);
                assert!(laptop.server().await.contains("work/b=B"));
            }
            assert_eq!(laptop.answer(answer).await.named(), []);
            assert_eq!(laptop.server().await.contains("work/b=B"), answer == Answer::UndoDeletes);
        });
    }
}

#[test]
fn a_watched_move_of_a_saved_file_to_an_ignored_name_keeps_the_old_one() {
    Laptop::test(async |laptop| {
        laptop.settle().await.unwrap();
        laptop.sh("seq 9999 >new; mv new work/b; mv work/b club/z.key");
        for _ in 0..2 {
            assert_eq!(laptop.sync().await.questions(), ["moved_to_unsynced: work/b"]);
            assert!(laptop.server().await.contains("work/b=B"));
        }
    });
}

#[test]
fn a_saved_and_moved_file_stays_until_the_quota_admits_it() {
    Laptop::test(async |laptop| {
        laptop.cluster.set_quota(User::Alice, Some(0)).await.unwrap();
        laptop.settle().await.unwrap();
        laptop.sh("seq 200000 >new; mv new work/b; mv work/b club/e");
        assert_eq!(laptop.sync().await.paths("errors"), ["club/e".into()]);
        assert!(laptop.server().await.contains("work/b=B"));
        laptop.cluster.set_quota(User::Alice, None).await.unwrap();
        assert_eq!(laptop.sync().await.named(), []);
        assert!(!laptop.server().await.contains("work/b="));
    });
}

#[test]
fn a_file_that_leaves_the_folder_is_deleted_beside_unrelated_new_files() {
    for is_watched in [false, true] {
        Laptop::test(async |laptop| {
            if is_watched {
                laptop.settle().await.unwrap();
            }
            laptop.sh("mv work/b ../trashed; mkdir -p club/x.key/node_modules; seq 9 | tee club/new.key club/x.key/node_modules/b");
            assert_eq!(laptop.sync().await.named(), []);
            assert!(!laptop.server().await.contains("work/b="));
        });
    }
}

#[test]
fn a_deleted_directory_stays_deleted_and_its_ignored_files_stay_private() {
    for rules in [
        "echo env >.kfsignore",
        "echo env >rules; ln -s rules .kfsignore",
        "echo env >.gitignore; touch ../.kfsignore-git",
    ] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("cd work; {rules}; echo secret >env"));
            laptop.settle().await.unwrap();
            let files = laptop.remote.read().await.unwrap().alice;
            laptop.remote.edit(&Edit::Remove("work".into()), &files).await.unwrap();
            for script in ["test ! -e work/b; echo secret >>work/env", "mkdir -p work/old; echo secret >work/old/env"] {
                let status = laptop.sync().await;
                assert!(status.questions().is_empty() && status.paths("ignored") == ["work".into()], "{status}");
                assert!(!laptop.server().await.contains("work"), "{rules}");
                laptop.sh(script);
            }
            // The new directory brings it back, with its rules.
            assert_eq!(laptop.sync().await.named(), []);
            let server = laptop.server().await;
            assert!(server.contains("ignore=") && server.contains("=env") && !server.contains("secret"), "{server}");
        });
    }
}

#[test]
fn a_confirmed_deletion_is_held_only_on_the_machines_of_other_users() {
    for (user, dir, is_held) in
        [(User::Alice, "old", false), (User::Alice, "team/old", false), (User::Bob, "team/old", true)]
    {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("mkdir {dir}; touch {dir}/{{1..20}}"));
            laptop.sync().await;
            let mut other = laptop.other_device(user);
            for script in [":", &format!("rm -r {dir}")] {
                laptop.sh(script);
                assert_eq!(laptop.sync().await.has_hold(), script != ":");
                laptop.answer(Answer::AllowDeletes).await;
                std::mem::swap(&mut laptop.device, &mut other);
                assert_eq!(laptop.sync().await.has_hold(), script != ":" && is_held, "{user:?} {dir}");
                std::mem::swap(&mut laptop.device, &mut other);
            }
        });
    }
}

#[test]
fn one_answer_ends_the_holds_of_an_unconfirmed_deletion_on_all_machines() {
    Laptop::test(async |laptop| {
        laptop.sh("touch club/{1..20}");
        laptop.sync().await;
        let first = laptop.other_device(User::Alice);
        let mut first = std::mem::replace(&mut laptop.device, first);
        laptop.sync().await;
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.edit(&Edit::Remove("club".into()), &files).await.unwrap();
        assert_eq!(laptop.settle().await.unwrap().questions(), ["mass_deletion: club"]);
        std::mem::swap(&mut laptop.device, &mut first);
        assert!(laptop.sync().await.has_hold());
        laptop.answer(Answer::AllowDeletes).await;
        laptop.device = first;
        assert_eq!(laptop.sync().await.named(), []);
        laptop.sh("test ! -e club");
    });
}

#[test]
fn every_machine_obeys_gitignore_before_its_first_upload() {
    Laptop::test(async |laptop| {
        laptop.sh("touch .kfsignore-git; printf 'logs\n.*\n' >.gitignore; printf 'env\\n!*.key\\n' >work/.gitignore; echo '!.git' >>.kfsignore
            mkdir -p logs work/.git/logs; echo secret | tee logs/a work/env work/a.key; echo reflog >work/.git/logs/HEAD");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.device = laptop.other_device(User::Alice);
        laptop.sh("mkdir -p work/deep; echo secret | tee work/env work/deep/env");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.device.gitignore = Some(false);
        assert_eq!(laptop.sync().await.questions(), ["rule_ended: work/deep/env, work/env"]);
        let server = laptop.server().await;
        assert!(server.contains("reflog") && !server.contains("secret"), "{server}");
    });
}

#[test]
fn an_edit_of_a_rule_counts_once_its_file_is_closed() {
    Laptop::test(async |laptop| {
        laptop.sh("echo manual >my.key; echo secret >my.pem; echo '*.pem' >>.kfsignore");
        laptop.settle().await.unwrap();
        let mut file = std::fs::File::create(laptop.device.root.join(".kfsignore")).unwrap();
        laptop.kernel.notice_changes(&laptop.device.root);
        sleep_ms(5000).await;
        std::io::Write::write_all(&mut file, b"*.pem\n").unwrap();
        drop(file);
        laptop.sh("touch -d @1600003600 .kfsignore");
        assert_eq!(laptop.sync().await.named(), []);
        let server = laptop.server().await;
        assert!(server.contains("manual") && !server.contains("secret"), "{server}");
    });
}

#[test]
fn a_private_directory_does_not_join_a_new_share_of_its_name() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir client; echo secret >client/notes");
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.edit(&Edit::Mkdir("client".into()), &files).await.unwrap();
        laptop.remote.run(&Command::Share("client".into()), &files).await.unwrap();
        assert_eq!(laptop.sync().await.paths("skipped"), ["client".into()]);
        assert!(!laptop.server().await.contains("secret"));
        laptop.sh("mv client mine");
        assert_eq!(laptop.sync().await.named(), []);
        assert!(laptop.server().await.contains("0/mine/notes=secret"));
    });
}

#[test]
fn a_folder_with_members_is_emptied_and_then_filled_again() {
    Laptop::test(async |laptop| {
        laptop.remote.return_team().await.unwrap();
        laptop.sh("git init -q --template=; git add a team; git commit -qm one");
        laptop.sync().await;
        laptop.sh("git rm -qr team");
        assert!(laptop.sync().await.has_hold());
        laptop.sh("test ! -e team");
        assert_eq!(laptop.answer(Answer::AllowDeletes).await.named(), []);
        assert_eq!(laptop.sh("find team"), "team\n");
        assert!(laptop.remote.read().await.unwrap().bob.is_empty());
        laptop.sh("git reset -q --hard");
        assert_eq!(laptop.sync().await.named(), []);
        assert!(laptop.remote.read().await.unwrap().bob.contains_key(&"f".into()));
    });
}

#[test]
fn the_parent_of_a_folder_with_members_returns_and_is_guarded_again() {
    Laptop::test(async |laptop| {
        laptop.remote.return_team().await.unwrap();
        laptop.sh("mv team work/old/");
        laptop.sync().await;
        laptop.sh("rm -r work");
        assert!(laptop.sync().await.has_hold());
        assert_eq!(laptop.answer(Answer::AllowDeletes).await.named(), []);
        assert_eq!(laptop.sh("find work"), "work\nwork/old\nwork/old/team\n");

        laptop.sh("mkdir work/new; echo text | tee work/new/{1..20}");
        laptop.sync().await;
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.edit(&Edit::Remove("work/new".into()), &files).await.unwrap();
        assert!(laptop.sync().await.has_hold());
    });
}

#[test]
fn a_file_does_not_replace_a_folder_with_members() {
    Laptop::test(async |laptop| {
        laptop.remote.return_team().await.unwrap();
        laptop.sh("rm -r team; echo secret >team");
        assert!(laptop.sync().await.has_hold());
        assert_eq!(laptop.answer(Answer::AllowDeletes).await.named(), []);
        assert_eq!(laptop.sh("find team; cat team?*"), "team\nsecret\n");
        assert!(laptop.remote.read().await.unwrap().bob.is_empty());
    });
}

#[test]
fn a_rebuilt_folder_with_members_fails_the_flush() {
    Laptop::test(async |laptop| {
        let before = laptop.server().await;
        laptop.sh("rm -r team; mkdir team; echo built >team/index");
        assert_eq!(laptop.settle().await.unwrap().questions(), ["share_replaced: team"]);
        assert!(!laptop.device.passes_flush());
        assert_eq!(laptop.server().await, before);
    });
}

#[test]
fn a_member_who_returns_gets_the_changes_of_the_time_between() {
    for keeps_running in [false, true] {
        Laptop::test(async |laptop| {
            laptop.settle().await.unwrap();
            laptop.remote.set_role(None).await.unwrap();
            laptop.sh("echo mine >team/new");
            assert_eq!(laptop.settle().await.unwrap().paths("errors"), ["team".into()]);
            if !keeps_running {
                laptop.device.stop().await.unwrap();
            }
            let files = laptop.remote.read().await.unwrap().alice;
            laptop.remote.edit(&Edit::Remove("team/f".into()), &files).await.unwrap();
            laptop.remote.set_role(Some(proto::message::Role::Writer)).await.unwrap();
            assert_eq!(laptop.sync().await.named(), []);
            assert_eq!(laptop.sh("ls team"), "art\nnew\n");
            let shared = laptop.remote.read().await.unwrap().bob;
            assert!(shared.contains_key(&"new".into()) && !shared.contains_key(&"f".into()));
        });
    }
}

#[test]
fn without_birth_times_a_share_is_neither_replaced_nor_emptied() {
    // The first script keeps the directory's number, as `rm -r` and `mkdir` do on ext4.
    for script in ["rm team/f; echo secret >team/diary", "mv team crew; sed -i s/F/new/ crew/f"] {
        Laptop::test(async |laptop| {
            laptop.kernel.lacks_birth_times.set(true);
            laptop.sync().await;
            laptop.sh("rm -r team/art");
            laptop.sync().await;
            let before = laptop.remote.read().await.unwrap().bob;
            laptop.sh(script);
            assert!(laptop.sync().await.named().contains(&"team".into()), "{script}");
            assert!(before.len() == 1 && laptop.remote.read().await.unwrap().bob == before, "{script}");
        });
    }
}

#[test]
fn a_deletion_makes_room_for_a_file_that_was_refused_before() {
    Laptop::test(async |laptop| {
        laptop.cluster.set_quota(User::Alice, Some(0)).await.unwrap();
        laptop.sh("echo small >new");
        sleep_ms(3000).await;
        assert_eq!(laptop.sync().await.paths("errors"), ["new".into()]);
        laptop.sh("rm work/b");
        assert_eq!(laptop.sync().await.named(), []);
    });
}

#[test]
fn an_offline_sync_learns_rules() {
    for restarts in [false, true] {
        Laptop::test(async |laptop| {
            laptop.settle().await.unwrap();
            laptop.device.link.stall(8000);
            laptop.sh("mkdir team/app; cd team/app; echo .env >.kfsignore; echo secret >.env");
            sleep_ms(3000).await;
            if restarts {
                laptop.device.kill().await.unwrap();
            }
            laptop.sh("cd team; rm app/.kfsignore; mv app site");
            assert_eq!(laptop.sync().await.paths("skipped"), ["team/site/.env".into()]);
        });
    }
}

#[test]
fn copies_of_a_private_file_wait_for_their_own_answers() {
    Laptop::test(async |laptop| {
        laptop.sh("echo secret >work/my.key; echo swap >work/.my.key.swp");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.sh("rm .kfsignore; cp -a work team/; cp work/my.key copy; echo more >>copy; echo public >work/new");
        assert_eq!(laptop.settle().await.unwrap().paths("skipped").len(), 5);
        laptop.device.answer_at("copy", Decision::Upload);
        assert_eq!(laptop.sync().await.paths("skipped").len(), 4);
        let server = laptop.server().await;
        assert!(
            server.contains("public") && !server.contains("swap") && server.matches("secret").count() == 1,
            "{server}"
        );
    });
}

#[test]
fn the_commands_of_a_question_answer_no_other() {
    Laptop::test(async |laptop| {
        laptop.remote.return_team().await.unwrap();
        laptop.sh("touch {1..11}.key; echo secret >work/my.key; echo '*.key' >work/.kfsignore");
        laptop.sync().await;
        laptop.sh("rm .kfsignore");
        assert_eq!(laptop.sync().await.commands(), ["kfs sync DIR --once --allow-uploads"]);
        laptop.sh("cp work/my.key work/my.key2");
        let commands = laptop.sync().await.commands();
        assert_eq!(Vec::from_iter(commands.iter().map(|command| command.matches("--hold").count())), [1, 11]);
        laptop.sh("rm -r a club team work/[bco]*");
        assert!(laptop.sync().await.commands()[0].contains("--allow-deletes --hold . --hold club"));
    });
}

#[test]
fn doubtful_deletions_are_answered_one_by_one() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir new.key; cp a work/b club/e new.key; rm a work/b club/e");
        assert_eq!(laptop.settle().await.unwrap().questions(), ["may_have_moved: a, club/e, work/b"]);
        laptop.device.answer_at("a", Decision::Allow);
        laptop.device.answer_at("work", Decision::Undo);
        assert_eq!(laptop.sync().await.questions(), ["may_have_moved: club/e"]);
        laptop.sh("test -e work/b");
        assert!(!laptop.server().await.contains("/a="));
    });
}

#[test]
fn a_checkout_around_a_share_deletes_nothing_in_it() {
    for rule in ["none", ".git"] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!(
                "echo {rule} >>.kfsignore; git init -q --template=; git add a; git commit -qm one
                git branch old; git add team/f; git commit -qm two"
            ));
            laptop.settle().await.unwrap();
            laptop.sh("git checkout -q old");
            assert!(laptop.sync().await.has_hold() && laptop.sync().await.has_hold());
            assert!(laptop.server().await.contains("f=F"));
            laptop.sh("git checkout -q -");
            assert_eq!(laptop.sync().await.named(), []);
        });
    }
}

#[test]
fn undoing_the_replacement_of_a_share_publishes_nothing() {
    Laptop::test(async |laptop| {
        let before = laptop.server().await;
        laptop.sh("rm -r team; mkdir team; echo secret >team/diary");
        assert_eq!(laptop.answer(Answer::UndoDeletes).await.named(), ["team/diary".into()]);
        laptop.sh("test -e team/art/g");
        assert_eq!(laptop.server().await, before);
    });
}

#[test]
fn build_output_needs_no_answer_after_a_checkout() {
    Laptop::test(async |laptop| {
        laptop.sh("cd work; git init -q --template=; git add b; git commit -qm one; git branch old
            printf '%s\n' dist/ .cache '*.o' >.kfsignore; git add .; git commit -qm two
            mkdir dist .cache; echo secret | tee dist/app .cache/x main.o");
        laptop.sync().await;
        laptop.sh("git -C work checkout -q old");
        assert_eq!(laptop.settle().await.unwrap().named(), ["work/.cache", "work/dist", "work/main.o"].map(Into::into));
        assert!(laptop.device.passes_flush() && !laptop.server().await.contains("secret"));
    });
}

#[test]
fn a_lookalike_does_not_explain_a_move_to_an_ignored_path() {
    Laptop::test(async |laptop| {
        laptop.sh("cd work; mkdir done.key; sed -i s/B/final/ b; cp b template; mv b done.key/");
        assert_eq!(laptop.settle().await.unwrap().questions(), ["may_have_moved: work/b"]);
        assert!(laptop.server().await.contains("work/b=B"));
        laptop.device.answer_at("work/b", Decision::Allow);
        assert_eq!(laptop.sync().await.named(), []);
    });
}

#[test]
fn a_backup_stays_private_without_its_original_and_its_rule() {
    Laptop::test(async |laptop| {
        laptop.sh("echo secret >my.key.bak; rm .kfsignore");
        assert_eq!(laptop.sync().await.named(), ["my.key.bak".into()]);
    });
}

#[test]
fn a_copy_of_a_directory_that_has_gone_keeps_its_secrets() {
    for script in ["cp -a work job; rm -r work", "mv work job; cp -r job copy"] {
        Laptop::test(async |laptop| {
            laptop.sh("echo '/work/**/pay' >>.kfsignore; echo secret | tee work/pay work/old/pay");
            laptop.sync().await;
            laptop.sh(script);
            assert!(laptop.sync().await.paths("skipped").contains(&"job/old/pay".into()), "{script}");
            assert!(!laptop.server().await.contains("secret"), "{script}");
        });
    }
}

#[test]
fn a_selection_that_cannot_follow_a_rename_keeps_asking() {
    Laptop::test(async |laptop| {
        laptop.device.new_choice = Some(Choice::Only(vec!["club".into()]));
        laptop.sh("mkdir other; echo secret >other/notes");
        laptop.sync().await;
        let files = laptop.remote.read().await.unwrap().alice;
        laptop.remote.edit(&Edit::Move("club".into(), "other".into()), &files).await.unwrap();
        for _ in 0..2 {
            assert!(laptop.sync().await.paths("skipped").contains(&"club".into()));
        }
        laptop.sh("test -e club/e; mv other mine");
        assert_eq!(laptop.sync().await.named(), []);
        laptop.sh("test -e other/e");
        assert!(!laptop.server().await.contains("secret"));
    });
}

#[test]
fn a_deletion_makes_room_for_an_unrelated_file_in_one_run() {
    for bytes in [50_000, 1_200_000] {
        Laptop::test(async |laptop| {
            laptop.sh(&format!("yes old | head -c {bytes} >old"));
            laptop.sync().await;
            laptop.cluster.set_quota(User::Alice, Some(0)).await.unwrap();
            laptop.sh(&format!("rm old; yes new | head -c {} >new", bytes - 9000));
            laptop.device.start(&laptop.cluster, true).await.unwrap();
            sleep_ms(10_000).await;
            assert_eq!(laptop.device.status().named(), []);
            let server = laptop.server().await;
            assert!(server.contains("/new=") && !server.contains("/old="), "{server}");
        });
    }
}

#[test]
fn an_ignore_file_from_another_tree_is_no_consent() {
    for script in ["cp ../rules new; mv new .kfsignore", "cp -p ../rules .kfsignore"] {
        Laptop::test(async |laptop| {
            laptop.sh("echo secret >my.key; touch -d 2001-01-01 .kfsignore");
            laptop.sync().await;
            laptop.sh(&format!("echo '*.o' >../rules; touch -d 2002-01-01 ../rules; {script}"));
            let status = laptop.sync().await;
            assert_eq!(status.named(), ["my.key".into()], "{script}");
            assert!(status.to_string().contains("ignore file was replaced"), "{status}");
        });
    }
}

#[test]
fn a_directory_with_rules_of_its_own_is_no_copy() {
    Laptop::test(async |laptop| {
        laptop.sh("mkdir -p {one,two}/manual; echo 1 >one/manual/index; echo 2 >two/manual/index
            echo manual >one/.kfsignore; echo '*.o' >two/.kfsignore");
        assert_eq!(laptop.sync().await.named(), []);
        let server = laptop.server().await;
        assert!(server.contains("two/manual/index") && !server.contains("one/manual"), "{server}");
    });
}

#[test]
fn only_a_deliberate_copy_of_an_ignored_file_is_consent() {
    for keeps_running in [false, true] {
        Laptop::test(async |laptop| {
            laptop.sh("printf '/work/%s\n' .env old/keys logo >>.kfsignore; cd work; mkdir old/keys
                echo secret=1 | tee .env old/keys/one; echo picture >logo");
            laptop.settle().await.unwrap();
            if !keeps_running {
                laptop.sync().await;
            }
            laptop.sh("cp work/logo team/; cp work/logo work/logo.example");
            assert_eq!(laptop.settle().await.unwrap().named(), []);
            laptop.sh("rm work/logo*; cp -r work job; sed -i.bak s/1/2/ work/.env; sed -ie s/2/3/ work/.env");
            for _ in 0..2 {
                let status = laptop.sync().await;
                assert_eq!(status.named(), ["job/.env", "job/old/keys", "work/.enve"].map(Into::into), "{status}");
                assert_eq!(status.to_string().matches("looks like a copy").count(), 3, "{status}");
            }
            let server = laptop.server().await;
            assert!(server.contains("picture") && server.contains("job/b=") && !server.contains("secret"), "{server}");
            assert_eq!(laptop.answer(Answer::AllowUploads).await.named(), []);
        });
    }
}

#[test]
fn a_retired_key_stays_private_after_a_restart() {
    Laptop::test(async |laptop| {
        for (script, key) in
            [("echo secret1 >k1", "k1"), ("echo secret2 >k2", "k2"), ("mv k2 k0; echo secret3 >k2", "k2")]
        {
            laptop.sh(script);
            laptop.device.key_file = Some(laptop.device.root.join(key));
            laptop.sync().await;
        }
        assert_eq!(laptop.settle().await.unwrap().to_string().matches("as its own key").count(), 2);
        laptop.sh("echo secret-rotated >k2; cp k2 copy");
        laptop.device.answer_at("k1", Decision::Upload);
        laptop.sync().await;
        let server = laptop.server().await;
        assert!(server.contains("secret1") && server.matches("secret").count() == 1, "{server}");
    });
}

#[test]
fn a_directory_that_is_moved_onto_a_share_waits_for_an_answer() {
    for answer in [Answer::AllowUploads, Answer::UndoDeletes] {
        Laptop::test(async |laptop| {
            let before = laptop.server().await;
            laptop.settle().await.unwrap();
            laptop.sh("mv team ../outside; mv club team");
            let status = laptop.sync().await;
            assert!(
                status.to_string().contains("has replaced this share") && status.paths("errors").is_empty(),
                "{status}"
            );
            assert_eq!(laptop.server().await, before);
            laptop.answer(answer).await;
            let shared = laptop.remote.read().await.unwrap().bob;
            assert_eq!(shared.contains_key(&"e".into()), answer == Answer::AllowUploads);
            let after = laptop.server().await;
            assert!(answer == Answer::AllowUploads || after == before, "{after}");
        });
    }
}
