//! What sessions may have open: a file that has lost its last name stays for them,
//! until they release it or end without a successor.

use super::features::Feature;
use super::rows::{Shared, Turn};
use super::sessions::{MAX_KEPT_OPEN, Session};
use super::{Machine, tree};
use crate::limits::limits;
use proto::planted::{Bug, planted};
use proto::{Ino, SessionId};
use std::collections::BTreeSet;

impl Machine {
    /// What the session may have open from now on.
    pub(super) fn note_opened(&mut self, turn: &mut Turn, id: SessionId) {
        for ino in std::mem::take(&mut turn.results.opened) {
            self.holds_nameless(ino, id);
            self.clients.sessions.add_opened(id, ino);
        }
    }

    /// A file is open for a session too. It need not have lost its name.
    pub(super) fn holds_nameless(&mut self, ino: Ino, id: SessionId) {
        if let Some(holders) = self.clients.open_files.state.nameless.get_mut(&ino) {
            holders.insert(id);
        }
    }

    /// An unlinked file has a name again.
    pub(super) fn forget_nameless(&mut self, ino: Ino) {
        self.clients.open_files.state.nameless.remove(&ino);
        self.clients.open_files.state.forsaken.remove(&ino);
        self.clients.open_files.state.displaced.forget(ino);
    }

    /// Whether a released file has a name again or is about to get one. Its mount may then reopen it from the cache,
    /// without a request, so the release must not count.
    pub(super) fn outlives_release(&self, turn: &mut Turn, ino: Ino) -> bool {
        self.clients.open_files.state.displaced.is_edited(ino)
            || turn.ctx.has(Feature::RelinkedFiles)
                && !self.clients.open_files.state.nameless.contains_key(&ino)
                && turn.rows.exists(ino)
    }

    /// A session no longer has this open; if nobody has and it has no name, it goes. What is more than one record may take out goes
    /// with a tick.
    pub(super) fn closed(&mut self, turn: &mut Turn, id: SessionId, ino: Ino) {
        let Some(holders) = self.clients.open_files.state.nameless.get_mut(&ino) else { return };
        if !holders.remove(&id) || !holders.is_empty() || self.clients.open_files.state.displaced.is_edited(ino) {
            return;
        }
        if turn.ledger.ended >= limits().cut_at_once {
            self.clients.open_files.state.forsaken.insert(ino);
        } else {
            self.clients.open_files.state.nameless.remove(&ino);
            self.clients.open_files.state.displaced.forget(ino);
            tree::free(turn, ino);
        }
    }

    /// The same for all that the session has open.
    pub(super) fn closed_all(&mut self, turn: &mut Turn, id: SessionId) {
        let has = self.clients.open_files.state.nameless.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in has.map(|(ino, _)| *ino).collect::<Vec<Ino>>() {
            self.closed(turn, id, ino);
        }
    }

    /// Takes out a tick's share of what nobody has open any more, of one namespace.
    pub(super) fn free_forsaken(&mut self, turn: &mut Turn) {
        let Some(namespace) = self.clients.open_files.state.forsaken.first().map(|ino| ino.namespace()) else { return };
        turn.ctx.namespace = namespace;
        while turn.ledger.ended < limits().cut_at_once
            && let Some(ino) =
                self.clients.open_files.state.forsaken.first().copied().filter(|ino| ino.namespace() == namespace)
        {
            self.clients.open_files.state.forsaken.remove(&ino);
            // Its last holder's successor may have it.
            if self.clients.open_files.state.nameless.get(&ino).is_some_and(BTreeSet::is_empty)
                && !self.clients.open_files.state.displaced.is_edited(ino)
            {
                self.clients.open_files.state.nameless.remove(&ino);
                self.clients.open_files.state.displaced.forget(ino);
                tree::free(turn, ino);
            }
        }
        tree::settle(turn);
    }

    /// Inodes that have lost their last name stay for those who may have them open,
    /// who are told; the others go at once.
    pub(super) fn note_nameless(&mut self, turn: &mut Turn, initiator: SessionId) {
        for ino in std::mem::take(&mut turn.results.nameless) {
            let having = |(id, session): (&SessionId, &Shared<Session>)| {
                let may_have = session.opens_any && session.namespace == ino.namespace();
                (may_have || session.opened.contains(&ino)).then_some(*id)
            };
            let holders: BTreeSet<SessionId> = self.clients.sessions.live().iter().filter_map(having).collect();
            if holders.is_empty() || planted(Bug::FreeOpenFile) {
                tree::free(turn, ino);
                continue;
            }
            for id in holders.iter().filter(|id| **id != initiator) {
                self.clients.sessions.push_last_name_gone(turn, *id, ino);
            }
            self.clients.open_files.state.nameless.insert(ino, holders);
        }
    }

    /// What a session has open is open for its successor too: whoever uses it may not know yet that its session is another. No row
    /// is read for it, since it can be a million files.
    pub(super) fn hand_on_nameless(&mut self, from: SessionId, to: SessionId) {
        for holders in self.clients.open_files.state.nameless.values_mut().filter(|holders| holders.contains(&from)) {
            holders.insert(to);
        }
    }

    /// Tells a new session what has lost its last name: its predecessor may not have heard
    /// of it, and it releases what is not open any more.
    pub(super) fn tell_nameless(&mut self, turn: &mut Turn, id: SessionId) {
        let has = self.clients.open_files.state.nameless.iter().filter(|(_, holders)| holders.contains(&id));
        for ino in has.map(|(ino, _)| *ino).take(MAX_KEPT_OPEN).collect::<Vec<Ino>>() {
            self.clients.sessions.push_last_name_gone(turn, id, ino);
        }
    }

    /// Hides unlinked files, so that nothing frees them until `reattach`.
    pub(super) fn detach(&mut self, files: &[Ino]) -> Vec<(Ino, BTreeSet<SessionId>)> {
        files.iter().filter_map(|ino| self.clients.open_files.state.nameless.remove_entry(ino)).collect()
    }

    pub(super) fn reattach(&mut self, files: Vec<(Ino, BTreeSet<SessionId>)>) {
        self.clients.open_files.state.nameless.extend(files);
    }

    /// Whether a file waits for a tick to link or free it.
    pub(super) fn has_tick_work(&self) -> bool {
        self.clients.open_files.state.displaced.needs_ticks() || !self.clients.open_files.state.forsaken.is_empty()
    }
}
