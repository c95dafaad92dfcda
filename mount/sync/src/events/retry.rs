//! Tracks paths that could not be synced, and when to try them again.

use crate::model::{Busy, RelPath, Scope};
use kfs_engines::error::{Error, Kind};
use kfs_engines::report::Reporter;
use proto::message::Refusal;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const FIRST_DELAY: Duration = Duration::from_millis(25);
const MAX_DELAY: Duration = Duration::from_secs(30);
/// A race is reported only when it persists, after about three seconds.
const SILENT_ATTEMPTS: u32 = 7;
/// Gives a delay of under a second between the checks for a close.
const POLL_ATTEMPTS: u32 = 5;
/// Further failures of one round appear only in the status.
const MAX_LOGGED: usize = 20;

pub struct Retries {
    reporter: Arc<dyn Reporter>,
    failures: BTreeMap<RelPath, Failure>,
    /// The failures that the current round tries again.
    retried: BTreeMap<RelPath, Failure>,
    /// The failures whose next attempt runs in the background.
    suspended: BTreeMap<RelPath, Failure>,
    /// The background transfers that began before space was last freed.
    overtaken: BTreeSet<RelPath>,
    logged: usize,
}

struct Failure {
    attempts: u32,
    lacks_space: bool,
    due: Instant,
    /// The error text, once the failure is reported to the user.
    message: Option<String>,
    /// The reason for the delay, if it clears without the user's help.
    awaits: Option<String>,
}

impl Retries {
    pub fn new(reporter: Arc<dyn Reporter>) -> Retries {
        Retries {
            reporter,
            failures: BTreeMap::new(),
            retried: BTreeMap::new(),
            suspended: BTreeMap::new(),
            overtaken: BTreeSet::new(),
            logged: 0,
        }
    }

    /// Adds the paths that are due to a new round's scope.
    pub fn begin_round(&mut self, scope: &mut Scope, includes_reported: bool) {
        let now = Instant::now();
        for (path, failure) in &self.failures {
            if failure.due <= now && (includes_reported || failure.message.is_none()) || scope.covers(path) {
                scope.add_tree(path.clone());
            }
        }
    }

    /// Forgets the failures in the scope, unless they recur.
    pub fn scanned(&mut self, scope: &Scope) {
        self.retried = self.failures.extract_if(.., |path, _| scope.covers_tree(path)).collect();
        self.retried.extend(self.suspended.extract_if(.., |path, _| scope.covers(path)));
        self.logged = 0;
    }

    /// The round does not try this path after all.
    pub fn postpone(&mut self, path: &RelPath) {
        if let Some(failure) = self.retried.remove(path) {
            self.failures.insert(path.clone(), Failure { due: Instant::now() + delay(failure.attempts), ..failure });
        }
    }

    /// Keeps a tree pending, and scans it again at `due`.
    pub fn defer(&mut self, tree: &RelPath, due: Instant) {
        let awaits = Some("it is a new directory that still grows".to_owned());
        let failure = Failure { attempts: 0, lacks_space: false, due, message: None, awaits };
        self.failures.entry(tree.clone()).or_insert(failure);
    }

    /// The attempt outlasts the round, so the earlier ones still count when it fails.
    pub fn suspend(&mut self, path: &RelPath) {
        self.suspended.extend(self.retried.remove_entry(path));
    }

    /// `cost` is the time that the attempt took. An upload that fails late is not repeated back to back.
    pub fn fail(&mut self, path: &RelPath, error: &Error, cost: Duration) {
        if self.failures.contains_key(path) {
            return;
        }
        let earlier = self.retried.remove(path);
        let (least, pause) = if error.kind().is_race() { (0, Duration::ZERO) } else { (SILENT_ATTEMPTS, cost * 4) };
        let is_overwritten = error.kind() == Kind::Busy(Busy::Overwriting);
        let awaits = is_overwritten.then(|| Busy::Overwriting.to_string());
        let most = if is_overwritten { POLL_ATTEMPTS } else { u32::MAX };
        let attempts = earlier.as_ref().map_or(0, |earlier| earlier.attempts + 1).max(least).min(most);
        let lacks_space = error.kind().lacks_space();
        let message = (attempts >= SILENT_ATTEMPTS).then(|| explain(error));
        if let Some(text) = &message
            && earlier.is_none_or(|earlier| earlier.message != message)
            && self.logged < MAX_LOGGED
        {
            self.logged += 1;
            self.reporter.notice(format!("cannot sync {path}: {text}"));
        }
        self.failures.insert(
            path.clone(),
            Failure { attempts, lacks_space, due: Instant::now() + delay(attempts).max(pause), message, awaits },
        );
    }

    pub fn next_due(&self, includes_reported: bool) -> Option<Instant> {
        let failures = self.failures.values().filter(|failure| includes_reported || failure.message.is_none());
        failures.map(|failure| failure.due).min()
    }

    pub fn paths(&self) -> impl Iterator<Item = &RelPath> {
        self.failures.keys()
    }

    pub fn unreported(&self) -> impl Iterator<Item = &RelPath> {
        self.failures.iter().filter(|(_, failure)| failure.message.is_none()).map(|(path, _)| path)
    }

    /// The paths that wait for another program, with the reason.
    pub fn waiting(&self) -> impl Iterator<Item = (&RelPath, &str)> {
        self.failures.iter().filter_map(|(path, failure)| Some((path, failure.awaits.as_deref()?)))
    }

    /// The paths that a remote deletion may make room for.
    pub fn lacking_space(&self) -> impl Iterator<Item = &RelPath> {
        self.failures.iter().filter(|(_, failure)| failure.lacks_space).map(|(path, _)| path)
    }

    /// Whether a path lacks space, even if its next attempt is running.
    pub fn is_out_of_space(&self) -> bool {
        self.failures.values().chain(self.suspended.values()).any(|failure| failure.lacks_space)
    }

    /// Ends a round, while these transfers are `running`. Returns the paths that may fit now. A large file may have
    /// been refused before the space was freed, although only a later round learns that.
    pub fn may_fit(&mut self, has_freed_space: bool, running: Vec<RelPath>) -> Vec<RelPath> {
        let paths =
            self.lacking_space().filter(|path| has_freed_space || self.overtaken.contains(path)).cloned().collect();
        let unfinished = running.into_iter().filter(|path| !self.failures.contains_key(path));
        self.overtaken = unfinished.filter(|path| has_freed_space || self.overtaken.contains(path)).collect();
        paths
    }

    pub fn reported(&self) -> impl Iterator<Item = (&RelPath, &str)> {
        self.failures.iter().filter_map(|(path, failure)| Some((path, failure.message.as_deref()?)))
    }
}

fn delay(attempts: u32) -> Duration {
    FIRST_DELAY.saturating_mul(2_u32.saturating_pow(attempts)).min(MAX_DELAY)
}

fn explain(error: &Error) -> String {
    let text = match error.kind() {
        Kind::Refused(Refusal::QuotaExceeded) => {
            "quota exceeded; delete files, or ask for a larger quota or share limit (see `kfs df`)"
        }
        Kind::Refused(Refusal::NoSpace) => "the server's disk is full; delete files or tell the administrator",
        Kind::Refused(Refusal::NotPermitted) => "the remote directory is read-only; ask its owner for write access",
        // A scan precedes each attempt, so another client has replaced the entry in between every time.
        Kind::NotFound | Kind::Refused(Refusal::NotFound) => "it keeps changing on the server",
        Kind::Local(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
            "the local disk is full; free some space, for example in .kfs/trash"
        }
        _ => return format!("{error:#}"),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kfs_engines::remote::RemoteError;
    use kfs_engines::remote::session::SessionError;

    #[test]
    fn a_file_that_is_replaced_before_each_download_is_not_called_missing() {
        let error: kfs_engines::error::Error =
            RemoteError::call("log".as_ref())(SessionError::Refused(Refusal::Stale)).into();
        assert!(error.kind().is_race());
        assert_eq!(explain(&error), "it keeps changing on the server");
    }
}
