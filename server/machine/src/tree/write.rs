//! Changes a file's extent map, which maps its byte ranges to chunks.
//!
//! Extents never overlap. A write splits and trims the extents that it covers. Replaced extents move to history, which
//! keeps their chunks referenced. Gaps between extents are holes, which read as zeros.

use super::{orphans, save_inode, space};
use crate::history;
use crate::rows::{ExtentRow, InodeRow, RequestContext, Transaction, decode, extent_key, freed_key, prefix_end};
use proto::Ino;
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::log::Topic;
use proto::message::{
    Attr, FallocateHow, FileKind, Lease, Outcome, Piece, Range, Refusal, Resource, Source, Upload, WriteAt,
};
use proto::planted::{Bug, planted};

/// Extents handled at a time while a range is cleared: bounds memory, not work.
const CLEAR_BATCH: usize = 1000;

pub(super) fn write(
    txn: &mut Transaction,
    ino: Ino,
    at: WriteAt,
    pieces: &[Piece],
    reserved: bool,
) -> Result<Outcome, Refusal> {
    let old = file(txn, ino)?;
    let base = match at {
        WriteAt::Offsets => 0,
        WriteAt::End if planted(Bug::AppendAtZero) => 0,
        WriteAt::End => old.attr.size,
    };
    let extents = checked_pieces(txn, base, pieces)?;
    let end = extents.last().map_or(old.attr.size, ExtentRow::end);
    let bytes = extents.iter().map(|extent| u64::from(extent.len)).sum();
    space::check_space(txn, Resource::Bytes, bytes, reserved, Some(ino), |txn| {
        extents.iter().map(|extent| txn.rows.covered(old.content(), extent.offset, extent.end())).sum()
    })?;
    space::check_history_pressure(txn, &extents, bytes, reserved)?;

    extents.iter().for_each(|extent| history::note_overwrite(txn, &old, extent.offset, extent.end()));
    let mut new = old.clone();
    let freed = insert_extents(txn, old.content(), &extents, pieces);
    new.attr.allocated = (new.attr.allocated + bytes).saturating_sub(freed);
    new.attr.size = old.attr.size.max(end);
    Ok(Outcome::Entry(content_changed(txn, old, new)))
}

/// Replaces several extents with one, by compare-and-swap; see [`Upload::Merge`]. A client with the old extent map
/// reads the same data while history keeps the chunks, and reloads the map when a chunk is missing.
pub(super) fn merge(txn: &mut Transaction, ino: Ino, piece: &Piece, of: &[u8; 32]) -> Result<Outcome, Refusal> {
    let (content, pieces) = (file(txn, ino)?.content(), std::slice::from_ref(piece));
    // The replaced extents go to history, where they must not displace users' versions.
    if txn.ctx.allowance.disk_full || !history::has_history_to_spare(txn, u64::from(piece.len)) {
        return Err(Refusal::NoSpace);
    }
    let merged = checked_pieces(txn, 0, pieces)?;
    let end = piece.offset + u64::from(piece.len);
    let (extents, _) = txn.rows.extents_in(content, piece.offset, end, Upload::MAX_PIECES);
    let reached = extents.iter().try_fold(piece.offset, |at, extent| (extent.offset == at).then(|| extent.end()));
    let digest = Upload::digest(extents.iter().map(|extent| (extent.chunk, extent.chunk_from, extent.len)));
    if (reached, &digest) != (Some(end), of) && !planted(Bug::MergeOverNewer) {
        return Err(Refusal::Overtaken);
    }
    insert_extents(txn, content, &merged, pieces);
    Ok(Outcome::Done)
}

/// Inserts extents and stores their inline content. Returns the number of allocated bytes that they replace.
pub(super) fn insert_extents(txn: &mut Transaction, content: Ino, extents: &[ExtentRow], pieces: &[Piece]) -> u64 {
    for (index, (extent, piece)) in extents.iter().zip(pieces).enumerate() {
        if let Source::Inline { payload_from, payload_len } = piece.source {
            if cfg!(feature = "simulation") {
                assert_eq!(extent.chunk.position().effect() % 256, index as u32);
            }
            let from = payload_from as usize;
            let content = txn.ctx.payload.slice(from..from + payload_len as usize);
            txn.store_content(&extent.chunk, content);
        }
    }
    let mut freed = 0;
    for extent in extents {
        if !planted(Bug::WriteKeepsExtents) {
            freed += clear(txn, content, extent.offset, extent.end());
        }
        txn.rows.put(&extent_key(content, extent.end()), extent);
        txn.ledger.add_references(&extent.chunk, 1);
        txn.ledger.add_used_bytes(i64::from(extent.len));
    }
    freed
}

/// Punches a hole, extends the file, or both.
pub(super) fn fallocate(
    txn: &mut Transaction,
    ino: Ino,
    offset: u64,
    len: u64,
    how: FallocateHow,
) -> Result<Outcome, Refusal> {
    let old = file(txn, ino)?;
    let end = offset.checked_add(len).filter(|end| *end <= Upload::MAX_FILE_BYTES).ok_or(Refusal::TooLarge)?;
    if len == 0 {
        return Err(Refusal::Invalid);
    }
    let mut new = old.clone();
    if how.clears() {
        history::note_overwrite(txn, &old, offset, end);
        let freed = clear(txn, old.content(), offset, end);
        new.attr.allocated = new.attr.allocated.saturating_sub(freed);
    }
    if how.extends() {
        new.attr.size = new.attr.size.max(end);
    }
    Ok(Outcome::Entry(content_changed(txn, old, new)))
}

/// Copies a range within or between files by referencing the same chunks.
pub(super) fn clone_range(
    txn: &mut Transaction,
    from: Range,
    to: Ino,
    to_offset: u64,
    reserved: bool,
) -> Result<Outcome, Refusal> {
    if from.ino.namespace() != to.namespace() {
        return Err(Refusal::CrossNamespace);
    }
    txn.results.reads.push(Lease::Content(from.ino));
    let source = file(txn, from.ino)?;
    let old = file(txn, to)?;
    let from_end = from.offset.saturating_add(from.len).min(source.attr.size);
    let (extents, from_end) = txn.rows.extents_in(source.content(), from.offset, from_end, Upload::MAX_CLONED);
    let len = from_end.saturating_sub(from.offset);
    let end = to_offset.checked_add(len).filter(|end| *end <= Upload::MAX_FILE_BYTES).ok_or(Refusal::TooLarge)?;
    if from.ino == to && from.offset < end && to_offset < from_end {
        return Err(Refusal::Invalid);
    }
    if len == 0 {
        txn.results.reads_attr(&old.attr);
        return Ok(Outcome::Cloned { to: old.attr, len });
    }

    let ends = |extent: &ExtentRow| (extent.offset.max(from.offset), extent.end().min(from_end));
    let adds = extents.iter().map(ends).map(|(start, stop)| stop - start).sum();
    space::check_space(txn, Resource::Bytes, adds, reserved, Some(to), |txn| {
        txn.rows.covered(old.content(), to_offset, end).min(adds)
    })?;

    let mut new = old.clone();
    history::note_overwrite(txn, &old, to_offset, end);
    let freed = clear(txn, old.content(), to_offset, end);
    let mut added = 0;
    for extent in extents {
        let (start, stop) = ends(&extent);
        let part = ExtentRow {
            offset: start - from.offset + to_offset,
            len: (stop - start) as u32,
            chunk_from: extent.chunk_from + (start - extent.offset) as u32,
            begin: txn.ctx.begin(),
            ..extent
        };
        txn.rows.put(&extent_key(old.content(), part.end()), &part);
        txn.ledger.add_references(&part.chunk, 1);
        added += u64::from(part.len);
    }
    txn.ledger.add_used_bytes(added as i64);
    new.attr.allocated = (new.attr.allocated + added).saturating_sub(freed);
    new.attr.size = new.attr.size.max(end);
    let attr = content_changed(txn, old, new);
    Ok(Outcome::Cloned { to: attr, len })
}

/// Stores an inode after a change of its content, and invalidates its leases.
fn content_changed(txn: &mut Transaction, old: InodeRow, mut new: InodeRow) -> Attr {
    let ino = new.attr.ino;
    (new.attr.mtime, new.attr.ctime) = (old.attr.mtime, old.attr.ctime);
    new.attr.written(txn.ctx.time);
    new.attr.version = txn.ctx.at;
    save_inode(txn, &old, new.clone());
    txn.results.changes.push(Lease::Content(ino));
    txn.results.opened.push(ino);
    txn.results.note_changed(new.attr)
}

/// Truncates a file to `size`, or extends it with a hole.
pub(super) fn resize(txn: &mut Transaction, row: &mut InodeRow, size: u64) {
    match size {
        _ if planted(Bug::TruncateKeepsContent) => {}
        0 => orphans::truncate_to_zero(txn, row),
        _ if size < row.attr.size => {
            history::note_overwrite(txn, row, size, u64::MAX);
            let freed = clear(txn, row.content(), size, u64::MAX);
            row.attr.allocated = row.attr.allocated.saturating_sub(freed);
        }
        _ => {}
    }
    row.attr.size = size;
    row.attr.version = txn.ctx.at;
}

/// Removes the content in `from..to`, trimming the extents at both ends. Returns the bytes deallocated. The work grows
/// with the number of extents.
fn clear(txn: &mut Transaction, content: Ino, from: u64, to: u64) -> u64 {
    let mut all = usize::MAX;
    clear_some(txn, content, from, to, &mut all)
}

/// Like [`clear`], but removes at most `left` extents and deducts them. If `left` reaches 0, more may remain.
pub(super) fn clear_some(txn: &mut Transaction, content: Ino, from: u64, to: u64, left: &mut usize) -> u64 {
    let (mut freed, mut reached) = (0, from);
    loop {
        let batch_size = CLEAR_BATCH.min(*left);
        let mut batch: Vec<ExtentRow> = Vec::new();
        // Start after the deleted extents. Until the next checkpoint, every scan would have to skip them again.
        let (start, stop) =
            (extent_key(content, reached.saturating_add(1)), prefix_end(&extent_key(content, u64::MAX)));
        txn.rows.scan(&start, &stop, &mut |_, value| {
            let extent: ExtentRow = decode(value);
            let inside = extent.offset < to;
            if inside {
                batch.push(extent);
            }
            inside && batch.len() < batch_size
        });
        *left -= batch.len();
        let is_last = batch.len() < batch_size || *left == 0;
        reached = batch.last().map_or(reached, ExtentRow::end);
        for extent in batch {
            freed += trim_extent(txn, content, &extent, from, to);
        }
        if is_last {
            return freed;
        }
    }
}

/// Replaces an extent with its parts outside `from..to`. Returns the bytes deallocated.
fn trim_extent(txn: &mut Transaction, content: Ino, extent: &ExtentRow, from: u64, to: u64) -> u64 {
    let mut kept = 0;
    if !history::retire(txn, &extent_key(content, extent.end()), &extent.begin, extent) {
        txn.ledger.add_references(&extent.chunk, -1);
    }
    let parts = [(extent.offset, from.min(extent.end())), (to.max(extent.offset), extent.end())];
    let stay = if planted(Bug::CutLosesTail) { 1 } else { parts.len() };
    for (start, end) in parts.into_iter().take(stay).filter(|(start, end)| start < end) {
        let part = ExtentRow {
            offset: start,
            len: (end - start) as u32,
            chunk_from: extent.chunk_from + (start - extent.offset) as u32,
            begin: txn.ctx.begin(),
            ..extent.clone()
        };
        txn.rows.put(&extent_key(content, end), &part);
        txn.ledger.add_references(&part.chunk, i64::from(!planted(Bug::CutPartNotCounted)));
        kept += end - start;
    }
    let freed = u64::from(extent.len) - kept;
    txn.ledger.add_used_bytes(-(freed as i64));
    freed
}

pub(super) fn file(txn: &mut Transaction, ino: Ino) -> Result<InodeRow, Refusal> {
    let row = txn.inode(ino)?;
    match row.attr.kind {
        FileKind::File => Ok(row),
        FileKind::Dir => Err(Refusal::IsDirectory),
        _ => Err(Refusal::Invalid),
    }
}

/// Validates the pieces of a write and converts them to extents.
pub(super) fn checked_pieces(txn: &mut Transaction, base: u64, pieces: &[Piece]) -> Result<Vec<ExtentRow>, Refusal> {
    let inline = pieces.iter().map(|piece| match piece.source {
        Source::Inline { payload_len, .. } => u64::from(payload_len),
        Source::Chunk(_) => 0,
    });
    // Each inline piece is stored separately, so together they must not exceed the payload.
    if pieces.is_empty() || pieces.len() > Upload::MAX_PIECES || inline.sum::<u64>() > txn.ctx.payload.len() as u64 {
        return Err(Refusal::Invalid);
    }
    let mut extents: Vec<ExtentRow> = Vec::with_capacity(pieces.len());
    for (index, piece) in pieces.iter().enumerate() {
        let offset = base.checked_add(piece.offset).ok_or(Refusal::TooLarge)?;
        let end = offset.checked_add(u64::from(piece.len)).ok_or(Refusal::TooLarge)?;
        if end > Upload::MAX_FILE_BYTES {
            return Err(Refusal::TooLarge);
        }
        let inside = u64::from(piece.chunk_from) + u64::from(piece.len) <= CHUNK_BYTES as u64;
        let rising = extents.last().is_none_or(|before| before.end() <= offset);
        if piece.len == 0 || !inside || !rising {
            return Err(Refusal::Invalid);
        }
        let chunk = match &piece.source {
            Source::Chunk(name) => {
                if !may_reference(txn, name) {
                    return Err(Refusal::ForeignChunk);
                }
                *name
            }
            Source::Inline { payload_from, payload_len } => {
                inline_name(&txn.ctx, index as u32, *payload_from, *payload_len)?
            }
        };
        let (len, chunk_from, key) = (piece.len, piece.chunk_from, piece.key.clone());
        extents.push(ExtentRow { offset, len, chunk, chunk_from, key, begin: txn.ctx.begin() });
    }
    Ok(extents)
}

/// The chunk name for inline content in the request's payload.
fn inline_name(ctx: &RequestContext, index: u32, from: u32, len: u32) -> Result<ChunkName, Refusal> {
    let end = from.checked_add(len).ok_or(Refusal::Invalid)?;
    let content = ctx.payload.get(from as usize..end as usize).ok_or(Refusal::Invalid)?;
    if content.is_empty() {
        return Err(Refusal::Invalid);
    }
    let hash = *blake3::hash(content).as_bytes();
    Ok(ChunkName::inline(ctx.request_at, index, ctx.by, hash))
}

/// Whether the request may reference this chunk.
fn may_reference(txn: &mut Transaction, name: &ChunkName) -> bool {
    if txn.is_referenced(name) {
        return true;
    }
    // An unreferenced inline chunk has been freed, since its own request referenced it. From an earlier epoch, only
    // referenced chunks are known to be on disk.
    let is_allowed = name.topic == Topic::Chunks
        && name.epoch == txn.ctx.at.epoch
        && name.partition == txn.ctx.at.partition
        && txn.ctx.lineage.contains(&name.session)
        && txn.rows.get_bytes(&freed_key(name)).is_none();
    if is_allowed {
        txn.results.referenced_before = txn.results.referenced_before.max(name.offset.saturating_add(1));
    }
    is_allowed
}
