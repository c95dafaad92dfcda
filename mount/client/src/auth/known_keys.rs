//! The key fingerprints that this machine has pinned for one user, in one file each.
//!
//! Each key pair of the user has a directory. A password reset replaces the pair but keeps the home key, so the
//! directories that have pinned the same home key are one user's, and each inherits the pins that it lacks.

use anyhow::{Context, Result, ensure};
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use proto::message::{ShareInfo, UserKey, UserName};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

const MAX_FILE_BYTES: u64 = 128;

pub struct KnownKeys {
    dir: PathBuf,
    /// The directories of the user's other key pairs, the last one to be created first.
    inherited: Vec<PathBuf>,
}

#[derive(Clone, Copy)]
pub enum Subject<'a> {
    Home,
    User(&'a UserName),
    /// A share is identified by its path, because the server chooses its number.
    Share(&'a ShareInfo),
    /// Stands in for `Share` while the proof of a transfer is missing.
    UnprovenShare(&'a ShareInfo),
    /// A share's key that the user has vouched for, or made.
    AcceptedShare(&'a ShareInfo),
    /// The [`path_fingerprint`] of the share whose key has this fingerprint.
    PathOfKey(&'a str),
    /// Present once this machine has listed the user's shares, and so has pinned those received before.
    FirstListing,
}

impl KnownKeys {
    /// Uses the subdirectory of `state` that is named after the user's `own` key, which tells clusters apart. That key
    /// derives from the private key, so a server cannot select other pins.
    pub fn new(state: &Path, own: &UserKey) -> KnownKeys {
        let pins = KnownKeys::in_dir(state.join("known-keys").join(own.fingerprint()));
        // Every login reports a damaged pin of the home key.
        match pins.read(Subject::Home) {
            Ok(Some(home)) => pins.inherit(&home),
            _ => pins,
        }
    }

    /// Also uses the pins of the other key pairs whose home key has this fingerprint.
    pub(super) fn inherit(self, home: &str) -> KnownKeys {
        let pinned_at = |dir: &PathBuf| {
            let other = KnownKeys::in_dir(dir.clone());
            other.read(Subject::Home).ok()?.filter(|pinned| pinned == home)?;
            fs::metadata(other.file(Subject::Home)).and_then(|file| file.modified()).ok()
        };
        let entries = self.dir.parent().and_then(|all| fs::read_dir(all).ok()).into_iter().flatten().flatten();
        let others = entries.map(|entry| entry.path()).filter(|dir| *dir != self.dir);
        let by_age = BTreeSet::from_iter(others.filter_map(|dir| Some((pinned_at(&dir)?, dir))));
        KnownKeys { inherited: by_age.into_iter().rev().map(|(_, dir)| dir).collect(), ..self }
    }

    fn in_dir(dir: PathBuf) -> KnownKeys {
        KnownKeys { dir, inherited: Vec::new() }
    }

    pub fn read(&self, subject: Subject) -> Result<Option<String>> {
        let path = self.file(subject);
        let text = match kfs_base::text::read_file(&path, MAX_FILE_BYTES) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            // The state directory belongs to another account.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && !self.dir.exists() => return Ok(None),
            result => result.with_context(|| format!("cannot read the pinned key {path:?}"))?,
        };
        let text = text.trim().to_owned();
        let is_group = |group: &str| group.len() == 8 && group.bytes().all(|byte| byte.is_ascii_hexdigit());
        ensure!(text.split('-').map(is_group).eq([true; 4]), "the pinned key {path:?} is damaged");
        Ok(Some(text))
    }

    pub fn write(&self, subject: Subject, fingerprint: &str) -> Result<()> {
        static WRITES: AtomicU64 = AtomicU64::new(0);
        let path = self.dir.join(subject.file_name());
        let partial = self.dir.join(format!(".{}-{}", std::process::id(), WRITES.fetch_add(1, Ordering::Relaxed)));
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)
            .and_then(|()| small_file::replace(&path, &partial, format!("{fingerprint}\n"), Survives::OldOrNew))
            .with_context(|| format!("cannot write {path:?}"))
    }

    /// The file that holds the pin, or would hold it.
    pub fn file(&self, subject: Subject) -> PathBuf {
        let name = subject.file_name();
        let mut files = [&self.dir].into_iter().chain(&self.inherited).map(|dir| dir.join(&name));
        files.find(|file| file.exists()).unwrap_or_else(|| self.dir.join(&name))
    }
}

impl Subject<'_> {
    /// Names cannot collide, because no user name starts with a dot.
    pub(super) fn file_name(self) -> String {
        let of_share =
            |kind, share: &ShareInfo| format!(".{kind}-{}-{}", share.owner, blake3::hash(share.name.as_bytes()));
        match self {
            Subject::Home => ".home".to_owned(),
            Subject::User(name) => name.to_string(),
            Subject::Share(share) => of_share("share", share),
            Subject::UnprovenShare(share) => of_share("unproven", share),
            Subject::AcceptedShare(share) => of_share("accepted", share),
            Subject::PathOfKey(fingerprint) => format!(".key-{fingerprint}"),
            Subject::FirstListing => ".listed".to_owned(),
        }
    }
}

/// A hash of the share's path, in the form of a pin.
pub(super) fn path_fingerprint(share: &ShareInfo) -> String {
    let hex = blake3::hash(Subject::Share(share).file_name().as_bytes()).to_hex();
    Vec::from_iter((0..4).map(|group| &hex[group * 8..][..8])).join("-")
}

/// Holds journals and pins: `$XDG_STATE_HOME/kfs`, or else `/var/lib/kfs` for root and `~/.local/state/kfs` for others.
pub fn state_dir() -> Option<PathBuf> {
    #[cfg(feature = "simulation")]
    if proto::simulation::is_on() {
        return None;
    }
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    if let Some(state) = absolute("XDG_STATE_HOME") {
        return Some(state.join("kfs"));
    }
    if rustix::process::geteuid().is_root() {
        return Some(PathBuf::from("/var/lib/kfs"));
    }
    std::env::home_dir().filter(|home| home.is_absolute()).map(|home| home.join(".local/state/kfs"))
}
