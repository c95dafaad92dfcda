//! Logs faults of the log or the session, and keeps the latest for `kfs status`.
//!
//! An outage repeats several faults whose messages differ only in numbers. Each is logged once.

use crate::types::Trouble;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The same trouble after so long a time without any is told again.
const QUIET_MS: u64 = 60_000;

/// It is over when the server has been heard so long after it was last met.
const OVER_MS: u64 = 2_000;

/// Kinds of trouble that are remembered.
const MAX_MET: usize = 8;

#[derive(Default)]
pub struct FaultLog(Mutex<Troubles>);

#[derive(Default)]
struct Troubles {
    last: Option<Told>,
    /// Each without its numbers, and when it was last met.
    met: Vec<(String, u64)>,
}

struct Told {
    what: String,
    at_ms: u64,
    /// It was logged, and so its end is.
    is_logged: bool,
    is_over: bool,
}

/// What a reason is compared by: the numbers in it only tell how long it has lasted, or how often it was met.
pub fn without_numbers(reason: &str) -> String {
    reason.chars().filter(|c| !c.is_ascii_digit()).collect()
}

impl FaultLog {
    /// Logs what has gone wrong now, unless it only goes on.
    pub fn tell(&self, now_ms: u64, what: String) {
        if self.is_news(now_ms, &what) {
            tracing::warn!("{what}");
        }
    }

    fn is_news(&self, now_ms: u64, what: &str) -> bool {
        let Troubles { last, met } = &mut *self.troubles();
        met.retain(|(_, at_ms)| now_ms < at_ms + QUIET_MS);
        let kind = without_numbers(what);
        let goes_on = match met.iter_mut().find(|(other, _)| *other == kind) {
            Some((_, at_ms)) => {
                *at_ms = now_ms;
                true
            }
            None => {
                if met.len() == MAX_MET {
                    met.remove(0);
                }
                met.push((kind, now_ms));
                false
            }
        };
        let is_logged = !goes_on || last.as_ref().is_some_and(|told| told.is_logged && !told.is_over);
        *last = Some(Told { what: what.to_owned(), at_ms: now_ms, is_logged, is_over: false });
        !goes_on
    }

    /// The server was last heard then.
    pub fn heard(&self, heard_ms: u64) {
        if self.ends(heard_ms) {
            tracing::warn!("the server is reachable again");
        }
    }

    /// Whether that ends trouble of which there was word.
    fn ends(&self, heard_ms: u64) -> bool {
        let last = &mut self.troubles().last;
        let Some(told) = last.as_mut().filter(|told| !told.is_over && heard_ms > told.at_ms + OVER_MS) else {
            return false;
        };
        told.is_over = true;
        told.is_logged
    }

    fn troubles(&self) -> MutexGuard<'_, Troubles> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another session has been opened: what is heard next ends it, and whatever comes now is new.
    pub fn is_over(&self) {
        let mut troubles = self.troubles();
        troubles.met.clear();
        if let Some(told) = &mut troubles.last {
            told.at_ms = 0;
        }
    }

    pub fn shown(&self, now_ms: u64) -> Option<Trouble> {
        let troubles = self.troubles();
        let last = troubles.last.as_ref().filter(|told| !told.is_over && told.at_ms > 0);
        last.map(|told| Trouble { what: told.what.clone(), ago_ms: now_ms.saturating_sub(told.at_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trouble_is_told_when_it_begins_and_when_it_begins_again() {
        let last = FaultLog::default();
        assert!(
            last.is_news(1, "away 1 ms") && !last.is_news(50_000, "away 2 ms") && !last.is_news(100_000, "away 3 ms")
        );
        assert!(last.is_news(160_002, "away 4 ms"));
        assert_eq!(last.shown(161_002), Some(Trouble { what: "away 4 ms".to_owned(), ago_ms: 1_000 }));
        last.is_over();
        assert_eq!(last.shown(161_002), None);
        assert!(last.ends(161_002), "its end is told");
        assert!(last.is_news(161_002, "away 5 ms"));
    }

    #[test]
    fn what_goes_wrong_in_turn_is_told_once_each() {
        let last = FaultLog::default();
        let news = |at: u64| last.is_news(at * 10_000 + 1, ["cannot append", "cannot log in"][at as usize % 2]);
        assert_eq!((0..360).filter(|at| news(*at)).count(), 2);
    }

    #[test]
    fn the_end_of_trouble_is_told_once_and_not_each_time_that_it_comes_and_goes() {
        let last = FaultLog::default();
        assert!(!last.ends(1) && last.is_news(1_000, "away"));
        assert!(!last.ends(1_500) && last.ends(4_000) && !last.ends(5_000));
        assert_eq!(last.shown(5_000), None);
        assert!(!last.is_news(6_000, "away") && !last.ends(9_000), "neither is told again so soon");
    }
}
