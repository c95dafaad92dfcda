//! Makes a private directory the content of the share whose place it has taken.
//!
//! The share's earlier files stay in its history. The directory is untouched until the share has all of it, so the
//! command can be killed and run again. The server guards only a share's first move, so this compares listings.

use super::{Folder, MAX_PASSES, begin, new_link, remove_original, remove_spare_link};
use crate::history::when::version_id;
use crate::remote::place::{link_target, lookup, path_of};
use crate::remote::{Tree, moved_name};
use crate::report::Reporter;
use crate::shares::inventory::Inventory;
use crate::shares::mirror::Mirror;
use crate::shares::places::{self, Place};
use crate::shares::writers;
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use kfs_sys::text::{quoted, shown};
use proto::message::{AttrChange, Delete, FileKind, Op, RenameHow, Role, SessionOp, ShareInfo, Upload};
use proto::{Ino, Name, Position, Time};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;

pub async fn adopt(home: &Tree, path: &OsStr, place: &Place, reporter: &dyn Reporter) -> Result<()> {
    let share = &place.share;
    let shared = path_of(share);
    ensure!(share.role == Some(Role::Owner), "only {} can replace the files of {shared}", share.current_owner());
    // The record does not know of a link that was undeleted and then moved.
    let mut links = home.primary_links(&ProgressBar::hidden()).await?;
    links.retain(|(_, target)| *target == link_target(share));
    ensure!(
        links.is_empty() || place.moved_to.is_some() || has_spare_link(home, path, share).await?,
        "{shared} has another folder again; run `kfs share --primary` on that one"
    );
    remove_original(home, share, reporter).await?;
    let dir = home.resolve(path).await?.ino;
    let mut folder = Folder::read(home, Path::new(path), dir, home.session.mark_now().await?, reporter).await?;
    folder.check_quota().await?;
    folder.preflight(false, reporter).await.with_context(|| format!("cannot share {}", shown(path)))?;

    let copy = home.in_share(share.namespace, 0).await?;
    let before = version_id(&copy.session.mark_now().await?);
    let old = Inventory::read(&copy, copy.root, reporter).await?;
    confirm_deletions(&old, &folder, reporter).await?;
    // A later removal of the renamed folder would empty the share.
    if let Some(old) = &place.moved_to {
        home.remove(old, false).await?;
        reporter.notice(format!("moving the shared folder from {} back to {}", shown(old), shown(path)));
    }
    // The copy sets the top's mode last, and the old mode may be wider.
    let change = AttrChange { mode: Some(old.top.mode & folder.inventory.top.mode), ..AttrChange::default() };
    copy.call(path, Op::Upload(Upload::Setattr { ino: copy.root, change })).await?;
    reporter
        .notice(format!("replacing the files of {shared}; its earlier ones stay in its history as version {before}"));
    let unfinished = || format!("{shared} is incomplete (run `kfs share --adopt {}` again)", quoted(path));
    for _ in 0..MAX_PASSES {
        let pass = begin(home, dir, share, Vec::new()).await?;
        Mirror::new(home, folder.mark, &copy, pass).run(&folder.inventory, reporter).await.with_context(unfinished)?;
        writers::wait(&home.session, folder.path, &folder.inventory, reporter).await.with_context(unfinished)?;
        copy.call(path, Op::Session(SessionOp::Sync)).await?;
        let copied = stamps(&folder.inventory);
        folder = Folder::read(home, folder.path, dir, home.session.mark_now().await?, reporter).await?;
        if stamps(&folder.inventory) == copied && replace_with_link(&folder, share, reporter).await? {
            places::remember(home, share, path).await;
            return remove_adopted(home, path, share, reporter).await;
        }
    }
    bail!("{}: {} keeps changing; stop the programs that use it", unfinished(), shown(path))
}

/// Removes the directory that the link at `path` has replaced, if it still exists.
pub async fn remove_adopted(home: &Tree, path: &OsStr, share: &ShareInfo, reporter: &dyn Reporter) -> Result<()> {
    let Some(dir) = home.find(path).await?.and_then(|link| link.parent) else { return Ok(()) };
    let name = moved_name(share.namespace);
    if let Some(old) = lookup(&home.session, dir, &name).await?.filter(|attr| attr.kind == FileKind::Dir) {
        Inventory::read(home, old.ino, reporter).await?.remove(home, None, reporter, |_| true).await?;
        home.call(path, Op::Delete(Delete::Rmdir { dir, name })).await?;
    }
    Ok(home.call(path, Op::Session(SessionOp::Sync)).await.map(drop)?)
}

/// Members may have added files that the owner has never seen.
async fn confirm_deletions(old: &Inventory, folder: &Folder<'_>, reporter: &dyn Reporter) -> Result<()> {
    let kept = BTreeSet::from_iter(folder.inventory.nodes().map(|node| &node.path));
    let deleted = Vec::from_iter(old.nodes().filter(|node| !node.is_dir() && !kept.contains(&node.path)));
    let Some(first) = deleted.first() else { return Ok(()) };
    let loss = format!(
        "this deletes the share's files that {} lacks ({}, such as {})",
        shown(folder.path),
        deleted.len(),
        shown(&first.path)
    );
    reporter.confirm(loss, "copy them from the share first, or add --yes").await.context("nothing was changed")
}

/// Returns false, and leaves the folder in place, if it has changed since it was listed.
async fn replace_with_link(folder: &Folder<'_>, share: &ShareInfo, reporter: &dyn Reporter) -> Result<bool> {
    let Folder { home, inventory, .. } = folder;
    let path = folder.path.as_os_str();
    let (dir, name) = home.parent(path).await?;
    let spare = moved_name(share.namespace);
    remove_spare_link(home, dir, share).await?;
    let new = new_link(&home.session, share, &inventory.top).await?;
    home.call(path, Op::Upload(Upload::Create { dir, name: spare.clone(), new })).await?;
    let exchange =
        Upload::Rename { from_dir: dir, from: spare.clone(), to_dir: dir, to: name, how: RenameHow::Exchange };
    home.call(path, Op::Upload(exchange.clone())).await?;
    home.session.mark_now().await?;
    let is_same = lookup(&home.session, dir, &spare).await?.is_some_and(|old| old.ino == inventory.top.ino)
        && stamps(&Inventory::read(home, inventory.top.ino, reporter).await?) == stamps(inventory);
    if !is_same {
        home.call(path, Op::Upload(exchange)).await?;
        remove_spare_link(home, dir, share).await?;
    }
    Ok(is_same)
}

/// Whether an interrupted run has left its link beside the folder.
async fn has_spare_link(home: &Tree, path: &OsStr, share: &ShareInfo) -> Result<bool> {
    let (dir, _) = home.parent(path).await?;
    Ok(lookup(&home.session, dir, &moved_name(share.namespace)).await?.is_some())
}

/// Changes whenever an entry of the tree does.
fn stamps(tree: &Inventory) -> BTreeSet<(Ino, Name, Ino, Position, Time)> {
    tree.nodes().map(|node| (node.dir, node.name.clone(), node.attr.ino, node.attr.version, node.attr.ctime)).collect()
}
