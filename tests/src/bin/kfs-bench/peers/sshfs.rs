//! sshfs, connected to an sshd of this run's own.

use super::Mountable;
use crate::sshd::Sshd;
use anyhow::{Context, Result};
use harness::command::{self, sh};
use harness::distance::Distance;
use harness::run::Scratch;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const READY_BOUND: Duration = Duration::from_secs(30);

pub struct Sshfs {
    mount: PathBuf,
    options: Option<&'static str>,
    sshd: Sshd,
    dir: Scratch,
}

impl Sshfs {
    pub fn start(distance: Option<Distance>) -> Result<Sshfs> {
        let mut sshfs = Sshfs::unmounted(Sshd::start(distance)?)?;
        sshfs.mount()?;
        Ok(sshfs)
    }

    pub fn unmounted(sshd: Sshd) -> Result<Sshfs> {
        let dir = Scratch::new("sshfs");
        sh(dir.path(), "mkdir mnt second; command -v sshfs", &[]).context("install sshfs")?;
        Ok(Sshfs { mount: dir.join("mnt"), options: None, sshd, dir })
    }

    pub fn sshd(&self) -> &Sshd {
        &self.sshd
    }

    /// From the next mount on, sshfs caches for a minute, without noticing other clients' changes.
    pub fn enable_caches(&mut self) {
        self.options = Some("-okernel_cache,dcache_timeout=60,attr_timeout=60,entry_timeout=60,negative_timeout=5");
    }

    /// Runs `work` on another mount of the same directory.
    pub fn with_second_mount<T>(&self, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
        let second = self.dir.join("second");
        self.mount_at(&second)?;
        let result = work(&second);
        unmount(&second).and(result)
    }

    fn mount_at(&self, mountpoint: &Path) -> Result<()> {
        let mut command = Command::new("sshfs");
        command.args(self.sshd.client_args()).args(self.options).arg(self.sshd.target()).arg(mountpoint);
        command::run(&mut command, READY_BOUND)?.done().context("sshfs does not mount")?;
        Ok(())
    }
}

impl Mountable for Sshfs {
    fn mountpoint(&self) -> &Path {
        &self.mount
    }

    fn unmount(&mut self) -> Result<()> {
        unmount(&self.mount)
    }

    fn mount(&mut self) -> Result<()> {
        self.mount_at(&self.mount)
    }
}

fn unmount(mountpoint: &Path) -> Result<()> {
    command::run(Command::new("umount").arg(mountpoint), READY_BOUND)?.done().map(drop)
}

impl Drop for Sshfs {
    fn drop(&mut self) {
        // The harness removes leftover mounts when the run ends.
        let _ = command::run(Command::new("umount").arg("-l").arg(&self.mount), READY_BOUND);
    }
}
