//! Adds up the space and the entries below a path.

use super::place::may_link_to_share;
use super::{Child, Entry, RemoteError, Tree, Visited, walk};
use futures_util::{Stream, StreamExt, stream};
use indicatif::ProgressBar;
use proto::Ino;
use proto::message::{Attr, FileKind, Listed, Sieve};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Each walk has its own visits in flight.
const WALKS_IN_FLIGHT: usize = 32;

#[derive(Default)]
pub struct Usage {
    pub directories: u64,
    files: u64,
    bytes: u64,
    /// The sizes of the files with several names. Each counts once.
    linked: BTreeMap<Ino, u64>,
}

/// The usage of each directory down to some depth, by relative path, and the total.
pub type Breakdown = (BTreeMap<PathBuf, Usage>, Usage);

impl Usage {
    pub async fn measure(tree: &Tree, top: &Attr, progress: &ProgressBar) -> Result<Usage, RemoteError> {
        let top = Entry { tree: tree.clone(), path: "/".into(), attr: top.clone() };
        Ok(Usage::by_directory(&top, 0, progress).await?.1)
    }

    /// Yields [`Usage::by_directory`] of each path, in order.
    pub fn of_each(
        tree: &Tree,
        paths: &[OsString],
        max_depth: usize,
        progress: &ProgressBar,
    ) -> impl Stream<Item = Result<Breakdown, RemoteError>> {
        let measure = move |index: usize| async move {
            Usage::by_directory(&tree.open_for_walk(&paths[index]).await?, max_depth, progress).await
        };
        stream::iter(0..paths.len()).map(measure).buffered(WALKS_IN_FLIGHT)
    }

    /// Measures `top`, and each directory up to `max_depth` levels below it.
    pub async fn by_directory(top: &Entry, max_depth: usize, progress: &ProgressBar) -> Result<Breakdown, RemoteError> {
        let (mut subdirs, mut total) = (BTreeMap::<PathBuf, Usage>::new(), Usage::default());
        if !top.is_dir() {
            total.count(&top.attr);
            return Ok((subdirs, total));
        }
        // A path is cut off at `max_depth`.
        let visit = |(dir, path): (Child, PathBuf)| async move {
            let dir = dir.open().await?;
            let (mut usage, mut others, mut children) =
                (Usage { directories: 1, ..Usage::default() }, Vec::new(), Vec::new());
            let count = |entry: Listed| match entry.attr.kind == FileKind::Dir || may_link_to_share(&entry.attr) {
                true => others.push(entry),
                false => usage.count(&entry.attr),
            };
            let entries = if dir.is_virtual() {
                dir.virtual_children().await?
            } else {
                match dir.tree.sift(dir.attr.ino, Some(&Sieve::totals_only()), count).await {
                    Ok(sifted) => {
                        usage.files += sifted.files;
                        usage.bytes += sifted.bytes;
                    }
                    // It may have been removed since it was listed.
                    Err(RemoteError::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
                dir.tree.classify(&dir.path, others).await?
            };
            for (name, child) in entries {
                let below = path.iter().chain([OsStr::from_bytes(name.as_bytes())]).take(max_depth);
                match child.is_dir() {
                    true => children.push((child, PathBuf::from_iter(below))),
                    false => usage.count(&child.listed.attr),
                }
            }
            Ok(Visited { output: Some((path, usage)), children })
        };
        let add = |(path, usage): (PathBuf, Usage)| {
            for dir in path.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
                subdirs.entry(dir.to_owned()).or_default().add(&usage);
            }
            total.add(&usage);
            Ok(())
        };
        walk(vec![(top.clone().into(), PathBuf::new())], progress, visit, add).await?;
        Ok((subdirs, total))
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
    }

    fn count(&mut self, attr: &Attr) {
        if attr.nlink > 1 {
            self.linked.insert(attr.ino, attr.allocated);
        } else {
            self.files += 1;
            self.bytes += attr.allocated;
        }
    }
}
