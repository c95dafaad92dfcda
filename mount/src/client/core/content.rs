//! Uploaded content that the server does not agree to any more before a request could quote it: its epoch is over, and the
//! log that held it may be lost, or its session ended long ago. Whoever has the content uploads it again, and the requests
//! that quote it wait for that, in their order.

use super::{Action, Core, Phase, Waiter};
use proto::SessionId;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::{Op, Source, Upload};
use proto::planted::{Bug, planted};
use std::collections::{BTreeMap, BTreeSet};

/// Sessions that are remembered for that: more than the server lets one quote from.
const MAX_LIVED: usize = 128;

impl<W: Waiter> Core<W> {
    /// A session that was open is left.
    pub(super) fn has_lived(&mut self, session: SessionId) {
        if self.lived.len() == MAX_LIVED {
            self.lived.pop_front();
        }
        self.lived.push_back((session, self.alive_ms));
    }

    /// The server counts from the session's end, which is after it is last known to have lived. Half of its time is left for the request's way.
    fn is_long_over(&self, session: SessionId) -> bool {
        let is_long_ago = |alive_ms: u64| self.heard_ms.saturating_sub(alive_ms) >= self.limits.quote_ms / 2;
        !planted(Bug::QuotedForEver) && self.lived.iter().any(|(lived, at_ms)| *lived == session && is_long_ago(*at_ms))
    }

    /// Chunks to be uploaded again before anything else can be sent; empty if there are none.
    pub(crate) fn wants_content(&self) -> BTreeSet<ChunkName> {
        match (&self.phase, &self.session, self.waiting.front()) {
            (Phase::Live, Some((session, seal)), Some(entry)) => {
                let mut names = quotes(&entry.op);
                let is_over = |name: &ChunkName| {
                    let may_be_lost = name.epoch != seal.epoch() || entry.is_replay && name.session != *session;
                    may_be_lost || self.is_long_over(name.session)
                };
                names.retain(|name| name.topic == Topic::Chunks && is_over(name) && !entry.uncopied.contains(name));
                names
            }
            _ => BTreeSet::new(),
        }
    }

    /// What became of [`Core::wants_content`]: each chunk's new name, or `None` if this client has no copy.
    pub(crate) fn content_uploaded(
        &mut self,
        now_ms: u64,
        names: &BTreeMap<ChunkName, Option<ChunkName>>,
        out: &mut Vec<Action<W>>,
    ) {
        for entry in &mut self.waiting {
            entry.uncopied.extend(rename(&mut entry.op, names));
        }
        self.pump(now_ms, out);
    }
}

/// The chunks of the log that a request quotes, each once.
pub(crate) fn quotes(op: &Op) -> BTreeSet<ChunkName> {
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
    use proto::message::{Piece, WriteAt};
    use proto::{Epoch, Ino};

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

    /// A chunk that is asked for twice would be found gone the second time.
    #[test]
    fn pieces_that_alternate_between_chunks_quote_each_once_and_all_get_its_new_name() {
        let (a, b) = (chunk(1, 1), chunk(1, 2));
        let mut op = write(&[a, b, a]);
        assert_eq!(quotes(&op), BTreeSet::from([a, b]));

        let (new_a, new_b) = (chunk(2, 8), chunk(2, 9));
        assert!(rename(&mut op, &BTreeMap::from([(a, Some(new_a)), (b, Some(new_b))])).is_empty());
        assert_eq!(op, write(&[new_a, new_b, new_a]));
        let gone = rename(&mut op, &BTreeMap::from([(new_b, None)]));
        assert_eq!(gone, BTreeSet::from([new_b]));
    }
}
