//! Log time: moved by ticks in the log only. No clock can make it jump, since a
//! tick counts for at most what the broker's own time has passed, and for 2 s.

use super::features::Feature;
use super::rows::Turn;
use super::sessions::{self, EXPIRY_MS};
use super::{Machine, tree};
use proto::message::DiskRoom;
use proto::{IncarnationId, LogTime, SessionId};

impl Machine {
    pub(super) fn tick(
        &mut self,
        turn: &mut Turn,
        by: IncarnationId,
        elapsed_ms: u64,
        append_time_ms: i64,
        disk: DiskRoom,
    ) {
        let Some(before) = self.cluster.advance_clock(by, elapsed_ms, append_time_ms) else { return };
        turn.ctx.now = self.cluster.now();
        self.expire(turn, before);
        // Later versions also report `Full` for causes that freeing content does not cure.
        let frees_files = disk == DiskRoom::Full && !turn.ctx.has(Feature::HistoryPolicy);
        self.clients.locks.free_dormant_files(turn, &mut self.clients.open_files, |_| frees_files);
        self.link_displaced(turn);
        self.clients.open_files.free_forsaken(turn);
        tree::free_orphans(turn);
        self.expire_history(turn, !disk.is_enough());
        self.clients.quotas.set_disk_full(turn, &mut self.clients.sessions, disk == DiskRoom::Full);
    }

    /// Everything that is over by now. Leases that were over `before` have been seen to.
    fn expire(&mut self, turn: &mut Turn, before: LogTime) {
        let now = self.cluster.now();
        self.expire_sessions(turn, before);
        self.clients.locks.expire_dormant(turn, &mut self.clients.open_files);
        self.clients.sessions.forget_contended(now);
        self.clients.bursts.expire_bursts(turn, &mut self.clients.sessions, &self.clients.queue);
        self.forget_buckets(now);
        sessions::forget_old_results(turn);
        if let Some(expired) = self.clients.uploads.expire_quotes(turn) {
            self.clients.quotas.drop_reserve(expired);
        }
    }

    /// Ends silent sessions, and the leases and notifications whose deadline has passed since `before`.
    fn expire_sessions(&mut self, turn: &mut Turn, before: LogTime) {
        let now = turn.ctx.now;
        let ids: Vec<SessionId> = self.clients.sessions.live().keys().copied().collect();
        for id in ids {
            let session = &self.clients.sessions.live()[&id];
            let is_over = session.delegations.ends.is_some_and(|ends| now >= ends);
            if is_over || now >= session.admitted_at.plus_ms(EXPIRY_MS) {
                self.expire_session(turn, id);
                continue;
            }
            if before < session.lease_end() && session.lease_end() <= now {
                self.clients.sessions.lapse(id);
            }
            self.clients.sessions.tick_pushes(turn, id);
        }
        self.clients.sessions.expire_ended(now);
        if self.clients.sessions.grace_until().is_some_and(|until| now >= until) {
            self.clients.sessions.end_grace(turn);
        }
    }
}
