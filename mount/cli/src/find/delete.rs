//! `kfs find -delete`: removes the matches after the search, deepest first. As in find(1), a directory must be empty.

use anyhow::Result;
use kfs_engines::remote::{Entry, RemoteError, pipeline};
use kfs_engines::report::{Failures, Reporter};
use kfs_sys::text::shown;
use proto::message::{Delete, Op, Refusal};
use proto::{Ino, Name};
use std::cmp::Reverse;
use std::path::Path;

pub struct Match {
    pub entry: Entry,
    /// `None` for a starting point.
    pub place: Option<(Ino, Name)>,
    /// The directory passes `-empty` only if its entries are deleted too.
    pub is_tentative: bool,
}

/// Returns the deleted entries.
pub async fn delete(mut matches: Vec<Match>, failures: &Failures<'_>, reporter: &dyn Reporter) -> Result<Vec<Entry>> {
    let step = |found: &Match| found.entry.is_dir().then(|| Reverse(Path::new(&found.entry.path).iter().count()));
    matches.sort_by_key(step);
    let mut deleted = Vec::new();
    while let Some(first) = matches.first().map(step) {
        let count = matches.partition_point(|found| step(found) == first);
        let remove = async |found: Match| {
            let is_deleted = failures.check(delete_one(&found, reporter).await)?;
            Ok((is_deleted == Some(true)).then_some(found.entry))
        };
        deleted.extend(pipeline(matches.drain(..count).map(&remove)).await?.into_iter().flatten());
    }
    Ok(deleted)
}

async fn delete_one(found: &Match, reporter: &dyn Reporter) -> Result<bool, RemoteError> {
    let Entry { tree, path, attr } = &found.entry;
    if attr.ino == tree.root {
        if attr.ino.namespace().is_share() && !found.is_tentative {
            reporter.notice(format!("kept {}: it is a share; `kfs unshare` ends that", shown(path)));
        }
        return Ok(false);
    }
    let (dir, name) = match found.place.clone() {
        Some(place) => place,
        None => tree.parent(path).await?,
    };
    let delete = if found.entry.is_dir() { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } };
    match tree.call(path, Op::Delete(delete)).await {
        Err(RemoteError::NotFound { .. }) => Ok(false),
        Err(RemoteError::Refused { refusal: Refusal::NotEmpty, .. }) if found.is_tentative => Ok(false),
        deleted => deleted.map(|_| true),
    }
}
