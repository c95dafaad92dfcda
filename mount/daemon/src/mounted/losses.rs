//! Finds the losses that the filesystem cannot see itself, and lists all of a mount's losses.
//!
//! Those are the files that a killed mount had open for writing, saves that went to the local disk during a restart, and
//! the losses that the user's earlier mount of this directory has not reported.

use crate::locate::{locate, read_metadata};
use kfs_base::escape::{quoted, shown};
use kfs_base::mutex::lock;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use kfs_client::{CallError, Client};
use kfs_engines::history::{versions, when::version_id};
use kfs_engines::remote::place::{path_of, share_path};
use kfs_engines::remote::{Tree, session::Session};
use kfs_fs::Fs;
use kfs_routing::Volumes;
use kfs_sys::control::note_file;
use kfs_sys::exposed::Exposed;
use proto::Ino;
use proto::message::{Attr, Mark, View};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_DEPTH: usize = 256;
/// The most names in one message.
const MAX_NAMES: usize = 5;
/// A file that shrank longer ago, such as a rotated log, is meant to be shorter.
const MAX_SAVE_SECS: i64 = 24 * 3600;
/// The note of a 0.1.4 mount, which names no user.
const UNNAMED_NOTE: &str = "losses";

pub struct LossFinder {
    volumes: Arc<Volumes>,
    mountpoint: PathBuf,
    /// The remote directory that is mounted.
    remote_root: PathBuf,
    /// Locked during a scan.
    strays: Mutex<Option<Strays>>,
    /// Whether this mount has written its copy of the unreported losses.
    has_copy: std::sync::Mutex<bool>,
}

/// The files below the mountpoint.
pub struct Strays {
    below: Exposed,
    /// Where to move them, so that they are reachable and the next mount finds an empty directory.
    move_to: Option<PathBuf>,
    /// Those that are reported and still there.
    hidden: BTreeSet<OsString>,
}

impl LossFinder {
    /// Scans periodically, for as long as the runtime runs.
    pub fn start(volumes: Arc<Volumes>, mountpoint: &Path, remote_root: PathBuf, strays: Option<Strays>) -> Arc<Self> {
        let mountpoint = mountpoint.to_owned();
        let finder = Arc::new(Self { volumes, mountpoint, remote_root, strays: strays.into(), has_copy: false.into() });
        finder.take_note(&finder.copy()).lines().for_each(|what| finder.volumes.root().flusher().note_loss(what));
        let scanning = finder.clone();
        tokio::spawn(async move {
            loop {
                scanning.update_copy();
                // The mount itself reports an outage.
                let _ = scanning.scan().await;
                tokio::time::sleep(SCAN_INTERVAL).await;
            }
        });
        finder
    }

    /// Records the new losses. Fails in an outage, and leaves the rest for the next scan.
    pub async fn scan(&self) -> Result<(), CallError> {
        let (mut strays, root, home) = (self.strays.lock().await, self.volumes.root(), self.volumes.home());
        let collected = strays.iter_mut().flat_map(|strays| strays.collect(&self.mountpoint));
        collected.for_each(|what| root.flusher().note_loss(&what));
        self.take_left().lines().for_each(|what| root.flusher().note_loss(what));
        for ino in home.handles().interrupted_files() {
            match self.describe_interrupted(ino).await {
                Ok(what) => what.iter().for_each(|what| root.flusher().note_loss(what)),
                Err(error @ CallError::TimedOut { .. }) => return Err(error),
                Err(_) => root.flusher().note_loss(&interrupted(&format!("inode {}", ino.0))),
            }
            home.handles().set_interrupted(ino, false);
        }
        Ok(())
    }

    /// The latest losses of the root and the open shares, and their conflicts that cannot be saved.
    pub fn all(&self) -> Vec<String> {
        // A loss that the user has seen must not wait for the next scan to survive a kill.
        self.update_copy();
        self.of_each_volume(|fs| {
            fs.flusher().losses().described().into_iter().chain(fs.client().durability().unsaved_conflicts()).collect()
        })
    }

    /// The losses since the last call.
    pub fn take_unreported(&self) -> Vec<String> {
        let losses = self.of_each_volume(|fs| fs.flusher().losses().take_unreported());
        self.update_copy();
        losses
    }

    /// Keeps the unreported losses in a file, which the next mount reads if this one is killed.
    fn update_copy(&self) {
        let mut has_copy = lock(&self.has_copy);
        let lines = as_lines(self.of_each_volume(|fs| fs.flusher().losses().unreported()));
        if !lines.is_empty() {
            self.write_note(&self.copy(), &lines);
        } else if *has_copy {
            self.take_note(&self.copy());
        }
        *has_copy = !lines.is_empty();
    }

    /// Leaves the unreported losses to this user's next mount of the directory, which may be running already.
    pub fn hand_over(&self) {
        let lines = as_lines(self.take_unreported());
        if !lines.is_empty() {
            self.write_note(&self.note(), &(self.take_left() + &lines));
        }
    }

    fn take_left(&self) -> String {
        self.take_note(UNNAMED_NOTE) + &self.take_note(&self.note())
    }

    fn write_note(&self, note: &str, lines: &str) {
        let write = |path: PathBuf| {
            let unfinished = path.with_extension(std::process::id().to_string());
            small_file::replace(&path, &unfinished, lines, Survives::Nothing)
        };
        // The log has them in any case.
        let _ = note_file(&self.mountpoint, note).and_then(write);
    }

    fn take_note(&self, note: &str) -> String {
        let take = |path| fs::read_to_string(&path).and_then(|lines| fs::remove_file(path).map(|()| lines));
        note_file(&self.mountpoint, note).and_then(take).unwrap_or_default()
    }

    /// The note that [`Self::update_copy`] writes.
    fn copy(&self) -> String {
        format!("unreported-{}", self.note())
    }

    /// Losses name the user's files, so another login must not get them.
    fn note(&self) -> String {
        let user = self.volumes.home().account().own_key();
        format!("losses-{}-{}", user.home.0, user.name)
    }

    fn of_each_volume(&self, lines: impl Fn(&Fs) -> Vec<String>) -> Vec<String> {
        let mut all = lines(self.volumes.root());
        for fs in self.volumes.all().iter().skip(1) {
            let share = self.volumes.share(fs.client().namespace()).as_ref().map(path_of).unwrap_or_default();
            all.extend(lines(fs).iter().map(|what| format!("in {share}: {what}")));
        }
        all
    }

    /// `None` if the file has been deleted.
    async fn describe_interrupted(&self, ino: Ino) -> Result<Option<String>, CallError> {
        let (home, share) = (self.volumes.home(), self.volumes.share(ino.namespace()));
        let client = match &share {
            Some(share) => match self.volumes.open(share.namespace, &home.patience()).await {
                Ok(fs) => fs.client().clone(),
                Err(kfs_fs::error::FsError::Call(error)) => return Err(error),
                Err(_) => return Err(CallError::Closed),
            },
            None if ino.namespace() == home.namespace() => home.clone(),
            None => return Err(CallError::ShutOut),
        };
        let Some(attr) = read_metadata::<Attr>(&client, View::Getattr { ino }).await? else { return Ok(None) };
        if attr.nlink == 0 {
            return Ok(None);
        }
        let Some(inside) = path_in_namespace(&client, ino).await? else {
            return Ok(Some(interrupted(&format!("inode {}", ino.0))));
        };
        let top = share.map_or_else(|| "/".into(), |share| OsString::from_vec(share_path(&share)));
        let remote = Path::new(&top).join(&inside);
        let path = remote.strip_prefix(&self.remote_root).map_or(remote.clone(), |rest| self.mountpoint.join(rest));
        let mut what = interrupted(&format!("{path:?}"));
        if let Some(mark) = last_whole_version(&client, &inside, attr.size).await {
            let (state, path) = (if attr.size == 0 { "empty" } else { "shorter than before" }, quoted(&path));
            what += &format!(
                "; it is {state}, so to get its last version run: kfs restore {path} --at {}",
                version_id(&mark)
            );
        }
        Ok(Some(what))
    }
}

impl Strays {
    pub fn new(below: Exposed, move_to: Option<PathBuf>) -> Strays {
        Strays { below, move_to, hidden: BTreeSet::new() }
    }

    /// Moves the new files out if possible, and describes them.
    fn collect(&mut self, mountpoint: &Path) -> Vec<String> {
        let names = self.below.saved_names().into_iter().filter(|name| !self.hidden.contains(name));
        let is_moved = |name: &OsString| self.move_to.as_ref().is_some_and(|to| self.below.move_out(name, to).is_ok());
        let (moved, hidden): (Vec<_>, Vec<_>) = names.partition(is_moved);
        let describe = |names: &[OsString], fate: String| {
            let more =
                if names.len() > MAX_NAMES { format!(" and {} more", names.len() - MAX_NAMES) } else { String::new() };
            let listed = Vec::from_iter(names.iter().take(MAX_NAMES).map(|name| format!("{name:?}"))).join(", ");
            let dir = shown(mountpoint);
            (!names.is_empty())
                .then(|| format!("saves went to the local disk while {dir} restarted: {listed}{more}; {fate}"))
        };
        let lines = [
            describe(&moved, format!("copy them back from {}", shown(self.move_to.clone().unwrap_or_default()))),
            describe(&hidden, "they are hidden below the mount, so unmount to reach them".to_owned()),
        ];
        self.hidden.extend(hidden);
        lines.into_iter().flatten().collect()
    }
}

fn as_lines(losses: Vec<String>) -> String {
    losses.into_iter().map(|what| what + "\n").collect()
}

fn interrupted(file: &str) -> String {
    format!("{file} was open for writing when its mount was killed, and may lack the last writes")
}

/// The path from the namespace's root, unless the file has names in several directories.
async fn path_in_namespace(client: &Client, mut ino: Ino) -> Result<Option<PathBuf>, CallError> {
    let mut names = Vec::new();
    while ino != client.root() {
        let Some((dir, name)) = locate(client, ino).await?.filter(|_| names.len() < MAX_DEPTH) else { return Ok(None) };
        names.push(name);
        ino = dir;
    }
    Ok(Some(names.iter().rev().map(|name| OsStr::from_bytes(name.as_bytes())).collect()))
}

/// The version before the file last shrank, if that is larger than `size` and the save may have been cut short. Later
/// versions are parts of that save.
async fn last_whole_version(client: &Client, path: &Path, size: u64) -> Option<Mark> {
    let tree = Tree::live(Session(client.clone()), client.root());
    let all = versions::of_path(&tree, Path::new("/").join(path).as_os_str()).await.ok()?;
    let (mut later_size, mut shrunk_at) = (size, client.now());
    for version in all.iter().rev() {
        if version.attr.size > later_size {
            let is_recent = client.now().secs - shrunk_at.secs < MAX_SAVE_SECS;
            return (version.attr.size > size && (size == 0 || is_recent)).then_some(version.last);
        }
        (later_size, shrunk_at) = (version.attr.size, version.first.time);
    }
    None
}
