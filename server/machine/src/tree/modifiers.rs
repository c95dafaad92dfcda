//! The variants of create, link and rename for `O_TMPFILE` and `RENAME_WHITEOUT` (machine version 2).

use super::{copies, initial_content, inode_ranges, restore, space, upload};
use crate::command::{Asked, Modifier};
use crate::history;
use crate::rows::{InodeRow, Turn, inode_key};
use proto::Ino;
use proto::message::{
    Attr, Delete, Expected, FileKind, NewInode, Op, Outcome, Promise, Refusal, RenameHow, Resource, Upload,
};

/// Applies a change as its request's modifier asks.
pub fn upload_with(turn: &mut Turn, upload: &Upload, modifier: Option<&Modifier>) -> Result<Outcome, Refusal> {
    match (modifier, upload) {
        (Some(Modifier::Content(content)), Upload::Create { dir, name, new }) => {
            initial_content::create_with_content(turn, *dir, name, new, content)
        }
        (Some(Modifier::RelocateCopy(_)), Upload::Create { dir, name, new }) => copies::create(turn, *dir, name, new),
        (Some(Modifier::RelocateFile { content, atime, .. }), Upload::Create { dir, name, new }) => {
            copies::create_file(turn, *dir, name, new, content, *atime)
        }
        (Some(Modifier::Restore { mark, ino }), Upload::Create { dir, name, new }) => {
            restore::create_from_history(turn, *dir, name, new, mark, *ino)
        }
        (Some(Modifier::Continue { mark, ino }), Upload::Create { dir, name, new }) => {
            restore::create_successor(turn, *dir, name, new, mark, *ino)
        }
        (Some(Modifier::Tmpfile), Upload::Create { dir, new, .. }) => tmpfile(turn, *dir, new),
        (Some(Modifier::Tmpfile), Upload::Link { ino, dir, name }) => upload::link(turn, *ino, *dir, name, true),
        (Some(Modifier::Whiteout { .. }), Upload::Rename { how: RenameHow::Exchange, .. }) => Err(Refusal::Invalid),
        (Some(&Modifier::Whiteout { uid, gid }), Upload::Rename { from_dir, from, .. }) => {
            turn.results.reads.push(Promise::Dir(*from_dir));
            turn.dir(*from_dir)?;
            // The create must not fail after the rename.
            space::find_room(turn, Resource::Inodes, 1, false, |_| 0)?;
            let (kind, ino) = (FileKind::CharDevice, Some(inode_ranges::next_session_ino(turn)?));
            let renamed = upload::upload(turn, upload)?;
            // A rename between two links of one inode does nothing.
            if turn.rows.dirent(*from_dir, from).is_none() {
                let new = NewInode { kind, mode: 0, umask: 0, uid, gid, rdev: 0, target: None, ino, reserved: false };
                upload::create(turn, *from_dir, from, &new)?;
            }
            Ok(renamed)
        }
        _ => upload::upload(turn, upload),
    }
}

/// Creates an open, unlinked file. It inherits from `dir`, which does not change.
fn tmpfile(turn: &mut Turn, dir: Ino, new: &NewInode) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    let parent = turn.dir(dir)?;
    if new.kind != FileKind::File || new.target.is_some() {
        return Err(Refusal::Invalid);
    }
    space::find_room(turn, Resource::Inodes, 1, new.reserved, |_| 0)?;
    let ino = inode_ranges::new_ino(turn, new.ino)?;

    let mut attr = Attr::made(ino, &parent.attr, new, turn.ctx.time, turn.ctx.at);
    attr.unlink(turn.ctx.time);
    turn.rows.put(&inode_key(ino), &InodeRow::new(attr.clone(), turn.ctx.begin(), history::first_writer(&turn.ctx)));
    turn.results.grants.extend([Promise::Dir(dir), Promise::Inode(ino), Promise::Content(ino)]);
    turn.results.opened.push(ino);
    turn.results.nameless.push(ino);
    Ok(Outcome::Entry(attr))
}

/// Checks the request's [`Modifier::Checked`], if it has one.
pub fn check_precondition(turn: &mut Turn, asked: &Asked) -> Result<(), Refusal> {
    let Some(Modifier::Checked(expected)) = asked.modifier() else { return Ok(()) };
    let Some(
        Op::Upload(Upload::Rename { to_dir: dir, to: name, .. })
        | Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }),
    ) = asked.op()
    else {
        return Err(Refusal::Invalid);
    };
    turn.results.reads.push(Promise::Dir(*dir));
    turn.dir(*dir)?;
    let found = turn.rows.dirent(*dir, name).map(|dirent| turn.rows.named(&dirent).attr);
    found.iter().for_each(|attr| turn.results.reads_attr(attr));
    if Expected::of(found.as_ref()) == *expected { Ok(()) } else { Err(Refusal::Conflict) }
}
