//! The running mount whose place `kfs-mount --replace` takes.
//!
//! Its process needs no support for this, so it may be of any release. It is drained and detached lazily, and ends when
//! its last file is closed. Until then the two processes are separate clients, which the server keeps coherent.

use anyhow::{Context, Result, ensure};
use kfs_base::escape::shown;
use kfs_sys::control::{self, Pending};
use kfs_sys::mountinfo::{MountEntry, MountIdentity, MountpointState, carries_mounts, examine};
use kfs_sys::options::MountOptions;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

const LOGINS: [&str; 2] = ["password_file", "credential"];

#[derive(Clone)]
pub struct OldMount {
    pub identity: MountIdentity,
    pub entry: MountEntry,
    /// From [`MountOptions::of_daemon`].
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

    /// The old mount's options, without those that the user has `given`. A given login replaces the old one.
    pub fn options(&self, given: &BTreeMap<String, String>) -> Result<MountOptions> {
        let mut options = MountOptions::default();
        options.take_flags(&self.entry);
        let has_login = LOGINS.iter().any(|name| given.contains_key(*name));
        for (name, value) in &self.options {
            if !(given.contains_key(name) || has_login && LOGINS.contains(&name.as_str())) {
                let added = typed(name, value).and_then(|option| options.add(option.as_ref(), false).ok());
                added
                    .with_context(|| format!("cannot keep the running mount's {name}; repeat it with -o {name}=..."))?;
            }
        }
        Ok(options.by_mount8())
    }

    pub fn has_metrics_on(&self, address: std::net::SocketAddr) -> bool {
        self.options.get("metrics") == Some(&address.to_string())
    }

    /// Waits until the mount has sent its backlog, or the new one could see only part of a closed file. Blocks.
    pub fn drain(&self) -> Result<()> {
        let mut connection = control::connect_to(&self.entry)
            .context("cannot drain the running mount; another --replace may have been first")?;
        let (limit, start) = (Duration::from_millis(connection.hello().umount_timeout_ms), Instant::now());
        let left = connection.drain(limit, |_| ())?;
        // Changes that remain after a finished drain were written after it began.
        ensure!(
            left == Pending::default() || start.elapsed() < limit,
            "the running mount stays, because it has not sent {left} within {} s; see `kfs status` and try again",
            limit.as_secs()
        );
        Ok(())
    }
}

/// An option as a user types it. Mounts of every release report their values in a form that is meant for display.
fn typed(name: &str, value: &str) -> Option<String> {
    let scaled = |units: &[(&str, u64)]| {
        units.iter().find_map(|(unit, factor)| Some(value.strip_suffix(unit)?.parse::<f64>().ok()? * *factor as f64))
    };
    Some(match name {
        _ if value.is_empty() => name.to_owned(),
        _ if value.contains('\\') => return None,
        "umask" => format!("umask={:o}", value.parse::<u32>().ok()?),
        "timeout" | "umount_timeout" => format!("{name}={:.0}ms", scaled(&[("ms", 1), ("s", 1000)])?),
        "bwlimit" => {
            let units = [(" KiB/s", 1 << 10), (" MiB/s", 1 << 20), (" GiB/s", 1 << 30), (" TiB/s", 1 << 40)];
            format!("bwlimit={:.0}", scaled(&units)?)
        }
        _ => format!("{name}={value}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported<'a>(texts: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
        let mut options = MountOptions::default();
        texts.for_each(|text| options.add(text.as_ref(), false).unwrap());
        options.of_daemon()
    }

    #[test]
    fn reported_options_can_be_given_again() {
        let old = reported(
            [
                "uid=5,gid=6,umask=027,noatime,sync,dirsync,allow_other,timeout=1500ms,hard,umount_timeout=2m,cache=8M",
                r#"cache_dir="/a,b c",cache_dir_size=1G,journal=16M,credential=/é,config=/c,notify"#,
                "offline_reads,compat32,idmap=user,metrics=9100,prefix=p,bwlimit=1536K",
            ]
            .into_iter(),
        );
        let again = Vec::from_iter(old.iter().map(|(name, value)| typed(name, value).unwrap()));
        assert_eq!(reported(again.iter().map(String::as_str)), old);
        assert_eq!(typed("config", r#""/a\nb""#), None);
    }

    #[test]
    fn the_former_options_for_shares_are_accepted_and_dropped() {
        let old = ["share_dirs", "hide_shares"].map(|name| typed(name, "").unwrap());
        assert_eq!(reported(old.iter().map(String::as_str)), BTreeMap::new());
    }
}
