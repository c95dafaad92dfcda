//! Decides how long the kernel may cache the result of an operation.

use super::attrs::Stat;
use crate::Fs;
use kfs_client::Since;
use proto::Name;
use proto::message::Promise;
use std::time::Duration;

/// Says how long the kernel may keep what an operation has found. It does only where the mount is told before anyone
/// else changes it.
pub struct KernelTtl {
    fs: Fs,
    since: Since,
    caches_names: bool,
}

impl KernelTtl {
    pub fn without_names_if(self, condition: bool) -> KernelTtl {
        KernelTtl { caches_names: !condition, ..self }
    }

    /// An inode's attributes.
    pub fn attributes(&self, stat: &Stat) -> Duration {
        let ino = self.fs.ino(stat.ino);
        let volume = self.fs.volume(ino);
        let client = volume.client();
        let Some(covering) = stat.covering else { return Duration::ZERO };
        if !self.fs.inner.kernel.is_attached() || volume.meta().is_changing(&covering) {
            return Duration::ZERO;
        }
        client.shown().attributes(client.promises(), self.since, covering, ino)
    }

    /// Both, where the kernel is told of one time only.
    pub fn entry(&self, dir: u64, name: &[u8], stat: &Stat) -> Duration {
        self.name(dir, name).min(self.attributes(stat))
    }

    /// What a name in a directory is, or that it is absent.
    pub fn name(&self, dir: u64, name: &[u8]) -> Duration {
        let (dir, Ok(name)) = (self.fs.ino(dir), Name::new(name)) else { return Duration::ZERO };
        let volume = self.fs.volume(dir);
        let client = volume.client();
        let forgets = self.caches_names && self.fs.inner.kernel.forgets_names();
        // Expiring a name needs the directory's lock, so a recall would wait for one create per cached name.
        if !forgets || volume.meta().is_contested(dir) || volume.meta().is_changing(&Promise::Dir(dir)) {
            return Duration::ZERO;
        }
        client.shown().name(client.promises(), self.since, dir, &name)
    }
}

impl Fs {
    /// To be taken before an operation looks at anything: what it finds may then be kept by the kernel as long as that says.
    pub fn showing(&self) -> KernelTtl {
        KernelTtl { fs: self.clone(), since: self.client().shown().since(), caches_names: true }
    }
}
