//! Advances log time, and lets each component expire what is due.

use crate::command::Modifier;
use crate::features::Feature;
use crate::files::{Origin, conflict_name};
use crate::rows::Transaction;
use crate::transfers;
use crate::{Machine, history, sessions, tree};
use proto::message::{AttrChange, DiskSpace, Lease, Op, Refusal, Upload};
use proto::{Ino, LogTime, RunId, SessionId, Time};
use std::collections::BTreeSet;

impl Machine {
    pub(super) fn tick(
        &mut self,
        txn: &mut Transaction,
        by: RunId,
        elapsed_ms: u64,
        append_time_ms: i64,
        disk: DiskSpace,
    ) {
        history::note_clock_jump(txn);
        let Some(before) = self.cluster.advance_clock(by, elapsed_ms, append_time_ms) else { return };
        txn.ctx.now = self.cluster.now();
        self.expire(txn, before);
        // From machine version 3, `Full` can have causes that freeing content does not cure, so it frees no files here.
        let frees_files = disk == DiskSpace::Full && !txn.ctx.has(Feature::HistoryPolicy);
        self.clients.locks.free_dormant_files(txn, &mut self.clients.open_files, |_| frees_files);
        self.link_displaced(txn);
        self.clients.open_files.free_pending(txn);
        tree::free_orphans(txn);
        tree::charge_older_xattrs(txn);
        self.retention.expire_history(txn, &self.clients.sessions, !disk.is_enough());
        if self.clients.quotas.is_disk_full() && disk != DiskSpace::Full && tree::is_marked_exhausted(txn.rows.kv()) {
            tree::mark_exhausted(txn, false);
        }
        self.clients.quotas.set_disk_full(txn, &mut self.clients.sessions, disk == DiskSpace::Full);
    }

    /// Expires all state that is due. Earlier ticks have handled the leases that expired by `before`.
    fn expire(&mut self, txn: &mut Transaction, before: LogTime) {
        let now = txn.ctx.now;
        self.clients.expire_sessions(txn, before);
        self.clients.locks.expire_dormant(txn, &mut self.clients.open_files);
        self.clients.sessions.forget_contended(now, txn.ctx.version);
        self.clients.bursts.expire_bursts(txn, &mut self.clients.sessions, &self.clients.queue);
        self.accounts.expire_login_failures(now);
        sessions::forget_old_results(txn);
        if let Some(expired) = self.clients.uploads.expire_uploads(txn) {
            self.clients.quotas.drop_reservation(expired);
            transfers::forget(&mut txn.rows, expired);
            self.clients.forget_writer(txn, expired);
        }
    }

    /// Gives conflict names to a batch of the files that were written after sync or restore removed them.
    fn link_displaced(&mut self, txn: &mut Transaction) {
        let time = txn.ctx.time;
        // Clear the author, which is still set if this tick has executed a session's queued request.
        txn.ctx.author = None;
        for ino in self.clients.open_files.next_edited() {
            txn.ctx.namespace = ino.namespace();
            // After a refusal, the next tick tries again.
            if self.link_as_conflict(txn, ino).is_ok() {
                self.clients.open_files.forget_unlinked(ino);
            }
            txn.results.reset_request();
        }
        txn.ctx.time = time;
    }

    fn link_as_conflict(&mut self, txn: &mut Transaction, ino: Ino) -> Result<(), Refusal> {
        let Origin { dirs, name: old_name, .. } = self.clients.open_files.origin_of(ino);
        let is_usable = |dir: &Ino| txn.rows.exists(*dir) && !self.relocations.has_moved(txn, *dir);
        let dir = dirs.iter().copied().find(is_usable).unwrap_or(Ino::root(txn.ctx.namespace));
        let leases = BTreeSet::from([Lease::Dir(dir), Lease::Inode(ino), Lease::Content(ino)]);
        self.clients.sessions.revoke_expired(txn.ctx.now, &leases);
        if leases.iter().any(|lease| self.clients.sessions.delegated().holder(lease).is_some()) {
            self.clients.sessions.note_contended(txn.ctx.now, &leases);
            self.clients.sessions.recall(txn, &leases);
            return Err(Refusal::Again);
        }

        let edited_at = txn.inode(ino)?.attr.ctime;
        txn.ctx.time = txn.ctx.append_ms.map_or(edited_at, Time::from_millis);
        txn.ctx.at.index += 1;
        let date = jiff::Timestamp::from_second(txn.ctx.time.secs).unwrap_or_default().strftime("%Y-%m-%d %H%M%S");
        let mut name = conflict_name(&old_name, &date.to_string());
        if txn.rows.dirent(dir, &name).is_some() {
            name = conflict_name(&old_name, &format!("{date} {}", txn.ctx.at.offset));
        }
        let link = Upload::Link { ino, dir, name };
        let op = Op::Upload(link.clone());
        let outcome = history::with_mark(txn, &op, |txn| {
            // Make the file private if its directory is gone, because that directory may have kept other local users
            // out.
            if dirs.first() != Some(&dir) {
                let change = AttrChange { mode: Some(txn.inode(ino)?.attr.mode & 0o700), ..AttrChange::default() };
                tree::upload_with(txn, &Upload::Setattr { ino, change }, None)?;
            }
            tree::upload_with(txn, &link, Some(&Modifier::Tmpfile))
        })?;
        history::record_change(txn, &op, &outcome);
        tree::settle_usage(txn);
        self.relocations.note_changes(txn, || op.named());
        txn.results.changes.extend(leases);
        self.clients.queue.invalidate_changed(txn, &mut self.clients.sessions, SessionId::default());
        Ok(())
    }
}
