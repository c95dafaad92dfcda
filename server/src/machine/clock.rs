//! Log time: moved by ticks in the log only. No clock can make it jump, since a
//! tick counts for at most what the broker's own time has passed, and for 2 s.

use super::features::Feature;
use super::rows::Turn;
use super::{Machine, sessions, tree};
use proto::message::DiskRoom;
use proto::{IncarnationId, LogTime};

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
        self.retention.expire_history(turn, &self.clients.sessions, !disk.is_enough());
        self.clients.quotas.set_disk_full(turn, &mut self.clients.sessions, disk == DiskRoom::Full);
    }

    /// Everything that is over by now. Leases that were over `before` have been seen to.
    fn expire(&mut self, turn: &mut Turn, before: LogTime) {
        let now = self.cluster.now();
        self.clients.expire_sessions(turn, before);
        self.clients.locks.expire_dormant(turn, &mut self.clients.open_files);
        self.clients.sessions.forget_contended(now);
        self.clients.bursts.expire_bursts(turn, &mut self.clients.sessions, &self.clients.queue);
        self.accounts.forget_buckets(now);
        sessions::forget_old_results(turn);
        if let Some(expired) = self.clients.uploads.expire_quotes(turn) {
            self.clients.quotas.drop_reserve(expired);
        }
    }
}
