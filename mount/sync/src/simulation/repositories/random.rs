//! Both machines work and tidy up at random, online and offline.

use super::super::device::Device;
use super::super::laptop::Laptop;
use super::super::{files, number};
use super::{TOOLS, clone_repository, on_own_machine};
use crate::model::{RelPath, hash};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_SEEDS: u64 = 4;
const TURNS: u64 = 3;
const STEPS: usize = 8;

/// `$n` is unique. Only `git stash drop` gives up a commit.
const WORK: [&str; 20] = [
    "commit $n",
    "echo $n >>1; git add 1; git commit -qm $n",
    "git checkout -qb topic$n; commit $n",
    "git checkout -qf main",
    "advance old",
    "advance old; git gc -q",
    "git branch spare$n; git tag -am $n tag$n",
    "git for-each-ref --count=1 --format='delete %(refname)' 'refs/heads/spare*' | git update-ref --stdin",
    "echo $n >>2; git stash push -qm $n",
    "for i in a b; do echo $n$i >>3; git stash push -qm $n$i; done",
    "git stash drop -q 'stash@{1}' || git stash drop -q || true",
    "git -C ../../upstream commit -qm $n --allow-empty; git fetch -q",
    "git fetch -q; git status",
    "git worktree add -q --detach $trees/$n; cd $trees/$n; commit $n; echo $n >staged; git add staged",
    "git worktree add -qb w$n $trees/w$n; cd $trees/w$n; commit $n",
    "for tree in $trees/*; do (cd $tree; commit $n); done",
    "for tree in $trees/w*; do git worktree remove $tree; done",
    "git worktree prune",
    "git gc -q",
    "git worktree prune; git gc -q --prune=now",
];

/// Each line has a section, a name and maybe a value. A conflict copy starts with the name of its original.
const VIEW: &str = r#"git for-each-ref --format='ref %(refname:lstrip=-1) %(objectname)' refs/heads refs/tags
    echo file HEAD $(cat .git/HEAD); echo file index $(git ls-files -s | cksum)
    cksum * | awk '!/conflict/ { print "file", $3, $1 }'
    git rev-list --exclude=refs/stash --exclude='refs/remotes/*' --all | sed 's/^/commit /'
    git stash list --format='stash %H'
    git for-each-ref --format='rescued %(refname)' 'refs/*kfs-conflict*'
    for tree in $trees/*; do echo tree $tree $(git -C $tree status --porcelain=2 --branch); done"#;

/// `git stash list` must agree with the ref and with the numbers that other commands take.
const CHECK: &str = r#"git fsck --no-dangling >&2; git rev-parse origin/main; number=0
    for id in $(git stash list --format=%H); do test $(git rev-parse "stash@{$number}" 2>&1) = $id; number=$((number + 1)); done
    test "$(git rev-parse -q --verify refs/stash)" = "$(git stash list -1 --format=%H)""#;

type Section = BTreeMap<String, String>;

struct View(String);

/// What the machines have done, and so what sync has to leave.
#[derive(Default)]
struct Expected {
    commits: BTreeSet<String>,
    stashes: BTreeSet<String>,
    work_trees: [Section; 2],
    /// The refs and files that each machine has changed in this turn.
    changed: [BTreeSet<String>; 2],
    /// The last value that a machine has given each ref.
    refs: Section,
    conflicts: BTreeSet<RelPath>,
}

#[test]
fn random_work_on_two_machines_loses_nothing_and_has_no_needless_conflict() {
    let first = number("KFS_TEST_GIT_FIRST_SEED").unwrap_or(0);
    for seed in first..first + number("KFS_TEST_GIT_SEEDS").unwrap_or(DEFAULT_SEEDS) {
        println!("seed {seed}");
        Laptop::test(async |laptop| {
            let mut other = clone_repository(laptop).await;
            let mut expected = Expected::default();
            for turn in 0..TURNS {
                run_turn(laptop, &mut other, &mut expected, seed, turn).await;
            }
        });
    }
}

async fn run_turn(laptop: &mut Laptop, other: &mut Device, expected: &mut Expected, seed: u64, turn: u64) {
    let random = hash(&[seed.to_le_bytes(), turn.to_le_bytes()].concat());
    let mut is_online = [false; 2];
    for (step, &[work, links]) in random.as_chunks().0[..STEPS].iter().enumerate() {
        if links & 1 == 1 {
            laptop.switch(other);
        }
        let machine = machine_of(laptop);
        if is_online[machine] {
            laptop.settle().await.unwrap();
        }
        let script = format!("n=n{turn}{step}; {}", WORK[usize::from(work) % WORK.len()]);
        let output = run(laptop, &format!("{VIEW}; echo =; ({script}) >/dev/null; {VIEW}"));
        let (before, after) = output.split_once("=\n").unwrap();
        expected.record(machine, &View(before.to_owned()), &View(after.to_owned()));
        is_online[machine] = links & 6 == 0;
        println!("machine {machine}, online {}: {script}", is_online[machine]);
        match is_online[machine] {
            true => _ = laptop.settle().await.unwrap(),
            false => laptop.device.stop().await.unwrap(),
        }
    }
    // The second machine's repairs have to reach the first.
    for _ in 0..3 {
        laptop.sync().await;
        laptop.switch(other);
    }
    let mut views = Vec::new();
    for _ in 0..2 {
        let status = laptop.sync().await;
        assert_eq!(status.named(), [], "{status}");
        let view = View(run(laptop, &format!("{CHECK}; {VIEW}")));
        expected.check(machine_of(laptop), &view, status.paths("conflicts"));
        views.push(["ref", "file", "stash", "rescued"].map(|name| view.section(name)));
        laptop.switch(other);
    }
    assert_eq!(views[0], views[1]);
    expected.changed = Default::default();
    expected.refs.clear();
}

impl Expected {
    fn record(&mut self, machine: usize, before: &View, after: &View) {
        self.commits.extend(after.section("commit").into_keys());
        self.work_trees[machine] = after.section("tree");
        for (id, value) in after.changes_since(before, "stash") {
            _ = if value.is_some() { self.stashes.insert(id) } else { self.stashes.remove(&id) };
        }
        for (name, value) in after.changes_since(before, "ref") {
            self.changed[machine].insert(name.clone());
            _ = if let Some(id) = value { self.refs.insert(name, id) } else { self.refs.remove(&name) };
        }
        self.changed[machine].extend(after.changes_since(before, "file").into_keys());
    }

    fn check(&mut self, machine: usize, view: &View, reported: Vec<RelPath>) {
        for (name, ids) in [("commit", &self.commits), ("stash", &self.stashes)] {
            let found = view.section(name);
            assert_eq!(ids.iter().find(|id| !found.contains_key(*id)), None, "a {name} is unreachable");
        }
        assert_eq!(view.section("stash").into_keys().find(|id| !self.stashes.contains(id)), None, "a stash is back");
        assert_eq!(view.section("tree"), self.work_trees[machine]);
        let is_contested = |name: &String| self.changed.iter().all(|changed| changed.contains(name));
        let refs = view.section("ref");
        for (name, id) in self.refs.iter().filter(|(name, _)| !is_contested(name)) {
            assert_eq!(refs.get(name), Some(id), "{name}");
        }
        assert_eq!(refs.keys().find(|name| name.contains("conflict")), None, "git would push it");
        // After `git gc`, a rescued ref is no file.
        let rescued = view.section("rescued").into_keys().map(|name| format!("app/.git/{name}").as_str().into());
        for copy in reported.into_iter().chain(rescued) {
            assert!(self.conflicts.contains(&copy) || is_contested(&files::stem(&copy)), "{copy} is needless");
            self.conflicts.insert(copy);
        }
    }
}

impl View {
    fn section(&self, section: &str) -> Section {
        let lines = self.0.lines().filter_map(|line| line.strip_prefix(section)?.strip_prefix(' '));
        let entries = lines.map(|line| line.split_once(' ').unwrap_or((line, "")));
        entries.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    fn changes_since(&self, earlier: &View, section: &str) -> BTreeMap<String, Option<String>> {
        let (before, now) = (earlier.section(section), self.section(section));
        let names = before.keys().chain(now.keys()).filter(|name| before.get(*name) != now.get(*name));
        names.map(|name| (name.clone(), now.get(name).cloned())).collect()
    }
}

fn run(laptop: &Laptop, script: &str) -> String {
    laptop.sh(&on_own_machine(&format!("{TOOLS}; {script}")))
}

fn machine_of(laptop: &Laptop) -> usize {
    usize::from(laptop.device.root.ends_with("other"))
}
