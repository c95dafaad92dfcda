//! Adds up the space and the entries below a path.

use super::place::{linked_path, may_link_to_share};
use super::{RemoteError, Tree, Visited, walk};
use indicatif::ProgressBar;
use proto::Ino;
use proto::message::{Attr, FileKind};
use std::collections::{BTreeMap, BTreeSet};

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
        let mut total = Usage::default();
        let roots = Vec::from_iter(total.count(top));
        let visit = |dir| async move {
            let (mut usage, mut children) = (Usage::default(), Vec::new());
            match tree.scan(dir, |entry| children.extend(usage.count(&entry.attr))).await {
                // It may have been removed since it was listed.
                Ok(()) | Err(RemoteError::NotFound { .. }) => Ok(Visited { output: Some(usage), children }),
                Err(error) => Err(error),
            }
        };
        let add = |usage: Usage| {
            total.directories += usage.directories;
            total.files += usage.files;
            total.bytes += usage.bytes;
            total.linked.extend(usage.linked);
            total.symlinks.extend(usage.symlinks);
            Ok(())
        };
        walk(roots, progress, visit, add).await?;
        Ok(total)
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

    /// Adds an entry to the totals. Returns its inode if it is a directory.
    fn count(&mut self, attr: &Attr) -> Option<Ino> {
        if attr.kind == FileKind::Dir {
            self.directories += 1;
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
