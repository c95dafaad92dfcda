//! `kfs find -delete`: removes the matches after the search, deepest first. As in find(1), a directory must be empty.

use anyhow::Result;
use kfs_engines::remote::{Child, Entry, RemoteError, Tree, pipeline};
use kfs_engines::report::Failures;
use proto::message::Refusal;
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
pub async fn delete(home: &Tree, mut matches: Vec<Match>, failures: &Failures<'_>) -> Result<Vec<Entry>> {
    let step = |found: &Match| found.entry.is_dir().then(|| Reverse(Path::new(&found.entry.path).iter().count()));
    matches.sort_by_key(step);
    let mut deleted = Vec::new();
    while let Some(first) = matches.first().map(step) {
        let count = matches.partition_point(|found| step(found) == first);
        let remove = async |found: Match| {
            let is_deleted = failures.check(delete_one(home, &found).await)?;
            Ok((is_deleted == Some(true)).then_some(found.entry))
        };
        deleted.extend(pipeline(matches.drain(..count).map(&remove)).await?.into_iter().flatten());
    }
    Ok(deleted)
}

async fn delete_one(home: &Tree, found: &Match) -> Result<bool, RemoteError> {
    let Entry { tree, path, attr } = &found.entry;
    let (child, place) = match found.place.clone() {
        _ if attr.ino == tree.root => match home.child_at(path).await {
            Ok((child, place)) if child.folder.is_some() => (child, place),
            Err(error @ RemoteError::Failed { .. }) => return Err(error),
            // This is the home's root, or a share that the command names by another path than its folder.
            _ => return Ok(false),
        },
        Some(place) => (Child::from(found.entry.clone()), place),
        None => (Child::from(found.entry.clone()), tree.parent(path).await?),
    };
    match child.remove(place).await {
        Err(RemoteError::NotFound { .. }) => Ok(false),
        Err(RemoteError::Refused { refusal: Refusal::NotEmpty, .. }) if found.is_tentative => Ok(false),
        deleted => deleted.map(|()| true),
    }
}
