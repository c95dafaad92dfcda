//! Chooses the local paths of recovered files: the names that the conflicts record, or else `inode-N`.
//!
//! Every entry gets an unused name, and every subdirectory is newly created. So nothing is overwritten, and no symlink
//! leads out of the target directory. A [`Name`] cannot contain `/` or be `..`.

use kfs_client::Links;
use kfs_engines::error::{Context, Result};
use proto::message::{Delete, Op, RenameHow, Upload};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// The names that files would have if the conflicts had been applied.
#[derive(Default)]
pub(super) struct Names {
    current: BTreeMap<(Ino, Name), Ino>,
    /// The last name that a change recorded, also of files that were later removed or replaced.
    recorded: BTreeMap<Ino, (Ino, Name)>,
}

impl Names {
    pub fn add_links(&mut self, links: &Links) {
        for (ino, dir, name) in links.iter() {
            if self.recorded.insert(ino, (dir, name.clone())).is_none() {
                self.current.insert((dir, name), ino);
            }
        }
    }

    pub fn still_named(&self) -> BTreeSet<Ino> {
        self.current.values().copied().collect()
    }

    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Upload(Upload::Create { dir, name, new }) => {
                self.recorded.extend(new.ino.map(|ino| (ino, (*dir, name.clone()))));
                self.current.extend(new.ino.map(|ino| ((*dir, name.clone()), ino)));
            }
            Op::Upload(Upload::Link { ino, dir, name }) => {
                self.current.insert((*dir, name.clone()), *ino);
            }
            Op::Upload(Upload::Rename { from_dir, from, to_dir, to, how }) => {
                let (from, to) = ((*from_dir, from.clone()), (*to_dir, to.clone()));
                let (moved, replaced) = (self.current.remove(&from), self.current.remove(&to));
                self.current.extend(moved.map(|ino| (to, ino)));
                self.current.extend(replaced.filter(|_| *how == RenameHow::Exchange).map(|ino| (from, ino)));
            }
            Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) => {
                self.current.remove(&(*dir, name.clone()));
            }
            _ => {}
        }
    }
}

/// The local tree that receives the recovered files.
pub(super) struct Tree<'a> {
    top: &'a Path,
    /// One parent directory and name for each inode that has a known name.
    pub names: BTreeMap<Ino, (Ino, Name)>,
    dirs: BTreeMap<Ino, PathBuf>,
}

impl Tree<'_> {
    pub fn new(top: &Path, names: Names) -> Tree<'_> {
        let Names { current, recorded: mut names } = names;
        names.extend(current.into_iter().map(|(name, ino)| (ino, name)));
        Tree { top, names, dirs: BTreeMap::new() }
    }

    /// Returns a directory's local path. Creates the directory and its parents if needed.
    pub fn dir(&mut self, ino: Ino) -> Result<PathBuf> {
        let (mut missing, mut next) = (Vec::new(), Some(ino));
        // The parents can form a cycle if only some renames became conflicts.
        while let Some(dir) = next.filter(|dir| self.created_path(*dir).is_none() && !missing.contains(dir)) {
            missing.push(dir);
            next = self.names.get(&dir).map(|(above, _)| *above);
        }
        for dir in missing.into_iter().rev() {
            let path = self.create_with_fallback(dir, |path| DirBuilder::new().mode(0o700).create(path))?;
            self.dirs.insert(dir, path);
        }
        Ok(self.created_path(ino).unwrap_or(self.top).to_owned())
    }

    /// Creates the inode's parents, then calls `make` with its path. `make` must fail if the path exists.
    pub fn make(&mut self, ino: Ino, make: impl Fn(&Path) -> io::Result<()>) -> Result<PathBuf> {
        if let Some((dir, _)) = self.names.get(&ino) {
            self.dir(*dir)?;
        }
        self.create_with_fallback(ino, make)
    }

    fn created_path(&self, dir: Ino) -> Option<&Path> {
        if dir == Ino::root(dir.namespace()) { Some(self.top) } else { self.dirs.get(&dir).map(PathBuf::as_path) }
    }

    /// Creates the inode under its name. Falls back to `inode-N`, and then to the top directory, because the local
    /// filesystem may reject the name or the path's length.
    fn create_with_fallback(&self, ino: Ino, make: impl Fn(&Path) -> io::Result<()>) -> Result<PathBuf> {
        let number = OsString::from(format!("inode-{}", ino.0));
        if let Some((dir, name)) = self.names.get(&ino) {
            let dir = self.created_path(*dir).unwrap_or(self.top);
            let named = create_unique(dir, OsStr::from_bytes(name.as_bytes()), &make);
            if let Ok(path) = named.or_else(|_| create_unique(dir, &number, &make)) {
                return Ok(path);
            }
        }
        create_unique(self.top, &number, &make)
            .with_context(|| format!("cannot create {}", self.top.join(&number).display()))
    }
}

/// Makes `name`, or else the first of `name.2`, `name.3` and so on that is free.
fn create_unique(dir: &Path, name: &OsStr, make: impl Fn(&Path) -> io::Result<()>) -> io::Result<PathBuf> {
    let mut another = 1;
    loop {
        let mut name = name.to_owned();
        if another > 1 {
            name.push(format!(".{another}"));
        }
        let path = dir.join(name);
        match make(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => another += 1,
            made => return made.map(|()| path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::{FileKind, NewInode, Owner};

    #[test]
    fn files_get_their_latest_names() {
        let (dir, ino) = (Ino(1), Ino(2));
        let name = |name: &str| Name::new(name.as_bytes()).expect("a name");
        let new = NewInode {
            kind: FileKind::File,
            mode: 0o600,
            umask: 0,
            uid: Owner::Namespace,
            gid: Owner::Namespace,
            rdev: 0,
            target: None,
            ino: Some(ino),
            reserved: true,
        };
        let rename = |from, to, how| {
            Op::Upload(Upload::Rename { from_dir: dir, from: name(from), to_dir: dir, to: name(to), how })
        };
        let mut names = Names::default();
        names.apply(&Op::Upload(Upload::Create { dir, name: name("unfinished"), new }));
        names.apply(&rename("unfinished", "draft", RenameHow::Replace));
        names.apply(&rename("report", "draft", RenameHow::Exchange));
        assert_eq!(names.current, BTreeMap::from([((dir, name("report")), ino)]));
        names.apply(&Op::Delete(Delete::Unlink { dir, name: name("report") }));
        assert!(names.current.is_empty());
    }
}
