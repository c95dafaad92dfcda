//! Owns the current tree: inodes, directory entries, extents and chunk references. All of it is in rows.
//!
//! An operation checks first and writes afterwards, so a refusal changes no file. The tree knows no session's state. It
//! reports the leases that it reads, invalidates and grants in the transaction's results.

mod accessed;
mod acl;
mod copies;
mod delete;
mod folders;
mod guards;
mod initial_content;
mod inode_ranges;
mod modifiers;
mod orphans;
mod overshoot;
mod publish;
mod rename;
mod replacement;
mod replay;
mod restore;
mod space;
mod upload;
mod view;
mod write;
mod xattr_quota;

pub(super) use delete::delete_name;
pub use folders::share_root;
pub(super) use folders::{forget_folder, forget_folders};
pub(super) use guards::check_guards;
pub(super) use inode_ranges::{drop_inode_ranges, next_inos, reserve_inode_ranges};
pub(super) use modifiers::{check_precondition, upload_with};
pub(super) use orphans::{free_orphans, namespace_has_orphans};
pub(super) use overshoot::{max_overshoot, note_quota_change, unreserved_limit};
pub(super) use publish::as_rename;
pub(super) use replay::check_replay;
pub use space::is_marked_exhausted;
pub(super) use space::{check_metadata_space, is_blocked_by_history, is_exhausted, mark_exhausted};
pub(super) use upload::ensure_root;
pub(super) use view::statfs;
pub(super) use view::{NoOthers, Others, lookup_path, view};
pub(super) use xattr_quota::{begin_charging_xattrs, charge_older_xattrs, xattr_cursor_key};

use super::effect::Effect;
use super::features::Feature;
use super::history;
use super::rows::{
    InodeRow, NamespaceRow, Transaction, ValueRow, chunk_key, content_key, inode_key, link_key, namespace_key,
    xattr_key,
};
use proto::Ino;
use proto::message::{FileKind, PerResource};

/// Replaces an inode's row. History keeps `old` if content or permissions have changed, and from version 2 whenever a
/// mark sees it.
fn save_inode(txn: &mut Transaction, old: &InodeRow, mut new: InodeRow) {
    if old.attr.version != new.attr.version {
        new.writer = history::next_writer(&txn.ctx, old, &new);
    }
    let (a, b) = (&old.attr, &new.attr);
    let differs = (a.size, a.mode, a.uid, a.gid) != (b.size, b.mode, b.uid, b.gid)
        || a.rights != b.rights
        || (a.kind == FileKind::File && a.version != b.version);
    let key = inode_key(b.ino);
    if (differs || txn.ctx.has(Feature::Marks)) && history::archive(txn, &key, &old.state_begin(), old) {
        new.touched = Some(txn.ctx.at);
    }
    if differs {
        (new.begin, new.touched) = (txn.ctx.begin(), None);
        // A replayed append leaves another session's change in place. Keep that session, so that later replays still
        // conflict with it.
        if txn.ctx.replay.as_ref().is_some_and(|replay| replay.is_concurrent_change(&old.begin)) {
            new.begin.by = old.begin.by;
        }
    }
    txn.rows.put(&key, &new);
}

/// Moves an unlinked inode, with its content and attributes, to history.
pub fn free(txn: &mut Transaction, ino: Ino) {
    let Some(row) = txn.rows.get::<InodeRow>(&inode_key(ino)) else { return };
    txn.ctx.namespace = ino.namespace();
    orphans::remove_content(txn, &row);
    if !orphans::is_orphaned(txn, ino) {
        history::end_partial(txn, ino);
    }
    let key = link_key(ino);
    if let Some(link) = txn.rows.get::<ValueRow>(&key) {
        history::retire(txn, &key, &link.begin, &link);
    }
    for (key, value) in txn.rows.list::<ValueRow>(&xattr_key(ino, b""), usize::MAX) {
        history::retire(txn, &key, &value.begin, &value);
    }
    xattr_quota::charge(txn, &row, 0);
    history::retire(txn, &inode_key(ino), &row.state_begin(), &row);
    history::identity::note_freed(txn, ino);
    txn.ledger.inodes_used -= 1;
    txn.ledger.rows_removed += 1;
}

/// Stores the ledger's usage and chunk reference counts, and frees unreferenced chunks. Call it for each namespace that
/// the transaction changes.
pub fn settle_usage(txn: &mut Transaction) {
    orphans::free_some_orphans(txn);
    history::bound_history(txn);
    let references = std::mem::take(&mut txn.ledger.references);
    references.iter().for_each(|(chunk, change)| history::charge_content(txn, chunk, *change));
    if (txn.ledger.bytes_used, txn.ledger.inodes_used, txn.ledger.history_bytes) != (0, 0, 0) {
        let key = namespace_key(txn.ctx.namespace);
        if let Some(mut row) = txn.rows.get::<NamespaceRow>(&key) {
            row.bytes_used = row.bytes_used.saturating_add_signed(txn.ledger.bytes_used);
            row.inodes_used = row.inodes_used.saturating_add_signed(txn.ledger.inodes_used);
            row.history_bytes = row.history_bytes.saturating_add_signed(txn.ledger.history_bytes);
            txn.rows.put(&key, &row);
        }
        txn.charge_owner(PerResource { bytes: txn.ledger.bytes_used, inodes: txn.ledger.inodes_used });
        (txn.ledger.bytes_used, txn.ledger.inodes_used, txn.ledger.history_bytes) = (0, 0, 0);
    }
    for (name, by) in references {
        if by == 0 {
            continue;
        }
        let key = chunk_key(txn.ctx.namespace, &name.to_bytes());
        let count = txn.rows.get::<u64>(&key).unwrap_or(0).saturating_add_signed(by);
        if count > 0 {
            txn.rows.put(&key, &count);
            continue;
        }
        txn.rows.delete(&key);
        txn.results.freed.push(name);
        let content = content_key(&name.to_bytes());
        if txn.rows.get_bytes(&content).is_some() {
            txn.rows.delete(&content);
        } else {
            txn.results.effects.push(Effect::Unreferenced { name });
        }
    }
}
