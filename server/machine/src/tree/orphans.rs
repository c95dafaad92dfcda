//! Orphaned extents: of files that were removed or emptied, and had more than one record takes out.
//!
//! They stand under a number that no inode's content has any more, and count for nothing but their chunks' references; an
//! emptied file goes on under another number. So removing a file of any size costs as little as removing a small one. A row of
//! [`table::ORPHANED`] says who has ended them, and when. Ticks take them out,
//! [`Limits::cut_at_once`](crate::limits::Limits::cut_at_once) each, and so does whatever else changes their namespace, a few at a
//! time, so that they cannot gather. (ext4 frees large files in steps as well, and calls those on its list orphans.)

use super::{settle, write};
use crate::features::Feature;
use crate::history;
use crate::limits::limits;
use crate::rows::{Begin, InodeRow, Key, NamespaceRow, RequestContext, Turn, after, decode, namespace_key, table};
use proto::Ino;

/// Extents that a change takes out: more than most add.
const PER_CHANGE: usize = 4;

fn orphaned_key(content: Ino) -> Vec<u8> {
    Key::new(table::ORPHANED).u64(content.0).done()
}

/// Ends all of a file's content.
pub(super) fn empty(turn: &mut Turn, row: &mut InodeRow) {
    history::note_loss(turn, row);
    if !end_content(turn, row) {
        row.content = Some(next_content(turn));
    }
    row.attr.allocated = 0;
}

/// Ends what stands under the number of an inode's content. Whether none of it is left there.
pub(super) fn end_content(turn: &mut Turn, row: &InodeRow) -> bool {
    let most = limits().cut_at_once.saturating_sub(turn.ledger.ended).max(1);
    let mut left = most;
    let freed = write::clear_some(turn, row.content(), 0, u64::MAX, &mut left);
    turn.ledger.ended += most - left;
    if left == 0 {
        turn.ledger.uses_bytes(-(row.attr.allocated.saturating_sub(freed) as i64));
        turn.rows.put(&orphaned_key(row.content()), &turn.ctx.begin());
        turn.ledger.has_orphans = true;
    }
    left > 0
}

/// A number for content that no inode will ever have.
fn next_content(turn: &mut Turn) -> Ino {
    let key = namespace_key(turn.ctx.namespace);
    let mut row: NamespaceRow = turn.rows.get(&key).expect("a namespace with files has a row");
    row.contents += 1;
    turn.rows.put(&key, &row);
    Ino::new(turn.ctx.namespace, (1 << Ino::COUNTER_BITS) - row.contents)
}

/// Whether extents stand under this number that have ended.
pub(super) fn is_orphaned(turn: &mut Turn, content: Ino) -> bool {
    turn.ledger.has_orphans && turn.rows.get_bytes(&orphaned_key(content)).is_some()
}

/// Takes out some of the namespace's.
pub(super) fn free_some_orphans(turn: &mut Turn) {
    if turn.ledger.has_orphans {
        let (first, last) = inode_range(&turn.ctx);
        free_orphans_of(turn, first, last, PER_CHANGE);
    }
}

pub fn namespace_has_orphans(turn: &mut Turn) -> bool {
    let (first, last) = inode_range(&turn.ctx);
    turn.ledger.has_orphans && first_orphaned(turn, first, last).is_some()
}

fn inode_range(ctx: &RequestContext) -> (Ino, Ino) {
    (Ino::new(ctx.namespace, 0), Ino::new(ctx.namespace, (1 << Ino::COUNTER_BITS) - 1))
}

/// Takes out a tick's share of one namespace's.
pub fn free_orphans(turn: &mut Turn) {
    if !turn.ledger.has_orphans {
        return;
    }
    match first_orphaned(turn, Ino(0), Ino(u64::MAX)) {
        Some((content, _)) => {
            turn.ctx.namespace = content.namespace();
            free_orphans_of(
                turn,
                content,
                Ino::new(turn.ctx.namespace, (1 << Ino::COUNTER_BITS) - 1),
                limits().cut_at_once,
            );
            settle(turn);
        }
        None => turn.ledger.has_orphans = false,
    }
}

fn free_orphans_of(turn: &mut Turn, first: Ino, last: Ino, mut left: usize) {
    while left > 0
        && let Some((content, ended)) = first_orphaned(turn, first, last)
    {
        // Version 1 dates them by their end. The horizon needs history in log order.
        let (now, by) = (turn.ctx.now, turn.ctx.by);
        if !turn.ctx.has(Feature::Marks) {
            (turn.ctx.now, turn.ctx.by) = (ended.time, ended.by);
        }
        let freed = write::clear_some(turn, content, 0, u64::MAX, &mut left);
        (turn.ctx.now, turn.ctx.by) = (now, by);
        // They have not counted since then.
        turn.ledger.uses_bytes(freed as i64);
        if left > 0 {
            turn.rows.delete(&orphaned_key(content));
            history::end_partial(turn, content);
        }
    }
}

fn first_orphaned(turn: &mut Turn, first: Ino, last: Ino) -> Option<(Ino, Begin)> {
    let mut found = None;
    turn.rows.scan(&orphaned_key(first), &after(&orphaned_key(last)), &mut |key, ended| {
        let content = key.get(1..).and_then(<[u8]>::first_chunk).map(|content| Ino(u64::from_be_bytes(*content)));
        found = content.map(|content| (content, decode(ended)));
        false
    });
    found
}
