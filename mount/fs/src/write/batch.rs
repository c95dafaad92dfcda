//! Groups dirty ranges into write batches, and batches into write requests. No I/O.
//!
//! A batch holds one or more ranges, and becomes one chunk or inline data. Requests reference a file's batches in write
//! order, so a later batch may overwrite an earlier batch. Batches within one request never overlap.

use super::budget::buffer_cost;
use super::dirty::Segment;
use crate::error::FsError;
use crate::meta::LeaseSpan;
use bytes::{Bytes, BytesMut};
use kfs_client::content::inline_piece;
use kfs_client::{SealedContent, SessionPosition};
use proto::SessionId;
use proto::chunk::{CHUNK_BYTES, ChunkName, INLINE_BYTES, WrappedKey};
use proto::message::{Piece, Source, Upload, WriteAt};
use std::collections::VecDeque;

/// The most ranges in one batch.
const MAX_PARTS: usize = 64;

/// Written data between the dirty ranges and its acknowledgement. Reads overlay it on the server's content.
pub struct WriteBatch {
    /// The batch's number within its file, counting from 1.
    pub seq: u64,
    pub parts: Vec<Part>,
    /// The unencrypted data that `parts` index.
    pub plain: Bytes,
    pub stage: Stage,
    /// The session of the lock under which the data was written. No other session may apply the batch.
    pub only_in: Option<SessionId>,
    /// The client's session and last seen log position at the batch's oldest write, for conflict detection.
    pub known: SessionPosition,
    /// The data was appended, so the server places it at the file's actual end.
    pub append: bool,
    /// The uninterrupted period of the content lease in which the append's offset was determined.
    pub end_span: Option<LeaseSpan>,
    /// Set for a write without a quota reservation. The batch gets its own request, whose result is sent here.
    pub through: Option<WriteThroughSender>,
    /// The batch has no quota reservation, so it may be refused and does not extend the file yet. Unlike `through`,
    /// this stays set after sending.
    pub is_unreserved: bool,
}

impl WriteBatch {
    /// Whether the parts' offsets are certain. An append's are only if the content lease has been held throughout.
    pub fn has_known_offset(&self, span: Option<LeaseSpan>) -> bool {
        !self.append || span.is_some() && self.end_span == span
    }

    /// The buffer space that the batch takes, the same as its dirty ranges did.
    pub fn buffer_cost(&self) -> usize {
        buffer_cost(self.plain.len(), self.parts.len())
    }
}

/// Passes the result of a write without a quota reservation to its waiting caller.
pub type WriteThroughSender = tokio::sync::oneshot::Sender<Result<(), FsError>>;

/// Maps the file's bytes at `offset` to `plain[from..from + len]` of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Part {
    pub offset: u64,
    pub from: u32,
    pub len: u32,
}

impl Part {
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.len)
    }
}

pub enum Stage {
    /// Being sealed and uploaded.
    Uploading,
    Chunk(ChunkName, WrappedKey),
    /// The encrypted data of each part, to be sent inside the request.
    Inline(Vec<SealedContent>),
    /// Encryption or upload has failed. The error is in the file's `failures`.
    Failed,
    /// A request in flight references the batch. `span` is the content lease's span when the request was sent.
    Sent {
        span: Option<LeaseSpan>,
    },
}

/// The ranges that will form one write batch.
#[derive(Debug, PartialEq, Eq)]
pub struct BatchDraft {
    pub parts: Vec<Part>,
    pub plain: Bytes,
    /// Whether the data is small enough to be sent inside the request.
    pub inline: bool,
}

/// Groups ranges, sorted by offset, into as few batches as the limits allow. A total of up to `inline_bytes` is sent
/// inline.
pub fn drafts(segments: Vec<Segment>, inline_bytes: usize) -> Vec<BatchDraft> {
    let total: usize = segments.iter().map(|s| s.data.len()).sum();
    let inline = total <= inline_bytes && segments.len() <= MAX_PARTS;
    let mut out: Vec<BatchDraft> = Vec::new();
    let mut group: Vec<Segment> = Vec::new();
    let mut bytes = 0;
    for segment in segments {
        if group.len() == MAX_PARTS || (!group.is_empty() && bytes + segment.data.len() > CHUNK_BYTES) {
            out.push(draft(std::mem::take(&mut group), inline));
            bytes = 0;
        }
        bytes += segment.data.len();
        group.push(segment);
    }
    if !group.is_empty() {
        out.push(draft(group, inline));
    }
    out
}

fn draft(mut segments: Vec<Segment>, inline: bool) -> BatchDraft {
    let mut parts = Vec::with_capacity(segments.len());
    let mut from = 0;
    for s in &segments {
        let len = s.data.len() as u32;
        parts.push(Part { offset: s.offset, from, len });
        from += len;
    }
    let plain = match segments.len() {
        1 => Bytes::from(segments.remove(0).data),
        _ => {
            let mut plain = BytesMut::with_capacity(from as usize);
            segments.iter().for_each(|s| plain.extend_from_slice(&s.data));
            plain.freeze()
        }
    };
    BatchDraft { parts, plain, inline }
}

/// The write batches that one request can carry.
#[derive(Debug, PartialEq, Eq)]
pub struct RequestGroup {
    /// Indices into the file's queue of batches.
    pub batches: std::ops::Range<usize>,
    pub bytes: usize,
    /// The next batch is still uploading, so waiting may give a larger request.
    pub more_to_come: bool,
}

/// The oldest unsent batches that are ready and fit one request.
pub fn next_group(batches: &VecDeque<WriteBatch>) -> Option<RequestGroup> {
    let first = batches.iter().position(|p| !matches!(p.stage, Stage::Sent { .. }))?;
    let mut group = RequestGroup { batches: first..first, bytes: 0, more_to_come: false };
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    let (mut parts, mut inline) = (0, 0);
    for batch in batches.iter().skip(first) {
        let inline_bytes = match &batch.stage {
            Stage::Uploading => {
                group.more_to_come = true;
                break;
            }
            Stage::Failed | Stage::Sent { .. } => break,
            Stage::Chunk(..) => 0,
            Stage::Inline(sealed) => sealed.iter().map(|s| s.sealed.len()).sum(),
        };
        let fits = parts + batch.parts.len() <= Upload::MAX_PIECES
            && (inline == 0 || inline + inline_bytes <= INLINE_BYTES)
            && batch.append == batches[first].append
            && (group.batches.is_empty() || (batch.through.is_none() && batches[first].through.is_none()))
            && batch.only_in == batches[first].only_in
            && batch.known.session == batches[first].known.session
            && batch.parts.iter().all(|p| ranges.iter().all(|(from, to)| p.end() <= *from || p.offset >= *to));
        if !fits {
            break;
        }
        ranges.extend(batch.parts.iter().map(|p| (p.offset, p.end())));
        parts += batch.parts.len();
        inline += inline_bytes;
        group.bytes += batch.plain.len();
        group.batches.end += 1;
    }
    (!group.batches.is_empty()).then_some(group)
}

/// Builds the placement, pieces and inline payload of the write request for these batches.
pub fn write_request<'a>(batches: impl Iterator<Item = &'a WriteBatch>) -> (WriteAt, Vec<Piece>, Bytes) {
    let mut payload = BytesMut::new();
    let mut pieces: Vec<Piece> = Vec::new();
    let mut at = WriteAt::Offsets;
    for batch in batches {
        if batch.append {
            at = WriteAt::End;
        }
        match &batch.stage {
            Stage::Chunk(name, key) => pieces.extend(batch.parts.iter().map(|part| Piece {
                offset: part.offset,
                len: part.len,
                source: Source::Chunk(*name),
                chunk_from: part.from,
                key: key.clone(),
            })),
            Stage::Inline(sealed) => {
                for (part, sealed) in batch.parts.iter().zip(sealed) {
                    pieces.push(inline_piece(sealed, part.offset, part.len, payload.len() as u32));
                    payload.extend_from_slice(&sealed.sealed);
                }
            }
            Stage::Uploading | Stage::Failed | Stage::Sent { .. } => {}
        }
    }
    pieces.sort_by_key(|p| p.offset);
    if at == WriteAt::End {
        let start = pieces.first().map_or(0, |p| p.offset);
        pieces.iter_mut().for_each(|p| p.offset -= start);
    }
    (at, pieces, payload.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::log::Topic;
    use proto::{Epoch, SessionId};

    fn segment(offset: u64, len: usize) -> Segment {
        Segment { offset, data: vec![offset as u8; len] }
    }

    fn key() -> WrappedKey {
        WrappedKey { key_epoch: 1, wrapped: [0; WrappedKey::BYTES] }
    }

    fn chunk(seq: u64, offset: u64, len: usize) -> WriteBatch {
        let name = ChunkName {
            topic: Topic::Chunks,
            epoch: Epoch(1),
            partition: 0,
            offset: seq,
            index: 0,
            session: SessionId::default(),
            hash: [0; 32],
        };
        let part = Part { offset, from: 0, len: len as u32 };
        let plain = Bytes::from(vec![0; len]);
        let stage = Stage::Chunk(name, key());
        WriteBatch {
            seq,
            parts: vec![part],
            plain,
            stage,
            only_in: None,
            known: SessionPosition::default(),
            append: false,
            end_span: None,
            through: None,
            is_unreserved: false,
        }
    }

    #[test]
    fn small_writes_are_inline_and_scattered_ranges_share_chunks() {
        let small = drafts(vec![segment(0, 10), segment(100, 20)], INLINE_BYTES);
        assert_eq!(small.len(), 1);
        assert!(small[0].inline);
        assert_eq!(small[0].parts[1], Part { offset: 100, from: 10, len: 20 });
        let large = drafts((0..200).map(|i| segment(i * 8192, 4096)).collect(), INLINE_BYTES);
        assert!(large.iter().all(|d| !d.inline && d.plain.len() <= CHUNK_BYTES && d.parts.len() <= MAX_PARTS));
        assert_eq!(large.iter().map(|d| d.plain.len()).sum::<usize>(), 200 * 4096);
        assert_eq!(large.len(), 4);
    }

    #[test]
    fn overlapping_batches_need_two_requests() {
        let mut batches: VecDeque<WriteBatch> = [chunk(1, 0, 100), chunk(2, 200, 100), chunk(3, 50, 100)].into();
        assert_eq!(next_group(&batches), Some(RequestGroup { batches: 0..2, bytes: 200, more_to_come: false }));
        batches[0].stage = Stage::Sent { span: None };
        batches[1].stage = Stage::Uploading;
        assert_eq!(next_group(&batches), None, "a later batch never overtakes an earlier one");
        batches[1].stage = Stage::Sent { span: None };
        assert_eq!(next_group(&batches), Some(RequestGroup { batches: 2..3, bytes: 100, more_to_come: false }));
    }

    #[test]
    fn appended_content_counts_from_the_end() {
        let mut batch = chunk(1, 1000, 100);
        batch.append = true;
        let mut next = chunk(2, 1100, 50);
        next.append = true;
        let (at, pieces, _) = write_request([&batch, &next].into_iter());
        assert_eq!(at, WriteAt::End);
        assert_eq!(pieces.iter().map(|p| (p.offset, p.len)).collect::<Vec<_>>(), [(0, 100), (100, 50)]);
    }
}
