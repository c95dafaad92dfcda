//! Counts open handles, and releases unlinked inodes in batches. The server keeps an inode until it is released.

use super::waiter::Caller;
use crate::core::{Action, Core, Entry};
use proto::Ino;
use proto::message::{Op, SessionOp};
use std::collections::{HashMap, HashSet};

/// How long a release waits for others to batch with.
const RELEASE_AFTER_MS: u64 = 500;
/// The delay under a quota, where a writer may be waiting for the space.
const RELEASE_SOON_MS: u64 = 20;
/// How long lookups that also open their file can postpone a release.
const POSTPONE_MS: u64 = 2_000;
const MAX_RELEASE_BATCH: usize = 512;

#[derive(Default)]
pub(super) struct OpenInodes {
    handles: HashMap<Ino, u32>,
    /// Unlinked and still open.
    unlinked: HashSet<Ino>,
    release: Vec<Ino>,
    due_ms: Option<u64>,
    /// Lookups in flight that also open their file. The notification of an unlink can overtake their replies.
    lookups: usize,
    postponed_since_ms: Option<u64>,
}

impl OpenInodes {
    pub fn open(&mut self, core: &mut Core<Caller>, now_ms: u64, ino: Ino) {
        if !self.handles.contains_key(&ino) {
            core.incomplete.reopened(ino);
        }
        *self.handles.entry(ino).or_default() += 1;
        core.set_open_inodes(now_ms, self.handles.len());
    }

    pub fn close(&mut self, core: &mut Core<Caller>, now_ms: u64, has_quota: bool, ino: Ino) {
        let Some(handles) = self.handles.get_mut(&ino) else { return };
        *handles -= 1;
        if *handles == 0 {
            self.handles.remove(&ino);
            core.incomplete.closed(ino);
            core.sizes.closed(ino);
            core.set_open_inodes(now_ms, self.handles.len());
            if self.unlinked.remove(&ino) {
                self.unlinked(now_ms, has_quota, ino);
            }
        }
    }

    /// Schedules the release of an inode that has lost its last name. An open inode waits for its last close.
    pub fn unlinked(&mut self, now_ms: u64, has_quota: bool, ino: Ino) {
        if self.handles.contains_key(&ino) {
            return self.keep_until_closed(ino);
        }
        self.release.push(ino);
        let after_ms = if has_quota { RELEASE_SOON_MS } else { RELEASE_AFTER_MS };
        let due_ms = if self.release.len() >= MAX_RELEASE_BATCH { now_ms } else { now_ms + after_ms };
        self.due_ms = Some(self.due_ms().min(due_ms));
    }

    pub fn keep_until_closed(&mut self, ino: Ino) {
        self.unlinked.insert(ino);
    }

    pub fn linked(&mut self, ino: Ino) {
        self.unlinked.remove(&ino);
        self.release.retain(|queued| *queued != ino);
    }

    pub fn due_ms(&self) -> u64 {
        self.due_ms.unwrap_or(u64::MAX)
    }

    pub fn cancel_releases(&mut self) {
        self.release.clear();
    }

    pub fn has_releases(&self) -> bool {
        !self.release.is_empty()
    }

    pub fn begin_lookup(&mut self) {
        self.lookups += 1;
    }

    pub fn end_lookup(&mut self) {
        self.lookups -= 1;
    }

    /// Submits the releases that are due, unless a lookup may be about to return one of those inodes.
    pub fn poll(&mut self, core: &mut Core<Caller>, now_ms: u64, actions: &mut Vec<Action<Caller>>) {
        if now_ms < self.due_ms() {
            return;
        }
        if self.lookups > 0 && now_ms < *self.postponed_since_ms.get_or_insert(now_ms) + POSTPONE_MS {
            self.due_ms = Some(now_ms + RELEASE_SOON_MS);
        } else {
            self.release(core, now_ms, actions);
        }
    }

    /// Sends the queued releases with other requests. The reply to a record of their own would delay the next reply.
    pub fn release_early(&mut self, core: &mut Core<Caller>, now_ms: u64, actions: &mut Vec<Action<Caller>>) {
        if self.has_releases() && self.lookups == 0 {
            self.release(core, now_ms, actions);
        }
    }

    /// Submits the queued releases, or postpones them while no session is open.
    pub fn release(&mut self, core: &mut Core<Caller>, now_ms: u64, actions: &mut Vec<Action<Caller>>) {
        if !core.is_live() {
            self.due_ms = Some(now_ms + RELEASE_AFTER_MS);
            return;
        }
        (self.due_ms, self.postponed_since_ms) = (None, None);
        // An inode can be opened after it was queued, if the reply to its lookup was in flight.
        let (open, closed): (Vec<Ino>, Vec<Ino>) =
            self.release.drain(..).partition(|ino| self.handles.contains_key(ino));
        self.unlinked.extend(open);
        for inos in closed.chunks(MAX_RELEASE_BATCH).map(<[Ino]>::to_vec) {
            core.submit(now_ms, Entry::internal(Op::Session(SessionOp::Release { inos }), now_ms), actions);
        }
    }
}
