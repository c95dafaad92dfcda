//! Decides the helper's system call for one event, and the mount's replies to that call.
//!
//! A lookup that contradicts the kernel's entry drops it, with the mounts and working directories below it. So the
//! helper is shown what the kernel holds. It gets a placeholder or "no such file" only for a name that the kernel does
//! not hold or that is outdated. Three kinds of event need more:
//!
//! * A file's own watches are reached through a second name in a placeholder directory, which nobody else can see.
//! * A new directory that the kernel already holds is looked up under an alias. A directory has only one entry, so the
//!   kernel moves it there, and the reply to `mkdir` moves it back. The entry is never dropped.
//! * A placeholder replaces the entry of a file that the helper cannot open for writing.
//!
//! The last two would show in `getcwd` or `/proc`, so they wait until the inode is not in use.

use super::helper::{Call, Operation, PROBE_ERRNO, PROBE_NAME, Target};
use super::names::{KernelNames, Place};
use bytes::Bytes;
use kfs_fs::{ROOT, Stat};
use proto::message::FileKind;
use proto::{Ino, NamespaceId, Time};
use rustix::io::Errno;
use tokio::time::Instant;

/// After this error, the kernel keeps the entry that it was checking.
pub const RACE_ERRNO: Errno = Errno::NOMEM;
/// The number of placeholder inode numbers. They fit one block of `compat32`; the generation distinguishes reused
/// numbers.
const PLACEHOLDERS: u64 = 1 << 16;
/// The placeholder directory in the mount's root. Its name is too long for a real file.
const PRIVATE_DIR: &[u8] = &[b'#'; 256];

#[derive(Clone, Debug)]
pub struct Event {
    pub kind: EventKind,
    pub place: Place,
    /// An inode that no longer has this name.
    pub outdated: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    Create(FileKind),
    Delete(FileKind),
    /// Deletes the directory [`Event::outdated`], which exists nowhere else, so that its own watches end too.
    DeleteSelf,
    /// Renames the directory [`Event::outdated`] to this place.
    MoveTo(Place),
    /// Reaches only the watches on this file.
    OnFile(u64, FileEvent),
    Modify,
    Close,
    ClosePlaceholder(FileKind),
    /// Reports only that the place's directory has changed.
    Touch,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileEvent {
    /// Decrements the kernel's link count. At zero, the watches get `IN_DELETE_SELF` and end.
    Unlink,
    Move,
    Modify,
    Attributes,
}

/// The inode shown to the helper: the one that the kernel has cached (`Held`), or a placeholder.
#[derive(Debug, PartialEq, Eq)]
pub enum ScriptedReply {
    Held(Stat),
    Placeholder { stat: Stat, generation: u64 },
}

/// The mount's prepared replies to the helper's current system call.
#[derive(Default)]
pub struct Script {
    steps: Vec<Step>,
    /// The directories that the call works in.
    dirs: Vec<u64>,
    placeholder: Option<FileKind>,
    serial: u64,
    displaced: Option<(u64, Instant)>,
    sets_time: bool,
}

struct Step {
    place: Place,
    held: Option<u64>,
    result: LookupResult,
    is_seen: bool,
}

#[derive(Clone, Copy)]
enum LookupResult {
    Held,
    Absent,
    Placeholder,
    /// A second name for this inode.
    Alias(u64),
    /// Absent, because the entry has moved to its alias.
    Vacated,
}

impl Script {
    /// Prepares the replies for an event, and returns the system call that produces it. `None` if no call is harmless.
    pub fn prepare(&mut self, event: &Event, names: &KernelNames) -> Option<Call> {
        let sets_time = matches!(event.kind, EventKind::Modify | EventKind::OnFile(_, FileEvent::Modify));
        *self = Script { serial: self.serial + 1, sets_time, ..Script::default() };
        let held = names.get(event.place.0, &event.place.1);
        let is_outdated = held.is_some_and(|held| Some(held.ino) == event.outdated);
        let (is_free, is_file) = (held.is_none() || is_outdated, held.is_some_and(|held| held.kind == FileKind::File));
        let (dir, file) = (Some(FileKind::Dir), Some(FileKind::File));
        let (operation, result, placeholder) = match &event.kind {
            EventKind::Create(FileKind::Dir) if is_free => (Operation::Mkdir, LookupResult::Absent, dir),
            EventKind::Create(FileKind::Dir) if held?.kind == FileKind::Dir => {
                let alias = Bytes::from(format!(".kfs-notify-{}", self.serial));
                self.add_step((event.place.0, alias.clone()), None, LookupResult::Alias(held?.ino));
                (Operation::MkdirAfterLookup(alias), LookupResult::Vacated, None)
            }
            EventKind::Create(_) if is_free => (Operation::Mknod, LookupResult::Absent, file),
            EventKind::DeleteSelf if is_outdated => (Operation::Rmdir, LookupResult::Held, None),
            EventKind::Delete(FileKind::Dir) | EventKind::DeleteSelf if is_free => {
                (Operation::Rmdir, LookupResult::Placeholder, dir)
            }
            EventKind::Delete(_) if is_free => (Operation::Unlink, LookupResult::Placeholder, file),
            EventKind::MoveTo(to) if is_outdated && names.get(to.0, &to.1).is_none() => {
                (Operation::Rename(self.add_path(to, LookupResult::Absent, names)?), LookupResult::Held, None)
            }
            EventKind::OnFile(ino, what) => return names.stat(*ino).map(|_| self.prepare_on_file(*ino, *what)),
            EventKind::Modify if is_file => (Operation::SetTime, LookupResult::Held, None),
            EventKind::Close if is_file => (Operation::Write, LookupResult::Held, None),
            EventKind::Close if is_free => (Operation::Write, LookupResult::Placeholder, file),
            EventKind::ClosePlaceholder(kind) if is_free || is_file => {
                (Operation::Write, LookupResult::Placeholder, Some(*kind))
            }
            EventKind::Touch => (Operation::Touch, LookupResult::Held, None),
            _ => return None,
        };
        if !is_free && !matches!(result, LookupResult::Held) {
            self.displaced = Some((held?.ino, names.looked_up(held?.ino)?));
        }
        self.placeholder = placeholder;
        Some(Call { operation, target: self.add_path(&event.place, result, names)? })
    }

    /// The inode whose valid entry the call moves or drops, and its last lookup. Another lookup makes the call fail.
    pub fn displaced(&self) -> Option<(u64, Instant)> {
        self.displaced
    }

    /// Whether the call has moved this directory's entry to its alias.
    pub fn has_moved(&self, dir: u64) -> bool {
        self.displaced.is_some()
            && self
                .steps
                .iter()
                .any(|step| step.is_seen && matches!(step.result, LookupResult::Alias(ino) if ino == dir))
    }

    pub fn sets_time(&self) -> bool {
        self.sets_time
    }

    pub fn lookup(&mut self, dir: u64, name: &[u8], names: &mut KernelNames) -> Result<ScriptedReply, Errno> {
        if name == PROBE_NAME && self.dirs.contains(&dir) {
            return Err(PROBE_ERRNO);
        }
        let held = names.get(dir, name).map(|held| held.ino);
        let has_raced = self.displaced.is_some_and(|(ino, at)| names.looked_up(ino) != Some(at));
        let step = self.step(dir, name).filter(|step| step.held == held).ok_or(RACE_ERRNO)?;
        step.is_seen = true;
        match (step.result, held) {
            // This moves the entry back, and `mkdir` fails with `EEXIST`.
            (LookupResult::Vacated, Some(ino)) if has_raced => held_reply(ino, names),
            (LookupResult::Alias(_) | LookupResult::Placeholder, _) if has_raced => Err(RACE_ERRNO),
            (LookupResult::Held, Some(ino)) | (LookupResult::Alias(ino), _) => held_reply(ino, names),
            (LookupResult::Placeholder, _) => self.placeholder(),
            _ => Err(Errno::NOENT),
        }
    }

    /// The reply to `mknod` or `mkdir`.
    pub fn make(&mut self, dir: u64, name: &[u8], names: &mut KernelNames) -> Result<ScriptedReply, Errno> {
        self.change(dir, name)?;
        self.displaced.map_or_else(|| self.placeholder(), |(ino, _)| held_reply(ino, names))
    }

    pub fn placeholder(&self) -> Result<ScriptedReply, Errno> {
        let stat = placeholder(self.serial, self.placeholder.ok_or(RACE_ERRNO)?);
        Ok(ScriptedReply::Placeholder { stat, generation: self.serial })
    }

    /// Checks that the helper may change this entry: the kernel must have looked it up through this script.
    pub fn change(&mut self, dir: u64, name: &[u8]) -> Result<(), Errno> {
        self.step(dir, name).filter(|step| step.is_seen).map(|_| ()).ok_or(RACE_ERRNO)
    }

    fn prepare_on_file(&mut self, ino: u64, event: FileEvent) -> Call {
        let dir = placeholder(self.serial, FileKind::Dir).ino;
        let [target, to] = ["old", "new"].map(|name| Target { dir: PRIVATE_DIR.into(), name: name.into() });
        (self.placeholder, self.dirs) = (Some(FileKind::Dir), vec![dir]);
        self.add_step((ROOT, target.dir.clone()), None, LookupResult::Placeholder);
        self.add_step((dir, target.name.clone()), None, LookupResult::Alias(ino));
        self.add_step((dir, to.name.clone()), None, LookupResult::Absent);
        let operation = match event {
            FileEvent::Unlink => Operation::Unlink,
            FileEvent::Move => Operation::Rename(to),
            FileEvent::Modify => Operation::SetTime,
            FileEvent::Attributes => Operation::TouchFile,
        };
        Call { operation, target }
    }

    fn add_step(&mut self, place: Place, held: Option<u64>, result: LookupResult) {
        self.steps.push(Step { place, held, result, is_seen: false });
    }

    fn step(&mut self, dir: u64, name: &[u8]) -> Option<&mut Step> {
        self.steps.iter_mut().find(|step| step.place.0 == dir && step.place.1 == name)
    }

    fn add_path(&mut self, place: &Place, result: LookupResult, names: &KernelNames) -> Option<Target> {
        let path = names.path(place.0)?;
        let dir = Vec::from_iter(path.iter().map(|(_, name)| &name[..])).join(&b'/').into();
        for (place, result) in
            path.into_iter().map(|above| (above, LookupResult::Held)).chain([(place.clone(), result)])
        {
            let held = names.get(place.0, &place.1).map(|held| held.ino);
            self.add_step(place, held, result);
        }
        self.dirs.push(place.0);
        Some(Target { dir, name: place.1.clone() })
    }
}

fn held_reply(ino: u64, names: &mut KernelNames) -> Result<ScriptedReply, Errno> {
    names.add_for_helper(ino).map(ScriptedReply::Held).ok_or(RACE_ERRNO)
}

pub fn is_placeholder(ino: u64) -> bool {
    ino >= first_placeholder()
}

/// An empty inode that belongs to the helper.
pub(super) fn placeholder(serial: u64, kind: FileKind) -> Stat {
    let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let (ino, [atime, mtime, ctime]) = (first_placeholder() + serial % PLACEHOLDERS, [Time::default(); 3]);
    Stat {
        ino,
        kind,
        mode: 0o700,
        uid,
        gid,
        nlink: 1,
        size: 0,
        blocks: 0,
        atime,
        mtime,
        ctime,
        rdev: 0,
        covering: None,
    }
}

fn first_placeholder() -> u64 {
    Ino::new(NamespaceId::MAX, (1 << Ino::COUNTER_BITS) - PLACEHOLDERS).0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::names::tests::{dir, nested};

    #[test]
    fn a_held_name_is_contradicted_only_if_it_is_outdated() {
        for kind in [EventKind::Create(FileKind::File), EventKind::Delete(FileKind::Dir), EventKind::Close] {
            let has_call = [None, Some(9), Some(3)].map(|outdated| {
                let event = Event { kind: kind.clone(), place: (2, "b".into()), outdated };
                Script::default().prepare(&event, &nested()).is_some()
            });
            assert_eq!(has_call, [false, false, true], "{kind:?}");
        }
    }

    #[test]
    fn a_directory_returns_from_its_alias_also_after_a_race() {
        for has_race in [false, true] {
            let (names, mut script) = (&mut nested(), Script::default());
            let event = Event { kind: EventKind::Create(FileKind::Dir), place: (2, "b".into()), outdated: None };
            script.prepare(&event, names).unwrap();
            let held = Ok(ScriptedReply::Held(dir(3)));
            assert_eq!(script.lookup(2, b".kfs-notify-1", names), held);
            if has_race {
                names.add(2, b"b", &dir(3));
                assert_eq!(script.lookup(2, b"b", names), held);
            } else {
                assert_eq!(script.lookup(2, b"b", names), Err(Errno::NOENT));
                assert_eq!(script.make(2, b"b", names), held);
            }
        }
    }

    #[test]
    fn a_lookup_by_another_process_stops_the_call() {
        let (names, mut script) = (&mut nested(), Script::default());
        let event = Event { kind: EventKind::Create(FileKind::Dir), place: (2, "new".into()), outdated: None };
        script.prepare(&event, names).unwrap();
        assert_eq!(script.lookup(ROOT, b"a", names), Ok(ScriptedReply::Held(dir(2))));
        assert_eq!(script.lookup(ROOT, PROBE_NAME, names), Err(RACE_ERRNO));
        assert_eq!(script.lookup(2, PROBE_NAME, names), Err(PROBE_ERRNO));
        names.add(2, b"new", &dir(4));
        assert_eq!(script.lookup(2, b"new", names), Err(RACE_ERRNO));
        assert_eq!(script.change(2, b"new"), Err(RACE_ERRNO));
    }
}
