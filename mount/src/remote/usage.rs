//! Adds up the space and the entries below a path.

use super::{RemoteError, Tree, Visited, walk};
use indicatif::ProgressBar;
use proto::Ino;
use proto::message::{Attr, FileKind};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Usage {
    pub directories: u64,
    files: u64,
    bytes: u64,
    /// The sizes of the files with several names. Each counts once.
    linked: BTreeMap<Ino, u64>,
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
            Ok(())
        };
        walk(roots, progress, visit, add).await?;
        Ok(total)
    }

    pub fn files(&self) -> u64 {
        self.files + self.linked.len() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.bytes + self.linked.values().sum::<u64>()
    }

    /// Returns the inode if it is a directory.
    fn count(&mut self, attr: &Attr) -> Option<Ino> {
        if attr.kind == FileKind::Dir {
            self.directories += 1;
            return Some(attr.ino);
        }
        if attr.nlink > 1 {
            self.linked.insert(attr.ino, attr.allocated);
        } else {
            self.files += 1;
            self.bytes += attr.allocated;
        }
        None
    }
}
