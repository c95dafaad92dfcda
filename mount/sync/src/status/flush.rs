//! `kfs flush` for a synced folder: the exchange with a running sync, and the verdict.
//!
//! A sync answers only after a full scan that began after the request, and once it has nothing left to do.

use super::{Ask, List, Monitor, Report, send};
use crate::events::{Verdict, Waiters};
use crate::model::Direction;
use crate::safety::held_message;
use anyhow::{Context, Result, anyhow, bail};
use kfs_base::mutex::lock;
use kfs_sys::socket::Channel;
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};

const RETRY_DELAY: Duration = Duration::from_millis(100);
const TIMED_OUT: &str = "timed out; sync keeps running: see `kfs status` with the folder's path, or raise --timeout";

/// Waits until the running sync has made all changes durable. Returns `false` if no sync is running.
pub fn ask(dir: &Path, deadline: Instant) -> Result<bool> {
    loop {
        let left = deadline.checked_duration_since(Instant::now()).context(TIMED_OUT)?;
        match send(dir, &Ask::Flush).and_then(|channel| channel.receive::<Verdict>(left)) {
            Ok(verdict) => return verdict.map(|()| true).map_err(|why| anyhow!(why)),
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::ConnectionRefused => return Ok(false),
                ErrorKind::WouldBlock | ErrorKind::TimedOut => bail!(TIMED_OUT),
                ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => {}
                _ => return Err(error).context("cannot talk to its sync; restart that sync"),
            },
        }
        // The sync has ended or restarted without an answer.
        std::thread::sleep(RETRY_DELAY);
    }
}

/// The result of a flush. Call this when sync has nothing left to do.
pub fn verdict(monitor: &Monitor) -> Verdict {
    judge(&lock(&monitor.live).report)
}

pub(super) fn enqueue(channel: Channel, monitor: &Monitor) {
    monitor.events.push(|queue| {
        queue.flushes.add(Waiters(vec![channel]));
        queue.scope.add_everything();
    });
}

fn judge(report: &Report) -> Verdict {
    if report.held_deletions > 0 {
        return Err(held_message(report.held_deletions));
    }
    require_empty(&report.errors, "paths could not be synced")?;
    require_empty(&report.pending, "paths are still pending")?;
    require_empty(&report.skipped, "paths are skipped or wait for your answer")?;
    // The differences of a send-only folder are remote changes.
    if report.direction != Direction::SendOnly || report.read_only {
        require_empty(&report.differences, "local changes stay in this one-way folder")?;
    }
    require_empty(&report.conflicts, "conflict copies need to be merged or deleted")
}

fn require_empty(list: &List, problem: &str) -> Verdict {
    let count = list.count - list.harmless;
    if count == 0 {
        return Ok(());
    }
    let example = list
        .items
        .iter()
        .find(|line| !line.is_harmless)
        .map(|line| format!(", such as {}", line.path))
        .unwrap_or_default();
    Err(format!("{problem} ({count}{example}); `kfs status` with the folder's path lists them"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Reason, RelPath};

    fn one(reason: &str) -> List {
        List::with_reasons([(&RelPath::new(b"file"), reason)].into_iter())
    }

    #[test]
    fn every_local_change_that_the_server_lacks_fails_the_flush() {
        let clean = Report::default;
        for report in [
            Report { held_deletions: 1, ..clean() },
            Report { errors: one("quota"), ..clean() },
            Report { pending: one(""), ..clean() },
            Report { skipped: one("too large"), ..clean() },
            Report { conflicts: one(""), ..clean() },
            Report { differences: one(""), direction: Direction::ReceiveOnly, ..clean() },
        ] {
            assert!(judge(&report).is_err(), "{}", report.text(true));
        }
        let special = [(&RelPath::new(b"fifo"), crate::model::Verdict::Skip(Reason::Special))];
        assert_eq!(judge(&Report { skipped: List::of_verdicts(special.into_iter()), ..clean() }), Ok(()));
        assert_eq!(judge(&Report { differences: one(""), direction: Direction::SendOnly, ..clean() }), Ok(()));
    }
}
