//! Makes a private directory the content of an existing share, and its folder.
//!
//! The share's earlier files stay in its history. The directory is untouched until the share has all of it, so the
//! command can be killed and run again. The server guards only a share's first move, so this compares listings.

use super::{Folder, MAX_PASSES, begin, new_link, read_share, remove_original, remove_spare_link};
use crate::error::{Context, Hint, Result, bail, ensure};
use crate::history::when::version_id;
use crate::remote::place::{lookup, path_of};
use crate::remote::{Tree, moved_name};
use crate::report::Reporter;
use crate::shares::fill::Fill;
use crate::shares::folder;
use crate::shares::inventory::Inventory;
use crate::shares::{privacy, writers};
use kfs_base::escape::{quoted, shown};
use proto::message::{AttrChange, Delete, FileKind, NewInode, Op, RenameHow, SessionOp, ShareInfo, Upload};
use proto::{Ino, Position, Time};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub async fn adopt(home: &Tree, path: &OsStr, share: &ShareInfo, reporter: &dyn Reporter) -> Result<()> {
    let shared = path_of(share);
    remove_original(home, share, reporter).await?;
    let dir = home.resolve(path).await?;
    ensure!(dir.kind == FileKind::Dir, "{} is not a folder; put it into a folder and share that", shown(path));
    let mut folder = Folder::read(home, Path::new(path), &dir, home.session.mark_now().await?, reporter).await?;
    folder.preflight(false, reporter).await?;
    privacy::confirm_private_entries(&dir, &folder.inventory, reporter).await?;

    let copy = home.in_share(share.namespace, 0).await?;
    let before = version_id(&copy.session.mark_now().await?);
    let old = read_share(&copy, share, reporter).await?;
    confirm_deletions(&old, &folder, reporter).await?;
    // The copy sets the top's mode last, and the old mode may be wider.
    let change = AttrChange { mode: Some(old.top.mode & folder.inventory.top.mode), ..AttrChange::default() };
    copy.call(path, Op::Upload(Upload::Setattr { ino: copy.root, change })).await?;
    reporter
        .notice(format!("replacing the files of {shared}; its earlier ones stay in its history as version {before}"));
    let unfinished = || format!("{shared} is incomplete (run `kfs share --adopt {}` again)", quoted(path));
    for _ in 0..MAX_PASSES {
        let pass = begin(home, dir.ino, share, Vec::new(), reporter).await?;
        Fill::new(home, folder.mark, &folder.inventory, &copy, pass).run(reporter).await.with_context(unfinished)?;
        writers::wait(&home.session, &folder.inventory, reporter).await.with_context(unfinished)?;
        copy.call(path, Op::Session(SessionOp::Sync)).await?;
        let copied = stamps(&folder.inventory);
        folder = Folder::read(home, folder.path, &dir, home.session.mark_now().await?, reporter).await?;
        if stamps(&folder.inventory) == copied && replace_with_link(&folder, share, reporter).await? {
            return finish_adoption(home, path, share, reporter).await;
        }
    }
    bail!("{}: {} keeps changing; stop the programs that use it", unfinished(), shown(path))
}

/// Makes the link at `path` the share's folder. Removes its earlier folder, and the directory that the link has replaced.
pub async fn finish_adoption(home: &Tree, path: &OsStr, share: &ShareInfo, reporter: &dyn Reporter) -> Result<()> {
    let link = home
        .find(path)
        .await?
        .filter(|link| link.kind == FileKind::Symlink && link.mode == proto::message::Folder::LINK_MODE);
    let Some((link, Some(dir))) = link.map(|link| (link.ino, link.parent)) else { return Ok(()) };
    let earlier = if share.folder.link() == Some(link) { None } else { folder::path(home, share).await? };
    home.set_folder(share.namespace, link).await?;
    if let Some(earlier) = earlier {
        folder::remove_link(home, &earlier).await?;
        reporter.notice(format!("moved the shared folder from {} to {}", shown(&earlier), shown(path)));
    }
    let name = moved_name(share.namespace);
    if let Some(old) = lookup(&home.session, dir, &name).await?.filter(|attr| attr.kind == FileKind::Dir) {
        Inventory::read(home, path.as_ref(), old, reporter).await?.remove(None, reporter).await?;
        home.call(path, Op::Delete(Delete::Rmdir { dir, name })).await?;
    }
    Ok(home.call(path, Op::Session(SessionOp::Sync)).await.map(drop)?)
}

/// Members may have added files that the owner has never seen.
async fn confirm_deletions(old: &Inventory, folder: &Folder<'_>, reporter: &dyn Reporter) -> Result<()> {
    let kept = BTreeSet::from_iter(folder.inventory.items().map(|item| item.path));
    let deleted =
        Vec::from_iter(old.items().filter(|item| item.attr.kind != FileKind::Dir && !kept.contains(item.path)));
    let Some(first) = deleted.first() else { return Ok(()) };
    let loss = format!(
        "this deletes the share's files that {} lacks ({}, such as {})",
        shown(folder.path),
        deleted.len(),
        shown(first.path)
    );
    let remedy = Hint::Consent { alternative: Some("copy them from the share first") };
    reporter.confirm(loss, remedy).await.context("nothing was changed")
}

/// Returns false, and leaves the folder in place, if it has changed since it was listed.
async fn replace_with_link(folder: &Folder<'_>, share: &ShareInfo, reporter: &dyn Reporter) -> Result<bool> {
    let Folder { home, inventory, .. } = folder;
    let path = folder.path.as_os_str();
    let (dir, name) = home.parent(path).await?;
    let spare = moved_name(share.namespace);
    remove_spare_link(home, dir, share).await?;
    // The link becomes the folder only later, because a folder with members could not be removed after a failure.
    let new = NewInode { rdev: 0, ..new_link(home, share, &inventory.top).await? };
    home.call(path, Op::Upload(Upload::Create { dir, name: spare.clone(), new })).await?;
    let exchange =
        Upload::Rename { from_dir: dir, from: spare.clone(), to_dir: dir, to: name, how: RenameHow::Exchange };
    home.call(path, Op::Upload(exchange.clone())).await?;
    home.session.mark_now().await?;
    let is_same = lookup(&home.session, dir, &spare).await?.is_some_and(|old| old.ino == inventory.top.ino)
        && stamps(&Inventory::read(home, folder.path, inventory.top.clone(), reporter).await?) == stamps(inventory);
    if !is_same {
        home.call(path, Op::Upload(exchange)).await?;
        remove_spare_link(home, dir, share).await?;
    }
    Ok(is_same)
}

/// Changes whenever an entry of the tree does.
fn stamps(tree: &Inventory) -> BTreeSet<(Ino, PathBuf, Ino, Position, Time)> {
    tree.items().map(|item| (item.dir, item.path.into(), item.attr.ino, item.attr.version, item.attr.ctime)).collect()
}
