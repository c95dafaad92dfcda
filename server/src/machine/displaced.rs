//! Keeps late writes to an open file that sync or restore has replaced or deleted.
//!
//! A `Checked` removal is meant for one version of the content. If the content changes afterwards, a tick links the file
//! under a conflict name. The write itself cannot do that: its mount would not expect the directory to change.

use super::command::Modifier;
use super::files::{Origin, conflict_name};
use super::rows::Turn;
use super::{Machine, history, tree};
use proto::message::{AttrChange, Op, Promise, Refusal, Upload};
use proto::{Ino, SessionId, Time};
use std::collections::BTreeSet;

impl Machine {
    /// Links a tick's share of the edited files.
    pub(super) fn link_displaced(&mut self, turn: &mut Turn) {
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
        self.clients.sessions.forfeit_lapsed(self.cluster.now(), &leases);
        if leases.iter().any(|lease| self.clients.sessions.delegated().holder(lease).is_some()) {
            self.clients.sessions.note_contended(self.cluster.now(), &leases);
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
