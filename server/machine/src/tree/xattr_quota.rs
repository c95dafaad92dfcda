//! Counts extended attributes against the quota (machine version 5).
//!
//! Attributes from before the upgrade are charged in bounded steps, in inode order. Until that ends, a cursor separates
//! the inodes that count from those that do not yet.

use super::{settle, space};
use crate::features::Feature;
use crate::rows::{InodeRow, Key, Turn, after, inode_key, table, xattr_key};
use proto::Ino;
use proto::message::{Refusal, Resource};

/// Inodes that one record charges.
const STEP: usize = 1024;
/// What a user may add beyond the quota with calls that have already succeeded in a mount. Older mounts reserve nothing
/// for attributes, so refusing at the quota would lose them.
const MAX_OVERDRAFT_BYTES: u64 = 8 << 20;

/// Runs once, when the cluster raises its version.
pub fn begin_charging_xattrs(turn: &mut Turn) {
    turn.rows.put(&xattr_cursor_key(), &Ino(0));
    charge_older_xattrs(turn);
}

pub fn charge_older_xattrs(turn: &mut Turn) {
    let Some(cursor) = turn.rows.get::<Ino>(&xattr_cursor_key()) else { return };
    let (namespace, mut next) = (turn.ctx.namespace, first_with_xattrs(turn, &xattr_key(cursor, b"")));
    for _ in 0..STEP {
        let Some(ino) = next else { break };
        let row: InodeRow = turn.rows.get(&inode_key(ino)).expect("an attribute belongs to an inode");
        turn.ctx.namespace = ino.namespace();
        turn.ledger.uses_bytes(row.xattr_bytes as i64);
        settle(turn);
        next = first_with_xattrs(turn, &after(&xattr_key(ino, b"")));
    }
    turn.ctx.namespace = namespace;
    match next {
        Some(ino) => turn.rows.put(&xattr_cursor_key(), &ino),
        None => turn.rows.delete(&xattr_cursor_key()),
    }
}

/// The row with the first inode that is not charged yet.
pub fn xattr_cursor_key() -> Vec<u8> {
    Key::new(table::META).bytes(b"uncharged xattrs").done()
}

/// Admits or refuses `bytes` more. The change must not fail afterwards.
pub(super) fn admit(turn: &mut Turn, bytes: u64) -> Result<(), Refusal> {
    if bytes == 0 || !turn.ctx.has(Feature::XattrQuota) || turn.ctx.room.unlimited.bytes {
        return Ok(());
    }
    if !turn.ctx.may_have_completed {
        return if bytes <= space::room_left(turn, Resource::Bytes) { Ok(()) } else { Err(Refusal::QuotaExceeded) };
    }
    // The request does not say whether it has a reservation, so reservations are neither counted nor spent.
    let home = turn.rows.quota_namespace(turn.ctx.namespace);
    let free = turn.rows.quota_row(home).and_then(|row| Some(row.quota.bytes?.saturating_sub(row.bytes_used)));
    let key = Key::new(table::META).bytes(b"overdraft").u32(home.0).done();
    let overdraft = turn.rows.get::<u64>(&key).unwrap_or(0);
    if free.is_some_and(|free| bytes > free) {
        if overdraft + bytes > MAX_OVERDRAFT_BYTES {
            return Err(Refusal::QuotaExceeded);
        }
        turn.rows.put(&key, &(overdraft + bytes));
    } else if overdraft > 0 {
        turn.rows.delete(&key);
    }
    Ok(())
}

/// The attributes of `old` take `bytes` from now on.
pub(super) fn charge(turn: &mut Turn, old: &InodeRow, bytes: u64) {
    if bytes != old.xattr_bytes
        && turn.ctx.has(Feature::XattrQuota)
        && turn.rows.get::<Ino>(&xattr_cursor_key()).is_none_or(|cursor| old.attr.ino < cursor)
    {
        turn.ledger.uses_bytes(bytes as i64 - old.xattr_bytes as i64);
    }
}

fn first_with_xattrs(turn: &mut Turn, from: &[u8]) -> Option<Ino> {
    let mut found = None;
    turn.rows.scan(from, &after(&[table::XATTR]), &mut |key, _| {
        found = key[1..].first_chunk().map(|ino| Ino(u64::from_be_bytes(*ino)));
        false
    });
    found
}
