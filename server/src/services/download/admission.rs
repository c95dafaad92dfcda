//! Limits the pending chunk downloads of each session.
//!
//! A request for an absent chunk occupies its slot until it times out, so each session has its own limit. Requests
//! beyond it are dropped, and the client retries them.

use kfs_base::mutex::lock;
use proto::SessionId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// The pending chunks that are divided among the downloading sessions.
const MAX_PENDING_CHUNKS: usize = 4096;

/// Every session gets at least this many slots, which is what a mount requests at once.
const MIN_PER_SESSION: usize = 64;

/// The most slots per session. It allows for retries: an abandoned request keeps its slot until it is served.
const MAX_PER_SESSION: usize = 4 * MIN_PER_SESSION;

/// The number of pending chunks of each session that has any.
#[derive(Default)]
pub(super) struct Admission(Mutex<BTreeMap<SessionId, usize>>);

/// Counts as one pending chunk of a session until it is dropped.
pub(super) struct AdmissionSlot {
    admission: Arc<Admission>,
    session: SessionId,
}

impl Admission {
    /// Takes a slot, or returns `None` if the session is at its limit.
    pub fn admit(self: &Arc<Admission>, session: SessionId) -> Option<AdmissionSlot> {
        let mut sessions = lock(&self.0);
        let pending = sessions.get(&session).copied().unwrap_or(0);
        let share = MAX_PENDING_CHUNKS / (sessions.len() + usize::from(pending == 0));
        if pending >= share.clamp(MIN_PER_SESSION, MAX_PER_SESSION) {
            return None;
        }
        sessions.insert(session, pending + 1);
        Some(AdmissionSlot { admission: self.clone(), session })
    }
}

impl Drop for AdmissionSlot {
    fn drop(&mut self) {
        let mut sessions = lock(&self.admission.0);
        let left = sessions.remove(&self.session).unwrap_or(0).saturating_sub(1);
        if left > 0 {
            sessions.insert(self.session, left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_session_has_a_share() {
        let admission = Arc::new(Admission::default());
        let session = |number: u8| SessionId([number; 16]);
        let admit_all = |number| std::iter::from_fn(|| admission.admit(session(number))).collect::<Vec<_>>();
        let mut all: Vec<_> = (0..100).map(admit_all).collect();
        let counts: Vec<_> = all.iter().map(Vec::len).collect();
        assert_eq!(
            (counts[0], counts[15], counts[31], counts[99]),
            (MAX_PER_SESSION, MAX_PER_SESSION, MAX_PENDING_CHUNKS / 32, MIN_PER_SESSION)
        );
        assert!(admission.admit(session(0)).is_none());
        all.truncate(1);
        assert!(admission.admit(session(0)).is_none());
        drop(all);
        assert!(admission.admit(session(0)).is_some());
        assert!(lock(&admission.0).is_empty());
    }
}
