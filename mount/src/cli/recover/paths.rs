//! Asks the server for the paths that conflicts lack, such as those saved by a version-1 mount.

use super::Change;
use bytes::Bytes;
use kfs_client::{CallError, Client};
use proto::message::{Attr, Listed, Listing, Op, Outcome, Upload, View};
use proto::{Ino, Name};
use std::collections::btree_map::{BTreeMap, Entry};

const PAGE_ENTRIES: u32 = 1024;

/// Adds the missing names to each change's `links`.
pub(super) async fn complete(client: &Client, changes: &mut [Change]) -> Result<(), CallError> {
    let mut found = BTreeMap::new();
    for Change { op, links, .. } in changes {
        // The inode of a rejected create does not exist.
        let count = if matches!(op, Op::Upload(Upload::Create { .. })) { 1 } else { usize::MAX };
        for ino in op.named().take(count) {
            while let Some(unnamed) = links.first_unnamed(ino) {
                let place = match found.entry(unnamed) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(unknown) => unknown.insert(locate(client, unnamed).await?),
                };
                if !place.as_ref().is_some_and(|(dir, name)| links.add(unnamed, *dir, name)) {
                    break;
                }
            }
        }
    }
    Ok(())
}

/// An inode's directory and name, unless it is gone or has names in several directories.
async fn locate(client: &Client, ino: Ino) -> Result<Option<(Ino, Name)>, CallError> {
    let Some(Outcome::Entry(Attr { parent: Some(dir), .. })) = read_metadata(client, View::Getattr { ino }).await?
    else {
        return Ok(None);
    };
    let mut after = None;
    loop {
        let page = read_metadata(client, View::Readdir { dir, after, limit: PAGE_ENTRIES }).await?;
        let Some(Outcome::Listing(Listing { entries, end, .. })) = page else { return Ok(None) };
        after = entries.last().map(Listed::cursor);
        let entry = entries.into_iter().find(|entry| entry.attr.ino == ino);
        if entry.is_some() || end || after.is_none() {
            return Ok(entry.map(|entry| (dir, entry.name)));
        }
    }
}

async fn read_metadata(client: &Client, view: View) -> Result<Option<Outcome>, CallError> {
    match client.call(Op::View(view), Bytes::new(), &client.patience()).await {
        Err(CallError::Refused { .. }) => Ok(None),
        reply => Ok(Some(reply?.outcome)),
    }
}
