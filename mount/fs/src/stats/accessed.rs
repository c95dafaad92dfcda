//! Updates access times by the `relatime` rule, the default of local filesystems.
//!
//! The kernel does not maintain atime for FUSE. A read updates it at once on this mount, and later on the server. No
//! call waits for that, and a failed update is dropped. Many inodes share one request, and each inode is reported at
//! most once per [`REPORT_DELAY`].

use super::{Stat, Stats};
use crate::error::FsError;
use kfs_base::mutex::lock;
use proto::message::{Access, Op, Outcome, Upload};
use proto::{Ino, Time};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long access times are collected before they are sent.
const REPORT_DELAY: Duration = Duration::from_secs(3);
/// The most inodes with an unsent access time. Further accesses are dropped.
const MAX_WAITING: usize = 4096;
/// An atime of this age is updated even if the file has not changed.
const MAX_ATIME_AGE_SECS: i64 = 24 * 60 * 60;

#[derive(Default)]
pub(super) struct AccessTimes {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: BTreeMap<Ino, Access>,
    /// The updates in flight.
    sent: BTreeMap<Ino, Access>,
    /// Whether the task that sends `waiting` is running.
    sending: bool,
}

impl AccessTimes {
    /// The inode's unacknowledged access time, unless the inode has changed since that read.
    pub(super) fn of(&self, ino: Ino, ctime: Time) -> Option<Time> {
        let state = lock(&self.state);
        let access = state.waiting.get(&ino).or_else(|| state.sent.get(&ino))?;
        (access.ctime == ctime).then_some(access.atime)
    }
}

impl Stats {
    /// Records a read without waiting. Returns whether the atime was updated.
    pub fn record_access(self: &Arc<Self>, ino: Ino) -> bool {
        if !self.context.config().relatime {
            return false;
        }
        // Without cached attributes, no program has recently seen the atime, so skip the update.
        let Some(attr) = self.meta.cache().last_attr(ino) else { return false };
        let stat = self.stat(&attr);
        let now = self.context.client().now();
        if !is_due(&stat, now) {
            return false;
        }
        let mut state = lock(&self.accessed.state);
        if state.waiting.len() >= MAX_WAITING && !state.waiting.contains_key(&ino) {
            return false;
        }
        // `stat.ctime` includes this mount's unacknowledged writes.
        state.waiting.insert(ino, Access { ino, atime: now, ctime: stat.ctime });
        if !std::mem::replace(&mut state.sending, true) {
            let stats = Arc::downgrade(self);
            proto::task::spawn_on(self.context.runtime(), async move {
                loop {
                    tokio::time::sleep(REPORT_DELAY).await;
                    // The final flush of a dropped filesystem has sent its access times.
                    let Some(stats) = stats.upgrade() else { return };
                    let _ = stats.send_access_times().await;
                    let mut state = lock(&stats.accessed.state);
                    if state.waiting.is_empty() {
                        state.sending = false;
                        return;
                    }
                }
            });
        }
        true
    }

    /// Sends all collected access times to the server.
    pub async fn send_access_times(&self) -> Result<(), FsError> {
        loop {
            let batch: Vec<Access> = {
                let mut state = lock(&self.accessed.state);
                let batch: Vec<Access> = state.waiting.values().take(Upload::MAX_ACCESSED).copied().collect();
                for access in &batch {
                    state.waiting.remove(&access.ino);
                    state.sent.insert(access.ino, *access);
                }
                batch
            };
            if batch.is_empty() {
                return Ok(());
            }
            let op = Op::Upload(Upload::Accessed { inodes: batch.clone() });
            let result = self.context.client().requests().submit(op).await;
            if let Ok(reply) = &result
                && let Outcome::Accessed(moved) = &reply.outcome
            {
                self.meta.cache().accessed(reply.at, moved);
            }
            let mut state = lock(&self.accessed.state);
            for access in &batch {
                if state.sent.get(&access.ino) == Some(access) {
                    state.sent.remove(&access.ino);
                }
            }
            drop(state);
            result?;
        }
    }

    /// Drops the pending access time, because a program sets the atime explicitly.
    pub fn forget_access(&self, ino: Ino) {
        let mut state = lock(&self.accessed.state);
        state.waiting.remove(&ino);
        state.sent.remove(&ino);
    }
}

/// Linux's `relatime` rule.
fn is_due(stat: &Stat, now: Time) -> bool {
    stat.atime <= stat.mtime
        || stat.atime <= stat.ctime
        || now.secs.saturating_sub(stat.atime.secs) >= MAX_ATIME_AGE_SECS
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::message::FileKind;

    #[test]
    fn an_atime_moves_once_after_each_change_and_once_a_day() {
        let at = |secs| Time { secs, nanos: 5 };
        let stat = |atime, mtime, ctime| Stat {
            ino: 1,
            kind: FileKind::File,
            mode: 0,
            uid: 0,
            gid: 0,
            nlink: 1,
            size: 0,
            blocks: 0,
            atime: at(atime),
            mtime: at(mtime),
            ctime: at(ctime),
            rdev: 0,
            covering: None,
        };
        let day = 86_400;
        for (atime, mtime, ctime, now, due) in [
            (10, 10, 10, 10, true),
            (11, 10, 10, 12, false),
            (11, 12, 10, 13, true),
            (11, 10, 12, 13, true),
            (11, 10, 10, 10 + day, false),
            (11, 10, 10, 11 + day, true),
            (11, 10, 10, 1, false),
        ] {
            assert_eq!(is_due(&stat(atime, mtime, ctime), at(now)), due, "{atime} {mtime} {ctime} {now}");
        }
    }
}
