//! `kfs flush` for a synced folder: the exchange with a running sync.
//!
//! A sync answers only after a full scan that began after the request, and once it has nothing left to do.

use super::{Ask, Monitor, Report, send};
use crate::events::{Verdict, Waiters};
use kfs_engines::error::{Context, Result, bail};
use kfs_sys::socket::Channel;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_millis(100);
const NOTICE_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the running sync has made all changes durable. Returns `false` if no sync is running. `on_wait` gets
/// its report at intervals.
pub fn ask(dir: &Path, deadline: Instant, mut on_wait: impl FnMut(&Report)) -> Result<bool> {
    while Instant::now() < deadline {
        match send(dir, &Ask::Flush).and_then(|channel| receive(&channel, dir, deadline, &mut on_wait)) {
            Ok(verdict) => return verdict.map(|()| true).map_err(Into::into),
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::ConnectionRefused => return Ok(false),
                ErrorKind::WouldBlock | ErrorKind::TimedOut => break,
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => {}
                _ => return Err(error).context("cannot talk to its sync; restart that sync"),
            },
        }
        // The sync has ended or restarted without an answer.
        std::thread::sleep(RETRY_DELAY);
    }
    let awaited = peek(dir).and_then(|report| report.awaited());
    let awaited = awaited.map(|text| format!(" while {text}")).unwrap_or_default();
    bail!("timed out{awaited}; sync keeps running: see `kfs status` with the folder's path, or raise --timeout")
}

pub(super) fn enqueue(channel: Channel, monitor: &Monitor) {
    monitor.events.push(|queue| {
        queue.flushes.add(Waiters(vec![channel]));
        queue.scope.add_everything();
    });
}

fn receive(channel: &Channel, dir: &Path, deadline: Instant, on_wait: &mut impl FnMut(&Report)) -> io::Result<Verdict> {
    let left = || deadline.saturating_duration_since(Instant::now());
    while left() > NOTICE_INTERVAL && !channel.await_input(NOTICE_INTERVAL) {
        if let Some(report) = peek(dir) {
            on_wait(&report);
        }
    }
    channel.receive(left())
}

/// A suspended sync must not make the flush outlast its timeout by much.
fn peek(dir: &Path) -> Option<Report> {
    let mut report: Report = send(dir, &Ask::Report(None)).ok()?.receive(NOTICE_INTERVAL / 4).ok()?;
    report.name_writers(dir);
    Some(report)
}
