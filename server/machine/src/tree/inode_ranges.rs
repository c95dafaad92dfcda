//! Inode numbers that stay unique when the log loses its newest records (machine version 2).
//!
//! After such a loss, clients resend their creates in flight before the new epoch begins. A shared counter would give
//! them the numbers of lost files, which mounts still use. So each session draws from its own range. It also holds a
//! spare range, so that its requests in flight never reach a range whose reservation was lost.

use super::orphans;
use crate::features::Feature;
use crate::rows::{
    EpochJump, INODES_SKIPPED_PER_EPOCH, Key, NamespaceRow, RequestContext, Transaction, namespace_key, table,
};
use proto::message::Refusal;
use proto::planted::{Bug, planted};
use proto::{Epoch, Ino, SessionId};
use serde::{Deserialize, Serialize};

/// The size of a range. It exceeds the number of requests that a client can have in flight.
const RANGE: u32 = 1024;

#[derive(Serialize, Deserialize)]
struct InodeRanges {
    next: Ino,
    left: u32,
    spare: Ino,
}

/// Reserves the ranges of the session that is opening. A namespace without free numbers still opens.
pub fn reserve_inode_ranges(txn: &mut Transaction) {
    if txn.ctx.has(Feature::InodeRanges)
        && let Ok(next) = next_inos(txn, 2 * RANGE)
    {
        txn.rows.put(&key(txn.ctx.by), &InodeRanges { next, left: RANGE, spare: Ino(next.0 + u64::from(RANGE)) });
    }
}

pub fn drop_inode_ranges(txn: &mut Transaction, session: SessionId) {
    if txn.ctx.has(Feature::InodeRanges) {
        txn.rows.delete(&key(session));
    }
}

/// The session's next number. A session that opened under version 1 uses the shared counter.
pub(super) fn next_session_ino(txn: &mut Transaction) -> Result<Ino, Refusal> {
    let key = key(txn.ctx.by);
    let Some(mut ranges) = txn.rows.get::<InodeRanges>(&key) else { return next_inos(txn, 1) };
    if ranges.left == 0 {
        ranges = InodeRanges { next: ranges.spare, left: RANGE, spare: next_inos(txn, RANGE)? };
    }
    txn.rows.put(&key, &InodeRanges { next: Ino(ranges.next.0 + 1), left: ranges.left - 1, ..ranges });
    Ok(ranges.next)
}

/// How far a counter last used in `counter_epoch` advances. Every epoch since may have lost its own advance.
fn inodes_skipped_since(ctx: &RequestContext, counter_epoch: Epoch, next: u64) -> u64 {
    if let Some(jump) = EpochJump::between(counter_epoch, ctx.at.epoch) {
        return jump.skipped_inodes(next);
    }
    let epochs = if ctx.has(Feature::InodeRanges) { ctx.at.epoch.0.saturating_sub(counter_epoch.0) } else { 1 };
    INODES_SKIPPED_PER_EPOCH * u64::from(epochs)
}

/// The epoch from which a new namespace counts: an earlier epoch may have lost the namespace with its first files.
pub(super) fn first_counted_epoch(ctx: &RequestContext) -> Epoch {
    if ctx.has(Feature::InodeRanges) { Epoch(1) } else { ctx.at.epoch }
}

/// The number for a new inode: `given` if the client has chosen one, otherwise a fresh number.
pub(super) fn new_ino(txn: &mut Transaction, given: Option<Ino>) -> Result<Ino, Refusal> {
    let row = namespace_in_epoch(txn)?;
    let ino = match given {
        // Each number is allocated once, so there is no need to check which session received it.
        Some(ino) if ino.namespace() != txn.ctx.namespace || ino.counter() >= row.next => {
            return Err(Refusal::Invalid);
        }
        Some(ino) if txn.rows.exists(ino) || orphans::is_orphaned(txn, ino) => return Err(Refusal::Exists),
        Some(ino) => ino,
        None => next_session_ino(txn)?,
    };
    txn.ledger.inodes_used += 1;
    Ok(ino)
}

/// Allocates `count` consecutive inode numbers, and returns the first.
pub fn next_inos(txn: &mut Transaction, count: u32) -> Result<Ino, Refusal> {
    let mut row = namespace_in_epoch(txn)?;
    let ino = Ino::new(txn.ctx.namespace, row.next);
    row.next = row.next.saturating_add(u64::from(count));
    if row.next >> Ino::COUNTER_BITS != 0 {
        return Err(Refusal::NoSpace);
    }
    txn.rows.put(&namespace_key(txn.ctx.namespace), &row);
    Ok(ino)
}

/// The namespace's row, after advancing its inode counter for any new epoch.
fn namespace_in_epoch(txn: &mut Transaction) -> Result<NamespaceRow, Refusal> {
    let key = namespace_key(txn.ctx.namespace);
    let mut row: NamespaceRow = txn.rows.get(&key).ok_or(Refusal::Stale)?;
    if row.counter_epoch != txn.ctx.at.epoch && !planted(Bug::EpochReusesNumbers) {
        row.next = row.next.saturating_add(inodes_skipped_since(&txn.ctx, row.counter_epoch, row.next));
        row.counter_epoch = txn.ctx.at.epoch;
        txn.rows.put(&key, &row);
    }
    Ok(row)
}

fn key(session: SessionId) -> Vec<u8> {
    Key::new(table::INODE_RANGES).bytes(&session.0).done()
}
