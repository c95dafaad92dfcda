//! Executes unlink and rmdir. An inode that loses its last name is only reported here; `files` decides whether a
//! session may still have it open.

use super::{free, save_inode, upload};
use crate::history;
use crate::rows::{DirentRow, InodeRow, Transaction};
use proto::message::{Attr, Delete, FileKind, Lease, Outcome, Refusal, covering_lease};
use proto::planted::{Bug, planted};

pub fn delete_name(txn: &mut Transaction, delete: &Delete) -> Result<Outcome, Refusal> {
    let (Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }) = delete;
    txn.results.reads.push(Lease::Dir(*dir));
    let parent = txn.dir(*dir)?;
    let dirent = txn.rows.dirent(*dir, name).ok_or(Refusal::NotFound)?;
    let child = txn.rows.inode_of(&dirent);
    txn.results.reads_attr(&child.attr);
    let is_dir = child.attr.kind == FileKind::Dir;
    match delete {
        Delete::Unlink { .. } if is_dir => return Err(Refusal::IsDirectory),
        Delete::Unlink { .. } => super::folders::check_removal(txn, &child.attr)?,
        Delete::Rmdir { .. } if !is_dir => return Err(Refusal::NotDirectory),
        Delete::Rmdir { .. } if child.entries > 0 && !planted(Bug::RemoveFullDirectory) => {
            return Err(Refusal::NotEmpty);
        }
        Delete::Rmdir { .. } => {}
    }

    upload::remove_entry(txn, *dir, name, &DirentRow { deleted_by: txn.ctx.author, ..dirent });
    upload::update_dir(txn, parent, -1, -i64::from(is_dir));
    Ok(Outcome::Removed(drop_link(txn, child)))
}

/// Updates an inode that has lost a name. A directory is freed at once. Any other inode stays until no session can have
/// it open.
pub(super) fn drop_link(txn: &mut Transaction, old: InodeRow) -> Attr {
    txn.results.changes.push(covering_lease(&old.attr));
    super::folders::note_removed(txn, &old.attr);
    let mut new = old.clone();
    let ino = new.attr.ino;
    new.attr.unlink(txn.ctx.time);
    if new.attr.kind == FileKind::Dir {
        save_inode(txn, &old, new.clone());
        free(txn, ino);
        return new.attr;
    }
    if planted(Bug::UnlinkDoesNotCount) {
        (new.attr.nlink, new.attr.parent) = (old.attr.nlink, old.attr.parent);
    }
    if new.attr.nlink == 0 {
        txn.results.changes.extend([Lease::Inode(ino), Lease::Content(ino)]);
        txn.results.unlinked.push(ino);
        history::note_loss(txn, &old);
        history::identity::note_unlinked(txn, ino);
    }
    save_inode(txn, &old, new.clone());
    new.attr
}
