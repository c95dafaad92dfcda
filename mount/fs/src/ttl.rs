//! Decides how long the kernel may cache the result of an operation.

use crate::Fs;
use crate::stats::Stat;
use kfs_client::RecallCount;
use std::time::Duration;

/// Computes how long the kernel may cache an operation's results. The TTL is zero unless this mount is notified before
/// another client changes them. The filesystem is not idle while this exists.
pub struct KernelTtl {
    fs: Fs,
    since: RecallCount,
}

impl KernelTtl {
    pub(crate) fn new(fs: Fs) -> KernelTtl {
        KernelTtl { since: fs.client().shown().since(), fs }
    }

    /// The TTL of a name and its attributes, for replies that carry only one TTL.
    pub fn entry(&self, dir: u64, name: &[u8], stat: &Stat) -> Duration {
        self.name(dir, name).min(self.attributes(stat))
    }

    /// The TTL of an inode's attributes.
    pub fn attributes(&self, stat: &Stat) -> Duration {
        self.fs.cached().attributes_ttl(self.since, stat)
    }

    /// The TTL of a directory entry, or of its absence.
    pub fn name(&self, dir: u64, name: &[u8]) -> Duration {
        self.fs.cached().name_ttl(self.since, dir, name)
    }
}
