//! Recognises the files that `kfs share` or a restore has copied. They have new inodes, so they would look edited.

use crate::local::Disk;
use crate::model::{Item, Items, Node, RelPath, Side, Stamp, hash};
use crate::remote::Namespaces;
use crate::state::Update;
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_engines::error::Result;
use kfs_engines::remote::LISTINGS_IN_FLIGHT;

/// Points the base of each unchanged file at its copy. Returns the updates for the state.
pub async fn adopt(items: &mut Items, disk: &Disk, remote: &Namespaces) -> Result<Vec<Update>> {
    let copies = items.iter_mut().filter_map(|(path, item)| Some((path, copy_of(item)?, item)));
    let checks = stream::iter(copies).map(|(path, copy, item)| check(path, copy, item, disk, remote));
    checks.buffer_unordered(LISTINGS_IN_FLIGHT).try_filter_map(async |update| Ok(update)).try_collect().await
}

fn copy_of(item: &Item) -> Option<Node> {
    let (before, now) = (item.base.as_ref()?.nodes.remote, item.now.remote?);
    let may_be_equal = (before.kind, before.size) == (now.kind, now.size) && before.stamp != Stamp::Outdated;
    let has_moved = before.ino().namespace() != now.ino().namespace();
    // The check takes a download, which is worthwhile only to avoid a conflict.
    let may_be_restored = item.is_edited && !item.is_unchanged(Side::Remote) && before.mtime == now.mtime;
    ((has_moved || may_be_restored) && may_be_equal && !now.is_dir() && item.skip().is_none()).then_some(now)
}

async fn check(
    path: &RelPath,
    copy: Node,
    item: &mut Item,
    disk: &Disk,
    remote: &Namespaces,
) -> Result<Option<Update>> {
    let namespace = remote.of(copy.ino());
    let is_confirmed = match item.now.local.filter(|_| item.is_unchanged(Side::Local)) {
        Some(local) => namespace.equals_local(path, local, copy, disk).await.unwrap_or(false),
        None => false,
    };
    let Some(base) = &mut item.base else { return Ok(None) };
    let mut blocks = Vec::new();
    if !is_confirmed {
        namespace.read_blocks(path, copy, |block| blocks.push(hash(block))).await?;
    }
    let stamp = if is_confirmed || blocks == base.content.blocks { copy.stamp } else { Stamp::Outdated };
    base.nodes.remote = Node { id: copy.id, stamp, ..base.nodes.remote };
    base.content.extents.clear();
    Ok(Some(Update::Set(path.clone(), base.clone())))
}
