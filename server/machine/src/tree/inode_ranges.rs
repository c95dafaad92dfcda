//! Inode numbers that stay unique when the log loses its newest records (machine version 2).
//!
//! After such a loss, clients resend unanswered creates before the new epoch begins. A shared counter would give them
//! the numbers of lost files, which mounts still use. So each session draws from its own range. It also holds a spare
//! range, so that its unanswered requests never reach a range whose reservation was lost.

use super::orphans;
use crate::features::Feature;
use crate::rows::{EPOCH_SKIPS, Jump, Key, NamespaceRow, RequestContext, Turn, namespace_key, table};
use proto::message::Refusal;
use proto::planted::{Bug, planted};
use proto::{Epoch, Ino, SessionId};
use serde::{Deserialize, Serialize};

/// More numbers than a client has unanswered requests.
const RANGE: u32 = 1024;

#[derive(Serialize, Deserialize)]
struct InodeRanges {
    next: Ino,
    left: u32,
    spare: Ino,
}

/// Reserves the ranges of the session that is opening. A namespace without free numbers still opens.
pub fn reserve_inode_ranges(turn: &mut Turn) {
    if turn.ctx.has(Feature::InodeRanges)
        && let Ok(next) = next_inos(turn, 2 * RANGE)
    {
        turn.rows.put(&key(turn.ctx.by), &InodeRanges { next, left: RANGE, spare: Ino(next.0 + u64::from(RANGE)) });
    }
}

pub fn drop_inode_ranges(turn: &mut Turn, session: SessionId) {
    if turn.ctx.has(Feature::InodeRanges) {
        turn.rows.delete(&key(session));
    }
}

/// The session's next number. A session that opened under version 1 uses the shared counter.
pub(super) fn next_session_ino(turn: &mut Turn) -> Result<Ino, Refusal> {
    let key = key(turn.ctx.by);
    let Some(mut ranges) = turn.rows.get::<InodeRanges>(&key) else { return next_inos(turn, 1) };
    if ranges.left == 0 {
        ranges = InodeRanges { next: ranges.spare, left: RANGE, spare: next_inos(turn, RANGE)? };
    }
    turn.rows.put(&key, &InodeRanges { next: Ino(ranges.next.0 + 1), left: ranges.left - 1, ..ranges });
    Ok(ranges.next)
}

/// How far a counter last used in `counted` advances. Every epoch since may have lost its own advance.
fn inodes_skipped_since(ctx: &RequestContext, counted: Epoch, next: u64) -> u64 {
    if let Some(jump) = Jump::between(counted, ctx.at.epoch) {
        return jump.skipped_inodes(next);
    }
    let epochs = if ctx.has(Feature::InodeRanges) { ctx.at.epoch.0.saturating_sub(counted.0) } else { 1 };
    EPOCH_SKIPS * u64::from(epochs)
}

/// The epoch from which a new namespace counts: an earlier epoch may have lost the namespace with its first files.
pub(super) fn first_counted_epoch(ctx: &RequestContext) -> Epoch {
    if ctx.has(Feature::InodeRanges) { Epoch(1) } else { ctx.at.epoch }
}

/// The number of a new inode: the one that its maker gives it, or a fresh one.
pub(super) fn new_ino(turn: &mut Turn, given: Option<Ino>) -> Result<Ino, Refusal> {
    let row = counted(turn)?;
    let ino = match given {
        // Numbers are handed out once, so whose this is need not be known.
        Some(ino) if ino.namespace() != turn.ctx.namespace || ino.counter() >= row.next => {
            return Err(Refusal::Invalid);
        }
        Some(ino) if turn.rows.exists(ino) || orphans::is_orphaned(turn, ino) => return Err(Refusal::Exists),
        Some(ino) => ino,
        None => next_session_ino(turn)?,
    };
    turn.ledger.inodes_used += 1;
    Ok(ino)
}

/// The first of so many fresh inode numbers.
pub fn next_inos(turn: &mut Turn, count: u32) -> Result<Ino, Refusal> {
    let mut row = counted(turn)?;
    let ino = Ino::new(turn.ctx.namespace, row.next);
    row.next = row.next.saturating_add(u64::from(count));
    if row.next >> Ino::COUNTER_BITS != 0 {
        return Err(Refusal::NoSpace);
    }
    turn.rows.put(&namespace_key(turn.ctx.namespace), &row);
    Ok(ino)
}

/// The namespace's row, whose counter knows of this epoch.
fn counted(turn: &mut Turn) -> Result<NamespaceRow, Refusal> {
    let key = namespace_key(turn.ctx.namespace);
    let mut row: NamespaceRow = turn.rows.get(&key).ok_or(Refusal::Stale)?;
    if row.counted != turn.ctx.at.epoch && !planted(Bug::EpochReusesNumbers) {
        row.next = row.next.saturating_add(inodes_skipped_since(&turn.ctx, row.counted, row.next));
        row.counted = turn.ctx.at.epoch;
        turn.rows.put(&key, &row);
    }
    Ok(row)
}

fn key(session: SessionId) -> Vec<u8> {
    Key::new(table::INODE_RANGES).bytes(&session.0).done()
}
