//! Decides how long the kernel may cache the result of an operation.

use super::attrs::Stat;
use crate::Fs;
use kfs_client::RecallCount;
use proto::Name;
use proto::message::Lease;
use std::time::Duration;

/// Computes how long the kernel may cache an operation's results. The TTL is zero unless this mount is notified before
/// another client changes them.
pub struct KernelTtl {
    fs: Fs,
    since: RecallCount,
    caches_names: bool,
}

impl KernelTtl {
    pub fn without_names_if(self, condition: bool) -> KernelTtl {
        KernelTtl { caches_names: !condition, ..self }
    }

    /// The TTL of an inode's attributes.
    pub fn attributes(&self, stat: &Stat) -> Duration {
        let ino = self.fs.ino(stat.ino);
        let volume = self.fs.volume();
        let client = volume.client();
        let Some(covering) = stat.covering else { return Duration::ZERO };
        if !self.fs.inner.kernel.is_attached() || volume.meta().is_changing(&covering) {
            return Duration::ZERO;
        }
        client.shown().attributes(client.promises(), self.since, covering, ino)
    }

    /// The TTL of a name and its attributes, for replies that carry only one TTL.
    pub fn entry(&self, dir: u64, name: &[u8], stat: &Stat) -> Duration {
        self.name(dir, name).min(self.attributes(stat))
    }

    /// The TTL of a directory entry, or of its absence.
    pub fn name(&self, dir: u64, name: &[u8]) -> Duration {
        let (dir, Ok(name)) = (self.fs.ino(dir), Name::new(name)) else { return Duration::ZERO };
        let volume = self.fs.volume();
        let client = volume.client();
        let forgets = self.caches_names && self.fs.inner.kernel.forgets_names();
        // Expiring a name needs the directory's lock, so a recall would wait for one create per cached name.
        if !forgets || volume.meta().is_contested(dir) || volume.meta().is_changing(&Lease::Dir(dir)) {
            return Duration::ZERO;
        }
        client.shown().name(client.promises(), self.since, dir, &name)
    }
}

impl Fs {
    /// Returns the source of TTLs for an operation's results. Call it before the operation reads anything.
    pub fn showing(&self) -> KernelTtl {
        KernelTtl { fs: self.clone(), since: self.client().shown().since(), caches_names: true }
    }
}
