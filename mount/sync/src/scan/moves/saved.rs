//! Recognises remote files that were both moved and saved.
//!
//! A save makes a new inode. Once an item's base has that inode's number, the finder and the planner see a move and an
//! edit in place. The base keeps its stamp, so the content counts as changed.

use crate::model::{FileId, Items, Node, RelPath, Side};
use crate::remote::Namespaces;
use crate::state::Snapshot;
use kfs_engines::error::Result;
use proto::Ino;
use std::collections::{BTreeMap, BTreeSet};

pub(super) async fn follow(remote: &Namespaces, base: &Snapshot, items: &mut Items) -> Result<()> {
    let mut missing = missing_files(items);
    missing.retain(|ino, _| remote.of(*ino).tree.root.namespace() == ino.namespace());
    let (inodes, mut origins) = (Vec::from_iter(missing.keys().copied()), BTreeMap::<Ino, Vec<Ino>>::new());
    for inodes in inodes.chunk_by(|one, next| one.namespace() == next.namespace()) {
        for (old, new) in remote.of(inodes[0]).tree.session.successors(inodes).await? {
            origins.entry(new).or_default().push(old);
        }
    }
    for (new, origins) in origins {
        // If one synced file has replaced another, the result does not continue both.
        if let [old] = origins[..]
            && let Some(known) = missing.get(&old).and_then(|path| items.get_mut(path)?.base.as_mut())
        {
            let saved = Node { id: FileId::remote(new), ..known.nodes.remote };
            if base.paths_of(Side::Remote, saved)?.is_empty() {
                known.nodes.remote = saved;
            }
        }
    }
    Ok(())
}

/// The files of the base that the scan has found nowhere on the server.
fn missing_files(items: &Items) -> BTreeMap<Ino, RelPath> {
    let changed = || items.iter().filter(|(_, item)| item.has_new_id(Side::Remote));
    let arrived = BTreeSet::from_iter(changed().filter_map(|(_, item)| Some(item.now.remote?.ino())));
    let missing = changed().filter_map(|(path, item)| {
        let before = item.before(Side::Remote).filter(|node| !node.is_dir() && !arrived.contains(&node.ino()))?;
        let has_left = item.skip().is_none() && item.now.remote.is_none_or(|now| now.is_dir());
        has_left.then(|| (before.ino(), path.clone()))
    });
    missing.collect()
}
