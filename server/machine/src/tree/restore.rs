//! Creates a file as a copy of one in history (machine version 4).
//!
//! It is one change at one position, so no reader, mark or feed entry sees the file incomplete.

use super::{space, upload, write};
use crate::history::{self, Gaps, Paging};
use crate::rows::{ExtentRow, InodeRow, Transaction, inode_key};
use proto::message::{Attr, FileKind, Lease, Mark, NewInode, Outcome, Refusal, Resource, Upload};
use proto::{Ino, Name};

pub(super) fn create_from_history(
    txn: &mut Transaction,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    mark: &Mark,
    source: Ino,
) -> Result<Outcome, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    txn.dir(dir)?;
    let (old, extents) = read_source(txn, Some(mark), source)?;
    if old.has_xattrs {
        return Err(Refusal::TooLarge);
    }
    if (old.kind, new.kind) != (FileKind::File, FileKind::File) {
        return Err(Refusal::Invalid);
    }
    if !extents.iter().all(|extent| txn.is_referenced(&extent.chunk)) {
        return Err(Refusal::ForeignChunk);
    }
    space::check_space(txn, Resource::Bytes, old.allocated, false, None, |_| 0)?;

    // Nothing may fail after this.
    let Outcome::Entry(Attr { ino, nlink, ctime, version, parent, .. }) = upload::create(txn, dir, name, new)? else {
        unreachable!("a create returns its entry")
    };
    txn.results.opened.retain(|opened| *opened != ino);
    // Grant no leases, because a restoring client caches nothing.
    txn.results.grants.clear();
    let attr = Attr { ino, nlink, ctime, version, parent, ..old.clone() };
    history::identity::note_restore(txn, &old, mark, &attr);
    let row = InodeRow::new(attr.clone(), txn.ctx.begin(), history::first_writer(&txn.ctx));
    write::insert_extents(txn, row.content(), &extents, &[]);
    txn.rows.put(&inode_key(ino), &row);
    Ok(Outcome::Entry(attr))
}

/// Creates the empty inode into which a client restores `source`.
pub(super) fn create_successor(
    txn: &mut Transaction,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    mark: &Mark,
    source: Ino,
) -> Result<Outcome, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    txn.dir(dir)?;
    if !history::is_readable(txn, mark) {
        return Err(Refusal::Stale);
    }
    let now = txn.ctx.now;
    let old = history::past(txn, mark.at).read(now, |past| past.inode(source))?;
    let created = upload::create(txn, dir, name, new)?;
    if let Outcome::Entry(attr) = &created {
        history::identity::note_restore(txn, &old.attr, mark, attr);
    }
    Ok(created)
}

/// Reads a file's attributes, and the extents for a copy of it. A read at a mark has the row budget of one history read.
pub(super) fn read_source(
    txn: &mut Transaction,
    mark: Option<&Mark>,
    ino: Ino,
) -> Result<(Attr, Vec<ExtentRow>), Refusal> {
    let read = |txn: &mut Transaction| {
        txn.results.reads_inode(ino);
        let row = txn.inode(ino)?;
        txn.results.reads_attr(&row.attr);
        if txn.ctx.replay.as_ref().is_some_and(|replay| replay.is_concurrent_change(&row.begin)) {
            return Err(Refusal::Overtaken);
        }
        let (extents, _) = txn.rows.extents_in(row.content(), 0, u64::MAX, Upload::MAX_PIECES);
        Ok((row.attr, extents))
    };
    let (now, mut gaps) = (txn.ctx.now, Gaps::default());
    let (attr, mut extents) = match mark {
        Some(mark) if !history::is_readable(txn, mark) => return Err(Refusal::Stale),
        Some(mark) => history::paged_past(txn, mark.at, Some(Paging::new(&mut gaps))).read(now, read)?,
        None => read(txn)?,
    };
    extents.iter_mut().for_each(|extent| extent.begin = txn.ctx.begin());
    // Missing extents must not become holes.
    let is_complete = extents.iter().map(|extent| u64::from(extent.len)).sum::<u64>() == attr.allocated;
    if is_complete { Ok((attr, extents)) } else { Err(Refusal::TooLarge) }
}
