//! Inode numbers that stay unique when the log loses its newest records (machine version 2).
//!
//! After such a loss, clients resend unanswered creates before the new epoch begins. A shared counter would give them
//! the numbers of lost files, which mounts still use. So each session draws from its own range. It also holds a spare
//! range, so that its unanswered requests never reach a range whose reservation was lost.

use super::features::Feature;
use super::rows::{EPOCH_SKIPS, Jump, Key, Turn, table};
use proto::message::Refusal;
use proto::{Epoch, Ino, SessionId};
use serde::{Deserialize, Serialize};

/// More numbers than a client has unanswered requests.
const RANGE: u32 = 1024;

#[derive(Serialize, Deserialize)]
struct InodeRanges {
    next: Ino,
    left: u32,
    spare: Ino,
}

fn key(session: SessionId) -> Vec<u8> {
    Key::new(table::INODE_RANGES).bytes(&session.0).done()
}

impl Turn<'_> {
    /// Reserves the ranges of the session that is opening. A namespace without free numbers still opens.
    pub fn reserve_inode_ranges(&mut self) {
        if self.ctx.has(Feature::InodeRanges)
            && let Ok(next) = self.next_inos(2 * RANGE)
        {
            self.rows.put(&key(self.ctx.by), &InodeRanges { next, left: RANGE, spare: Ino(next.0 + u64::from(RANGE)) });
        }
    }

    pub fn drop_inode_ranges(&mut self, session: SessionId) {
        if self.ctx.has(Feature::InodeRanges) {
            self.rows.delete(&key(session));
        }
    }

    /// The session's next number. A session that opened under version 1 uses the shared counter.
    pub fn next_session_ino(&mut self) -> Result<Ino, Refusal> {
        let key = key(self.ctx.by);
        let Some(mut ranges) = self.rows.get::<InodeRanges>(&key) else { return self.next_inos(1) };
        if ranges.left == 0 {
            ranges = InodeRanges { next: ranges.spare, left: RANGE, spare: self.next_inos(RANGE)? };
        }
        self.rows.put(&key, &InodeRanges { next: Ino(ranges.next.0 + 1), left: ranges.left - 1, ..ranges });
        Ok(ranges.next)
    }

    /// How far a counter last used in `counted` advances. Every epoch since may have lost its own advance.
    pub fn inodes_skipped_since(&self, counted: Epoch, next: u64) -> u64 {
        if let Some(jump) = Jump::between(counted, self.ctx.at.epoch) {
            return jump.skipped_inodes(next);
        }
        let epochs = if self.ctx.has(Feature::InodeRanges) { self.ctx.at.epoch.0.saturating_sub(counted.0) } else { 1 };
        EPOCH_SKIPS * u64::from(epochs)
    }

    /// The epoch from which a new namespace counts: an earlier epoch may have lost the namespace with its first files.
    pub fn first_counted_epoch(&self) -> Epoch {
        if self.ctx.has(Feature::InodeRanges) { Epoch(1) } else { self.ctx.at.epoch }
    }
}
