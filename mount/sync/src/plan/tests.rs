//! Seeded property tests: three folders and a remote tree, edited at random and synced by executing plans on a model.
//!
//! `KFS_TEST_SEEDS` sets the number of seeds.

use super::*;
use crate::model::{Base, Content, FileId, Stamp};
use proto::Time;
use proto::message::FileKind;

/// A file's stamp stands for its content.
type Tree = BTreeMap<RelPath, Node>;

const FOLDERS: usize = 3;
const REMOTE: usize = FOLDERS;

#[derive(Default)]
struct World {
    random: u64,
    counter: u64,
    trees: [Tree; FOLDERS + 1],
    bases: [BTreeMap<RelPath, Sides<Node>>; FOLDERS],
    /// Contents that no user has overwritten or deleted.
    wanted: Vec<Stamp>,
    copies: usize,
    frozen: Option<Side>,
    reverts: bool,
}

fn path(text: &str) -> RelPath {
    RelPath::new(text.as_bytes())
}

fn take<T>(tree: &mut BTreeMap<RelPath, T>, top: &RelPath) -> Vec<(RelPath, T)> {
    tree.extract_if(.., |path, _| path.is_within(top)).collect()
}

fn rename<T>(tree: &mut BTreeMap<RelPath, T>, from: &RelPath, to: &RelPath) {
    take(tree, to);
    for (path, node) in take(tree, from) {
        tree.insert(path.moved(from, to), node);
    }
}

fn has_parent(tree: &Tree, path: &RelPath) -> bool {
    path.depth() == 0 || tree.get(&path.parent()).is_some_and(Node::is_dir)
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % bound
    }

    fn node(&mut self, kind: FileKind) -> Node {
        self.counter += 1;
        let (id, mtime) = (FileId { ino: self.counter, birth_nanos: 0 }, Time::default());
        let stamp =
            if kind == FileKind::Dir { Stamp::None } else { Stamp::Ctime(Time::from_millis(self.counter as i64)) };
        Node { kind, id, mode: 0o700, size: 1 << 20, mtime, stamp }
    }

    fn pick(&mut self, tree: usize) -> RelPath {
        let dirs = self.trees[tree].iter().filter(|(_, node)| node.is_dir()).map(|(path, _)| path.clone());
        let dirs = Vec::from_iter(dirs.chain([RelPath::default()]));
        // "a.b" sorts between "a" and its content.
        dirs[self.below(dirs.len())].join(["a", "a.b", "c"][self.below(3)].as_bytes())
    }

    fn remove(&mut self, tree: usize, path: &RelPath) {
        let removed = take(&mut self.trees[tree], path);
        self.wanted.retain(|stamp| removed.iter().all(|(_, node)| node.stamp != *stamp));
    }

    fn create(&mut self, tree: usize, path: &RelPath, kind: FileKind) -> &mut Node {
        self.remove(tree, path);
        let node = self.node(kind);
        self.wanted.extend((!node.is_dir()).then_some(node.stamp));
        self.trees[tree].entry(path.clone()).or_insert(node)
    }

    fn edit(&mut self, tree: usize) {
        let (path, to) = (self.pick(tree), self.pick(tree));
        match (self.below(8), self.trees[tree].get(&path).copied()) {
            (0, Some(_)) => self.remove(tree, &path),
            (1..=3, Some(_)) if !to.is_within(&path) && !path.is_within(&to) => {
                self.remove(tree, &to);
                rename(&mut self.trees[tree], &path, &to);
            }
            (4, Some(old)) if !old.is_dir() => self.create(tree, &path, FileKind::File).id = old.id,
            (1..=5, Some(old)) => _ = self.trees[tree].insert(path, Node { mode: old.mode ^ 0o40, ..old }),
            (0 | 1 | 6, _) => _ = self.create(tree, &path, FileKind::Dir),
            (size, _) => self.create(tree, &path, FileKind::File).size >>= size % 2 * 20,
        }
    }

    fn scan(&self, folder: usize, unreadable: Option<&RelPath>) -> Items {
        let (local, remote, base) = (&self.trees[folder], &self.trees[REMOTE], &self.bases[folder]);
        let paths = local.keys().chain(remote.keys()).chain(base.keys()).flat_map(RelPath::ancestry);
        let decided = |is_unreadable: bool| {
            let mut decided = crate::model::Decided::default();
            decided.note(|facts| facts.is_unreadable = is_unreadable);
            decided
        };
        let item = |path: &RelPath| Item {
            base: base.get(path).map(|nodes| Box::new(Base { nodes: *nodes, content: Content::default() })),
            now: Sides { local: local.get(path).copied(), remote: remote.get(path).copied() },
            is_edited: base.get(path).map(|base| base.local.stamp) != local.get(path).map(|node| node.stamp),
            decided: decided(Some(path) == unreadable),
            frozen: self.frozen,
            reverts: self.reverts,
            ..Item::default()
        };
        let is_visible = |path: &RelPath| unreadable.is_none_or(|dir| !path.parent().is_within(dir));
        paths.filter(is_visible).map(|path| (path.clone(), item(&path))).collect()
    }

    /// Returns the number of planned actions.
    fn round(&mut self, folder: usize, limit: usize, unreadable: Option<&RelPath>) -> usize {
        let items = self.scan(folder, unreadable);
        let Plan { actions, deferred, .. } = plan(&items);
        assert!(deferred.is_empty() || !actions.is_empty());
        for action in actions.iter().take(limit) {
            assert_ne!(Some(&action.path), unreadable);
            self.apply(folder, action, &items[&action.path]);
        }
        actions.len()
    }

    /// Asserts that a real filesystem would accept the action.
    fn apply(&mut self, folder: usize, action: &Action, item: &Item) {
        let (Action { path, step }, tree) = (action, Sides { local: folder, remote: REMOTE });
        let id = self.node(FileKind::File).id;
        let copy = path.parent().join(format!("conflict {}", id.ino).as_bytes());
        match step {
            Step::Forget | Step::Record => {}
            Step::Delete(side) => assert_eq!(take(&mut self.trees[tree[*side]], path).len(), 1, "{action:?}"),
            Step::MoveAside | Step::Compare if self.frozen == Some(Side::Local) => {
                rename(&mut self.trees[REMOTE], path, &copy)
            }
            Step::MoveAside => rename(&mut self.trees[folder], path, &copy),
            Step::Vacate(side) => {
                rename(&mut self.trees[tree[*side]], path, &copy);
                return rename(&mut self.bases[folder], path, &copy);
            }
            Step::Rename { side, from } => {
                if let Some(side) = side {
                    let tree = &mut self.trees[tree[*side]];
                    assert!(has_parent(tree, path) && tree.contains_key(from), "{action:?}");
                    rename(tree, from, path);
                }
                return rename(&mut self.bases[folder], from, path);
            }
            Step::Mkdir(side) | Step::Copy(side) => {
                self.copies += usize::from(matches!(step, Step::Copy(_)));
                assert!(has_parent(&self.trees[tree[*side]], path), "{action:?}");
                let node = Node { id, ..self.trees[tree[side.other()]][path] };
                assert!(self.trees[tree[*side]].insert(path.clone(), node).is_none_or(|old| !old.is_dir()));
            }
            Step::Compare => {
                let Sides { local, remote } = item.both().unwrap();
                if local.stamp != remote.stamp {
                    self.trees[folder].extend([(copy, local), (path.clone(), Node { id, ..remote })]);
                }
            }
            Step::Attributes { mode, .. } => {
                let side = self.frozen.filter(|_| !item.has_base()).map_or(mode.unwrap(), Side::other);
                self.trees[tree[side]].get_mut(path).unwrap().mode = item.both().unwrap()[side.other()].mode;
            }
        }
        let nodes = self.trees[folder].get(path).zip(self.trees[REMOTE].get(path));
        if nodes.is_none_or(|(local, _)| !local.is_dir()) {
            take(&mut self.bases[folder], path);
        }
        self.bases[folder].extend(nodes.map(|(&local, &remote)| (path.clone(), Sides { local, remote })));
    }

    fn settle(&mut self, folder: usize) -> usize {
        (0..40).position(|_| self.round(folder, usize::MAX, None) == 0).expect("rounds end")
    }

    fn converge(&mut self) {
        assert!((0..10).any(|_| (0..FOLDERS).map(|folder| self.settle(folder)).sum::<usize>() == 0));
        (0..FOLDERS).for_each(|folder| assert_eq!(self.view(folder), self.view(REMOTE)));
        for stamp in &self.wanted {
            assert!(self.trees[REMOTE].values().any(|node| node.stamp == *stamp), "lost {stamp:?}");
        }
    }

    fn view(&self, tree: usize) -> Vec<(RelPath, Stamp, u32)> {
        self.trees[tree].iter().map(|(path, node)| (path.clone(), node.stamp, node.mode)).collect()
    }
}

fn for_each_seed(test: fn(&mut World)) {
    for seed in 0..std::env::var("KFS_TEST_SEEDS").map_or(300, |seeds| seeds.parse().unwrap()) {
        let run = || test(&mut World { random: seed, ..World::default() });
        assert!(std::panic::catch_unwind(run).is_ok(), "seed {seed}");
    }
}

#[test]
fn folders_converge_and_lose_no_edit_despite_crashes() {
    for_each_seed(|world| {
        for _ in 0..80 {
            let (folder, tree, limit) = (world.below(FOLDERS), world.below(FOLDERS + 1), world.below(8));
            match world.below(12) {
                0..=2 => _ = world.settle(folder),
                3 => {
                    let unreadable = world.pick(folder);
                    world.round(folder, limit, Some(&unreadable));
                }
                4 => {
                    let (mut uncommitted, items) = (world.bases[folder].clone(), world.scan(folder, None));
                    for action in plan(&items).actions {
                        uncommitted.extend(action.intent(&items).map(|base| (action.path, base.nodes)));
                    }
                    world.round(folder, limit, None);
                    world.bases[folder] = uncommitted;
                }
                _ => (0..=limit / 3).for_each(|_| world.edit(tree)),
            }
        }
        world.converge();
    });
}

#[test]
fn changes_on_one_side_are_copied_exactly() {
    for_each_seed(|world| {
        for _ in 0..5 {
            let tree = world.below(FOLDERS + 1);
            (0..12).for_each(|_| world.edit(tree));
            let expected = world.view(tree);
            world.converge();
            assert_eq!(world.view(tree), expected);
        }
    });
}

#[test]
fn nested_and_chained_renames_copy_nothing() {
    let mut world = World::default();
    world.create(0, &path("d"), FileKind::Dir);
    for file in ["d/1", "d/2", "d/3", "d/4"] {
        world.create(0, &path(file), FileKind::File);
    }
    world.converge();
    world.create(0, &path("new"), FileKind::Dir);
    for (from, to) in [("d/4", "a"), ("d/3", "d/5"), ("d/2", "d/3"), ("d/1", "d/2"), ("d", "new/e")] {
        rename(&mut world.trees[0], &path(from), &path(to));
    }
    world.copies = 0;
    world.converge();
    assert_eq!(world.copies, 0);
}

#[test]
fn swapped_wrapped_and_contested_directories_copy_nothing() {
    let swap = [(0, "a", "t"), (0, "b", "a"), (0, "t", "b")];
    let wrap = [(0, "a", "b/inner"), (0, "b", "a")];
    let contest = [(0, "a", "mine"), (REMOTE, "a", "theirs")];
    for renames in [&swap[..], &wrap, &contest] {
        let mut world = World::default();
        for (dir, file) in [("a", "a/1"), ("b", "b/2")] {
            world.create(0, &path(dir), FileKind::Dir);
            world.create(0, &path(file), FileKind::File);
        }
        world.converge();
        renames.iter().for_each(|(tree, from, to)| rename(&mut world.trees[*tree], &path(from), &path(to)));
        let expected = world.view(0);
        world.copies = 0;
        world.converge();
        assert_eq!((world.view(REMOTE), world.copies), (expected, 0), "{renames:?}");
    }
}

/// Edits both sides of the first folder, and checks that syncing it leaves one alone.
fn sync_one_way(world: &mut World, frozen: Side) {
    (0..12).for_each(|_| world.edit(0));
    world.converge();
    world.frozen = Some(frozen);
    let tree = Sides { local: 0, remote: REMOTE }[frozen];
    for _ in 0..4 {
        [0, REMOTE].repeat(3).into_iter().for_each(|tree| world.edit(tree));
        let expected = world.view(tree);
        world.settle(0);
        assert_eq!(world.view(tree), expected);
    }
}

#[test]
fn one_way_folders_change_one_side_and_lose_no_edit() {
    for_each_seed(|world| {
        let frozen = Side::BOTH[world.below(2)];
        sync_one_way(world, frozen);
        world.frozen = None;
        world.converge();
    });
}

#[test]
fn reverting_makes_both_sides_equal_to_the_frozen_one() {
    for_each_seed(|world| {
        let frozen = Side::BOTH[world.below(2)];
        sync_one_way(world, frozen);
        [0, REMOTE].repeat(3).into_iter().for_each(|tree| world.edit(tree));
        let expected = world.view(Sides { local: 0, remote: REMOTE }[frozen]);
        world.reverts = true;
        world.settle(0);
        assert_eq!([world.view(0), world.view(REMOTE)], [expected.clone(), expected]);
    });
}
