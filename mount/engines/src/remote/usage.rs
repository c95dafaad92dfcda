//! Adds up the space and the entries below a path.

use super::place::{linked_path, may_link_to_share};
use super::{RemoteError, Tree, Visited, walk};
use indicatif::ProgressBar;
use proto::Ino;
use proto::message::{Attr, FileKind, Listed};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

#[derive(Default)]
pub struct Usage {
    pub directories: u64,
    files: u64,
    bytes: u64,
    /// The sizes of the files with several names. Each counts once.
    linked: BTreeMap<Ino, u64>,
    /// The symlinks that may lead to shares.
    symlinks: Vec<Ino>,
}

impl Usage {
    pub async fn measure(tree: &Tree, top: &Attr, progress: &ProgressBar) -> Result<Usage, RemoteError> {
        Ok(Usage::by_directory(tree, top, 0, progress).await?.1)
    }

    /// The usage of each directory up to `max_depth` levels below `top`, by relative path, and the total.
    pub async fn by_directory(
        tree: &Tree,
        top: &Attr,
        max_depth: usize,
        progress: &ProgressBar,
    ) -> Result<(BTreeMap<PathBuf, Usage>, Usage), RemoteError> {
        let (mut subdirs, mut total) = (BTreeMap::<PathBuf, Usage>::new(), Usage::default());
        let roots = Vec::from_iter(total.count(top).map(|dir| (dir, PathBuf::new())));
        // A path is cut off at `max_depth`.
        let visit = |(dir, path): (Ino, PathBuf)| async move {
            let (mut usage, mut children) = (Usage { directories: 1, ..Usage::default() }, Vec::new());
            let count = |Listed { name, attr, .. }| {
                let below = path.iter().chain([OsStr::from_bytes(name.as_bytes())]).take(max_depth);
                children.extend(usage.count(&attr).map(|dir| (dir, PathBuf::from_iter(below))));
            };
            match tree.scan(dir, count).await {
                // It may have been removed since it was listed.
                Ok(()) | Err(RemoteError::NotFound { .. }) => Ok(Visited { output: Some((path, usage)), children }),
                Err(error) => Err(error),
            }
        };
        let add = |(path, usage): (PathBuf, Usage)| {
            for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
                subdirs.entry(dir.to_owned()).or_default().add(&usage);
            }
            total.add(&usage);
            Ok(())
        };
        walk(roots, progress, visit, add).await?;
        Ok((subdirs, total))
    }

    /// The shares that the measured tree links to, escaped for messages. Their files are not counted.
    pub async fn omitted_shares(&self, tree: &Tree) -> Result<BTreeSet<String>, RemoteError> {
        let visit = |ino: Ino| async move {
            match tree.readlink(ino).await {
                Ok(target) => Ok(Visited::leaf(linked_path(&target))),
                Err(RemoteError::NotFound { .. }) => Ok(Visited::leaf(None)),
                Err(error) => Err(error),
            }
        };
        let mut shares = BTreeSet::new();
        let add = |share: String| {
            shares.insert(share);
            Ok(())
        };
        walk(self.symlinks.clone(), &ProgressBar::hidden(), visit, add).await?;
        Ok(shares)
    }

    pub fn files(&self) -> u64 {
        self.files + self.linked.len() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.bytes + self.linked.values().sum::<u64>()
    }

    fn add(&mut self, other: &Usage) {
        self.directories += other.directories;
        self.files += other.files;
        self.bytes += other.bytes;
        self.linked.extend(&other.linked);
        self.symlinks.extend(&other.symlinks);
    }

    /// Adds an entry to the totals, or returns its inode if it is a directory.
    fn count(&mut self, attr: &Attr) -> Option<Ino> {
        if attr.kind == FileKind::Dir {
            return Some(attr.ino);
        }
        self.symlinks.extend(may_link_to_share(attr).then_some(attr.ino));
        if attr.nlink > 1 {
            self.linked.insert(attr.ino, attr.allocated);
        } else {
            self.files += 1;
            self.bytes += attr.allocated;
        }
        None
    }
}
