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
    /// Inodes without names, and who may have them open.
    pub unlinked: BTreeMap<Ino, BTreeSet<SessionId>>,
    /// Inodes without names that nobody has open any more, and that are still to be taken out.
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

    /// What the session may have open from now on.
    pub fn note_opened(&mut self, results: &mut Results, sessions: &mut Sessions, id: SessionId) {
        for ino in std::mem::take(&mut results.opened) {
            self.add_holder(ino, id);
            sessions.add_opened(id, ino);
        }
    }

    /// A file is open for a session too. It need not have lost its name.
    pub fn add_holder(&mut self, ino: Ino, id: SessionId) {
        if let Some(holders) = self.state.unlinked.get_mut(&ino) {
            holders.insert(id);
        }
    }

    /// An unlinked file has a name again.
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

    /// A session no longer has this open; if nobody has and it has no name, it goes. What is more than one record may take out goes
    /// with a tick.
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

    /// The same for all that the session has open.
    pub fn close_all(&mut self, txn: &mut Transaction, id: SessionId) {
        let held = self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in held.map(|(ino, _)| *ino).collect::<Vec<Ino>>() {
            self.close(txn, id, ino);
        }
    }

    /// Takes out a tick's share of what nobody has open any more, of one namespace.
    pub fn free_pending(&mut self, txn: &mut Transaction) {
        let Some(namespace) = self.state.pending_free.first().map(|ino| ino.namespace()) else { return };
        txn.ctx.namespace = namespace;
        while txn.ledger.rows_removed < limits().cut_at_once
            && let Some(ino) = self.state.pending_free.first().copied().filter(|ino| ino.namespace() == namespace)
        {
            self.state.pending_free.remove(&ino);
            // Its last holder's successor may have it.
            if self.state.unlinked.get(&ino).is_some_and(BTreeSet::is_empty) && !self.state.displaced.is_edited(ino) {
                self.state.unlinked.remove(&ino);
                self.state.displaced.forget(ino);
                tree::free(txn, ino);
            }
        }
        tree::settle_usage(txn);
    }

    /// Inodes that have lost their last name stay for those who may have them open,
    /// who are told; the others go at once.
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

    /// What a session has open is open for its successor too: whoever uses it may not know yet that its session is another. No row
    /// is read for it, since it can be a million files.
    pub fn inherit_unlinked(&mut self, from: SessionId, to: SessionId) {
        for holders in self.state.unlinked.values_mut().filter(|holders| holders.contains(&from)) {
            holders.insert(to);
        }
    }

    /// Tells a new session what has lost its last name: its predecessor may not have heard
    /// of it, and it releases what is not open any more.
    pub fn announce_unlinked(&mut self, txn: &mut Transaction, sessions: &mut Sessions, id: SessionId) {
        let held = self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in held.map(|(ino, _)| *ino).take(MAX_INHERITED_OPEN_FILES).collect::<Vec<Ino>>() {
            sessions.notify_unlinked(txn, id, ino);
        }
    }

    pub fn unlinked_of(&self, id: SessionId) -> Vec<Ino> {
        self.state.unlinked.iter().filter(|(_, holders)| holders.contains(&id)).map(|(ino, _)| *ino).collect()
    }

    /// Whether files of the namespace have no name any more and are kept for sessions, which may not know yet that
    /// nobody uses them.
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
