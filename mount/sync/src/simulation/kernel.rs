//! The local disks of a run: real directories with simulated inode numbers and times.
//!
//! As on ext4, a new file gets the number of the last deleted one, and writes within one tick get the same time.

use super::files::{Files, LINKED_RULES, padded};
use super::inotify::Inotify;
use super::script::Edit;
use super::trace::now_ms;
use crate::model::host::{Fault, SimulatedHost};
use crate::model::{FileId, Node, Stamp};
use proto::Time;
use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::rc::{Rc, Weak};
use std::time::{Duration, UNIX_EPOCH};

const TICK_MS: i64 = 4;
const RECENT_MS: i64 = 20;
/// Ends a sync that loops without waiting, which would stop virtual time.
const MAX_STATS: u32 = 200_000;

thread_local! {
    static CURRENT: RefCell<Weak<Kernel>> = const { RefCell::new(Weak::new()) };
}

type Interruption = Box<dyn FnOnce()>;

#[derive(Default)]
pub struct Kernel {
    /// By their real numbers.
    inodes: RefCell<BTreeMap<u64, Inode>>,
    free_numbers: RefCell<Vec<u64>>,
    watchers: RefCell<BTreeMap<PathBuf, Inotify>>,
    stats: Cell<u32>,
    /// With the count of stats at which it is due.
    interruption: RefCell<Option<(u32, Interruption)>>,
    fault: Option<Fault>,
    pub lacks_birth_times: Cell<bool>,
}

#[derive(Clone, Copy)]
struct Inode {
    id: FileId,
    ctime_ms: i64,
}

pub fn current_host() -> Option<Rc<dyn SimulatedHost>> {
    CURRENT.with_borrow(Weak::upgrade).map(|kernel| kernel as Rc<dyn SimulatedHost>)
}

/// Each folder has its own machine, whose home is beside it. No test sees the real configuration of git.
pub fn variable(name: &str, folder: &Path) -> Option<OsString> {
    match name {
        "HOME" => Some(folder.with_extension("home").into()),
        "GIT_CONFIG_NOSYSTEM" => Some("1".into()),
        _ => None,
    }
}

/// A shell in `dir` with the environment of the folder's machine.
pub fn shell(folder: &Path, dir: &Path, script: &str) -> Command {
    let mut shell = Command::new("bash");
    shell.args(["-ec", script]).current_dir(dir).env_clear().env("PATH", std::env::var_os("PATH").unwrap());
    shell.envs(["HOME", "GIT_CONFIG_NOSYSTEM"].map(|name| (name, variable(name, folder).unwrap())));
    shell
}

impl Kernel {
    /// It serves the syncs of this thread until it is dropped.
    pub fn install(fault: Option<Fault>) -> Rc<Kernel> {
        let kernel = Rc::new(Kernel { fault, ..Kernel::default() });
        CURRENT.set(Rc::downgrade(&kernel));
        kernel
    }

    pub fn inotify(&self, root: &Path) -> RefMut<'_, Inotify> {
        RefMut::map(self.watchers.borrow_mut(), |all| all.entry(root.to_owned()).or_insert_with(|| Inotify::new(root)))
    }

    /// Must follow each change of the folder before time passes.
    pub fn notice_changes(&self, root: &Path) {
        self.inotify(root).drain().iter().for_each(|file| self.touch(file));
    }

    pub fn interrupt_after(&self, stats: u32, work: impl FnOnce() + 'static) {
        self.interruption.replace(Some((self.stats.get() + stats, Box::new(work))));
    }

    /// Runs the interruption now, if it still waits.
    pub fn interrupt(&self) {
        if let Some((_, work)) = self.interruption.take() {
            work();
        }
    }

    /// `before` is the folder's current content.
    pub fn edit(&self, root: &Path, edit: &Edit, before: &Files) -> io::Result<()> {
        let target = root.join(edit.target().as_path());
        match edit {
            Edit::Write { text, size, in_place, .. } => {
                let written = if *in_place { target.clone() } else { target.with_file_name("saving~") };
                let mut file = File::create(&written)?;
                file.write_all(&padded(text, *size, before.get(edit.target())))?;
                file.set_permissions(Permissions::from_mode(0o644))?;
                file.set_modified(UNIX_EPOCH + Duration::from_millis(tick_ms() as u64))?;
                fs::rename(written, &target)?;
            }
            Edit::LinkRules(_) => {
                std::os::unix::fs::symlink(LINKED_RULES, target.with_file_name("saving~"))?;
                fs::rename(target.with_file_name("saving~"), &target)?;
            }
            Edit::Mkdir(_) => mkdir(&target)?,
            Edit::Move(from, _) => fs::rename(root.join(from.as_path()), &target)?,
            Edit::Remove(_) if target.is_dir() => fs::remove_dir_all(&target)?,
            Edit::Remove(_) => fs::remove_file(&target)?,
        }
        self.touch(&target);
        if !matches!(edit, Edit::Write { in_place: true, .. }) {
            for (_, entry) in before.iter().filter(|(path, _)| path.is_within(edit.target())) {
                self.free_numbers.borrow_mut().extend(self.inodes.borrow().get(&entry.ino).map(|inode| inode.id.ino));
            }
        }
        self.notice_changes(root);
        Ok(())
    }

    pub fn touch(&self, file: &Path) {
        if let Ok(meta) = fs::symlink_metadata(file) {
            self.inode(&meta).ctime_ms = tick_ms();
        }
    }

    fn inode(&self, meta: &Metadata) -> RefMut<'_, Inode> {
        RefMut::map(self.inodes.borrow_mut(), |inodes| {
            let serial = inodes.len() + 1;
            inodes.entry(meta.ino()).or_insert_with(|| {
                let ino = self.free_numbers.borrow_mut().pop().unwrap_or(serial as u64);
                Inode { id: FileId { ino, birth_nanos: tick_ms() * 1_000_000 + serial as i64 }, ctime_ms: tick_ms() }
            })
        })
    }
}

impl SimulatedHost for Kernel {
    fn stat(&self, meta: &Metadata, real: Node) -> Node {
        let Inode { mut id, ctime_ms } = *self.inode(meta);
        let stamp = if now_ms() - ctime_ms < RECENT_MS { Stamp::RecentCtime } else { Stamp::Ctime };
        // A time that nobody has set comes from the real clock, which is years ahead.
        let is_set = real.mtime.secs < now_ms() / 1000 + 86_400;
        let mtime = if is_set { real.mtime } else { Time::from_nanos(id.birth_nanos.into()) };
        if self.lacks_birth_times.get() {
            id.birth_nanos = if real.is_dir() { 0 } else { mtime.secs * 1_000_000_000 + i64::from(mtime.nanos) };
        }
        self.stats.set(self.stats.get() + 1);
        assert!(self.stats.get() < MAX_STATS, "sync never stops scanning");
        if self.interruption.borrow().as_ref().is_some_and(|(due, _)| *due <= self.stats.get()) {
            self.interrupt();
        }
        Node { id, mtime, stamp: stamp(Time::from_millis(ctime_ms)), ..real }
    }

    fn watch(&self, root: &Path, dir: &Path) {
        self.notice_changes(root);
        self.inotify(root).watch(dir);
    }

    fn local_time(&self) -> jiff::ZonedDateTime {
        jiff::Timestamp::from_millisecond(now_ms()).unwrap().to_zoned_datetime(jiff::tz::TimeZone::UTC)
    }

    fn fault(&self) -> Option<Fault> {
        self.fault
    }
}

/// Disregards the umask.
pub fn mkdir(dir: &Path) -> io::Result<()> {
    fs::create_dir(dir).and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o755)))
}

fn tick_ms() -> i64 {
    now_ms() / TICK_MS * TICK_MS
}
