//! Sets access control lists, and keeps the mode consistent with them.

use super::save_inode;
use crate::rows::Transaction;
use proto::Ino;
use proto::message::{Acl, AclKind, FileKind, Lease, Outcome, Refusal};

pub(super) fn set_acl(
    txn: &mut Transaction,
    ino: Ino,
    which: AclKind,
    acl: Option<&Acl>,
    clear_setgid: bool,
) -> Result<Outcome, Refusal> {
    txn.results.reads.extend([Lease::Dir(ino), Lease::Inode(ino), Lease::Content(ino)]);
    let old = txn.inode(ino)?;
    txn.results.reads_attr(&old.attr);
    if acl.is_some_and(|acl| !acl.is_valid()) || old.attr.kind == FileKind::Symlink {
        return Err(Refusal::Invalid);
    }
    if acl.is_some() && which == AclKind::Default && old.attr.kind != FileKind::Dir {
        return Err(Refusal::NotDirectory);
    }
    let before = old.attr.rights.as_deref().and_then(|rights| rights.acl(which));
    if acl.is_none() && before.is_none() {
        return Ok(Outcome::Entry(txn.results.note_shown(old.attr)));
    }

    let mut new = old.clone();
    new.attr.set_acl(which, acl, clear_setgid, txn.ctx.time);
    save_inode(txn, &old, new.clone());
    Ok(Outcome::Entry(txn.results.note_changed(new.attr)))
}
