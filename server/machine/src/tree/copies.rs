//! Creates the inodes of a folder's copy in a new share.

use super::{initial_content, upload};
use crate::features::Feature;
use crate::history;
use crate::rows::{InodeRow, Transaction, inode_key};
use proto::message::{Attr, FileKind, InitialContent, NewInode, Outcome, Refusal};
use proto::{Ino, Name, Time};

/// Creates an inode of the copy. A directory stores a tag for its source in `rdev`. No other request can set that, so
/// members cannot forge it.
pub(super) fn create(txn: &mut Transaction, dir: Ino, name: &Name, new: &NewInode) -> Result<Outcome, Refusal> {
    Ok(match upload::create(txn, dir, name, new)? {
        Outcome::Entry(attr) if attr.kind == FileKind::Dir && txn.ctx.has(Feature::CheckedRelocation) => {
            amend(txn, Attr { rdev: new.rdev, ..attr })
        }
        created => created,
    })
}

pub(super) fn create_file(
    txn: &mut Transaction,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    content: &InitialContent,
    atime: Time,
) -> Result<Outcome, Refusal> {
    if atime.nanos > 999_999_999 {
        return Err(Refusal::Invalid);
    }
    let Outcome::Entry(attr) = initial_content::create_with_content(txn, dir, name, new, content)? else {
        unreachable!("a create returns its entry")
    };
    // Grant no leases, because the copying client caches nothing.
    txn.results.grants.clear();
    Ok(amend(txn, Attr { mode: new.mode & 0o7777, gid: new.gid, rights: None, atime, ..attr }))
}

/// Replaces the attributes of an inode that this request has created.
fn amend(txn: &mut Transaction, attr: Attr) -> Outcome {
    let row = InodeRow::new(attr.clone(), txn.ctx.begin(), history::first_writer(&txn.ctx));
    txn.rows.put(&inode_key(attr.ino), &row);
    Outcome::Entry(attr)
}
