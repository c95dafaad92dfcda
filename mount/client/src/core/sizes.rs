//! Finds the files that a restored backup has shortened while this client was writing them.
//!
//! Any client may have written the missing end. A write behind it would leave zeros, so after a restore the core
//! compares each file's size with the one that it knew, before it sends anything else.

use super::Entry;
use super::incomplete::filled_file;
use proto::Ino;
use proto::message::{Attr, Extension, Op, Outcome, Upload, View, WriteAt};
use std::collections::BTreeMap;

#[derive(Default)]
pub(crate) struct FileSizes {
    /// The size on the server of each file that is open for writing, as last seen.
    seen: BTreeMap<Ino, u64>,
    /// The files that have yet to be measured, with the size that their next change builds on.
    expected: BTreeMap<Ino, u64>,
}

impl FileSizes {
    /// Follows a file's size until it is closed.
    pub fn opened_to_write(&mut self, ino: Ino, size: u64) {
        self.seen.entry(ino).or_insert(size);
    }

    pub fn closed(&mut self, ino: Ino) {
        self.seen.remove(&ino);
    }

    /// The size that an acknowledged change has built on. Call this before [`FileSizes::note_reply`].
    pub(super) fn before(&self, op: &Op, outcome: &Outcome) -> Option<u64> {
        let seen = *self.seen.get(&resized_file(op)?)?;
        // Unless the write has left a hole, other clients had filled the file up to its offset.
        if let Op::Upload(Upload::Write { at: WriteAt::Offsets, pieces, .. }) = op
            && let Outcome::Entry(attr) = outcome
            && attr.allocated >= attr.size
        {
            return Some(pieces.iter().map(|piece| piece.offset).min().unwrap_or(0).max(seen));
        }
        Some(seen)
    }

    pub(super) fn note_reply<W>(&mut self, entry: &Entry<W>, outcome: &Outcome) {
        let is_past = match entry.extension.as_deref() {
            Some(Extension::At { .. }) => true,
            Some(Extension::Path(path)) => path.mark.is_some(),
            _ => false,
        };
        if is_past || self.seen.is_empty() {
            return;
        }
        let listings = match outcome {
            Outcome::Entry(attr)
            | Outcome::Extents { attr, .. }
            | Outcome::Cloned { to: attr, .. }
            | Outcome::Renamed { moved: attr, .. } => return self.note(attr),
            Outcome::Listing(listing) => std::slice::from_ref(listing),
            Outcome::Listings { listings, .. } => listings,
            _ => return,
        };
        for listed in listings.iter().flat_map(|listing| &listing.entries) {
            self.note(&listed.attr);
        }
    }

    /// Starts to measure. `queued` are the requests that the restored server lacks, in order.
    pub(super) fn restored<'a, W: 'a>(&mut self, queued: impl Iterator<Item = &'a Entry<W>>) {
        let mut expected = BTreeMap::new();
        for entry in queued {
            let Some(ino) = resized_file(&entry.op) else { continue };
            let before = if entry.is_replay { entry.size_before } else { self.seen.get(&ino).copied() };
            let kept = match &entry.op {
                Op::Upload(Upload::Setattr { change, .. }) => before.min(change.size),
                _ => before,
            };
            expected.entry(ino).or_insert(kept.unwrap_or(0));
        }
        for (ino, size) in &self.seen {
            expected.entry(*ino).or_insert(*size);
        }
        expected.retain(|_, size| *size > 0);
        self.expected = expected;
    }

    pub(super) fn is_measuring(&self) -> bool {
        !self.expected.is_empty()
    }

    pub(super) fn next_query<W>(&self, now_ms: u64) -> Option<Entry<W>> {
        let ino = *self.expected.keys().next()?;
        // A recall could wait for another client that is measuring too.
        let extension = Some(Box::new(Extension::NoRecall));
        Some(Entry { extension, ..Entry::internal(Op::View(View::Getattr { ino }), now_ms) })
    }

    /// Takes the answer to the query, or `None` if the file is gone. Returns the file if it is too short.
    pub(super) fn measured(&mut self, attr: Option<&Attr>) -> Option<Ino> {
        let (ino, expected) = self.expected.pop_first()?;
        let attr = attr?;
        self.note(attr);
        if attr.size < expected { Some(ino) } else { None }
    }

    fn note(&mut self, attr: &Attr) {
        if let Some(size) = self.seen.get_mut(&attr.ino) {
            *size = attr.size;
        }
    }
}

/// The file whose size a change can set.
fn resized_file(op: &Op) -> Option<Ino> {
    match op {
        Op::Upload(Upload::Setattr { ino, change }) if change.size.is_some() => Some(*ino),
        _ => filled_file(op),
    }
}
