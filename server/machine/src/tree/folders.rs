//! Shared folders. A share's *folder* is the one symlink of a home that clients show as the share's root directory.
//!
//! The server cannot read a link's target, so the client names the share. The link stores that number in `rdev`, and a
//! row of the home points back at the link. Like a mount point, a folder with members can be renamed but not removed.

use super::save_inode;
use crate::features::Feature;
use crate::history::folder_feeds;
use crate::kv::Kv;
use crate::notice::Notice;
use crate::rows::shares::{folder, folder_key, key, kind};
use crate::rows::{InodeRow, Transaction, decode, inode_key};
use proto::message::{Attr, FileKind, Folder, NewInode, Outcome, Refusal};
use proto::{Ino, NamespaceId};

/// The most shares that one home may name. Those in other partitions cannot be checked for existence.
const MAX_ROWS: usize = 4096;

pub fn share_root(kv: &mut dyn Kv, share: NamespaceId) -> Option<Attr> {
    kv.get(&inode_key(Ino::root(share))).map(|row| decode::<InodeRow>(&row).attr)
}

/// Makes the symlink `ino` the share's folder, in place of any other. The home's root stands for "no folder".
pub(super) fn register(txn: &mut Transaction, ino: Ino, share: NamespaceId) -> Result<Outcome, Refusal> {
    txn.results.reads_inode(ino);
    let link = txn.inode(ino)?;
    txn.results.reads_attr(&link.attr);
    let current = current(txn, share)?;
    if ino == Ino::root(txn.ctx.namespace) {
        // Another client may have found a link meanwhile.
        if current == Folder::Unknown {
            save(txn, share, Folder::Missing);
        }
        return Ok(Outcome::Entry(txn.results.note_shown(link.attr)));
    }
    let is_another_folder = link.attr.folder_of().is_some_and(|other| other != share);
    if link.attr.kind != FileKind::Symlink || link.attr.nlink != 1 || is_another_folder {
        return Err(Refusal::Invalid);
    }
    if let Some(earlier) = current.link().filter(|earlier| *earlier != ino) {
        folder_feeds::end(txn, share);
        txn.results.reads_inode(earlier);
        let earlier = txn.inode(earlier)?;
        set_tag(txn, earlier, 0);
    }
    save(txn, share, Folder::At(ino));
    Ok(Outcome::Entry(set_tag(txn, link, share.0)))
}

/// Makes a new symlink the folder of the share that it names, unless that share has one.
pub(super) fn note_created(txn: &mut Transaction, attr: &mut Attr, new: &NewInode) {
    let share = NamespaceId(new.rdev);
    if attr.kind == FileKind::Symlink
        && txn.ctx.has(Feature::Folders)
        && current(txn, share).is_ok_and(|folder| folder.link().is_none())
    {
        attr.rdev = share.0;
        save(txn, share, Folder::At(attr.ino));
    }
}

/// Keeps an owner from removing or replacing a folder with members. Clients check shares in other partitions.
pub(super) fn check_removal(txn: &mut Transaction, attr: &Attr) -> Result<(), Refusal> {
    // A mount of 0.1.5 has told its program that this succeeded. A refusal would lose the changes that build on it.
    if txn.ctx.may_have_completed {
        return Ok(());
    }
    let home = attr.ino.namespace();
    let Some(share) = registered(txn, attr).and_then(|share| txn.rows.share(share)) else { return Ok(()) };
    let is_kept = share.owner_home == home && !share.members.is_empty();
    if is_kept { Err(Refusal::NotPermitted) } else { Ok(()) }
}

pub(super) fn note_removed(txn: &mut Transaction, attr: &Attr) {
    if let Some(share) = registered(txn, attr) {
        save(txn, share, Folder::Missing);
    }
}

/// Drops a home's rows, so that erasing it can remove its folders.
pub fn forget_folders(txn: &mut Transaction, home: NamespaceId) {
    for (key, _) in txn.rows.list::<Folder>(&key(kind::FOLDER, home).done(), MAX_ROWS) {
        txn.rows.delete(&key);
    }
}

/// Drops the row of a deleted share. Its link becomes an ordinary symlink.
pub fn forget_folder(txn: &mut Transaction, home: NamespaceId, share: NamespaceId) {
    txn.rows.delete_if_present(&folder_key(home, share));
}

/// The share's folder in the session's home. Fails if the session may not record one.
fn current(txn: &mut Transaction, share: NamespaceId) -> Result<Folder, Refusal> {
    let home = txn.ctx.namespace;
    if home.is_share() || !share.is_share() {
        return Err(Refusal::Invalid);
    }
    let folder = folder(txn.rows.kv(), home, share);
    if folder == Folder::Unknown && txn.rows.list::<Folder>(&key(kind::FOLDER, home).done(), MAX_ROWS).len() == MAX_ROWS
    {
        return Err(Refusal::TooLarge);
    }
    Ok(folder)
}

fn registered(txn: &mut Transaction, attr: &Attr) -> Option<NamespaceId> {
    attr.folder_of().filter(|share| folder(txn.rows.kv(), attr.ino.namespace(), *share) == Folder::At(attr.ino))
}

fn set_tag(txn: &mut Transaction, old: InodeRow, rdev: u32) -> Attr {
    txn.results.reads_attr(&old.attr);
    let mut new = old.clone();
    new.attr.rdev = rdev;
    new.attr.mode = if rdev == 0 { 0o777 } else { Folder::LINK_MODE };
    new.attr.ctime = txn.ctx.time;
    save_inode(txn, &old, new.clone());
    txn.results.note_changed(new.attr)
}

fn save(txn: &mut Transaction, share: NamespaceId, folder: Folder) {
    let home = txn.ctx.namespace;
    txn.rows.put(&folder_key(home, share), &folder);
    txn.results.notices.push(Notice::SharesChanged(home));
}
