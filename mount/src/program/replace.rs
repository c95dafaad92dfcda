//! The running mount whose place `kfs-mount --replace` takes.
//!
//! Its process needs no support for this, so it may be of any release. It is drained and detached lazily, and ends when
//! its last file is closed. Until then the two processes are separate clients, which the server keeps coherent.

use anyhow::{Context, Result, ensure};
use kfs_sys::control::{self, Pending};
use kfs_sys::mountinfo::{MountEntry, MountIdentity, MountpointState, carries_mounts, examine};
use kfs_sys::options::{ExtraOptions, MountOptions};
use kfs_sys::text::shown;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

#[derive(Clone)]
pub struct OldMount {
    pub identity: MountIdentity,
    pub entry: MountEntry,
    /// From [`ExtraOptions::of_daemon`].
    options: BTreeMap<String, String>,
}

impl OldMount {
    /// `None` if no mount runs on `dir`. An ordinary mount then reports what else may be wrong with it.
    pub fn find(dir: &Path) -> Result<Option<OldMount>> {
        let Ok((dir, MountpointState::Mounted(entry))) = examine(dir) else { return Ok(None) };
        let is_own = entry.user_id() == Some(rustix::process::geteuid().as_raw());
        ensure!(is_own, "the mount on {} belongs to another account; run --replace as that account", shown(&dir));
        let hello = control::connect_to(&entry)?.hello().clone();
        ensure!(
            hello.mount.is_entry(&entry),
            "{} is a bind mount; replace {} instead",
            shown(&dir),
            shown(&hello.mountpoint)
        );
        ensure!(!carries_mounts(entry.device), "other filesystems are mounted in {}; unmount them first", shown(&dir));
        Ok(Some(OldMount { identity: MountIdentity::of(&entry)?, entry, options: hello.options }))
    }

    /// The old mount's options, without its login if `given` names one.
    pub fn options(&self, given: &MountOptions) -> Result<(MountOptions, ExtraOptions)> {
        let (mut options, mut extra) = (MountOptions::default(), ExtraOptions::default());
        options.take_flags(&self.entry);
        let has_login = given.password_file.is_some() || given.credential.is_some();
        for (name, value) in &self.options {
            let option = match (name.as_str(), value.parse::<u32>()) {
                ("password_file" | "credential", _) if has_login => continue,
                ("umask", Ok(mask)) => format!("umask={mask:o}"),
                _ if value.is_empty() => name.clone(),
                _ => format!("{name}={value}"),
            };
            extra.add(&mut options, option.as_ref(), false).context("cannot keep the options of the running mount")?;
        }
        Ok((options.by_mount8(), extra))
    }

    pub fn has_metrics_on(&self, address: std::net::SocketAddr) -> bool {
        self.options.get("metrics") == Some(&address.to_string())
    }

    /// Waits until the mount has sent its backlog, or the new one could see only part of a closed file. Blocks.
    pub fn drain(&self) -> Result<()> {
        let mut connection = control::connect_to(&self.entry)?;
        let (limit, start) = (Duration::from_millis(connection.hello().umount_timeout_ms), Instant::now());
        let left = connection.drain(limit, |_| ())?;
        // What remains of a finished drain was written after it began.
        ensure!(
            left == Pending::default() || start.elapsed() < limit,
            "the running mount stays, because it has not sent {left} within {} s; see `kfs status` and try again",
            limit.as_secs()
        );
        Ok(())
    }
}
