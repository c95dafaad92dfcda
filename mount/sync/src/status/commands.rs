//! The requests about single paths that other commands send to a running sync: waiting for them, and answering holds.
//!
//! Sync answers a waiting command once it has scanned the paths again and has no work left there. Work elsewhere in the
//! folder does not count.

use super::growing::Growing;
use super::lag::{Lag, overlaps};
use super::{Ask, Monitor, Phase, TIMEOUT, is_running, request, saved, send};
use crate::model::{Decision, RelPath, Selection};
use crate::safety::Paths;
use kfs_base::mutex::lock;
use kfs_engines::error::{self, Context, Result, ensure};
use kfs_sys::socket::Channel;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

/// The user's decision about some of the holds.
#[derive(Clone, Serialize, Deserialize)]
pub struct Answer {
    holds: BTreeSet<RelPath>,
    decision: Decision,
}

/// The commands that sync has yet to serve.
#[derive(Default)]
pub struct Commands {
    /// Locked after the event queue.
    waiters: Mutex<Vec<(Channel, BTreeSet<RelPath>)>>,
    answers: Mutex<BTreeMap<RelPath, Decision>>,
}

/// The work that a round has left undone.
pub struct Backlog<'a> {
    pub busy: Vec<RelPath>,
    pub held: &'a Paths,
    pub growing: &'a Growing,
}

/// Waits until the sync of `dir` has caught up with these relative paths, or returns why it has not.
pub fn wait(dir: &Path, paths: &[PathBuf], timeout: Duration) -> Option<Lag> {
    let paths = BTreeSet::from_iter(paths.iter().map(|path| RelPath::new(path.as_os_str().as_bytes())));
    exchange(dir, &Ask::Wait(paths), timeout).unwrap_or_else(|error| {
        Some(match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Lag::Busy,
            // A sync of another release hangs up.
            _ if is_running(dir) => Lag::Busy,
            _ => Lag::Stopped { held_files: saved(dir).held_deletions },
        })
    })
}

impl Answer {
    pub fn parse(dir: &Path, paths: &[PathBuf], decision: Decision) -> Result<Answer> {
        let parse =
            |path: &[PathBuf]| error::ok(Selection::parse(dir, path)?.paths().first().cloned().unwrap_or_default());
        Ok(Answer { holds: paths.chunks(1).map(parse).collect::<Result<_>>()?, decision })
    }

    /// Returns whether a running sync has taken it.
    pub fn send(&self, dir: &Path) -> Result<bool> {
        let Ok(report) = request(dir, None) else { return Ok(false) };
        for hold in &self.holds {
            // A sync that has just started has not found its questions yet.
            let is_skipped = report.skipped.may_ask_for(self.decision.flag(), hold)
                || report.state != Phase::Incomplete && report.pending.may_have(hold);
            if self.decision == Decision::Upload {
                ensure!(
                    is_skipped,
                    "no upload is held at {hold}; `kfs status` with the folder's path lists the skipped paths"
                );
            }
            let is_held = is_skipped || report.holds.may_have(hold);
            ensure!(is_held, "no deletion is held at {hold}; `kfs status` with the folder's path lists the holds");
        }
        exchange(dir, &Ask::Answer(self.clone()), TIMEOUT).context("cannot talk to the running sync")?;
        Ok(true)
    }

    /// Sync applies it after its current or first round, which finds the deletions.
    pub fn enqueue(self, monitor: &Monitor) {
        for hold in self.holds {
            lock(&monitor.commands.answers).insert(hold.clone(), self.decision);
            monitor.events.rescan(hold);
        }
    }
}

impl Commands {
    pub fn has_waiters(&self) -> bool {
        !lock(&self.waiters).is_empty()
    }

    pub fn take_answers(&self) -> BTreeMap<RelPath, Decision> {
        std::mem::take(&mut lock(&self.answers))
    }
}

impl Monitor {
    /// Runs between rounds, when the report is current.
    pub(crate) fn answer_waiters<'a>(&self, backlog: impl FnOnce() -> Backlog<'a>) {
        if !self.commands.has_waiters() {
            return;
        }
        let (Backlog { busy, held, growing }, report) = (backlog(), self.update(|report| report.clone()));
        let queue = self.events.queue();
        lock(&self.commands.waiters).retain(|(channel, paths)| {
            let mut changed = queue.scope.paths().chain(&busy).filter(|path| !growing.has_caught_up(path));
            if !queue.requests.is_empty() || queue.has_new_waiter || changed.any(|path| overlaps(path, paths)) {
                return !channel.has_input();
            }
            let _ = channel.send(&Lag::of_idle(paths, held, &report));
            false
        });
    }
}

pub(super) fn enqueue(channel: Channel, paths: BTreeSet<RelPath>, monitor: &Monitor) {
    // One step, so that no round ends with the waiter but without its scan.
    monitor.events.push(|queue| {
        for path in &paths {
            queue.scope.add_tree(path.clone());
            // The feed may not have reported the command's changes yet.
            queue.feed.add_change(path.clone());
        }
        queue.has_new_waiter = true;
        let mut waiters = lock(&monitor.commands.waiters);
        waiters.retain(|(channel, _)| !channel.has_input());
        waiters.push((channel, paths));
    });
}

fn exchange(dir: &Path, ask: &Ask, timeout: Duration) -> io::Result<Option<Lag>> {
    send(dir, ask)?.receive(timeout)
}
