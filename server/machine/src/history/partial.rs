//! Keeps the temporary files of `kfs put` and `kfs sync` out of history.
//!
//! A file is partial from its creation until it first gets an ordinary name. A rename never makes a file partial, so
//! no client can erase versions that way. History keeps neither the names nor the extents of a partial file.

use crate::features::Feature;
use crate::rows::{Key, Transaction, table};
use proto::{Ino, Name};

/// Whether the name is `.kfs-part-TAG-PID-RANDOM[.KEY]`, as released clients form it.
pub fn is_upload_name(name: &Name) -> bool {
    let Some(rest) = name.as_bytes().strip_prefix(b".kfs-part-") else { return false };
    rest.len() >= 16
        && rest.split(|byte| *byte == b'-').count() >= 3
        && rest.iter().all(|byte| byte.is_ascii_hexdigit() || b"-.".contains(byte))
}

pub fn begin_partial(txn: &mut Transaction, ino: Ino) {
    txn.rows.put(&key(ino), &());
}

pub fn is_partial(txn: &mut Transaction, ino: Ino) -> bool {
    txn.ctx.has(Feature::AbandonedUploads) && txn.rows.get_bytes(&key(ino)).is_some()
}

/// Clears a file's partial flag, once it has an ordinary name or its last extent is gone.
pub fn end_partial(txn: &mut Transaction, ino: Ino) {
    if is_partial(txn, ino) {
        txn.rows.delete(&key(ino));
    }
}

pub(super) fn is_partial_extent(txn: &mut Transaction, row_key: &[u8]) -> bool {
    let content = row_key.strip_prefix(&[table::EXTENT]).and_then(<[u8]>::first_chunk);
    content.is_some_and(|content| is_partial(txn, Ino(u64::from_be_bytes(*content))))
}

fn key(ino: Ino) -> Vec<u8> {
    Key::new(table::PARTIAL).u64(ino.0).done()
}
