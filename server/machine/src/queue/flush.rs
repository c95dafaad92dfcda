//! Serves reads of a directory that a burst is filling, without recalling its delegation.
//!
//! * Each read sends the holder a flush request and runs when that is confirmed, so it sees every change that was
//!   complete when it arrived. To the reader it is a slow reply that grants no lease on anything delegated.
//! * A reply must not reflect its session's later changes. If such a change runs first, the reader retries.
//! * If that keeps happening, or the holder does not confirm in time, the read waits for an ordinary recall.

use super::Queue;
use super::burst::Bursts;
use crate::command::ClientRequest;
use crate::sessions::{ReplyTo, Sessions};
use proto::message::{Lease, Op, Upload};
use proto::{LogTime, NotificationNo, RequestNo, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MAX_RETRIES: u32 = 3;
/// The most reads that can wait for a flush. Further reads recall the delegation instead.
const MAX_VIEWS: usize = 512;

/// The reads that wait for a delegation's holder to send its locally completed changes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Flushes {
    views: BTreeMap<(SessionId, RequestNo), DeferredView>,
    /// How many times in a row each session's changes have overtaken its deferred reads.
    retries: BTreeMap<SessionId, u32>,
}

/// A metadata read that waits until a delegation's holder has sent its changes.
#[derive(Clone, Serialize, Deserialize)]
pub struct DeferredView {
    pub to: ReplyTo,
    #[serde(rename = "asked")]
    pub request: ClientRequest,
    pub repeat: bool,
    pub dir: Lease,
    pub holder: SessionId,
    pub flush: NotificationNo,
    pub deadline: LogTime,
    /// Whether a later change of the reader's session has run first.
    pub is_overtaken: bool,
}

impl Bursts {
    /// The session whose burst is filling this directory, if a flush can replace a recall.
    pub fn busy_holder(&self, sessions: &Sessions, queue: &Queue, lease: &Lease) -> Option<SessionId> {
        let Lease::Dir(dir) = lease else { return None };
        sessions.delegated().holder(lease).filter(|holder| {
            self.is_busy(*dir, *holder)
                && sessions.keeps_delegation(*holder, lease)
                && queue.can_flush(sessions, *holder)
        })
    }
}

impl Flushes {
    /// Removes the reads whose flush is confirmed or overdue, and returns those of live sessions.
    pub fn take_due(&mut self, sessions: &Sessions, now: LogTime) -> Vec<DeferredView> {
        let sessions = sessions.live();
        let due = self.views.extract_if(.., |_, view| {
            now >= view.deadline
                || sessions.get(&view.holder).is_none_or(|holder| !holder.pending.contains_key(&view.flush))
        });
        Vec::from_iter(due.map(|(_, view)| view).filter(|view| sessions.contains_key(&view.to.session)))
    }

    pub fn may_retry(&self, id: SessionId) -> bool {
        self.retries.get(&id).is_none_or(|retries| *retries <= MAX_RETRIES)
    }

    pub fn can_defer(&self) -> bool {
        self.views.len() < MAX_VIEWS
    }

    pub fn defer(&mut self, view: DeferredView) {
        self.views.insert((view.to.session, view.to.number), view);
    }

    pub fn contains(&self, to: ReplyTo) -> bool {
        self.views.contains_key(&(to.session, to.number))
    }

    /// Marks a session's deferred reads as overtaken when one of its changes has run.
    pub fn track(&mut self, id: SessionId, op: &Op) {
        if op.outlives_session() && !matches!(op, Op::Upload(Upload::Accessed { .. })) {
            let mut is_first = false;
            for (_, view) in self.views.range_mut((id, RequestNo(0))..=(id, RequestNo(u64::MAX))) {
                is_first |= !std::mem::replace(&mut view.is_overtaken, true);
            }
            if is_first {
                *self.retries.entry(id).or_default() += 1;
            }
        }
    }

    pub fn reset_retries(&mut self, id: SessionId) {
        self.retries.remove(&id);
    }
}
