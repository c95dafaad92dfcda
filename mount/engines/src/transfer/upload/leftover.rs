//! The names of temporary remote files, and the rules for removing those that uploads have left.
//!
//! A name is `.kfs-part-TAG-PID-RANDOM`, with `.KEY` if the upload can resume. A wrong guess about a running upload only
//! fails that upload, because it publishes its file by this name.

use crate::transfer::{PARTIAL_LIFETIME, ResumeKey};
use proto::message::{Attr, Cursor};
use proto::{Name, SessionId, Time};
use std::fs;
use std::time::Duration;

/// A resumable file's name must hash below this. Listings are ordered by hash, so it is then on the first page of any
/// but a huge directory.
const MAX_RESUMABLE_HASH: u64 = Cursor::END >> 10;
/// How long an idle temporary file is kept if it cannot be resumed.
const SMALL_LIFETIME: Duration = Duration::from_secs(3600);
/// How long an idle temporary file is kept while the quota is nearly used up.
pub const TIGHT_LIFETIME: Duration = Duration::from_secs(600);

#[derive(Clone, Copy)]
pub struct Leftover {
    /// The file's name has this uploader's tag, and no other process is writing the file.
    pub is_own: bool,
    pub key: Option<ResumeKey>,
    is_empty: bool,
    idle: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Quota {
    Ample,
    /// Less than a tenth is free.
    Tight,
    /// An upload does not fit.
    Exhausted,
}

impl Leftover {
    pub fn new(prefix: &str, name: &Name, attr: &Attr, now: Time) -> Leftover {
        let name = String::from_utf8_lossy(name.as_bytes());
        let is_running =
            |rest: &str| rest.split_once('-').and_then(|(pid, _)| pid.parse().ok()).is_some_and(is_sibling);
        Leftover {
            is_own: name.strip_prefix(prefix).is_some_and(|rest| !is_running(rest)),
            key: name.rsplit('.').next().and_then(ResumeKey::parse),
            is_empty: attr.allocated == 0,
            idle: Duration::from_secs(now.secs.saturating_sub(attr.ctime.secs).max(0) as u64),
        }
    }

    pub fn resumes(&self, keys: &[ResumeKey]) -> bool {
        self.is_own && self.key.is_some_and(|key| keys.contains(&key))
    }

    pub fn has_expired(&self, quota: Quota) -> bool {
        let lifetime = match (quota, self.key) {
            (Quota::Ample, Some(_)) => PARTIAL_LIFETIME,
            (Quota::Ample, None) => SMALL_LIFETIME,
            _ => TIGHT_LIFETIME,
        };
        self.idle >= lifetime || self.is_own && (self.key.is_none() || self.is_empty || quota == Quota::Exhausted)
    }
}

pub fn new_name(prefix: &str, key: Option<ResumeKey>) -> Name {
    let pid = std::process::id();
    // A simulated run must be the same in every process.
    #[cfg(feature = "simulation")]
    let pid = if proto::simulation::is_on() { 0 } else { pid };
    let stem = format!("{prefix}{pid}-{:.12}", SessionId::random().to_string());
    let name = |text: String| Name::new(text.as_bytes()).expect("the parts are short and printable");
    let Some(key) = key else { return name(stem) };
    let mut names = (0..u64::MAX).map(|attempt| name(format!("{stem}{attempt:x}.{key}")));
    names.find(|name| Cursor::of(name).hash < MAX_RESUMABLE_HASH).expect("one name in a thousand fits")
}

/// The default tag in temporary names. It is the same for all processes of one user, machine and PID namespace.
pub fn machine_tag() -> String {
    let [id, host] = ["/etc/machine-id", "/proc/sys/kernel/hostname"].map(|file| fs::read(file).unwrap_or_default());
    let pids = fs::read_link("/proc/self/ns/pid").unwrap_or_default().into_os_string();
    let user = rustix::process::geteuid().as_raw().to_le_bytes();
    format!("{}-", ResumeKey::of(&[&id, &host, pids.as_encoded_bytes(), &user]))
}

/// Whether another live process of this program has the id.
fn is_sibling(pid: u32) -> bool {
    let program = |pid| kfs_sys::process::stat(pid).ok().filter(|stat| stat.state != 'Z').map(|stat| stat.comm);
    pid != std::process::id() && program(pid) == program(std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_expire_sooner_if_they_are_useless_or_block_the_quota() {
        let minutes = |is_own, key| {
            [Quota::Ample, Quota::Tight, Quota::Exhausted].map(|quota| {
                let after =
                    |minutes| Leftover { is_own, key, is_empty: false, idle: Duration::from_secs(60) * minutes };
                (0..2000).find(|minutes| after(*minutes).has_expired(quota)).unwrap()
            })
        };
        let key = Some(ResumeKey::of(&[]));
        assert_eq!(minutes(true, key), [24 * 60, 10, 0]);
        assert_eq!(minutes(true, None), [0, 0, 0]);
        assert_eq!(minutes(false, key), [24 * 60, 10, 10]);
        assert_eq!(minutes(false, None), [60, 10, 10]);
    }
}
