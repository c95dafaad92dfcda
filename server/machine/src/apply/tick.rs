//! Advances log time, and lets each component expire what is due.

use crate::command::Modifier;
use crate::features::Feature;
use crate::files::{Origin, conflict_name};
use crate::rows::Turn;
use crate::transfers;
use crate::{Machine, history, sessions, tree};
use proto::message::{AttrChange, DiskRoom, Op, Promise, Refusal, Upload};
use proto::{IncarnationId, Ino, LogTime, SessionId, Time};
use std::collections::BTreeSet;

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
        tree::charge_older_xattrs(turn);
        self.retention.expire_history(turn, &self.clients.sessions, !disk.is_enough());
        self.clients.quotas.set_disk_full(turn, &mut self.clients.sessions, disk == DiskRoom::Full);
    }

    /// Everything that is over by now. Leases that were over `before` have been seen to.
    fn expire(&mut self, turn: &mut Turn, before: LogTime) {
        let now = turn.ctx.now;
        self.clients.expire_sessions(turn, before);
        self.clients.locks.expire_dormant(turn, &mut self.clients.open_files);
        self.clients.sessions.forget_contended(now);
        self.clients.bursts.expire_bursts(turn, &mut self.clients.sessions, &self.clients.queue);
        self.accounts.forget_buckets(now);
        sessions::forget_old_results(turn);
        if let Some(expired) = self.clients.uploads.expire_quotes(turn) {
            self.clients.quotas.drop_reserve(expired);
            transfers::forget(&mut turn.rows, expired);
            self.clients.forget_writer(turn, expired);
        }
    }

    /// Links a tick's share of the edited files.
    fn link_displaced(&mut self, turn: &mut Turn) {
        let time = turn.ctx.time;
        // The tick may have executed a session's waiting request.
        turn.ctx.author = None;
        for ino in self.clients.open_files.next_edited() {
            turn.ctx.namespace = ino.namespace();
            // After a refusal, the next tick tries again.
            if self.link_as_conflict(turn, ino).is_ok() {
                self.clients.open_files.forget_nameless(ino);
            }
            turn.results.touch_nothing();
        }
        turn.ctx.time = time;
    }

    fn link_as_conflict(&mut self, turn: &mut Turn, ino: Ino) -> Result<(), Refusal> {
        let Origin { dirs, name: old_name, .. } = self.clients.open_files.origin_of(ino);
        let is_usable = |dir: &Ino| turn.rows.exists(*dir) && !self.relocations.has_moved(turn, *dir);
        let dir = dirs.iter().copied().find(is_usable).unwrap_or(Ino::root(turn.ctx.namespace));
        let leases = BTreeSet::from([Promise::Dir(dir), Promise::Inode(ino), Promise::Content(ino)]);
        self.clients.sessions.forfeit_lapsed(turn.ctx.now, &leases);
        if leases.iter().any(|lease| self.clients.sessions.delegated().holder(lease).is_some()) {
            self.clients.sessions.note_contended(turn.ctx.now, &leases);
            self.clients.sessions.recall(turn, &leases);
            return Err(Refusal::Again);
        }

        let edited_at = turn.inode(ino)?.attr.ctime;
        turn.ctx.time = turn.ctx.append_ms.map_or(edited_at, Time::from_millis);
        turn.ctx.at.index += 1;
        let date =
            chrono::DateTime::from_timestamp(turn.ctx.time.secs, 0).unwrap_or_default().format("%Y-%m-%d %H%M%S");
        let mut name = conflict_name(&old_name, &date.to_string());
        if turn.rows.dirent(dir, &name).is_some() {
            name = conflict_name(&old_name, &format!("{date} {}", turn.ctx.at.offset));
        }
        let link = Upload::Link { ino, dir, name };
        let op = Op::Upload(link.clone());
        let outcome = history::with_mark(turn, &op, |turn| {
            // The deleted directories may have kept other local users away from the file.
            if dirs.first() != Some(&dir) {
                let change = AttrChange { mode: Some(turn.inode(ino)?.attr.mode & 0o700), ..AttrChange::default() };
                tree::upload_with(turn, &Upload::Setattr { ino, change }, None)?;
            }
            tree::upload_with(turn, &link, Some(&Modifier::Tmpfile))
        })?;
        history::record_change(turn, &op, &outcome);
        tree::settle(turn);
        self.relocations.note_changes(turn, || op.named());
        turn.results.changes.extend(leases);
        self.clients.queue.break_changed(turn, &mut self.clients.sessions, SessionId::default());
        Ok(())
    }
}
