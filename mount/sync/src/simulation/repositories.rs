//! Real git on two machines: looking at a repository changes nothing, and concurrent work loses no commit.

use super::device::Device;
use super::laptop::Laptop;
use super::number;
use super::script::User;
use super::users::replace;
use crate::model::hash;

const START: &str = "git init -q --template= -b main app; cd app; echo 0 | tee {1..12}; git add .; git commit -qm base";
const TOOLS: &str = r#"cd app; commit() { echo "$1" >"$1"; git add "$1"; git commit -qm "$1"; }"#;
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
        ["echo one >1; git stash -q", "echo two >1; git stash -q"],
        [PRUNE, "git checkout -qb new old; commit two"],
        ["git checkout -qb new old; commit two", PRUNE],
    ] {
        println!("{works:?}");
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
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
                    let reachable = laptop.sh("cd app; git fsck >&2; git rev-list --all");
                    assert!(commits.iter().flat_map(|it| it.lines()).all(|id| reachable.contains(id)), "{status}");
                }
                laptop.switch(&mut other);
            }
            laptop.sh("cd app; git gc -q; git fsck");
        });
    }
}

/// Returns a second machine. Both have a repository with the branches `main` and `old`.
async fn clone_repository(laptop: &mut Laptop) -> Device {
    laptop.sh(START);
    laptop.sh(&format!("{TOOLS}; git checkout -qb old; commit early; git checkout -q main"));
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
