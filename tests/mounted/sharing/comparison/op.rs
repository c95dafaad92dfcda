//! The operations, and their random choice. Each one is valid in a tree without shares.

use super::twin::{Entry, Folders, Tree};
use harness::tree::Random;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

/// Few names, so that paths are reused. No name is both a directory's and a file's.
const DIR_NAMES: [&str; 5] = ["d0", "d1", "d2", "team", "solo"];
const FILE_NAMES: [&str; 3] = ["f0", "f1", "f2"];

#[derive(Clone, Copy, Debug)]
pub enum Tool {
    Cp,
    Rsync,
    Tar,
}

/// Paths are relative to the home. A copy's target does not exist.
pub enum Op {
    Write {
        path: PathBuf,
        text: String,
    },
    Mkdir {
        path: PathBuf,
    },
    Chmod {
        path: PathBuf,
        mode: u32,
    },
    Copy {
        from: PathBuf,
        to: PathBuf,
        tool: Tool,
    },
    Move {
        from: PathBuf,
        to: PathBuf,
    },
    Remove {
        path: PathBuf,
    },
    /// Makes `path` equal to a local tree. The libraries have no mirror, and only upload it.
    Mirror {
        path: PathBuf,
        source: Tree,
    },
    Fetch {
        path: PathBuf,
        tool: Tool,
    },
    List {
        path: PathBuf,
    },
    Du {
        path: PathBuf,
    },
    /// The command runs in `dir`.
    Snapshot {
        name: String,
        dir: PathBuf,
    },
    /// Sets the retention, and prints the one that applies in `dir`.
    Retention {
        days: usize,
        dir: PathBuf,
    },
    FetchAt {
        path: PathBuf,
        at: String,
    },
    Diff {
        path: PathBuf,
        at: String,
    },
    Restore {
        path: PathBuf,
        at: String,
        deletes: bool,
    },
    Undelete {
        path: PathBuf,
    },
}

#[derive(Clone, Copy)]
enum Choice {
    Write,
    Mkdir,
    Chmod,
    Copy(Tool),
    MoveFile,
    MoveDir,
    Remove,
    Mirror,
    Fetch(Tool),
    List,
    Du,
    FetchAt,
    Diff,
    Restore { deletes: bool },
    Undelete,
    Retention,
}

/// The generator draws without replacement, so that a short run has every kind.
const DECK: [Choice; 24] = [
    Choice::Write,
    Choice::Write,
    Choice::Mkdir,
    Choice::Chmod,
    Choice::Copy(Tool::Cp),
    Choice::Copy(Tool::Rsync),
    Choice::Copy(Tool::Tar),
    Choice::MoveFile,
    Choice::MoveDir,
    Choice::MoveDir,
    Choice::Remove,
    Choice::Mirror,
    Choice::Fetch(Tool::Cp),
    Choice::Fetch(Tool::Rsync),
    Choice::Fetch(Tool::Tar),
    Choice::List,
    Choice::Du,
    Choice::FetchAt,
    Choice::FetchAt,
    Choice::Diff,
    Choice::Restore { deletes: false },
    Choice::Restore { deletes: true },
    Choice::Undelete,
    Choice::Retention,
];

pub struct Generator {
    rng: Random,
    deck: Vec<Choice>,
    /// Each snapshot's name, and the paths that the tree had when it was chosen.
    snapshots: Vec<(String, Vec<PathBuf>)>,
    writes: usize,
}

impl Op {
    pub fn kind(&self) -> &'static str {
        match self {
            Op::Write { .. } => "write",
            Op::Mkdir { .. } => "mkdir",
            Op::Chmod { .. } => "chmod",
            Op::Copy { .. } => "cp",
            Op::Move { .. } => "mv",
            Op::Remove { .. } => "rm",
            Op::Mirror { .. } => "mirror",
            Op::Fetch { .. } | Op::FetchAt { .. } => "get",
            Op::List { .. } => "find",
            Op::Du { .. } => "du",
            Op::Snapshot { .. } => "snapshot",
            Op::Retention { .. } => "retention",
            Op::Diff { .. } => "diff",
            Op::Restore { .. } => "restore",
            Op::Undelete { .. } => "undelete",
        }
    }

    pub fn only_reads(&self) -> bool {
        matches!(self.kind(), "get" | "find" | "du" | "snapshot" | "retention" | "diff")
    }

    /// Fills the local directory that a mirror reads.
    pub fn write_source(&self, dir: &Path) -> io::Result<()> {
        let Op::Mirror { source, .. } = self else { return Ok(()) };
        for (path, entry) in source {
            let path = dir.join(path);
            let mode = match entry {
                Entry::Dir { mode } => fs::create_dir_all(&path).map(|()| *mode)?,
                Entry::File { mode, text } => fs::write(&path, text).map(|()| *mode)?,
                Entry::Symlink(_) => unreachable!("the plain tree has no symlinks"),
            };
            fs::set_permissions(path, PermissionsExt::from_mode(mode))?;
        }
        Ok(())
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} ", self.kind())?;
        match self {
            Op::Write { path, .. }
            | Op::Mkdir { path }
            | Op::Remove { path }
            | Op::List { path }
            | Op::Du { path }
            | Op::Undelete { path } => write!(f, "{path:?}"),
            Op::Chmod { path, mode } => write!(f, "{mode:o} {path:?}"),
            Op::Copy { from, to, tool } => write!(f, "{from:?} {to:?} ({tool:?})"),
            Op::Move { from, to } => write!(f, "{from:?} {to:?}"),
            Op::Mirror { path, source } => write!(f, "{path:?} from {:?}", source.keys()),
            Op::Fetch { path, tool } => write!(f, "{path:?} ({tool:?})"),
            Op::Snapshot { name, dir } => write!(f, "{name} in {dir:?}"),
            Op::Retention { days, dir } => write!(f, "{days}d in {dir:?}"),
            Op::FetchAt { path, at } | Op::Diff { path, at } => write!(f, "{path:?} --at {at}"),
            Op::Restore { path, at, deletes } => {
                write!(f, "{path:?} --at {at}{}", if *deletes { " --delete" } else { "" })
            }
        }
    }
}

impl Generator {
    pub fn new(seed: u64) -> Generator {
        Generator { rng: Random::new(seed), deck: Vec::new(), snapshots: Vec::new(), writes: 0 }
    }

    /// Operations that belong together: each needs the one before.
    pub fn next_ops(&mut self, tree: &Tree, folders: &Folders) -> Vec<Op> {
        if self.deck.is_empty() {
            self.deck = DECK.to_vec();
            let dir = self.dir(tree, folders);
            return vec![self.snapshot(tree, dir)];
        }
        let choice = self.deck.swap_remove(self.rng.below(self.deck.len() as u64) as usize);
        // Another directory may allow the choice.
        (0..20).find_map(|_| self.try_ops(choice, tree, folders)).unwrap_or_default()
    }

    fn try_ops(&mut self, choice: Choice, tree: &Tree, folders: &Folders) -> Option<Vec<Op>> {
        let path = self.dir(tree, folders);
        let is_top = path == Path::new("top");
        let op = match choice {
            Choice::Write => self.write(&path),
            Choice::Mkdir => Op::Mkdir { path: self.new_dir(tree, folders)? },
            Choice::Chmod => Op::Chmod { path, mode: *self.rng.pick(&[0o700, 0o750]) },
            Choice::Copy(tool) => {
                Op::Copy { to: self.new_dir(tree, folders).filter(|to| !to.starts_with(&path))?, from: path, tool }
            }
            Choice::MoveDir => {
                Op::Move { to: self.new_dir(tree, folders).filter(|to| !to.starts_with(&path))?, from: path }
            }
            Choice::MoveFile => {
                let from = Some(self.file(&path)).filter(|from| tree.contains_key(from))?;
                let dir = self.dir(tree, folders);
                Op::Move { to: Some(self.file(&dir)).filter(|to| *to != from)?, from }
            }
            Choice::Remove if is_top => return None,
            Choice::Remove => Op::Remove { path },
            Choice::Mirror => Op::Mirror { source: self.changed_copy(tree, &path), path },
            Choice::Fetch(tool) => Op::Fetch { path, tool },
            Choice::List => Op::List { path },
            Choice::Du => Op::Du { path },
            Choice::Retention => Op::Retention { days: 31 + self.snapshots.len(), dir: path },
            Choice::FetchAt => Op::FetchAt { at: self.snapshot_with(&path)?, path },
            Choice::Diff => Op::Diff { at: self.snapshot_with(&path)?, path },
            Choice::Restore { deletes } => Op::Restore { at: self.snapshot_with(&path)?, path, deletes },
            // The folder with members would stay, and undelete never overwrites.
            Choice::Undelete if folders.team.starts_with(&path) => return None,
            Choice::Undelete => return Some(self.remove_and_undelete(path, tree, folders)),
        };
        Some(vec![op])
    }

    /// Undelete goes back over recent removals until it meets a write, and needs a mark. The writes and the snapshot
    /// make its result independent of timing.
    fn remove_and_undelete(&mut self, path: PathBuf, tree: &Tree, folders: &Folders) -> Vec<Op> {
        let inner = folders.iter().filter(|folder| folder.starts_with(&path) && **folder != path);
        let mut ops = Vec::from_iter(inner.chain([&path]).map(|dir| self.write(dir)));
        ops.extend([self.snapshot(tree, path.clone()), Op::Remove { path: path.clone() }, Op::Undelete { path }]);
        ops
    }

    /// Two times in three, a shared folder or a directory above one.
    fn dir(&mut self, tree: &Tree, folders: &Folders) -> PathBuf {
        let is_any = self.rng.below(3) == 0;
        let dirs = tree.iter().filter(|(_, entry)| matches!(entry, Entry::Dir { .. })).map(|(path, _)| path);
        let dirs = Vec::from_iter(dirs.filter(|dir| is_any || folders.iter().any(|folder| folder.starts_with(dir))));
        self.rng.pick(&dirs).to_path_buf()
    }

    fn new_dir(&mut self, tree: &Tree, folders: &Folders) -> Option<PathBuf> {
        let parent = self.dir(tree, folders);
        Some(parent.join(self.rng.pick(&DIR_NAMES))).filter(|path| !tree.contains_key(path))
    }

    fn file(&mut self, dir: &Path) -> PathBuf {
        dir.join(self.rng.pick(&FILE_NAMES))
    }

    fn write(&mut self, dir: &Path) -> Op {
        Op::Write { path: self.file(dir), text: self.text() }
    }

    /// Each text has another length, because rsync skips a file of equal size and time.
    fn text(&mut self) -> String {
        self.writes += 1;
        format!("{:030}", 0) + &"x".repeat(self.writes)
    }

    /// The tree at `top` with relative paths, without some entries and with a new file.
    fn changed_copy(&mut self, tree: &Tree, top: &Path) -> Tree {
        let mut copy = Tree::new();
        for (path, entry) in tree {
            let Ok(path) = path.strip_prefix(top) else { continue };
            if path.parent().is_none_or(|parent| copy.contains_key(parent) && self.rng.below(4) != 0) {
                copy.insert(path.to_owned(), entry.clone());
            }
        }
        copy.insert(self.file(Path::new("")), Entry::File { mode: 0o644, text: self.text() });
        copy
    }

    fn snapshot(&mut self, tree: &Tree, dir: PathBuf) -> Op {
        let name = format!("s{}", self.snapshots.len());
        self.snapshots.push((name.clone(), tree.keys().cloned().collect()));
        Op::Snapshot { name, dir }
    }

    fn snapshot_with(&mut self, path: &PathBuf) -> Option<String> {
        let (name, paths) = self.rng.pick(&self.snapshots);
        paths.contains(path).then(|| name.clone())
    }
}
