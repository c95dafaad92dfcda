//! Finds the marks that precede large deletions and overwrites, so that thinning keeps them.
//!
//! Without this, the state before `rm -r` would be one minute mark among many.

use super::State;
use crate::features::Feature;
use crate::rows::{InodeRow, NamespaceRow, Transaction, namespace_key};
use proto::{LogTime, Position};
use serde::{Deserialize, Serialize};

/// A series of deletions or overwrites ends after a pause this long.
const GAP_MS: u64 = 60_000;
/// A deletion is large if it removes at least the tree's size divided by this.
const LARGE_LOSS_DIVISOR: u64 = 50;
/// An overwrite is large if it replaces at least the tree's size divided by this. Databases overwrite routinely.
const LARGE_OVERWRITE_DIVISOR: u64 = 2;
const MAX_COUNTED_EXTENTS: usize = 4096;
/// The most ongoing series of deletions or overwrites that are tracked.
const MAX_OPEN: usize = 8;
/// The nominal size of an inode, so that deleting empty files counts too.
const INODE_BYTES: u64 = 512;

/// A namespace's ongoing losses (`open`), and the latest and largest of its large losses.
#[derive(Default, Serialize, Deserialize)]
pub struct Losses {
    open: Vec<Loss>,
    latest: Option<Loss>,
    largest: Option<Loss>,
}

/// The content that one mark shows and that was removed, replaced or overwritten soon after it.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Loss {
    mark: Position,
    bytes: u64,
    /// The part of `bytes` that was lost with whole files.
    removed_bytes: u64,
    last: LogTime,
}

impl Loss {
    /// The largest tree size, in bytes, at which this loss still counts as large.
    fn weight(&self) -> u64 {
        self.removed_bytes.saturating_mul(LARGE_LOSS_DIVISOR).max(self.bytes.saturating_mul(LARGE_OVERWRITE_DIVISOR))
    }
}

impl Losses {
    /// Whether the mark precedes the latest large loss, or the ongoing loss that is most likely to become large.
    pub fn is_latest(&self, mark: Position) -> bool {
        self.latest.iter().chain(self.open.first()).any(|loss| loss.mark == mark)
    }

    pub fn is_largest(&self, mark: Position) -> bool {
        self.largest.is_some_and(|loss| loss.mark == mark)
    }

    fn forget(&mut self, is_gone: impl Fn(Position) -> bool) {
        self.open.retain(|loss| !is_gone(loss.mark));
        self.latest.take_if(|loss| is_gone(loss.mark));
        self.largest = self.largest.filter(|loss| !is_gone(loss.mark)).or(self.latest);
    }
}

/// Counts a file that loses its last name or all its content.
pub fn note_loss(txn: &mut Transaction, file: &InodeRow) {
    if !super::is_partial(txn, file.attr.ino) {
        count_loss(txn, &[(file.attr.version, file.attr.allocated + INODE_BYTES)], true);
    }
}

/// Counts the content in `from..to`, before it is overwritten or truncated.
pub fn note_overwrite(txn: &mut Transaction, file: &InodeRow, from: u64, to: u64) {
    if txn.ctx.has(Feature::HistoryPolicy) && from < file.attr.size && !super::is_partial(txn, file.attr.ino) {
        let (extents, _) = txn.rows.extents_in(file.content(), from, to, MAX_COUNTED_EXTENTS);
        let parts = extents.iter().map(|extent| (extent.begin.at, extent.end().min(to) - extent.offset.max(from)));
        count_loss(txn, &Vec::from_iter(parts), false);
    }
}

/// Adds destroyed content to the ongoing losses. Each part has the position at which it was written, and its size.
fn count_loss(txn: &mut Transaction, parts: &[(Position, u64)], is_removal: bool) {
    if !txn.ctx.has(Feature::HistoryPolicy) || parts.iter().all(|(written, _)| *written >= txn.timeline().newest_at) {
        return;
    }
    let (mut losses, newest, now) = (losses(txn), txn.timeline().newest_at, txn.ctx.now);
    losses.open.retain(|loss| now < loss.last.plus_ms(GAP_MS));
    if losses.open.iter().all(|loss| loss.mark != newest) {
        losses.open.truncate(MAX_OPEN - 1);
        losses.open.push(Loss { mark: newest, bytes: 0, removed_bytes: 0, last: now });
    }
    for (written, bytes) in parts {
        for loss in losses.open.iter_mut().filter(|loss| *written < loss.mark) {
            (loss.bytes, loss.last) = (loss.bytes.saturating_add(*bytes), now);
            loss.removed_bytes = loss.removed_bytes.saturating_add(if is_removal { *bytes } else { 0 });
        }
    }
    // Of equal losses, the later mark has more recent work.
    losses.open.sort_by_key(|loss| std::cmp::Reverse((loss.weight(), loss.mark)));

    let (top, tree) = (losses.open[0], txn.rows.get::<NamespaceRow>(&namespace_key(txn.ctx.namespace)));
    if tree.is_some_and(|tree| top.weight() >= tree.bytes_used + tree.inodes_used * INODE_BYTES) {
        losses.latest = Some(top);
        losses.largest = losses.largest.filter(|largest| largest.bytes >= top.bytes).or(Some(top));
    }
    txn.rows.put(&State::Losses.key(txn.ctx.namespace), &losses);
}

pub fn losses(txn: &mut Transaction) -> Losses {
    let mut losses: Losses = txn.rows.get(&State::Losses.key(txn.ctx.namespace)).unwrap_or_default();
    let horizon = txn.timeline().horizon;
    losses.forget(|mark| mark < horizon);
    losses
}

pub fn forget_loss(txn: &mut Transaction, dropped: Position) {
    let mut losses = losses(txn);
    losses.forget(|mark| mark == dropped);
    txn.rows.put(&State::Losses.key(txn.ctx.namespace), &losses);
}
