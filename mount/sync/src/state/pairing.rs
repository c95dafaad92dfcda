//! The file that pairs a folder with its remote directory.

use crate::local::{Disk, Rules, Syntax, is_mountpoint, side_file};
use crate::model::{Choices, Direction, Hash, RelPath, STATE_DIR, STATUS_FILE, checksum, hash};
use kfs_base::escape::{quoted, shown};
use kfs_client::connect::{Access, SavedLogin};
use kfs_engines::error::{Context, Result};
use kfs_engines::transfer::flow::Rate;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

const PAIRING_FILE: &str = "pairing";
const FORMAT: u32 = 1;
/// Versions that would disregard the choices refuse this format.
const FORMAT_WITH_CHOICES: u32 = 3;
/// Versions that would pass deletions on refuse this format.
const FORMAT_WITH_NO_DELETE: u32 = 4;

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
    /// Whether the folder obeys git's rules, even while its marker is missing.
    #[serde(default)]
    pub gitignore: bool,
    /// Whether a remote directory above the folder's had git's marker at the last full scan.
    #[serde(default)]
    pub(crate) is_below_git_marker: bool,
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
            let is_known = matches!(pairing.format, FORMAT | FORMAT_WITH_CHOICES | FORMAT_WITH_NO_DELETE);
            (rest.is_empty() && is_known).then_some(pairing)
        };
        decode(true).or_else(|| decode(false)).map(Some).with_context(|| {
            let flags = last_flags(dir);
            format!(
                "{} is damaged or from a newer version; upgrade kfs, or delete the file and run kfs sync with {}",
                shown(&file),
                flags
                    .as_deref()
                    .unwrap_or("--init and the same --only, --no-delete, --send-only or --receive-only as before")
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
        let Pairing { tag, account, fingerprint, machine, choices, bwlimit, gitignore, .. } = self.clone();
        Pairing { tag, account, fingerprint, machine, choices, bwlimit, gitignore, ..stored.clone() }
    }

    /// Gives a copy its own tag, or it would remove the original's uploads. On a cloned disk, only the machine differs.
    pub fn claim_tag(&mut self, is_copy: bool) {
        let machine = hash(&[&b"kfs sync"[..], &fs::read("/etc/machine-id").unwrap_or_default()].concat());
        if self.machine.replace(machine).is_some_and(|earlier| earlier != machine) || is_copy {
            self.tag = new_tag();
        }
    }

    /// The rules above the folder's root.
    pub(crate) fn rules(&self) -> Rules {
        let mut rules = Rules::new(self.syntax);
        rules.obeys_git = self.gitignore || self.is_below_git_marker;
        rules
    }

    /// Whether the folder's scans reach this path: it is selected, not ignored, and on the folder's filesystem.
    pub fn reaches(&self, disk: &Disk, target: &RelPath, is_dir: bool) -> bool {
        let mut rules = self.rules();
        let device = |path: &RelPath| fs::metadata(disk.join(path)).ok().map(|meta| meta.dev());
        Vec::from_iter(target.ancestry()).iter().rev().all(|path| {
            // Invalid rules only pause the directory.
            rules.enter(disk, &path.parent());
            let is_dir = is_dir || path != target;
            let is_foreign =
                is_mountpoint(&disk.join(path)) || device(path).is_some() && device(path) != device(&path.parent());
            !(is_dir && is_foreign || rules.excludes(path, is_dir)) && self.choices.only.includes(path, is_dir)
        })
    }

    pub(crate) fn is_whole_home(&self) -> bool {
        Path::new(&self.remote).components().all(|part| matches!(part, Component::RootDir | Component::CurDir))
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
        let format = match &self.choices {
            Choices { no_delete: true, .. } => FORMAT_WITH_NO_DELETE,
            choices if *choices != Choices::default() => FORMAT_WITH_CHOICES,
            _ => FORMAT,
        };
        side_file::save(dir, PAIRING_FILE, rmp_serde::to_vec_named(&Pairing { format, ..self.clone() })?)
            .with_context(|| format!("cannot write {}", shown(dir.join(STATE_DIR).join(PAIRING_FILE))))
    }
}

/// The flags that pair the folder as it was at the end of its last sync.
fn last_flags(dir: &Path) -> Option<String> {
    #[derive(Deserialize)]
    struct Saved {
        remote: String,
        #[serde(default)]
        only: Vec<String>,
        #[serde(default)]
        direction: Direction,
        #[serde(default)]
        no_delete: bool,
    }
    let Saved { remote, only, direction, no_delete } =
        serde_json::from_slice(&fs::read(dir.join(STATE_DIR).join(STATUS_FILE)).ok()?).ok()?;
    let direction = match direction {
        Direction::TwoWay => "",
        Direction::SendOnly => " --send-only",
        Direction::ReceiveOnly => " --receive-only",
    };
    let only = String::from_iter(only.iter().map(|path| format!(" --only={}", quoted(path))));
    let no_delete = if no_delete { " --no-delete" } else { "" };
    let flags = format!("--init {}{only}{direction}{no_delete}", quoted(&remote));
    // The report has escaped paths, which would name other files.
    (!remote.is_empty() && !flags.contains('\\')).then_some(flags)
}

fn new_tag() -> String {
    format!("{:.12}-", proto::SessionId::random().to_string())
}
