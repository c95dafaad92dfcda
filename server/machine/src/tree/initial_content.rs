//! Creates a small file together with its content (machine version 3).
//!
//! It is one change at one position, so no reader, mark or feed entry sees the file incomplete.

use super::{space, upload, write};
use crate::history;
use crate::rows::{ExtentRow, InodeRow, Transaction, inode_key};
use proto::chunk::{INLINE_BYTES, SEALED_OVERHEAD_BYTES, WrappedKey};
use proto::message::{FileKind, InitialContent, Lease, NewInode, Outcome, Piece, Refusal, Resource, Source};
use proto::{Ino, Name};

pub(super) fn create_with_content(
    txn: &mut Transaction,
    dir: Ino,
    name: &Name,
    new: &NewInode,
    content: &InitialContent,
) -> Result<Outcome, Refusal> {
    txn.results.reads.push(Lease::Dir(dir));
    txn.dir(dir)?;
    let has_valid_time = content.mtime.is_none_or(|time| time.nanos <= 999_999_999);
    if new.kind != FileKind::File || !has_valid_time {
        return Err(Refusal::Invalid);
    }
    let (extents, piece) = checked_payload(txn, content.size, &content.key)?;
    let allocated = piece.as_ref().map_or(0, |piece| piece.len.into());
    space::check_space(txn, Resource::Bytes, allocated, false, None, |_| 0)?;
    space::check_history_pressure(txn, &extents, allocated, false)?;

    // Nothing may fail after this.
    let Outcome::Entry(mut attr) = upload::create(txn, dir, name, new)? else {
        unreachable!("a create returns its entry")
    };
    txn.results.opened.retain(|ino| *ino != attr.ino);
    (attr.size, attr.allocated, attr.mtime) = (content.size.into(), allocated, content.mtime.unwrap_or(attr.mtime));
    let row = InodeRow::new(attr.clone(), txn.ctx.begin(), history::first_writer(&txn.ctx));
    write::insert_extents(txn, row.content(), &extents, piece.as_slice());
    txn.rows.put(&inode_key(attr.ino), &row);
    Ok(Outcome::Entry(attr))
}

/// The extent and the piece of a file whose content is the request's payload. Without a key, the file is a hole.
pub(super) fn checked_payload(
    txn: &mut Transaction,
    size: u32,
    key: &Option<WrappedKey>,
) -> Result<(Vec<ExtentRow>, Option<Piece>), Refusal> {
    if key.is_none() != txn.ctx.payload.is_empty() {
        return Err(Refusal::Invalid);
    }
    if size as usize > INLINE_BYTES || txn.ctx.payload.len() > INLINE_BYTES + SEALED_OVERHEAD_BYTES {
        return Err(Refusal::TooLarge);
    }
    let Some(key) = key.clone() else { return Ok((Vec::new(), None)) };
    let source = Source::Inline { payload_from: 0, payload_len: txn.ctx.payload.len() as u32 };
    let piece = Piece { offset: 0, len: size, source, chunk_from: 0, key };
    Ok((write::checked_pieces(txn, 0, std::slice::from_ref(&piece))?, Some(piece)))
}
