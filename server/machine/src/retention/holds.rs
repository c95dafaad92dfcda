//! Holds keep a restore's source and undo state, from machine version 3.
//!
//! A held mark is stored as a snapshot without a name. A session has one hold, which is active while the session
//! lives. It then stays for a day, so that the user can repeat or undo the restore.

use super::Retention;
use crate::history::{self, MAX_HOLDS};
use crate::rows::Transaction;
use crate::sessions::Sessions;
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

impl Retention {
    /// Holds `source` and the current tree, and returns the mark of the latter.
    pub(super) fn hold_marks(
        &mut self,
        txn: &mut Transaction,
        sessions: &Sessions,
        source: Mark,
    ) -> Result<Mark, Refusal> {
        if !history::is_readable(txn, &source) {
            return Err(Refusal::Stale);
        }
        let mut holds = self.state.holds.of(txn.ctx.namespace).to_vec();
        holds.retain(|hold| hold.session != Some(txn.ctx.by));
        if holds.len() >= MAX_HOLDS {
            holds.remove(oldest_spare(sessions, &holds, source).ok_or(Refusal::TooLarge)?);
        }
        let undo = history::resolve(txn, &When::Now).ok_or(Refusal::Stale)?;
        holds.push(Hold { marks: [source, undo], session: Some(txn.ctx.by), until: txn.ctx.now.plus_ms(HOLD_MS) });
        history::pin_mark(txn, source);
        history::pin_mark(txn, undo);
        self.store_holds(txn, holds);
        Ok(undo)
    }

    pub fn has_hold(&self, namespace: NamespaceId, session: SessionId) -> bool {
        self.state.holds.of(namespace).iter().any(|hold| hold.session == Some(session))
    }

    /// The marks that running restores need.
    pub(super) fn actively_held(&self, sessions: &Sessions, namespace: NamespaceId) -> Vec<Mark> {
        let active = self.state.holds.of(namespace).iter().filter(|hold| is_active(sessions, hold));
        active.flat_map(|hold| hold.marks).collect()
    }

    /// Ends the inactive holds that would keep purged history.
    pub(super) fn release_holds_before(&mut self, txn: &mut Transaction, sessions: &Sessions, horizon: Position) {
        let mut holds = self.state.holds.of(txn.ctx.namespace).to_vec();
        holds.retain(|hold| is_active(sessions, hold) || hold.marks[0].at >= horizon);
        self.store_holds(txn, holds);
    }

    /// Ends holds after their day. While snapshots and holds keep too much, those of older restores end earlier.
    pub(super) fn expire_holds(&mut self, txn: &mut Transaction, sessions: &Sessions) {
        for (namespace, mut holds) in self.state.holds.0.clone() {
            txn.ctx.namespace = namespace;
            for hold in holds.iter_mut().filter(|hold| !is_active(sessions, hold)) {
                if hold.session.take().is_some() {
                    hold.until = txn.ctx.now.plus_ms(HOLD_MS);
                }
            }
            holds.retain(|hold| hold.session.is_some() || txn.ctx.now < hold.until);
            if let Some(oldest) = holds.last().and_then(|newest| oldest_spare(sessions, &holds, newest.marks[0]))
                && oldest + 1 < holds.len()
                && !self.state.cleanups.contains_key(&namespace)
                && history::has_too_much_pinned(txn)
            {
                holds.remove(oldest);
            }
            self.store_holds(txn, holds);
        }
    }

    fn store_holds(&mut self, txn: &mut Transaction, holds: Vec<Hold>) {
        let old = self.state.holds.0.remove(&txn.ctx.namespace).unwrap_or_default();
        for mark in old.iter().flat_map(|hold| hold.marks) {
            if !holds.iter().any(|hold| hold.marks.contains(&mark)) {
                history::unpin_mark(txn, mark);
                self.sweep_pinned_later(txn.ctx.namespace);
            }
        }
        if !holds.is_empty() {
            self.state.holds.0.insert(txn.ctx.namespace, holds);
        }
    }
}

impl Holds {
    fn of(&self, namespace: NamespaceId) -> &[Hold] {
        self.0.get(&namespace).map_or(&[], Vec::as_slice)
    }
}

/// The index of the oldest inactive hold, except that of the first restore from `source`: if that restore was repeated,
/// only its first attempt has the undo state.
fn oldest_spare(sessions: &Sessions, holds: &[Hold], source: Mark) -> Option<usize> {
    let first_attempt = holds.iter().position(|hold| hold.marks[0] == source);
    (0..holds.len()).find(|index| Some(*index) != first_attempt && !is_active(sessions, &holds[*index]))
}

fn is_active(sessions: &Sessions, hold: &Hold) -> bool {
    hold.session.is_some_and(|session| sessions.live().contains_key(&session))
}
