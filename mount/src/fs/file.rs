//! Open files: what all handles on one inode share, and opening and closing them.
//!
//! A [`File`] lives while a handle is open or something written is not answered
//! for. Lock order: the table of files, then one file, then the cache.

use super::attrs::Stat;
use super::context::{Failures, Told};
use super::dirty::Dirty;
use super::kernel::{Pages, PagesDropped};
use super::locktable::{InodeLocks, LostFlag};
use super::meta::Life;
use super::names::NewNode;
use super::pack::{Draft, Pack, Stage, Through};
use super::prefetch::Sequence;
use super::writeback::Sent;
use super::{Caller, Fs};
use crate::client::{Known, Patience};
use crate::error::FsError;
use bytes::Bytes;
use proto::message::FileKind;
use proto::planted::{Bug, planted};
use proto::{Ino, Position, SessionId, Time};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use tokio::time::Instant;

/// A file that has just been opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Opened {
    pub handle: u64,
    pub pages: Pages,
}

/// One open() of a file.
pub struct FileHandle {
    pub file: Arc<File>,
    /// Writes go to the end of the file, wherever that is.
    pub append: bool,
    /// The kernel's pages have nothing to do with it.
    pub bypasses: bool,
    keeps_atime: AtomicBool,
    sequence: Mutex<Sequence>,
    /// A lock that was taken through it has been lost.
    lost: LostFlag,
    /// Of the file's [`Failures`].
    pub told: Told,
    /// Confirmed by the first use of this handle.
    dropped: PagesDropped,
}

impl FileHandle {
    fn new(file: Arc<File>, append: bool, bypasses: bool, dropped: PagesDropped) -> FileHandle {
        let told = Told::new(&file.state().failures);
        FileHandle {
            file,
            append,
            bypasses,
            keeps_atime: AtomicBool::new(false),
            sequence: Mutex::default(),
            lost: LostFlag::default(),
            told,
            dropped,
        }
    }

    /// A program uses it, so its open(2) has returned, and the kernel has dropped the pages that it was to drop.
    pub fn used(&self) {
        self.dropped.confirm();
    }

    /// Whether its reads move no atime.
    pub fn keeps_atime(&self) -> bool {
        self.keeps_atime.load(Ordering::Relaxed)
    }

    /// Where it has been reading.
    pub fn sequence(&self) -> MutexGuard<'_, Sequence> {
        // Each read's note is whole; a panic elsewhere must not end reading.
        self.sequence.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn lost_flag(&self) -> &LostFlag {
        &self.lost
    }
}

/// What all handles on an inode share.
pub struct File {
    pub ino: Ino,
    state: Mutex<State>,
    pub progress: watch::Sender<Progress>,
    locks: InodeLocks,
}

/// Packs up to these have left, and have been answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub sent: u64,
    pub answered: u64,
    /// The last one that has left and whose answer its writer has to wait for: under no delegation.
    pub undelegated: u64,
}

impl Progress {
    /// All up to this one is answered for.
    pub fn is_answered(&self, last: u64) -> bool {
        self.answered >= last
    }

    /// All up to this one is answered for, or in the stream under a delegation.
    pub fn is_safe(&self, last: u64) -> bool {
        self.sent >= last && self.answered >= last.min(self.undelegated)
    }
}

pub struct State {
    pub handles: u32,
    /// Of these, those that go past the kernel's pages.
    pub bypassing: u32,
    pub dirty: Dirty,
    /// The session whose lock what lies in `dirty` was written under, as far as there was one.
    pub only_in: Option<SessionId>,
    /// What was known when the oldest of it was written.
    pub known: Known,
    /// Of the content's promise, when the end was known that what is appended begins at.
    pub end_life: Option<Life>,
    /// When the oldest and the newest of it was written.
    pub dirty_since: Option<Instant>,
    pub written: Option<Instant>,
    /// The last write was appended and has ended where the kernel cuts writes: its rest may follow.
    pub may_go_on: bool,
    /// Everything taken and not answered for, in order.
    pub packs: VecDeque<Pack>,
    pub last_seq: u64,
    /// Packs up to this one leave as soon as they can.
    pub commit_upto: u64,
    /// Packs that wait to be sealed and uploaded, in order.
    pub uploads: VecDeque<(u64, Bytes)>,
    pub answers: VecDeque<Sent>,
    /// A task uploads, and one takes the answers.
    pub uploading: bool,
    pub answering: bool,
    /// It is among those that may have content left lying.
    pub is_lying: bool,
    pub failures: Failures,
    pub mtime: Time,
}

/// What was written here and is not answered for.
#[derive(Clone, Copy, Debug)]
pub struct Pending {
    pub end: u64,
    pub bytes: u64,
    pub mtime: Time,
}

impl State {
    pub fn is_clean(&self) -> bool {
        self.dirty.is_empty() && self.packs.is_empty()
    }

    /// Puts a pack behind the others, as of what is known of the last writes, and gives its number.
    pub fn push_pack(&mut self, draft: Draft, stage: Stage, append: bool, through: Option<Through>) -> u64 {
        self.last_seq += 1;
        let (Draft { parts, plain, .. }, may_not_fit) = (draft, through.is_some());
        let State { last_seq: seq, only_in, known, end_life, .. } = *self;
        self.packs.push_back(Pack { seq, parts, plain, stage, only_in, known, append, end_life, through, may_not_fit });
        seq
    }

    /// The packs that count as written: not those that may be refused.
    fn written_packs(&self) -> impl Iterator<Item = &Pack> {
        self.packs.iter().filter(|pack| !pack.may_not_fit)
    }

    pub fn pending(&self) -> Option<Pending> {
        if self.is_clean() {
            return None;
        }
        let packs_end = self.written_packs().flat_map(|p| &p.parts).map(|part| part.end()).max();
        let packs_bytes: usize = self.packs.iter().map(|p| p.plain.len()).sum();
        Some(Pending {
            end: packs_end.max(self.dirty.end()).unwrap_or(0),
            bytes: (packs_bytes + self.dirty.bytes()) as u64,
            mtime: self.mtime,
        })
    }

    /// What is in no request yet.
    pub fn unsent_bytes(&self) -> usize {
        let packs = self.packs.iter().filter(|pack| !matches!(pack.stage, Stage::Sent { .. }));
        self.dirty.bytes() + packs.map(|pack| pack.plain.len()).sum::<usize>()
    }

    /// Whether something was appended that has not left, and others may have appended before it since its end was known.
    /// Most files have nothing appended, and then the promise's life need not be looked up.
    pub fn may_stand_elsewhere(&self, life: impl FnOnce() -> Option<Life>) -> bool {
        let is_waiting = |pack: &Pack| pack.append && !matches!(pack.stage, Stage::Sent { .. } | Stage::Failed);
        let lies = !self.dirty.is_empty() && self.dirty.is_appended();
        if !lies && !self.packs.iter().any(is_waiting) {
            return false;
        }
        let life = life();
        lies && (life.is_none() || self.end_life != life)
            || self.packs.iter().any(|pack| is_waiting(pack) && !pack.is_in_place(life))
    }

    /// Whether others' changes may have moved something that was written here, or stand over it.
    pub fn is_in_doubt(&self, life: impl Fn() -> Option<Life>) -> bool {
        self.may_stand_elsewhere(&life) || !self.packs.is_empty() && self.overtaken(life()).is_some()
    }

    /// The last pack that has left in no life of the content's promise, or in another one than this.
    pub fn overtaken(&self, life: Option<Life>) -> Option<u64> {
        let is_overtaken = |pack: &&Pack| match pack.stage {
            Stage::Sent { life: left_in } => left_in.is_none() || left_in != life,
            _ => false,
        };
        self.packs.iter().rev().find(is_overtaken).map(|pack| pack.seq)
    }
}

impl File {
    fn new(ino: Ino, locks: InodeLocks) -> File {
        File {
            ino,
            state: Mutex::new(State {
                handles: 0,
                bypassing: 0,
                dirty: Dirty::default(),
                only_in: None,
                known: Known::default(),
                end_life: None,
                dirty_since: None,
                written: None,
                may_go_on: false,
                packs: VecDeque::new(),
                last_seq: 0,
                commit_upto: 0,
                uploads: VecDeque::new(),
                answers: VecDeque::new(),
                uploading: false,
                answering: false,
                is_lying: false,
                failures: Failures::default(),
                mtime: Time::default(),
            }),
            progress: watch::Sender::new(Progress::default()),
            locks,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        // The state is changed in steps that each leave it whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn pending(&self) -> Option<Pending> {
        self.state().pending()
    }

    /// What was written in a range and is not answered for, oldest first, and
    /// where everything written ends.
    /// `None` if that is in doubt, in this life of the content's promise.
    pub fn overlay(&self, offset: u64, len: u64, life: impl Fn() -> Option<Life>) -> Option<(Vec<(u64, Bytes)>, u64)> {
        let state = self.state();
        if state.is_in_doubt(life) && !planted(Bug::ReadOverOthers) {
            return None;
        }
        let Some(pending) = state.pending().filter(|_| !planted(Bug::ReadMissesWritten)) else {
            return Some((Vec::new(), 0));
        };
        let end = offset.saturating_add(len);
        let mut out = Vec::new();
        for pack in state.written_packs().filter(|p| !matches!(p.stage, Stage::Failed)) {
            for part in &pack.parts {
                let (from, to) = (offset.max(part.offset), end.min(part.end()));
                if from < to {
                    let start = part.from as usize + (from - part.offset) as usize;
                    out.push((from, pack.plain.slice(start..start + (to - from) as usize)));
                }
            }
        }
        out.extend(state.dirty.parts(offset, len).map(|(at, data)| (at, Bytes::copy_from_slice(data))));
        Some((out, pending.end))
    }

    pub fn locks(&self) -> &InodeLocks {
        &self.locks
    }
}

/// The table of open files.
#[derive(Default)]
pub struct Files {
    open: Mutex<BTreeMap<Ino, Arc<File>>>,
}

impl Files {
    fn open(&self) -> MutexGuard<'_, BTreeMap<Ino, Arc<File>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, ino: Ino) -> Option<Arc<File>> {
        self.open().get(&ino).cloned()
    }

    pub fn all(&self) -> Vec<Arc<File>> {
        self.open().values().cloned().collect()
    }
}

impl Fs {
    /// Opens a file to read and write it; a file of another mount's making is as its last close left it.
    pub async fn open(&self, ino: u64, append: bool, patience: &Patience) -> Result<Opened, FsError> {
        self.open_as(ino, OpenHow { append, reads: true }, patience).await
    }

    /// The same for a program that may say that it will read nothing.
    pub async fn open_as(&self, ino: u64, how: OpenHow, patience: &Patience) -> Result<Opened, FsError> {
        let ino = self.ino(ino);
        // Before asking, so that the server's "its last name is gone" finds it open.
        let file = self.hold(ino);
        let version = match self.inner.meta.known_version(ino) {
            Some(version) => {
                self.read_neighbours(ino, how, false);
                Ok(version)
            }
            None => self.awaited_version(ino, how, patience).await,
        };
        match version {
            Ok(version) => {
                let bypasses = {
                    let mut state = file.state();
                    let bypasses = state.bypassing > 0;
                    state.bypassing += u32::from(bypasses);
                    bypasses
                };
                let (pages, dropped) = match bypasses {
                    true => (Pages::Bypass, PagesDropped::default()),
                    false => self.inner.kernel.open_pages(ino, version),
                };
                let handle = FileHandle::new(file, how.append, bypasses, dropped);
                Ok(Opened { handle: self.inner.handles.add_file(handle), pages })
            }
            Err(error) => {
                self.let_go(&file);
                Err(error)
            }
        }
    }

    /// The version of a file's content, from what is being asked ahead about it, or by asking.
    async fn awaited_version(&self, ino: Ino, how: OpenHow, patience: &Patience) -> Result<Position, FsError> {
        // In this order: an answer is known before it stops being asked for.
        let is_seen_to = self.is_neighbour_asked(ino) || self.inner.meta.known_version(ino).is_some();
        // What a program waits for goes first, by itself.
        let asked = (!is_seen_to).then(|| self.inner.meta.ask_version(ino));
        self.read_neighbours(ino, how, true);
        let asked = match asked {
            Some(asked) => asked,
            None => {
                self.neighbour_arrives(ino, patience).await?;
                if let Some(version) = self.inner.meta.known_version(ino) {
                    return Ok(version);
                }
                self.inner.meta.ask_version(ino)
            }
        };
        self.inner.meta.content_version(asked, patience).await
    }

    /// Makes a file and opens it. One that somebody else has made meanwhile is `Exists`.
    pub async fn create(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        mode: u32,
        how: CreateHow,
        patience: &Patience,
    ) -> Result<(Stat, Opened), FsError> {
        let node = NewNode { kind: FileKind::File, mode, rdev: 0 };
        let bypasses = self.inner.kernel.count_create() && how.may_bypass;
        match self.make(who, self.ino(dir), name, node, None, patience).await {
            Ok(attr) => {
                let file = self.hold(attr.ino);
                file.state().bypassing += u32::from(bypasses);
                let pages = if bypasses { Pages::Bypass } else { Pages::Keep };
                if !bypasses {
                    // There are no pages of it, so whatever there is is right.
                    self.inner.kernel.pages_are(attr.ino, attr.version);
                }
                Ok((self.stat(&attr), Opened { handle: self.add_handle(file, how.append, bypasses), pages }))
            }
            Err(error) => Err(error),
        }
    }

    /// Of a file that has just been made. One that bypasses the kernel's pages is counted as such.
    fn add_handle(&self, file: Arc<File>, append: bool, bypasses: bool) -> u64 {
        self.inner.handles.add_file(FileHandle::new(file, append, bypasses, PagesDropped::default()))
    }

    /// One holder more.
    fn hold(&self, ino: Ino) -> Arc<File> {
        let mut open = self.inner.files.open();
        let file = open.entry(ino).or_insert_with(|| {
            self.client().set_open(ino);
            self.inner.kernel.file_opened(ino);
            Arc::new(File::new(ino, self.inner.locktable.new_inode()))
        });
        file.state().handles += 1;
        file.clone()
    }

    /// One holder less.
    fn let_go(&self, file: &Arc<File>) {
        file.state().handles -= 1;
        self.forget_if_done(file);
    }

    /// Forgets the file if nobody holds it, everything is answered for and no lock is still to be given up: whoever opens it
    /// next has to wait for that.
    pub(super) fn forget_if_done(&self, file: &Arc<File>) {
        let mut open = self.inner.files.open();
        let state = file.state();
        let done = state.handles == 0 && state.is_clean() && file.locks().is_idle();
        if done && open.get(&file.ino).is_some_and(|known| Arc::ptr_eq(known, file)) {
            open.remove(&file.ino);
            drop(state);
            self.client().set_closed(file.ino);
            self.inner.kernel.file_closed(file.ino);
        }
    }

    /// `O_NOATIME`: what is read through this handle moves no atime.
    pub fn keep_atime(&self, handle: u64) {
        if let Ok(handle) = self.inner.handles.file(handle) {
            handle.keeps_atime.store(true, Ordering::Relaxed);
        }
    }

    /// The last close() of a handle has long returned; what is left goes by itself.
    pub fn release(&self, handle: u64) -> Result<(), FsError> {
        let (number, handle) = (handle, self.inner.handles.remove_file(handle)?);
        self.unlock_handle(number, &handle);
        let is_clean = {
            let mut state = handle.file.state();
            state.bypassing -= u32::from(handle.bypasses);
            state.is_clean()
        };
        if !is_clean {
            self.send_all(&handle.file);
        }
        self.let_go(&handle.file);
        Ok(())
    }

    /// The session that holds a lock on the file, if any.
    pub(super) fn locked_in(&self, ino: Ino) -> Option<SessionId> {
        self.inner.files.get(ino)?.locks().session()
    }
}

/// How a file is opened.
#[derive(Clone, Copy, Debug)]
pub struct OpenHow {
    /// `O_APPEND`.
    pub append: bool,
    /// Not `O_WRONLY`: content is worth fetching ahead.
    pub reads: bool,
}

/// How a file is created.
#[derive(Clone, Copy, Debug, Default)]
pub struct CreateHow {
    /// `O_APPEND`.
    pub append: bool,
    /// Nothing is read or mapped through the handle, and no write through it waits until it is stored (`O_SYNC`), so it
    /// may go past the kernel's pages.
    pub may_bypass: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::locktable::LockTable;
    use crate::fs::pack::Part;

    #[test]
    fn a_write_that_a_quota_may_refuse_is_not_read_before_it_has_left() {
        let file = File::new(Ino(2), LockTable::default().new_inode());
        let parts = vec![Part { offset: 10, from: 0, len: 3 }];
        let draft = Draft { parts, plain: Bytes::from_static(b"new"), inline: true };
        let (through, _answer) = tokio::sync::oneshot::channel();
        file.state().push_pack(draft, Stage::Inline(Vec::new()), false, Some(through));
        assert_eq!(file.overlay(0, 100, || None), Some((Vec::new(), 0)));
    }
}
