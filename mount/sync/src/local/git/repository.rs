//! The files of a repository that decide what git ignores in one work tree.

use super::index::{CachedStat, Index};
use super::{MAX_LINK_BYTES, repository};
use crate::local::disk::{self, Disk};
use crate::model::{DOT_GIT, RelPath};
use proto::message::Change;
use std::cell::OnceCell;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

pub struct Repository {
    pub work_tree: RelPath,
    /// These two can be outside the folder.
    pub exclude_file: PathBuf,
    pub index_file: PathBuf,
    /// Most scans meet no ignored or new file, and so do not read it.
    index: OnceCell<Option<Index>>,
}

impl Repository {
    /// `None` unless `dir` is the top of a work tree.
    pub fn at(disk: &Disk, dir: &RelPath) -> Option<Repository> {
        let dot_git = disk.join(dir).join(DOT_GIT);
        dot_git.symlink_metadata().ok()?;
        let own = resolve(&repository(dot_git));
        // A further work tree has its own index, but shares the rest.
        let link = disk::open(&own.join("commondir")).and_then(|link| proto::text::read(link, MAX_LINK_BYTES));
        let common = link.map_or_else(|_| own.clone(), |link| resolve(&own.join(link.trim())));
        Some(Repository {
            work_tree: dir.clone(),
            exclude_file: common.join("info/exclude"),
            index_file: own.join("index"),
            index: OnceCell::new(),
        })
    }

    pub fn index(&self) -> Option<&Index> {
        self.index.get_or_init(|| Index::read(&self.index_file)).as_ref()
    }

    /// Whether git tracks the path, or a file below it.
    pub fn tracks(&self, path: &RelPath) -> bool {
        self.index().zip(self.relative(path)).is_some_and(|(index, path)| index.tracks(&path))
    }

    /// Whether git has staged or checked out this very file, and not just another machine's file of its name.
    pub fn has_staged(&self, disk: &Disk, path: &RelPath) -> bool {
        let cached = self.index().zip(self.relative(path)).and_then(|(index, path)| index.files.get(&path));
        cached.is_some_and(|cached| disk.join(path).symlink_metadata().is_ok_and(|it| CachedStat::of(&it) == *cached))
    }

    fn relative(&self, path: &RelPath) -> Option<RelPath> {
        Change::relative(self.work_tree.bytes(), path.bytes()).map(RelPath::new)
    }
}

/// The path of a file in the folder; `None` if it is outside.
pub fn inside(disk: &Disk, file: &Path) -> Option<RelPath> {
    Some(RelPath::new(file.strip_prefix(&disk.root).ok()?.as_os_str().as_bytes()))
}

/// A submodule's repository may not have arrived yet.
fn resolve(dir: &Path) -> PathBuf {
    dir.canonicalize().unwrap_or_else(|_| {
        dir.components().fold(PathBuf::new(), |mut path, part| {
            match part {
                Component::ParentDir => _ = path.pop(),
                _ => path.push(part),
            }
            path
        })
    })
}
