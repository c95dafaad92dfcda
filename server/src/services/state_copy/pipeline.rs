//! Lets one request fetch several consecutive pages, so that reading, transfer and writing overlap.
//!
//! The source continues from each page as the receiver would. Each reply's payload identifies the piece that it
//! carries, so lost, repeated or reordered replies cannot leave a gap. An older source sends one page without a
//! payload.

use crate::storage::packs::NeededChunks;
use proto::message::{StateCopyPart, StateCopyReply};
use proto::seal::{Key, hash_of};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const MAX_PAGES: u32 = 32;
/// Batches stay about this short, well below the timeout of a request.
pub(super) const BATCH_TIME: Duration = Duration::from_secs(1);

/// The piece after this page, unless the receiver must decide. `present` holds the request's chunk fingerprints.
pub(super) fn successor(piece: &StateCopyPart, page: &StateCopyReply, present: &[u8]) -> Option<StateCopyPart> {
    match (piece, page) {
        (StateCopyPart::Rows { partition, .. }, StateCopyReply::Rows { rows, end: false }) => {
            let last = rows.last().filter(|row| row.whole)?;
            Some(StateCopyPart::Rows { partition: *partition, after: last.key.clone(), value_from: 0 })
        }
        (StateCopyPart::Content { .. }, StateCopyReply::Content { chunks, end: false }) => {
            // After its last fingerprint, the receiver may have more chunks to list.
            let last = chunks.last().filter(|last| !present.ends_with(&NeededChunks::fingerprint(&last.name)))?;
            Some(StateCopyPart::Content { after: Some(last.name) })
        }
        _ => None,
    }
}

/// Identifies a piece. It is keyed because payloads are not encrypted, and row keys hold file names.
pub(super) type Tag = [u8; 32];

pub(super) fn tag(key: &Key, request: [u8; 32], piece: &StateCopyPart) -> Tag {
    let encoded = rmp_serde::to_vec(&(request, piece)).expect("a piece has an encoding");
    *key.derive("kfs 2026-12 snapshot page tag v1", &hash_of(&encoded)).as_bytes()
}

/// A reply's payload: the tag of its piece, then that of the next page if one follows.
pub(super) fn payload(key: &Key, request: [u8; 32], piece: &StateCopyPart, next: Option<&StateCopyPart>) -> Vec<u8> {
    std::iter::once(piece).chain(next).flat_map(|piece| tag(key, request, piece)).collect()
}

/// The receiver's state of its latest request.
pub(super) struct Batch {
    pub request: [u8; 32],
    pages: u32,
    started: Instant,
    received: u32,
    announced: Option<Tag>,
}

impl Batch {
    pub fn new(request: [u8; 32], pages: u32, started: Instant) -> Batch {
        Batch { request, pages, started, received: 0, announced: None }
    }

    pub fn announces(&self, wanted: Tag) -> bool {
        self.announced == Some(wanted)
    }

    /// At most this many pages are still in flight.
    pub fn outstanding(&self) -> u32 {
        self.announced.map_or(0, |_| self.pages.saturating_sub(self.received))
    }

    /// Whether an authentic reply with this payload is the wanted page.
    pub fn accept(&mut self, wanted: Tag, payload: &[u8]) -> bool {
        let (tags, _) = payload.as_chunks::<32>();
        let is_wanted = tags.first().map_or(self.received == 0, |tag| *tag == wanted);
        if is_wanted {
            self.received += 1;
            self.announced = tags.get(1).copied();
        }
        is_wanted
    }

    /// The size of the next batch. It shrinks after lost or skipped pages, and on a slow link.
    pub fn next_pages(&self, now: Instant) -> u32 {
        let took = now - self.started;
        if self.announced.is_some() || took > BATCH_TIME * 3 / 2 {
            self.pages.div_ceil(2)
        } else if self.received == self.pages && took < BATCH_TIME {
            (self.pages * 2).min(MAX_PAGES)
        } else {
            self.pages
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::ServerId;
    use proto::message::StateCopyRequest;

    #[test]
    fn older_servers_are_understood() {
        let (of, what) = (ServerId([1; 16]), StateCopyPart::Content { after: None });
        let old = StateCopyRequest { of, bulk_partition: 2, hold: 3, what, pages: 0 };
        let encoded = rmp_serde::to_vec_named(&old).unwrap();
        assert!(!encoded.windows(5).any(|bytes| bytes == b"pages"));
        assert_eq!(proto::msgpack::decode::<StateCopyRequest>(&encoded).unwrap(), old);
        let mut batch = Batch::new([0; 32], 8, Instant::now());
        assert!(batch.accept([1; 32], &[]) && !batch.announces([2; 32]) && !batch.accept([2; 32], &[]));
    }

    #[test]
    fn only_the_wanted_page_is_accepted() {
        let (now, tags) = (Instant::now(), [[1u8; 32], [2; 32], [3; 32]]);
        let pages = [tags[..2].concat(), tags[1..].concat(), tags[2].to_vec()];
        let mut batch = Batch::new([0; 32], 3, now);
        assert!(batch.accept(tags[0], &pages[0]) && batch.announces(tags[1]));
        assert!(!batch.accept(tags[1], &pages[0]) && !batch.accept(tags[1], &pages[2]));
        assert_eq!(batch.next_pages(now), 2);
        assert!(batch.accept(tags[1], &pages[1]) && batch.accept(tags[2], &pages[2]));
        assert_eq!([batch.next_pages(now), batch.next_pages(now + BATCH_TIME * 2)], [6, 2]);
    }
}
