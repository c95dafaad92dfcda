//! Asks the server for the paths that conflicts lack, such as those saved by a version-1 mount.

use super::Change;
use kfs_client::{CallError, Client};
use kfs_daemon::locate::locate;
use proto::message::{Op, Upload};
use std::collections::btree_map::{BTreeMap, Entry};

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
