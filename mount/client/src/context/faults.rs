//! Logs faults of the log or the session, and keeps the latest for `kfs status`.
//!
//! An outage repeats several faults whose messages differ only in numbers. Each is logged once.

use crate::types::LastFault;
use kfs_base::mutex::lock;
use std::sync::Mutex;

/// A fault is logged again if it recurs after this long.
const QUIET_MS: u64 = 60_000;

/// A fault is resolved once a message from the server arrives this long after its last occurrence.
const RESOLVED_AFTER_MS: u64 = 2_000;

/// How many distinct faults are remembered.
const MAX_RECENT: usize = 8;

#[derive(Default)]
pub struct FaultLog(Mutex<Faults>);

#[derive(Default)]
struct Faults {
    last: Option<Fault>,
    /// Each fault's message without its numbers, and the time of its last occurrence.
    recent: Vec<(String, u64)>,
}

struct Fault {
    what: String,
    at_ms: u64,
    /// The recovery is logged only if the fault was.
    is_logged: bool,
    is_resolved: bool,
}

/// Strips the digits from a message, so that repeats that differ only in durations or counts compare equal.
pub fn without_numbers(reason: &str) -> String {
    reason.chars().filter(|c| !c.is_ascii_digit()).collect()
}

impl FaultLog {
    /// Logs a fault, unless it repeats a recent one.
    pub fn record(&self, now_ms: u64, what: String) {
        if self.note_fault(now_ms, &what) {
            tracing::warn!("{what}");
        }
    }

    fn note_fault(&self, now_ms: u64, what: &str) -> bool {
        let Faults { last, recent } = &mut *lock(&self.0);
        recent.retain(|(_, at_ms)| now_ms < at_ms + QUIET_MS);
        let kind = without_numbers(what);
        let is_repeat = match recent.iter_mut().find(|(other, _)| *other == kind) {
            Some((_, at_ms)) => {
                *at_ms = now_ms;
                true
            }
            None => {
                if recent.len() == MAX_RECENT {
                    recent.remove(0);
                }
                recent.push((kind, now_ms));
                false
            }
        };
        let is_logged = !is_repeat || last.as_ref().is_some_and(|fault| fault.is_logged && !fault.is_resolved);
        *last = Some(Fault { what: what.to_owned(), at_ms: now_ms, is_logged, is_resolved: false });
        !is_repeat
    }

    /// Logs the recovery if the server's last message resolves the current fault.
    pub fn note_contact(&self, last_received_ms: u64) {
        if self.resolve(last_received_ms) {
            tracing::warn!("the server is reachable again");
        }
    }

    /// Marks the current fault as resolved if that is due. Returns whether to log the recovery.
    fn resolve(&self, last_received_ms: u64) -> bool {
        let last = &mut lock(&self.0).last;
        let Some(fault) =
            last.as_mut().filter(|fault| !fault.is_resolved && last_received_ms > fault.at_ms + RESOLVED_AFTER_MS)
        else {
            return false;
        };
        fault.is_resolved = true;
        fault.is_logged
    }

    /// After a new session opens, the server's next message resolves the current fault, and any further fault is
    /// logged.
    pub fn session_replaced(&self) {
        let mut faults = lock(&self.0);
        faults.recent.clear();
        if let Some(fault) = &mut faults.last {
            fault.at_ms = 0;
        }
    }

    pub fn current(&self, now_ms: u64) -> Option<LastFault> {
        let faults = lock(&self.0);
        let last = faults.last.as_ref().filter(|fault| !fault.is_resolved && fault.at_ms > 0);
        last.map(|fault| LastFault { what: fault.what.clone(), ago_ms: now_ms.saturating_sub(fault.at_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_logged_when_it_starts_and_when_it_recurs() {
        let last = FaultLog::default();
        assert!(
            last.note_fault(1, "away 1 ms")
                && !last.note_fault(50_000, "away 2 ms")
                && !last.note_fault(100_000, "away 3 ms")
        );
        assert!(last.note_fault(160_002, "away 4 ms"));
        assert_eq!(last.current(161_002), Some(LastFault { what: "away 4 ms".to_owned(), ago_ms: 1_000 }));
        last.session_replaced();
        assert_eq!(last.current(161_002), None);
        assert!(last.resolve(161_002), "the recovery is logged");
        assert!(last.note_fault(161_002, "away 5 ms"));
    }

    #[test]
    fn alternating_faults_are_logged_once_each() {
        let last = FaultLog::default();
        let is_logged = |at: u64| last.note_fault(at * 10_000 + 1, ["cannot append", "cannot log in"][at as usize % 2]);
        assert_eq!((0..360).filter(|at| is_logged(*at)).count(), 2);
    }

    #[test]
    fn recovery_from_a_flapping_fault_is_logged_once() {
        let last = FaultLog::default();
        assert!(!last.resolve(1) && last.note_fault(1_000, "away"));
        assert!(!last.resolve(1_500) && last.resolve(4_000) && !last.resolve(5_000));
        assert_eq!(last.current(5_000), None);
        assert!(!last.note_fault(6_000, "away") && !last.resolve(9_000), "neither is logged again so soon");
    }
}
