//! The `.kfs` directory of a synced folder: its lock and its pairing.

use super::choices::Choices;
use super::disk::STAGING_DIR;
use super::node::{Hash, hash};
use super::path::STATE_DIR;
use super::rules::Syntax;
use super::status::{self, Monitor};
use super::{checksum, host};
use anyhow::{Context, Result, bail, ensure};
use kfs_client::connect::{Access, SavedLogin};
use kfs_engines::transfer::flow::Rate;
use kfs_sys::mountinfo;
use kfs_sys::text::shown;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const LOCK_FILE: &str = "lock";
pub const STATE_FILE: &str = "state";
const PAIRING_FILE: &str = "pairing";
const FORMAT: u32 = 1;
/// Versions that would disregard the choices refuse this format.
const FORMAT_WITH_CHOICES: u32 = 3;

/// Excludes other syncers while it exists.
pub struct Folder {
    state_dir: PathBuf,
    _lock: File,
}

/// The remote directory and the flags that reach it. It holds no secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pairing {
    format: u32,
    pub remote: OsString,
    /// Marks this folder's temporary remote files.
    pub tag: String,
    brokers: Option<String>,
    prefix: Option<String>,
    config: Option<OsString>,
    user: Option<String>,
    password_file: Option<OsString>,
    credential: Option<OsString>,
    /// The user of the last login, who may come from a credential or the configuration.
    pub account: Option<String>,
    /// That user's key, which tells clusters apart.
    pub fingerprint: Option<String>,
    /// The machine that uses the tag.
    machine: Option<Hash>,
    #[serde(default)]
    pub choices: Choices,
    #[serde(default)]
    pub bwlimit: Rate,
    #[serde(default)]
    pub syntax: Syntax,
}

impl Folder {
    pub fn create(dir: &Path, monitor: &Arc<Monitor>) -> Result<Folder> {
        let state_dir = dir.join(STATE_DIR);
        fs::create_dir_all(dir)
            .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o700).create(&state_dir))
            .with_context(|| format!("cannot create {}", shown(&state_dir)))?;
        Folder::open(dir, monitor)
    }

    /// Fails unless the filesystem can store what sync downloads.
    pub(super) fn check_filesystem(dir: &Path) -> Result<()> {
        let probe = dir.join(STATE_DIR).join("probe");
        let is_supported = || {
            let chmod = File::create(&probe)?.set_permissions(fs::Permissions::from_mode(0o641));
            let keeps_modes = chmod.is_ok() && fs::metadata(&probe)?.mode() & 0o777 == 0o641;
            let folds_case = probe.with_file_name("PROBE").exists();
            fs::remove_file(&probe).map(|()| keeps_modes && !folds_case)
        };
        ensure!(
            is_supported().with_context(|| format!("cannot create {}", shown(&probe)))?,
            "the filesystem of {} ignores case or file modes; choose a folder on another one, or use --send-only",
            shown(dir)
        );
        Ok(())
    }

    pub fn open(dir: &Path, monitor: &Arc<Monitor>) -> Result<Folder> {
        let state_dir = dir.join(STATE_DIR);
        let unusable = || format!("cannot use {}", shown(&state_dir));
        let meta = fs::symlink_metadata(&state_dir).with_context(unusable)?;
        // The pairing names files that the login reads.
        let is_own = meta.is_dir() && meta.uid() == rustix::process::geteuid().as_raw();
        ensure!(is_own, "{} is not a directory of this user; run sync as the folder's owner", shown(&state_dir));
        let lock = File::options().append(true).create(true).open(state_dir.join(LOCK_FILE)).with_context(unusable)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "{} is already being synced; stop that process first, which `kfs status` with this path shows",
                    shown(dir)
                )
            }
            locked => locked.with_context(unusable)?,
        }
        fs::create_dir_all(state_dir.join(STAGING_DIR)).with_context(unusable)?;
        for leftover in fs::read_dir(state_dir.join(STAGING_DIR)).with_context(unusable)? {
            fs::remove_file(leftover?.path()).with_context(unusable)?;
        }
        // Keeps `git clean` and `git add` away. After a failure, the next start tries again.
        let for_git = state_dir.join(".gitignore");
        if !fs::read(&for_git).is_ok_and(|rules| rules == b"*\n") {
            let _ = fs::write(for_git, "*\n");
        }
        // The thread of the socket would outlive a simulated process.
        if host::simulated().is_none() {
            status::serve(dir, Arc::clone(monitor)).with_context(unusable)?;
        }
        Ok(Folder { state_dir, _lock: lock })
    }

    pub fn state_file(&self) -> PathBuf {
        self.state_dir.join(STATE_FILE)
    }
}

impl Pairing {
    pub fn load(dir: &Path) -> Result<Option<Pairing>> {
        let file = dir.join(STATE_DIR).join(PAIRING_FILE);
        let bytes = match fs::read(&file) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", shown(&file)))?,
        };
        let decode = |has_hash: bool| {
            let mut rest = &bytes[..];
            let pairing: Pairing = checksum::take(&mut rest, has_hash)?;
            (rest.is_empty() && matches!(pairing.format, FORMAT | FORMAT_WITH_CHOICES)).then_some(pairing)
        };
        decode(true).or_else(|| decode(false)).map(Some).with_context(|| {
            let flags = status::last_flags(dir);
            format!(
                "{} is damaged or from a newer version; upgrade kfs, or delete the file and run kfs sync with {}",
                shown(&file),
                flags.as_deref().unwrap_or("--init and the same --only, --send-only or --receive-only as before")
            )
        })
    }

    /// Applies the command line to what is stored. `None` if neither names a remote directory.
    pub fn update(stored: Option<Pairing>, remote: Option<&OsStr>, flags: &Access) -> Option<Pairing> {
        let new = || Pairing { format: FORMAT, tag: new_tag(), syntax: Syntax::Git, ..Pairing::default() };
        let mut pairing = stored.or_else(|| remote.map(|_| new()))?;
        let absolute = |file: &Option<PathBuf>| {
            let file = file.clone()?;
            Some(
                if file == Path::new("-") { file } else { std::path::absolute(&file).unwrap_or(file) }.into_os_string(),
            )
        };
        pairing.remote = remote.map_or(pairing.remote, OsStr::to_owned);
        pairing.account.take_if(|_| remote.is_some() || flags.config.is_some());
        pairing.brokers = flags.brokers.clone().or(pairing.brokers);
        pairing.prefix = flags.prefix.clone().or(pairing.prefix);
        pairing.config = absolute(&flags.config).or(pairing.config);
        pairing.user = flags.user.clone().or(pairing.user);
        if flags.password_file.is_some() || flags.credential.is_some() {
            (pairing.password_file, pairing.credential) = (absolute(&flags.password_file), absolute(&flags.credential));
        }
        Some(pairing)
    }

    /// Connection flags are remembered only with `--init`.
    pub fn with_flags_of(&self, stored: &Pairing) -> Pairing {
        let Pairing { tag, account, fingerprint, machine, choices, bwlimit, .. } = self.clone();
        Pairing { tag, account, fingerprint, machine, choices, bwlimit, ..stored.clone() }
    }

    /// Gives a copy its own tag, or it would remove the original's uploads. On a cloned disk, only the machine differs.
    pub fn claim_tag(&mut self, is_copy: bool) {
        let machine = hash(&[&b"kfs sync"[..], &fs::read("/etc/machine-id").unwrap_or_default()].concat());
        if self.machine.replace(machine).is_some_and(|earlier| earlier != machine) || is_copy {
            self.tag = new_tag();
        }
    }

    pub fn user(&self) -> Option<&str> {
        self.account.as_deref().or(self.user.as_deref())
    }

    pub fn may_share_cluster(&self, other: &Pairing) -> bool {
        let flags = [(&self.brokers, &other.brokers), (&self.prefix, &other.prefix)];
        self.fingerprint.is_some() && self.fingerprint == other.fingerprint
            || flags.iter().all(|(one, other)| one.is_none() || other.is_none() || one == other)
    }

    pub fn access(&self, flags: &Access) -> Access {
        let path = |file: &Option<OsString>| file.clone().map(PathBuf::from);
        let stored = self.brokers.as_deref().filter(|_| flags.brokers.is_none());
        let moved = stored.and_then(|brokers| SavedLogin::moved_to(self.user()?, self.prefix.as_deref(), brokers));
        Access {
            brokers: moved.or_else(|| self.brokers.clone()),
            prefix: self.prefix.clone(),
            config: path(&self.config),
            // A later `kfs login` as someone else must not change the folder's user.
            user: self.user.clone().or_else(|| self.account.clone().filter(|_| self.credential.is_none())),
            password_file: path(&self.password_file),
            credential: path(&self.credential),
            timeout: flags.timeout,
        }
    }

    pub fn save(&self, dir: &Path) -> Result<()> {
        let state_dir = dir.join(STATE_DIR);
        let (new, file) = (state_dir.join(STAGING_DIR).join(PAIRING_FILE), state_dir.join(PAIRING_FILE));
        let format = if self.choices == Choices::default() { FORMAT } else { FORMAT_WITH_CHOICES };
        let write = || {
            let bytes = checksum::append(rmp_serde::to_vec_named(&Pairing { format, ..self.clone() })?);
            if fs::read(&file).is_ok_and(|stored| stored == bytes) {
                return Ok(());
            }
            fs::write(&new, bytes)?;
            File::open(&new)?.sync_all()?;
            fs::rename(&new, &file)?;
            anyhow::Ok(File::open(&state_dir)?.sync_all()?)
        };
        write().with_context(|| format!("cannot write {}", shown(&file)))
    }
}

/// Does not touch the absolute path `dir`, whose mount may hang.
pub fn is_in_mount(dir: &Path) -> bool {
    let mounts = mountinfo::read().unwrap_or_default();
    dir.ancestors().find_map(|above| mountinfo::at(&mounts, above)).is_some_and(|mount| mount.is_kfs())
}

fn new_tag() -> String {
    format!("{:.12}-", proto::SessionId::random().to_string())
}
