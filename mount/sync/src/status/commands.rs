//! The requests about single paths that other commands send to a running sync: waiting for them, and answering holds.
//!
//! Sync answers a waiting command once it has scanned the paths again and has no work left there. Work elsewhere in the
//! folder does not count.

use super::growing::Growing;
use super::lag::{Lag, overlaps};
use super::{Monitor, Phase, QUERY, TIMEOUT, request, saved, send};
use crate::events::is_waiting;
use crate::model::{Decision, RelPath, Selection};
use crate::safety::Paths;
use anyhow::{Context, Result, ensure};
use kfs_base::mutex::lock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

/// Sync echoes it, and then reads one line with a [`Command`].
pub(super) const REQUEST: u8 = b'c';
const MAX_MESSAGE_BYTES: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
enum Command {
    Wait(BTreeSet<RelPath>),
    Answer(Answer),
}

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
    waiters: Mutex<Vec<(UnixStream, BTreeSet<RelPath>)>>,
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
    exchange(dir, &Command::Wait(paths), timeout).unwrap_or_else(|error| {
        Some(match error.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => Lag::Busy,
            _ => Lag::Stopped { held_files: saved(dir).held_deletions },
        })
    })
}

impl Answer {
    pub fn parse(dir: &Path, paths: &[PathBuf], decision: Decision) -> Result<Answer> {
        let parse =
            |path: &[PathBuf]| anyhow::Ok(Selection::parse(dir, path)?.paths().first().cloned().unwrap_or_default());
        Ok(Answer { holds: paths.chunks(1).map(parse).collect::<Result<_>>()?, decision })
    }

    /// Returns whether a running sync has taken it.
    pub fn send(&self, dir: &Path) -> Result<bool> {
        let Ok(report) = request(dir, QUERY) else { return Ok(false) };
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
        exchange(dir, &Command::Answer(self.clone()), TIMEOUT).context("cannot talk to the running sync")?;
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
        lock(&self.commands.waiters).retain_mut(|(stream, paths)| {
            let mut changed = queue.scope.paths().chain(&busy).filter(|path| !growing.has_caught_up(path));
            if !queue.requests.is_empty() || queue.has_new_waiter || changed.any(|path| overlaps(path, paths)) {
                return is_waiting(stream);
            }
            let _ = reply(stream, Lag::of_idle(paths, held, &report));
            false
        });
    }
}

pub(super) fn accept(mut stream: UnixStream, monitor: &Monitor) -> io::Result<()> {
    let mut line = Vec::new();
    stream.write_all(&[REQUEST])?;
    BufReader::new((&stream).take(MAX_MESSAGE_BYTES)).read_until(b'\n', &mut line)?;
    match serde_json::from_slice(&line)? {
        Command::Answer(answer) => {
            answer.enqueue(monitor);
            reply(&mut stream, None)
        }
        Command::Wait(paths) => {
            stream.set_nonblocking(true)?;
            // One step, so that no round ends with the waiter but without its scan.
            monitor.events.push(|queue| {
                for path in &paths {
                    queue.scope.add_tree(path.clone());
                    // The feed may not have reported the command's changes yet.
                    queue.feed.add_change(path.clone());
                }
                queue.has_new_waiter = true;
                let mut waiters = lock(&monitor.commands.waiters);
                waiters.retain_mut(|(stream, _)| is_waiting(stream));
                waiters.push((stream, paths));
            });
            Ok(())
        }
    }
}

fn exchange(dir: &Path, command: &Command, timeout: Duration) -> io::Result<Option<Lag>> {
    let mut stream = send(dir, REQUEST, timeout)?;
    // The echo.
    stream.read_exact(&mut [0])?;
    writeln!(stream, "{}", serde_json::to_string(command)?)?;
    Ok(serde_json::from_reader(BufReader::new(stream.take(MAX_MESSAGE_BYTES)))?)
}

fn reply(stream: &mut UnixStream, lag: Option<Lag>) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(&lag)?)
}
