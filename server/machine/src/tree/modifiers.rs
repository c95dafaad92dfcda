//! The variants of create, link and rename for `O_TMPFILE` and `RENAME_WHITEOUT` (machine version 2).

use super::{copies, folders, initial_content, inode_ranges, publish, restore, space, upload, write};
use crate::command::{ClientRequest, Modifier};
use crate::history;
use crate::rows::{InodeRow, Transaction, inode_key};
use proto::Ino;
use proto::message::{
    Attr, Delete, Expected, FileKind, Lease, NewInode, Op, Outcome, Refusal, RenameHow, Resource, Upload,
};

/// Applies a change as its request's modifier asks.
pub fn upload_with(txn: &mut Transaction, upload: &Upload, modifier: Option<&Modifier>) -> Result<Outcome, Refusal> {
    match (modifier, upload) {
        (Some(Modifier::Content(content)), Upload::Create { dir, name, new }) => {
            initial_content::create_with_content(txn, *dir, name, new, content)
        }
        (Some(Modifier::Publish(publish)), upload) => publish::publish(txn, upload, publish),
        (Some(Modifier::RelocateCopy(_)), Upload::Create { dir, name, new }) => copies::create(txn, *dir, name, new),
        (Some(Modifier::RelocateFile { content, atime, .. }), Upload::Create { dir, name, new }) => {
            copies::create_file(txn, *dir, name, new, content, *atime)
        }
        (Some(Modifier::Restore { mark, ino }), Upload::Create { dir, name, new }) => {
            restore::create_from_history(txn, *dir, name, new, mark, *ino)
        }
        (Some(Modifier::Continue { mark, ino }), Upload::Create { dir, name, new }) => {
            restore::create_successor(txn, *dir, name, new, mark, *ino)
        }
        (Some(Modifier::Folder(share)), Upload::Setattr { ino, .. }) => folders::register(txn, *ino, *share),
        (Some(Modifier::Reserved), Upload::Clone { from, to, to_offset }) => {
            write::clone_range(txn, *from, *to, *to_offset, true)
        }
        (Some(Modifier::Tmpfile), Upload::Create { dir, new, .. }) => tmpfile(txn, *dir, new),
        (Some(Modifier::Tmpfile), Upload::Link { ino, dir, name }) => upload::link(txn, *ino, *dir, name, true),
        (Some(Modifier::Whiteout { .. }), Upload::Rename { how: RenameHow::Exchange, .. }) => Err(Refusal::Invalid),
        (Some(&Modifier::Whiteout { uid, gid }), Upload::Rename { from_dir, from, .. }) => {
            txn.results.reads.push(Lease::Dir(*from_dir));
            txn.dir(*from_dir)?;
            // Check the quota and allocate the number first, because creating the whiteout must not fail after the
            // rename.
            space::check_space(txn, Resource::Inodes, 1, false, None, |_| 0)?;
            let (kind, ino) = (FileKind::CharDevice, Some(inode_ranges::next_session_ino(txn)?));
            let renamed = upload::upload(txn, upload)?;
            // A rename between two links of one inode does nothing.
            if txn.rows.dirent(*from_dir, from).is_none() {
                let new = NewInode { kind, mode: 0, umask: 0, uid, gid, rdev: 0, target: None, ino, reserved: false };
                upload::create(txn, *from_dir, from, &new)?;
            }
            Ok(renamed)
        }
        _ => upload::upload(txn, upload),
    }
}

/// Creates an open, unlinked file. It inherits from `dir`, which does not change.
fn tmpfile(txn: &mut Transaction, dir: Ino, new: &NewInode) -> Result<Outcome, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    let parent = txn.dir(dir)?;
    if new.kind != FileKind::File || new.target.is_some() {
        return Err(Refusal::Invalid);
    }
    space::check_space(txn, Resource::Inodes, 1, new.reserved, None, |_| 0)?;
    let ino = inode_ranges::new_ino(txn, new.ino)?;

    let mut attr = Attr::made(ino, &parent.attr, new, txn.ctx.time, txn.ctx.at);
    attr.unlink(txn.ctx.time);
    txn.rows.put(&inode_key(ino), &InodeRow::new(attr.clone(), txn.ctx.begin(), history::first_writer(&txn.ctx)));
    txn.results.grants.extend([Lease::Dir(dir), Lease::Inode(ino), Lease::Content(ino)]);
    txn.results.opened.push(ino);
    txn.results.unlinked.push(ino);
    Ok(Outcome::Entry(attr))
}

/// Checks what the request [expects](ClientRequest::expected), if anything.
pub fn check_precondition(txn: &mut Transaction, request: &ClientRequest) -> Result<(), Refusal> {
    let Some(expected) = request.expected() else { return Ok(()) };
    let Some(
        Op::Upload(Upload::Rename { to_dir: dir, to: name, .. } | Upload::Create { dir, name, .. })
        | Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }),
    ) = request.op()
    else {
        return Err(Refusal::Invalid);
    };
    txn.results.reads.push(Lease::Dir(*dir));
    txn.dir(*dir)?;
    let found = txn.rows.dirent(*dir, name).map(|dirent| txn.rows.inode_of(&dirent).attr);
    found.iter().for_each(|attr| txn.results.reads_attr(attr));
    if Expected::of(found.as_ref()) == expected { Ok(()) } else { Err(Refusal::Conflict) }
}
