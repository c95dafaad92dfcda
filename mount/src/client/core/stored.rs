//! Whether requests are safe in the log before the server has answered for them.
//!
//! What was answered under a delegation cannot be refused: nobody else has to do with it, and room is reserved. So it
//! takes effect, whatever happens to this process, once the log has it
//!
//! * while promises count, which is before the server can have taken a delegation back by a deadline. A recall's deadline does
//!   not move with later answers: until that is confirmed, what counts is when promises would have ended as it came;
//! * behind all numbered before it: a log that retries may put a record behind later ones, and what stands behind a
//!   gap in the numbers counts only when it is sent again.
//!
//! What names content that stands in the log by itself, or counts in one session only, is not told from here.

use super::content::quotes;
use super::flight::Append;
use super::{Action, Core, Entry, Waiter};
use proto::PushNo;
use proto::planted::{Bug, planted};

/// What is known about requests in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    /// They take effect.
    Safe,
    /// The log has not told of all.
    Awaited,
    /// Only the server's answers can say.
    Unknown,
}

impl<W: Waiter> Core<W> {
    /// The order of the last request entered.
    pub(crate) fn entered(&self) -> u64 {
        self.queue.entered()
    }

    /// The server has answered the confirmation of these. If that may have come behind a recall's deadline, it takes nothing more
    /// that was answered here until it is told that all is given up.
    pub(super) fn confirmed(&mut self, now_ms: u64, pushes: &[PushNo], out: &mut Vec<Action<W>>) {
        let first_ms = pushes.iter().filter_map(|number| self.recalls.remove(number)).min();
        if first_ms.is_some_and(|until_ms| now_ms >= until_ms) {
            self.lost(now_ms, out);
        }
    }

    /// What the log says about all that was entered up to this order and whose program has been answered.
    pub(crate) fn stored(&self, now_ms: u64, upto: u64) -> Stored {
        if planted(Bug::SyncedBeforeStored) {
            return Stored::Safe;
        }
        let is_meant = |entry: &Entry<W>| entry.answered && (entry.order <= upto || entry.asked_again);
        let is_behind = self.queue.entries().chain(self.parked()).any(is_meant);
        let is_late = self.recalls.values().any(|until_ms| now_ms >= *until_ms);
        let may_be_over = is_late || self.delegated.is_giving_up();
        if !self.is_live() || !self.promises.count(now_ms) || is_behind || may_be_over {
            return Stored::Unknown;
        }
        let Some((last, _)) = self.flight.iter().rfind(|(_, flight)| is_meant(&flight.entry)) else {
            return Stored::Safe;
        };
        // Those before the first one have been answered, from wherever they stand.
        let mut behind = self.answered_offset;
        let mut stored = Stored::Safe;
        for flight in self.flight.range(..=*last).map(|(_, flight)| flight) {
            let entry = &flight.entry;
            let counts = entry.local && !entry.asked_again && entry.only_in.is_none() && quotes(&entry.op).is_empty();
            match flight.append {
                _ if is_meant(entry) && !counts => return Stored::Unknown,
                Append::Queued => stored = Stored::Awaited,
                Append::Done { offset, .. } if offset >= behind => behind = offset,
                Append::Done { .. } | Append::Failed => return Stored::Unknown,
            }
        }
        stored
    }
}
