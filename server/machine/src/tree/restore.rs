//! Creates a file as a copy of one in history (machine version 4).
//!
//! It is one change at one position, so no reader, mark or feed entry sees the file incomplete.

use super::{space, upload, write};
use crate::history::{self, Gaps, Paging};
use crate::rows::{ExtentRow, InodeRow, Turn, inode_key};
use proto::message::{Attr, FileKind, Mark, NewInode, Outcome, Promise, Refusal, Resource, Upload};
use proto::{Ino, Name};

pub(super) fn create_from_history(
    turn: &mut Turn,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    mark: &Mark,
    source: Ino,
) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    turn.dir(dir)?;
    let (old, mut extents) = read_source(turn, mark, source)?;
    if (old.kind, new.kind) != (FileKind::File, FileKind::File) {
        return Err(Refusal::Invalid);
    }
    if !extents.iter().all(|extent| turn.is_referenced(&extent.chunk)) {
        return Err(Refusal::ForeignChunk);
    }
    space::find_room(turn, Resource::Bytes, old.allocated, false, |_| 0)?;

    // Nothing may fail after this.
    let Outcome::Entry(Attr { ino, nlink, ctime, version, parent, .. }) = upload::create(turn, dir, name, new)? else {
        unreachable!("a create returns its entry")
    };
    turn.results.opened.retain(|opened| *opened != ino);
    // A restoring client caches nothing.
    turn.results.grants.clear();
    let attr = Attr { ino, nlink, ctime, version, parent, ..old.clone() };
    history::identity::note_restore(turn, &old, mark, &attr);
    let row = InodeRow::new(attr.clone(), turn.ctx.begin(), history::first_writer(&turn.ctx));
    extents.iter_mut().for_each(|extent| extent.begin = turn.ctx.begin());
    write::place(turn, row.content(), &extents, &[]);
    turn.rows.put(&inode_key(ino), &row);
    Ok(Outcome::Entry(attr))
}

/// Creates the empty inode into which a client restores `source`.
pub(super) fn create_successor(
    turn: &mut Turn,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    mark: &Mark,
    source: Ino,
) -> Result<Outcome, Refusal> {
    turn.results.reads.push(Promise::Dir(dir));
    turn.dir(dir)?;
    if !history::is_readable(turn, mark) {
        return Err(Refusal::Stale);
    }
    let now = turn.ctx.now;
    let old = history::past(turn, mark.at).read(now, |past| past.inode(source))?;
    let created = upload::create(turn, dir, name, new)?;
    if let Outcome::Entry(attr) = &created {
        history::identity::note_restore(turn, &old.attr, mark, attr);
    }
    Ok(created)
}

/// Examines no more rows than a view of the past does.
fn read_source(turn: &mut Turn, mark: &Mark, ino: Ino) -> Result<(Attr, Vec<ExtentRow>), Refusal> {
    if !history::is_readable(turn, mark) {
        return Err(Refusal::Stale);
    }
    let (now, mut gaps) = (turn.ctx.now, Gaps::default());
    let (attr, extents) = history::paged_past(turn, mark.at, Some(Paging::new(&mut gaps))).read(now, |past| {
        let row = past.inode(ino)?;
        let (extents, _) = past.rows.extents_in(row.content(), 0, u64::MAX, Upload::MAX_PIECES);
        Ok::<_, Refusal>((row.attr, extents))
    })?;
    // Missing extents must not become holes.
    let is_complete = extents.iter().map(|extent| u64::from(extent.len)).sum::<u64>() == attr.allocated;
    if is_complete && !attr.has_xattrs { Ok((attr, extents)) } else { Err(Refusal::TooLarge) }
}
