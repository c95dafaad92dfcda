//! Keeps late writes to an open file that sync or restore has replaced or deleted.
//!
//! A `Checked` removal is meant for one version of the content. If the content changes afterwards, a tick links the file
//! under a conflict name. The write itself cannot do that: its mount would not expect the directory to change.

use super::command::{Asked, Modifier};
use super::rows::Turn;
use super::{Machine, history, tree};
use proto::message::{AttrChange, Delete, Expected, Op, Promise, Refusal, Upload};
use proto::{Ino, Name, Position, SessionId, Time};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const MAX_ANCESTORS: usize = 16;
const LINKS_PER_TICK: usize = 64;
const MAX_EXTENSION_BYTES: usize = 16;

/// The part of `OpenFilesState::nameless` that `Checked` requests have removed.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Displaced {
    origins: BTreeMap<Ino, Origin>,
    /// These wait for a name, and stay even without a holder.
    edited: BTreeSet<Ino>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Origin {
    /// The file's directory, then its ancestors.
    pub dirs: Vec<Ino>,
    pub name: Name,
    version: Position,
}

impl Machine {
    /// After a request: records the file that it has displaced, or the displaced files that it has edited.
    pub(super) fn track_displaced(&mut self, turn: &mut Turn, asked: &Asked, has_succeeded: bool) {
        let Displaced { origins, edited } = &mut self.clients.open_files.state.displaced;
        if let Some(&Modifier::Checked(Expected::Inode { ino, version })) = asked.modifier()
            && let Some(
                Op::Upload(Upload::Rename { to_dir: dir, to: name, .. }) | Op::Delete(Delete::Unlink { dir, name }),
            ) = asked.op()
            && has_succeeded
            && self.clients.open_files.state.nameless.contains_key(&ino)
        {
            let parent = |dir: &Ino| turn.dir(*dir).ok()?.attr.parent.filter(|parent| parent != dir);
            let dirs = std::iter::successors(Some(*dir), parent).take(MAX_ANCESTORS).collect();
            origins.insert(ino, Origin { dirs, name: name.clone(), version });
        }
        for ino in asked.ops().flat_map(Op::named) {
            if let Some(origin) = origins.get(&ino)
                && turn.inode(ino).is_ok_and(|row| row.attr.version != origin.version)
            {
                edited.insert(ino);
            }
        }
    }

    /// Links a tick's share of the edited files.
    pub(super) fn link_displaced(&mut self, turn: &mut Turn) {
        let time = turn.ctx.time;
        // The tick may have executed a session's waiting request.
        turn.ctx.author = None;
        for ino in self.next_edited() {
            turn.ctx.namespace = ino.namespace();
            // After a refusal, the next tick tries again.
            if self.link_as_conflict(turn, ino).is_ok() {
                self.forget_nameless(ino);
            }
            turn.results.touch_nothing();
        }
        turn.ctx.time = time;
    }

    fn link_as_conflict(&mut self, turn: &mut Turn, ino: Ino) -> Result<(), Refusal> {
        let Origin { dirs, name: old_name, .. } = self.origin_of(ino);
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

    /// The edited files that one tick links.
    fn next_edited(&self) -> Vec<Ino> {
        Vec::from_iter(self.clients.open_files.state.displaced.edited.iter().copied().take(LINKS_PER_TICK))
    }

    fn origin_of(&self, ino: Ino) -> Origin {
        self.clients.open_files.state.displaced.origins[&ino].clone()
    }
}

impl Displaced {
    pub fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    pub fn is_edited(&self, ino: Ino) -> bool {
        self.edited.contains(&ino)
    }

    pub fn needs_ticks(&self) -> bool {
        !self.edited.is_empty()
    }

    pub fn forget(&mut self, ino: Ino) {
        self.origins.remove(&ino);
        self.edited.remove(&ino);
    }
}

/// `kfs status` recognises conflict copies by this format.
fn conflict_name(name: &Name, label: &str) -> Name {
    let name = name.as_bytes();
    let dot = (name.len().saturating_sub(MAX_EXTENSION_BYTES).max(1)..name.len()).rfind(|at| name[*at] == b'.');
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let suffix = [format!(" (conflict mount {label})").as_bytes(), extension].concat();
    let room = stem.len().min(Name::MAX_BYTES - suffix.len());
    let kept = std::str::from_utf8(stem).map_or(room, |text| text.floor_char_boundary(room));
    Name::new(&[&stem[..kept], &suffix[..]].concat()).expect("the parts are valid and fit")
}
