//! The server's tree, rebuilt from the requests in the order in which the server applies them.

use proto::Ino;
use proto::message::{Attr, Delete, FileKind, Op, Outcome, Upload};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The entry at a path. Each version of a file has a size of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Content {
    Dir,
    File(u64),
}

pub type State = BTreeMap<PathBuf, Content>;

#[derive(Default)]
pub struct Model {
    paths: BTreeMap<PathBuf, Ino>,
    contents: BTreeMap<Ino, Content>,
}

/// What one request has done.
#[derive(Default)]
pub struct Effect {
    pub paths: Vec<PathBuf>,
    /// The file that has lost its name, as it was then.
    pub lost: Option<Attr>,
}

impl Model {
    pub fn add_root(&mut self, path: &Path, ino: Ino) {
        self.paths.insert(path.to_owned(), ino);
    }

    /// The entries at and below `top`, by their relative paths, without temporary files.
    pub fn state(&self, top: &Path) -> State {
        let below =
            |(path, ino): (&PathBuf, &Ino)| Some((path.strip_prefix(top).ok()?.to_owned(), *self.contents.get(ino)?));
        self.paths.iter().filter(|(path, _)| !is_temporary(path)).filter_map(below).collect()
    }

    pub fn apply(&mut self, op: &Op, outcome: &Outcome) -> Effect {
        let mut effect = Effect::default();
        let attr = match outcome {
            Outcome::Entry(attr) | Outcome::Removed(attr) | Outcome::Cloned { to: attr, .. } => attr,
            Outcome::Renamed { moved, other } => {
                effect.lost = other.as_deref().filter(|other| other.ino != moved.ino).cloned();
                moved
            }
            _ => return effect,
        };
        match op {
            Op::Upload(Upload::Create { dir, name, .. } | Upload::Link { dir, name, .. }) => {
                let path = self.child(*dir, name.as_bytes());
                self.paths.insert(path.clone(), attr.ino);
                effect.paths.push(path);
            }
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
                let from = self.child(*from_dir, from.as_bytes());
                let to = self.child(*to_dir, to.as_bytes());
                for (path, ino) in Vec::from_iter(self.paths.extract_if(.., |path, _| path.starts_with(&from))) {
                    self.paths.insert(to.iter().chain(path.strip_prefix(&from).unwrap()).collect(), ino);
                }
                effect.paths.extend([from, to]);
            }
            Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) => {
                let path = self.child(*dir, name.as_bytes());
                self.paths.remove(&path);
                effect.paths.push(path);
                effect.lost = Some(attr.clone());
            }
            Op::Upload(_) => effect.paths.extend(self.path_of(attr.ino)),
            _ => return effect,
        }
        let content = if attr.kind == FileKind::Dir { Content::Dir } else { Content::File(attr.size) };
        self.contents.insert(attr.ino, content);
        effect.lost.take_if(|lost| lost.kind == FileKind::Dir);
        effect
    }

    fn child(&self, dir: Ino, name: &[u8]) -> PathBuf {
        self.path_of(dir).expect("the model has each directory").join(OsStr::from_bytes(name))
    }

    fn path_of(&self, wanted: Ino) -> Option<PathBuf> {
        self.paths.iter().find(|(_, ino)| **ino == wanted).map(|(path, _)| path.clone())
    }
}

/// All that each path of one tree has held since a job began. `None` stands for a free name.
#[derive(Default)]
pub struct Past {
    first: State,
    held: BTreeMap<PathBuf, BTreeSet<Option<Content>>>,
}

impl Past {
    pub fn new(first: State) -> Past {
        let mut past = Past { first: first.clone(), held: BTreeMap::new() };
        past.add(&first);
        past
    }

    pub fn add(&mut self, state: &State) {
        for path in self.first.keys().chain(state.keys()) {
            self.held.entry(path.clone()).or_default().insert(state.get(path).copied());
        }
    }

    pub fn first(&self) -> &State {
        &self.first
    }

    pub fn has_held(&self, path: &Path, content: Option<Content>) -> bool {
        self.held.get(path).is_some_and(|held| held.contains(&content))
    }

    pub fn has_ever_had(&self, path: &Path) -> bool {
        self.held.contains_key(path)
    }

    /// The files whose names have never been free, with all their versions.
    pub fn lasting_files(&self) -> impl Iterator<Item = (&Path, Vec<Content>)> {
        let is_file = |content: &Option<Content>| matches!(content, Some(Content::File(_)));
        let lasting = self.first.keys().filter(move |path| self.held[*path].iter().all(is_file));
        lasting.map(|path| (path.as_path(), self.held[path].iter().flatten().copied().collect()))
    }
}

/// Only its job knows such a name, and removes the file wherever its directory has gone.
pub fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".kfs-"))
}
