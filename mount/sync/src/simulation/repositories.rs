//! Real git on two machines: looking at a repository changes nothing, and concurrent work loses no commit.

mod random;

use super::device::Device;
use super::laptop::Laptop;
use super::number;
use super::script::{Choice, User};
use super::trace::sleep_ms;
use super::users::replace;
use crate::model::hash;

const START: &str = "git init -q --template= -b main app; cd app; echo 0 | tee {1..12}; git add .; git commit -qm base";
const TOOLS: &str = r#"cd app; commit() { echo "$1" >"$1"; git add "$1"; git commit -qm "$1"; }
    advance() { git update-ref refs/heads/$1 $(git commit-tree -p $1 -m "$n$PWD" $1^{tree}); }"#;
const STATE: &str = "cd app; git for-each-ref; git log --all --format=%H; git stash list; git symbolic-ref HEAD
    git ls-files -s; git status --porcelain; grep -r --exclude-dir=.git . | sort; git fsck --no-dangling 2>&1";
const LOOK: &str = "cd app; git status >/dev/null; git log >/dev/null";
/// `$n` is unique.
const WORK: [&str; 10] = [
    "commit $n",
    "echo $n >>1; git commit -qam $n",
    "git checkout -qb topic$n; mkdir -p d$n; for i in {1..30}; do echo $n $i >d$n/$i; done; git add .; git commit -qm $n",
    "git stash -q; git checkout -q main",
    "echo $n >>2; git stash -q",
    "git stash drop -q || true",
    "git stash -q; git checkout -q main; git checkout -qb side$n; commit s$n; git checkout -q main; commit $n
     git rebase -q main side$n",
    "git gc -q --prune=now",
    "echo $n >staged$n; git add staged$n",
    "commit $n; git mv $n moved$n; git commit -q --amend -m $n",
];

#[test]
fn a_machine_that_only_looks_ends_with_the_work_of_the_other() {
    for seed in 0..number("KFS_TEST_GIT_SEEDS").unwrap_or(3) {
        println!("seed {seed}");
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
            for turn in 0..3_u64 {
                let random = hash(&[seed.to_le_bytes(), turn.to_le_bytes()].concat());
                let mut expected = String::new();
                for (step, &[work, links]) in random.as_chunks().0[..4].iter().enumerate() {
                    let script = format!("n=n{turn}{step}; {}", WORK[usize::from(work) % WORK.len()]);
                    println!("{links:08b} {script}");
                    laptop.sh(&format!("{TOOLS}; {script}"));
                    expected = laptop.sh(STATE);
                    if links % 3 == 0 {
                        sync_quietly(laptop, links & 4 == 0).await;
                    }
                    laptop.switch(&mut other);
                    laptop.sh(LOOK);
                    if links & 24 != 0 {
                        sync_quietly(laptop, links & 32 == 0).await;
                        laptop.sh(LOOK);
                    }
                    laptop.switch(&mut other);
                }
                // An odd number of switches gives the next turn to the other machine.
                for _ in 0..3 {
                    sync_quietly(laptop, false).await;
                    assert_eq!(laptop.sh(STATE), expected);
                    laptop.switch(&mut other);
                }
            }
        });
    }
}

#[test]
fn a_refresh_by_a_mount_or_an_earlier_release_loses_against_a_commit() {
    Laptop::test(async |laptop| {
        laptop.sh(START);
        laptop.sync().await;
        laptop.sh("cp -r app ..; git -C ../app status");
        let refreshed = std::fs::read(laptop.device.root.join("../app/.git/index")).unwrap();
        let alice = laptop.cluster.connect(User::Alice).await.unwrap();
        replace(&alice, "/Documents/app/.git/index".as_ref(), &refreshed).await.unwrap();
        laptop.sh(&format!("{TOOLS}; commit offline; touch .git/index.lock"));
        sync_quietly(laptop, false).await;
        assert_eq!(laptop.sh("git -C app status --porcelain"), "");
        laptop.device = laptop.other_device(User::Alice);
        sync_quietly(laptop, false).await;
        assert_eq!(laptop.sh("git -C app status --porcelain; test ! -e app/.git/index.lock"), "");
    });
}

#[test]
fn a_refresh_of_a_split_index_is_no_change() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!(
            "touch .kfsignore-git; {START}; echo 1 >.gitignore; git config core.splitIndex true
            git update-index --split-index"
        ));
        let mut other = laptop.other_device(User::Alice);
        // This stands for git's expiry of the file that only the other machine uses.
        const EXPIRE: &str =
            "cd app; find .git -name 'sharedindex.*' ! -path $(git rev-parse --shared-index-path) -delete";
        for script in ["true", "true", "true", LOOK, "true", "true", EXPIRE, "true", "true", LOOK] {
            laptop.sh(script);
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        laptop.sh(&format!("{TOOLS}; commit offline"));
        let expected = laptop.sh(STATE);
        laptop.switch(&mut other);
        laptop.sh(&format!("touch app/2; {LOOK}"));
        for _ in 0..3 {
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        laptop.switch(&mut other);
        assert_eq!(laptop.sh(STATE), expected);
    });
}

#[test]
fn concurrent_work_leaves_every_commit_reachable() {
    const PRUNE: &str = "git branch -qD old; git reflog expire --expire=now --all; git gc -q --prune=now; commit one";
    for works in [
        ["commit one", "commit two"],
        ["commit one; git gc -q", "commit two"],
        ["commit one", "commit two; git gc -q"],
        ["commit one; git gc -q", "git checkout -qb new; commit two; git tag -am tag tag; git gc -q"],
        ["git checkout -q --detach; commit one", "git checkout -q --detach; commit two"],
        ["git tag -am one tag", "git tag -am two tag"],
        ["advance old; git gc -q", "advance old; git gc -q"],
        ["git branch nested; advance nested", "git branch nested/name; advance nested/name"],
        [PRUNE, "git checkout -qb new old; commit two"],
        ["git checkout -qb new old; commit two", PRUNE],
    ] {
        println!("{works:?}");
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
            laptop.sh("git init -q --bare --template= ../sink");
            let mut commits = Vec::new();
            for work in works {
                commits.push(laptop.sh(&format!("{TOOLS}; {work}; git rev-list --all")));
                laptop.switch(&mut other);
            }
            for round in 0..4 {
                let status = laptop.sync().await;
                assert_eq!(status.named(), [], "{status}");
                if round > 0 {
                    assert!(status.conflict_advice().is_some_and(|it| it.contains("git for-each-ref")), "{status}");
                    let pushed = laptop
                        .sh("cd app; git tag -f sent; for refs in --all --tags; do git push -n --porcelain ../../sink $refs; done; git tag -d sent");
                    assert!(pushed.contains("refs/heads/main") && !pushed.contains("conflict"), "{pushed}");
                    let reachable = laptop.sh("cd app; git fsck >&2; git rev-list --all");
                    assert!(commits.iter().flat_map(|it| it.lines()).all(|id| reachable.contains(id)), "{status}");
                }
                laptop.switch(&mut other);
            }
            laptop.sh("cd app; git gc -q; git fsck");
        });
    }
}

#[test]
fn housekeeping_on_both_machines_is_no_conflict() {
    const FETCH: &str = "git -C ../../upstream commit -qm $RANDOM --allow-empty; git fetch -q";
    const STASH: &str = "for i in 1 2; do echo $PWD >$i; git stash -qu; done; git gc -q";
    for (works, check) in [
        ([FETCH, FETCH], "test $(git rev-parse origin/main) = $(git -C ../../upstream rev-parse main)"),
        ([STASH, STASH], "test -z $(git tag); for i in 1 2 3 4; do git stash pop -q; git reset -q --hard; done"),
        (["advance old; git gc -q", "commit two; git gc -q"], "test $(git rev-list --count old main) = 4"),
        (["git branch -qD old", "git gc -q"], "! git rev-parse -q --verify old"),
        (["git gc -q; git branch -qD old", "commit two; git gc -q"], "! git rev-parse -q --verify old"),
        (["git gc -q", "git branch -qD old"], "! git rev-parse -q --verify old"),
    ] {
        println!("{works:?}");
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
            for work in works {
                laptop.sh(&format!("{TOOLS}; {work}"));
                laptop.switch(&mut other);
                sleep_ms(1000).await;
            }
            for _ in 0..3 {
                sync_quietly(laptop, false).await;
                laptop.switch(&mut other);
            }
            for _ in 0..2 {
                laptop.sh(&format!("cd app; git fsck; {check}"));
                laptop.switch(&mut other);
            }
        });
    }
}

#[test]
fn a_work_tree_survives_its_pruning_on_another_machine() {
    Laptop::test(async |laptop| {
        let mut other = clone_repository(laptop).await;
        for script in [
            "git worktree add -q --detach $trees/fix; cd $trees/fix; commit fix; echo new >staged; git add staged",
            "true",
            "true",
            "git worktree prune; git gc -q --prune=now; test ! -e .git/worktrees",
            "true",
            "true",
            "git fsck; cd $trees/fix; test \"$(git show :staged HEAD:fix | xargs)\" = 'new fix'; git worktree remove -f .",
            "true",
        ] {
            laptop.sh(&on_own_machine(&format!("{TOOLS}; {script}")));
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        assert!(!laptop.server().await.contains("worktrees"));
    });
}

#[test]
fn a_work_tree_whose_name_another_machine_takes_is_a_conflict() {
    Laptop::test(async |laptop| {
        let mut other = clone_repository(laptop).await;
        const ADD: &str =
            "git worktree prune; git gc -q --prune=now; git worktree add -q --detach $trees/fix; cd $trees/fix";
        for script in [&format!("{ADD}; commit first"), "true", "true", &format!("{ADD}; commit second"), "true"] {
            laptop.sh(&on_own_machine(&format!("{TOOLS}; {script}")));
            laptop.sync().await;
            laptop.switch(&mut other);
        }
        assert!(laptop.sync().await.conflict_advice().is_some());
        laptop.sh("cd app; git fsck; git log --all --format=%s | grep first");
    });
}

#[test]
fn a_deleted_ref_does_not_return_from_packed_refs_that_both_machines_have_rewritten() {
    Laptop::test(async |laptop| {
        let mut other = clone_repository(laptop).await;
        laptop.sh("cd app; echo new >1; git stash -q; git gc -q");
        for _ in 0..2 {
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        laptop.sh("cd app; git stash drop -q; git branch -qD old");
        laptop.switch(&mut other);
        for script in ["commit two; git gc -q", "true", "true"] {
            laptop.sh(&format!("{TOOLS}; {script}"));
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        let refs = laptop.sh("cd app; git fsck >&2; git for-each-ref --format='%(refname) %(subject)'");
        assert_eq!(refs, "refs/heads/main two\nrefs/remotes/origin/main base\n");
    });
}

#[test]
fn dropped_stashes_and_deleted_tags_stay_gone_after_work_elsewhere() {
    const STASH: &str = "stash() { echo $1 >1; git stash push -qm $1; }";
    const LIST: &str =
        "cd app; git fsck >&2; test \"$(git rev-parse -q --verify refs/stash)\" = \"$(git stash list -1 --format=%H)\"
        (git tag; git stash list --format=%s | cut -d' ' -f3) | xargs";
    for (one, another, left) in [
        ("git tag -d v1", "git tag v3; git gc -q", "v2 v3 b a"),
        ("git tag -d v1", "git tag -d v2", "b a"),
        ("git stash drop -q", "stash c", "v1 v2 c a"),
        ("git stash drop -q stash@{1}", "stash c; git gc -q", "v1 v2 c b"),
        ("git stash clear", "stash c", "v1 v2 c"),
        ("git stash drop -q", "git stash drop -q stash@{1}", "v1 v2"),
    ] {
        for works in [[one, another], [another, one]] {
            Laptop::test(async |laptop| {
                let mut other = clone_repository(laptop).await;
                laptop.sh(&format!("cd app; {STASH}; stash a; stash b; git tag v1; git tag v2; git gc -q"));
                for _ in 0..2 {
                    sync_quietly(laptop, false).await;
                    laptop.switch(&mut other);
                }
                for work in works {
                    laptop.sh(&format!("cd app; {STASH}; {work}"));
                    laptop.switch(&mut other);
                }
                for round in 0..3 {
                    sync_quietly(laptop, false).await;
                    assert!(round == 0 || laptop.sh(LIST).trim() == left, "{works:?}: {}", laptop.sh(LIST));
                    laptop.switch(&mut other);
                }
            });
        }
    }
}

#[test]
fn a_work_tree_that_both_machines_have_can_be_removed() {
    Laptop::test(async |laptop| {
        let mut other = clone_repository(laptop).await;
        const ADD: &str =
            "cd app; git worktree add -q ../review old; echo ../../../../review/.git >.git/worktrees/review/gitdir";
        for script in [ADD, "true", "rm -r app/.git/worktrees review/.git", "true", "true"] {
            laptop.sh(script);
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        laptop.sh("test ! -e app/.git/worktrees");
    });
}

#[test]
fn locks_and_temporary_files_stay_on_their_machine() {
    Laptop::test(async |laptop| {
        laptop.sh(&format!("{START}; cd .git; touch gc.pid HEAD.lock refs/heads/main.lock objects/pack/tmp_pack_1"));
        sync_quietly(laptop, false).await;
        let server = laptop.server().await;
        assert!(server.contains("refs/heads/main="), "{server}");
        assert!(["gc.pid", ".lock", "tmp_pack"].iter().all(|name| !server.contains(name)), "{server}");

        // A file that an earlier release has uploaded is still deleted everywhere.
        let alice = laptop.cluster.connect(User::Alice).await.unwrap();
        replace(&alice, "/Documents/app/.git/gc.log".as_ref(), b"old").await.unwrap();
        for script in ["true", "rm app/.git/gc.log"] {
            laptop.sh(script);
            sync_quietly(laptop, false).await;
        }
        assert!(!laptop.server().await.contains("gc.log"));
    });
}

#[test]
fn a_one_way_folder_has_no_conflict_after_a_fetch() {
    for choice in [Choice::SendOnly, Choice::ReceiveOnly] {
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
            other.new_choice = Some(choice);
            for _ in 0..2 {
                laptop.sh("git -C ../upstream commit -qm $RANDOM --allow-empty; git -C app fetch -q");
                let status = laptop.sync().await;
                assert_eq!(status.paths("conflicts"), [], "{status}");
                laptop.switch(&mut other);
            }
        });
    }
}

#[test]
fn git_lists_no_marker_in_a_folder_that_is_a_repository() {
    Laptop::test(async |laptop| {
        laptop.sh("git init -q --template=; echo env >.gitignore");
        let mut other = laptop.other_device(User::Alice);
        for _ in 0..2 {
            laptop.sh("echo secret >env");
            laptop.device.gitignore = Some(true);
            sync_quietly(laptop, false).await;
            assert!(!laptop.sh("git status --porcelain -uall").contains(".kfsignore-git"));
            laptop.switch(&mut other);
        }
    });
}

#[test]
fn a_subdirectory_that_is_paired_alone_finds_the_marker_in_its_repository() {
    Laptop::test(async |laptop| {
        laptop.sh("git init -q --template=; touch .git/.kfsignore-git");
        laptop.sync().await;
        laptop.device = laptop.other_device(User::Alice);
        laptop.device.remote_dir = "/Documents/work";
        laptop.sh("echo key >.gitignore; echo secret >key");
        laptop.sync().await;
        assert!(!laptop.server().await.contains("secret"));
    });
}

#[test]
fn the_marker_of_an_earlier_release_is_no_conflict_and_can_be_replaced() {
    Laptop::test(async |laptop| {
        laptop.sh("touch .kfsignore-git; echo env >.gitignore; echo secret >env");
        let mut other = laptop.other_device(User::Alice);
        other.gitignore = Some(true);
        for script in ["true", "echo secret >env", "rm .kfsignore-git; mkdir .kfsignore-git", "true", "true"] {
            laptop.sh(script);
            sync_quietly(laptop, false).await;
            laptop.switch(&mut other);
        }
        laptop.sh("test -d .kfsignore-git");
        assert!(!laptop.server().await.contains("secret"));
    });
}

/// Hides the other machine's work trees from the script. Its own are in `$trees`, outside the folder.
fn on_own_machine(script: &str) -> String {
    format!(
        r#"shopt -s nullglob; trees=$PWD-trees; others=$(dirname $PWD)/$([[ $PWD = */other ]] && echo laptop || echo other)-trees
        mkdir -p $trees $others; mv $others $others-hidden; trap 'mv $others-hidden $others' EXIT; {script}"#
    )
}

/// Returns a second machine. Both have a repository with the branches `main` and `old`, and the remote `origin`.
#[test]
fn a_branch_that_moves_below_its_name_stays_gone_after_a_gc_elsewhere() {
    Laptop::test(async |laptop| {
        let mut other = clone_repository(laptop).await;
        laptop.sh("cd app; git branch feat; git gc -q");
        for _ in 0..2 {
            laptop.sync().await;
            laptop.switch(&mut other);
        }
        laptop.sh("cd app; git branch -m feat feat/x");
        laptop.sync().await;
        laptop.switch(&mut other);
        laptop.sh("cd app; git branch new; git gc -q");
        for _ in 0..2 {
            sync_quietly(laptop, false).await;
            let branches = laptop.sh("cd app; git branch --format='%(refname:short)'");
            assert_eq!(branches, "feat/x\nmain\nnew\nold\n");
            laptop.switch(&mut other);
        }
    });
}

async fn clone_repository(laptop: &mut Laptop) -> Device {
    laptop.sh(START);
    laptop.sh(&format!(
        "{TOOLS}; git clone -q --template= . ../../upstream; git remote add origin ../../upstream; git fetch -q
        git checkout -qb old; commit early; git checkout -q main"
    ));
    let mut other = laptop.other_device(User::Alice);
    for _ in 0..2 {
        laptop.sync().await;
        laptop.switch(&mut other);
    }
    other
}

async fn sync_quietly(laptop: &mut Laptop, keeps_running: bool) {
    let status = if keeps_running { laptop.settle().await.unwrap() } else { laptop.sync().await };
    assert!(status.named().is_empty() && status.paths("conflicts").is_empty(), "{status}");
}
