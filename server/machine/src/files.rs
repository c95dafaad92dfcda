//! Owns what sessions keep alive outside the tree: unlinked files and unreferenced uploads.
//!
//! An unlinked file stays until every session that may have it open has released it, or has ended without a successor.

mod displaced;
mod uploads;

pub(super) use displaced::{Displaced, Origin, conflict_name};
pub use uploads::quotes_over;
pub(super) use uploads::{Uploads, UploadsState};

use super::features::Feature;
use super::rows::{Results, Shared, Transaction};
use super::sessions::{MAX_INHERITED_OPEN_FILES, Session, Sessions};
use super::tree;
use crate::limits::limits;
use proto::planted::{Bug, planted};
use proto::{Ino, NamespaceId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// The unlinked files that sessions may still have open.
pub struct OpenFiles {
    state: OpenFilesState,
}

/// The part of [`OpenFiles`] that checkpoints store.
#[derive(Clone)]
pub struct OpenFilesState {
    /// Each unlinked inode, with the sessions that may have it open.
    pub unlinked: BTreeMap<Ino, BTreeSet<SessionId>>,
    /// Unlinked inodes that no session has open, and that a later tick will free.
    pub pending_free: BTreeSet<Ino>,
    pub displaced: Displaced,
}

impl OpenFiles {
    pub fn restore(state: OpenFilesState) -> OpenFiles {
        OpenFiles { state }
    }

    pub fn state(&self) -> &OpenFilesState {
        &self.state
    }

    /// Records the files that the session's request may have opened.
    pub fn note_opened(&mut self, results: &mut Results, sessions: &mut Sessions, id: SessionId) {
        for ino in std::mem::take(&mut results.opened) {
            self.add_holder(ino, id);
            sessions.add_opened(id, ino);
        }
    }

    /// Keeps an unlinked file for one more session. Does nothing if the file still has a name.
    pub fn add_holder(&mut self, ino: Ino, id: SessionId) {
        if let Some(holders) = self.state.unlinked.get_mut(&ino) {
            holders.insert(id);
        }
    }

    /// Stops tracking a file that has been linked again.
    pub fn forget_unlinked(&mut self, ino: Ino) {
        self.state.unlinked.remove(&ino);
        self.state.pending_free.remove(&ino);
        self.state.displaced.forget(ino);
    }

    /// Whether a released file has a name again or is about to get one. Its mount may then reopen it from the cache,
    /// without a request, so the release must not count.
    pub fn outlives_release(&self, txn: &mut Transaction, ino: Ino) -> bool {
        self.state.displaced.is_edited(ino)
            || txn.ctx.has(Feature::RelinkedFiles) && !self.state.unlinked.contains_key(&ino) && txn.rows.exists(ino)
    }

    /// Closes a session's unlinked file, and frees it after its last close. If the record has used up its work budget,
    /// a later tick frees it.
    pub fn close(&mut self, txn: &mut Transaction, id: SessionId, ino: Ino) {
        let Some(holders) = self.state.unlinked.get_mut(&ino) else { return };
        if !holders.remove(&id) || !holders.is_empty() || self.state.displaced.is_edited(ino) {
            return;
        }
        if txn.ledger.rows_removed >= limits().cut_at_once {
            self.state.pending_free.insert(ino);
        } else {
            self.state.unlinked.remove(&ino);
            self.state.displaced.forget(ino);
            tree::free(txn, ino);
        }
    }

    /// Closes all unlinked files of a session.
    pub fn close_all(&mut self, txn: &mut Transaction, id: SessionId) {
        let held = self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in held.map(|(ino, _)| *ino).collect::<Vec<Ino>>() {
            self.close(txn, id, ino);
        }
    }

    /// Frees one tick's batch of closed, unlinked files, all in one namespace.
    pub fn free_pending(&mut self, txn: &mut Transaction) {
        let Some(namespace) = self.state.pending_free.first().map(|ino| ino.namespace()) else { return };
        txn.ctx.namespace = namespace;
        while txn.ledger.rows_removed < limits().cut_at_once
            && let Some(ino) = self.state.pending_free.first().copied().filter(|ino| ino.namespace() == namespace)
        {
            self.state.pending_free.remove(&ino);
            // The successor of the last holder may have inherited the file.
            if self.state.unlinked.get(&ino).is_some_and(BTreeSet::is_empty) && !self.state.displaced.is_edited(ino) {
                self.state.unlinked.remove(&ino);
                self.state.displaced.forget(ino);
                tree::free(txn, ino);
            }
        }
        tree::settle_usage(txn);
    }

    /// Handles the inodes that have just lost their last name. If sessions may have an inode open, it stays and they
    /// are notified. Otherwise it is freed at once.
    pub fn note_unlinked(&mut self, txn: &mut Transaction, sessions: &mut Sessions, initiator: SessionId) {
        for ino in std::mem::take(&mut txn.results.unlinked) {
            let holder = |(id, session): (&SessionId, &Shared<Session>)| {
                let may_have = session.may_have_any_open && session.namespace == ino.namespace();
                (may_have || session.opened.contains(&ino)).then_some(*id)
            };
            let holders: BTreeSet<SessionId> = sessions.live().iter().filter_map(holder).collect();
            if holders.is_empty() || planted(Bug::FreeOpenFile) {
                tree::free(txn, ino);
                continue;
            }
            for id in holders.iter().filter(|id| **id != initiator) {
                sessions.notify_unlinked(txn, *id, ino);
            }
            self.state.unlinked.insert(ino, holders);
        }
    }

    /// Passes a session's unlinked files to its successor, because programs keep using them across sessions. Reads no
    /// rows, since there can be a million files.
    pub fn inherit_unlinked(&mut self, from: SessionId, to: SessionId) {
        for holders in self.state.unlinked.values_mut().filter(|holders| holders.contains(&from)) {
            holders.insert(to);
        }
    }

    /// Notifies a new session of its unlinked files, so that it releases those that are closed. Its predecessor may
    /// have missed the notifications.
    pub fn announce_unlinked(&mut self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId) {
        let held = self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in held.map(|(ino, _)| *ino).take(MAX_INHERITED_OPEN_FILES).collect::<Vec<Ino>>() {
            sessions.notify_unlinked(txn, id, ino);
        }
    }

    pub fn unlinked_of(&self, id: SessionId) -> Vec<Ino> {
        self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id)).map(|(ino, _)| *ino).collect()
    }

    /// Whether the namespace has unlinked files that sessions have not released yet.
    pub fn has_unlinked(&self, namespace: NamespaceId) -> bool {
        let all = Ino::new(namespace, 0)..Ino::new(NamespaceId(namespace.0 + 1), 0);
        self.state.unlinked.range(all).next().is_some()
    }

    /// Hides unlinked files, so that nothing frees them until `reattach`.
    pub fn detach(&mut self, files: &[Ino]) -> Vec<(Ino, BTreeSet<SessionId>)> {
        files.iter().filter_map(|ino| self.state.unlinked.remove_entry(ino)).collect()
    }

    pub fn reattach(&mut self, files: Vec<(Ino, BTreeSet<SessionId>)>) {
        self.state.unlinked.extend(files);
    }

    /// Whether a file waits for a tick to link or free it.
    pub fn has_tick_work(&self) -> bool {
        self.state.displaced.needs_ticks() || !self.state.pending_free.is_empty()
    }
}
