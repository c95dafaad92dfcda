//! Finds and renames the chunks that a request references.
//!
//! The server refuses a chunk from an earlier epoch, which the log may have lost, or from a session that ended long
//! ago. The client uploads such a chunk again under a new name, and the requests that reference it wait in order.

use proto::chunk::ChunkName;
use proto::message::{Op, Source, Upload};
use std::collections::{BTreeMap, BTreeSet};

/// The separately uploaded chunks that a request references.
pub(crate) fn referenced_chunks(op: &Op) -> BTreeSet<ChunkName> {
    let Op::Upload(Upload::Write { pieces, .. }) = op else { return BTreeSet::new() };
    let names = pieces.iter().filter_map(|piece| match piece.source {
        Source::Chunk(name) => Some(name),
        Source::Inline { .. } => None,
    });
    names.collect()
}

/// Makes a request reference the new names, and returns its chunks that got none.
pub(crate) fn rename(op: &mut Op, names: &BTreeMap<ChunkName, Option<ChunkName>>) -> BTreeSet<ChunkName> {
    let mut uncopied = BTreeSet::new();
    let Op::Upload(Upload::Write { pieces, .. }) = op else { return uncopied };
    for piece in pieces {
        if let Source::Chunk(name) = &mut piece.source {
            match names.get(name) {
                Some(Some(renamed)) => *name = *renamed,
                Some(None) => uncopied.extend([*name]),
                None => {}
            }
        }
    }
    uncopied
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::chunk::WrappedKey;
    use proto::log::Topic;
    use proto::message::{Piece, WriteAt};
    use proto::{Epoch, Ino, SessionId};

    fn chunk(epoch: u32, offset: u64) -> ChunkName {
        let session = SessionId([7; 16]);
        ChunkName { topic: Topic::Chunks, epoch: Epoch(epoch), partition: 0, offset, index: 0, session, hash: [0; 32] }
    }

    fn write(chunks: &[ChunkName]) -> Op {
        let piece = |(index, name): (usize, &ChunkName)| Piece {
            offset: 10 * index as u64,
            len: 10,
            source: Source::Chunk(*name),
            chunk_from: 10 * index as u32,
            key: WrappedKey { key_epoch: 1, wrapped: [0; WrappedKey::BYTES] },
        };
        let pieces = chunks.iter().enumerate().map(piece).collect();
        Op::Upload(Upload::Write { ino: Ino(2), at: WriteAt::Offsets, pieces, reserved: false })
    }

    /// A second upload of the same chunk would find that the first has taken its copy.
    #[test]
    fn a_chunk_in_several_pieces_is_listed_once_and_renamed_in_all() {
        let (a, b) = (chunk(1, 1), chunk(1, 2));
        let mut op = write(&[a, b, a]);
        assert_eq!(referenced_chunks(&op), BTreeSet::from([a, b]));

        let (new_a, new_b) = (chunk(2, 8), chunk(2, 9));
        assert!(rename(&mut op, &BTreeMap::from([(a, Some(new_a)), (b, Some(new_b))])).is_empty());
        assert_eq!(op, write(&[new_a, new_b, new_a]));
        let gone = rename(&mut op, &BTreeMap::from([(new_b, None)]));
        assert_eq!(gone, BTreeSet::from([new_b]));
    }
}
