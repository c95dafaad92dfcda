//! Owns the current tree: inodes, directory entries, extents and chunk references. All of it is in rows.
//!
//! An operation checks first and writes afterwards, so a refusal changes no file. The tree knows no session's state. It
//! reports the leases that it reads, invalidates and grants in the turn's results.

mod accessed;
mod acl;
mod copies;
mod delete;
mod initial_content;
mod inode_ranges;
mod modifiers;
mod orphans;
mod rename;
mod replay;
mod restore;
mod space;
mod upload;
mod view;
mod write;
mod xattr_quota;

pub(super) use delete::delete_name;
pub(super) use inode_ranges::{drop_inode_ranges, next_inos, reserve_inode_ranges};
pub(super) use modifiers::{check_precondition, upload_with};
pub(super) use orphans::{free_orphans, namespace_has_orphans};
pub(super) use replay::may_still;
pub(super) use space::{check_metadata_space, is_blocked_by_history};
pub(super) use upload::ensure_root;
pub(super) use view::{NoOthers, Others, view};
pub(super) use xattr_quota::{begin_charging_xattrs, charge_older_xattrs, xattr_cursor_key};

use super::effect::Effect;
use super::features::Feature;
use super::history;
use super::rows::{
    InodeRow, NamespaceRow, Turn, ValueRow, chunk_key, content_key, inode_key, link_key, namespace_key, xattr_key,
};
use proto::Ino;
use proto::message::{Each, FileKind};

/// Puts an inode's new state in place of `old`, which history keeps if content
/// or rights have changed. From version 2 it keeps every state that a mark sees.
fn save(turn: &mut Turn, old: &InodeRow, mut new: InodeRow) {
    if old.attr.version != new.attr.version {
        new.writer = history::next_writer(&turn.ctx, old, &new);
    }
    let (a, b) = (&old.attr, &new.attr);
    let differs = (a.size, a.mode, a.uid, a.gid) != (b.size, b.mode, b.uid, b.gid)
        || a.rights != b.rights
        || (a.kind == FileKind::File && a.version != b.version);
    let key = inode_key(b.ino);
    if (differs || turn.ctx.has(Feature::Marks)) && history::remember(turn, &key, &old.state_begin(), old) {
        new.touched = Some(turn.ctx.at);
    }
    if differs {
        (new.begin, new.touched) = (turn.ctx.begin(), None);
        // What others have done still stands where something is only appended: it stays theirs.
        if turn.ctx.again.as_ref().is_some_and(|again| again.is_others(&old.begin)) {
            new.begin.by = old.begin.by;
        }
    }
    turn.rows.put(&key, &new);
}

/// Moves an inode without names, and all that belongs to it, to history.
pub fn free(turn: &mut Turn, ino: Ino) {
    let Some(row) = turn.rows.get::<InodeRow>(&inode_key(ino)) else { return };
    turn.ctx.namespace = ino.namespace();
    orphans::end_content(turn, &row);
    if !orphans::is_orphaned(turn, ino) {
        history::end_partial(turn, ino);
    }
    let key = link_key(ino);
    if let Some(link) = turn.rows.get::<ValueRow>(&key) {
        history::retire(turn, &key, &link.begin, &link);
    }
    for (key, value) in turn.rows.list::<ValueRow>(&xattr_key(ino, b""), usize::MAX) {
        history::retire(turn, &key, &value.begin, &value);
    }
    xattr_quota::charge(turn, &row, 0);
    history::retire(turn, &inode_key(ino), &row.state_begin(), &row);
    history::identity::note_freed(turn, ino);
    turn.ledger.inodes_used -= 1;
    turn.ledger.ended += 1;
}

/// Brings the namespace's counts and its chunks' references up to date. To be
/// called once per namespace touched.
pub fn settle(turn: &mut Turn) {
    orphans::free_some_orphans(turn);
    history::bound_history(turn);
    let references = std::mem::take(&mut turn.ledger.references);
    references.iter().for_each(|(chunk, change)| history::charge_content(turn, chunk, *change));
    if (turn.ledger.bytes_used, turn.ledger.inodes_used, turn.ledger.history_bytes) != (0, 0, 0) {
        let key = namespace_key(turn.ctx.namespace);
        if let Some(mut row) = turn.rows.get::<NamespaceRow>(&key) {
            row.bytes_used = row.bytes_used.saturating_add_signed(turn.ledger.bytes_used);
            row.inodes_used = row.inodes_used.saturating_add_signed(turn.ledger.inodes_used);
            row.history_bytes = row.history_bytes.saturating_add_signed(turn.ledger.history_bytes);
            turn.rows.put(&key, &row);
        }
        turn.charge_owner(Each { bytes: turn.ledger.bytes_used, inodes: turn.ledger.inodes_used });
        (turn.ledger.bytes_used, turn.ledger.inodes_used, turn.ledger.history_bytes) = (0, 0, 0);
    }
    for (name, by) in references {
        if by == 0 {
            continue;
        }
        let key = chunk_key(turn.ctx.namespace, &name.to_bytes());
        let count = turn.rows.get::<u64>(&key).unwrap_or(0).saturating_add_signed(by);
        if count > 0 {
            turn.rows.put(&key, &count);
            continue;
        }
        turn.rows.delete(&key);
        turn.results.freed.push(name);
        let content = content_key(&name.to_bytes());
        if turn.rows.get_bytes(&content).is_some() {
            turn.rows.delete(&content);
        } else {
            turn.results.effects.push(Effect::Unreferenced { name });
        }
    }
}
