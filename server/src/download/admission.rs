//! How much sessions may ask for at once. What does not come can be asked for as well, and is waited for; so each session has
//! a share of its own, and whoever asks for more than that is passed over, and asks again.

use proto::SessionId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Chunks that all sessions may have asked for and not been served.
const MAX_PENDING_CHUNKS: usize = 4096;

/// Of one session at least, however many there are: what a mount asks for at once.
const MIN_PER_SESSION: usize = 64;

/// Of one session at most: what it has given up and asked for again counts until it is served.
const MAX_PER_SESSION: usize = 4 * MIN_PER_SESSION;

/// By session, of those that have asked for anything.
#[derive(Default)]
pub(super) struct Admission(Mutex<BTreeMap<SessionId, usize>>);

/// A chunk that is asked for, until this is dropped.
pub(super) struct AdmissionSlot {
    admission: Arc<Admission>,
    session: SessionId,
}

impl Admission {
    fn sessions(&self) -> MutexGuard<'_, BTreeMap<SessionId, usize>> {
        // Each step leaves it whole.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` beyond the session's share.
    pub fn admit(self: &Arc<Admission>, session: SessionId) -> Option<AdmissionSlot> {
        let mut sessions = self.sessions();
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
        let mut sessions = self.admission.sessions();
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
        assert!(admission.sessions().is_empty());
    }
}
