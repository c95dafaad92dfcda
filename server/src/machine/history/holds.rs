//! Holds keep a restore's source and undo state, from machine version 3.
//!
//! A held mark is stored as a snapshot without a name. A session has one hold, which is active while the session
//! lives. It then stays for a day, so that the user can repeat or undo the restore.

use super::marks;
use super::snapshots::{self, MAX_HOLDS};
use crate::machine::Machine;
use crate::machine::rows::Turn;
use proto::message::{Mark, Refusal, When};
use proto::{LogTime, NamespaceId, Position, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const HOLD_MS: u64 = 24 * 3_600_000;

/// Each namespace's holds, oldest first.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Holds(BTreeMap<NamespaceId, Vec<Hold>>);

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Hold {
    marks: [Mark; 2],
    /// `None` once the hold is inactive.
    session: Option<SessionId>,
    until: LogTime,
}

impl Holds {
    fn of(&self, namespace: NamespaceId) -> &[Hold] {
        self.0.get(&namespace).map_or(&[], Vec::as_slice)
    }
}

impl Machine {
    /// Holds `source` and the current tree, and returns the mark of the latter.
    pub(super) fn hold_marks(&mut self, turn: &mut Turn, source: Mark) -> Result<Mark, Refusal> {
        if !marks::is_readable(turn, &source) {
            return Err(Refusal::Stale);
        }
        let mut holds = self.retention.state.holds.of(turn.ctx.namespace).to_vec();
        holds.retain(|hold| hold.session != Some(turn.ctx.by));
        if holds.len() >= MAX_HOLDS {
            holds.remove(self.oldest_spare(&holds, source).ok_or(Refusal::TooLarge)?);
        }
        let undo = marks::resolve(turn, &When::Now).ok_or(Refusal::Stale)?;
        holds.push(Hold { marks: [source, undo], session: Some(turn.ctx.by), until: turn.ctx.now.plus_ms(HOLD_MS) });
        snapshots::pin_mark(turn, source);
        snapshots::pin_mark(turn, undo);
        self.store_holds(turn, holds);
        Ok(undo)
    }

    /// The marks that running restores need.
    pub(super) fn actively_held(&self, namespace: NamespaceId) -> Vec<Mark> {
        let active = self.retention.state.holds.of(namespace).iter().filter(|hold| self.is_active(hold));
        active.flat_map(|hold| hold.marks).collect()
    }

    /// Ends the inactive holds that would keep purged history.
    pub(super) fn release_holds_before(&mut self, turn: &mut Turn, horizon: Position) {
        let mut holds = self.retention.state.holds.of(turn.ctx.namespace).to_vec();
        holds.retain(|hold| self.is_active(hold) || hold.marks[0].at >= horizon);
        self.store_holds(turn, holds);
    }

    /// Ends holds after their day. While snapshots and holds keep too much, those of older restores end earlier.
    pub(super) fn expire_holds(&mut self, turn: &mut Turn) {
        for (namespace, mut holds) in self.retention.state.holds.0.clone() {
            turn.ctx.namespace = namespace;
            for hold in holds.iter_mut().filter(|hold| !self.is_active(hold)) {
                if hold.session.take().is_some() {
                    hold.until = turn.ctx.now.plus_ms(HOLD_MS);
                }
            }
            holds.retain(|hold| hold.session.is_some() || turn.ctx.now < hold.until);
            if let Some(oldest) = holds.last().and_then(|newest| self.oldest_spare(&holds, newest.marks[0]))
                && oldest + 1 < holds.len()
                && !self.retention.state.cleanups.contains_key(&namespace)
                && snapshots::has_too_much_pinned(turn)
            {
                holds.remove(oldest);
            }
            self.store_holds(turn, holds);
        }
    }

    /// The hold that may end first. If a restore from `source` was repeated, its first attempt has the undo state.
    fn oldest_spare(&self, holds: &[Hold], source: Mark) -> Option<usize> {
        let first_attempt = holds.iter().position(|hold| hold.marks[0] == source);
        (0..holds.len()).find(|index| Some(*index) != first_attempt && !self.is_active(&holds[*index]))
    }

    fn is_active(&self, hold: &Hold) -> bool {
        hold.session.is_some_and(|session| self.clients.sessions.live().contains_key(&session))
    }

    fn store_holds(&mut self, turn: &mut Turn, holds: Vec<Hold>) {
        let old = self.retention.state.holds.0.remove(&turn.ctx.namespace).unwrap_or_default();
        for mark in old.iter().flat_map(|hold| hold.marks) {
            if !holds.iter().any(|hold| hold.marks.contains(&mark)) {
                snapshots::unpin_mark(turn, mark);
                self.sweep_pinned_later(turn.ctx.namespace);
            }
        }
        if !holds.is_empty() {
            self.retention.state.holds.0.insert(turn.ctx.namespace, holds);
        }
    }
}
