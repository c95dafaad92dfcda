//! A client's programs: each worker does its steps one after the other through the
//! real filesystem, and notes what it was given.

mod content;

use super::history::{Entry, Found, History, as_operation};
use super::kernel::Kernel;
use super::model::Times;
use super::plan::{DIRS, Deep, How, Place, Step};
use super::rng::Rng;
use mount::client::{CallError, Patience};
use mount::error::FsError;
use mount::fs::{Caller, Fs, NewNode, ROOT, SetAttr, Stat};
use proto::Ino;
use proto::message::{FileKind, Refusal, RenameHow, XattrHow};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long an operation waits before it counts as not answered.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The one extended attribute that programs set.
pub const MARK: &[u8] = b"user.mark";

pub const ME: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };

/// What one worker still has to do; outlives crashes of its client.
pub type Todo = Arc<Mutex<VecDeque<Step>>>;

/// How long a step waits for its turn.
const TURN: Duration = Duration::from_secs(15);

/// How long programs take: see the fields of these names in [`Plan`](super::Plan).
#[derive(Clone, Copy, Default)]
pub struct Pace {
    pub pace_ms: u32,
    pub holds_ms: Option<u32>,
}

/// One mount's programs.
#[derive(Clone)]
pub struct Work {
    pub fs: Fs,
    kernel: Kernel,
    pub history: History,
    pub client: usize,
    pace: Pace,
    /// The root, and the directories below it that steps name.
    pub dirs: Vec<u64>,
    /// Files that this mount is writing or may have written without an answer: what it
    /// shows of them is its own business.
    own: Arc<Mutex<BTreeMap<u64, Own>>>,
}

/// One file's writers in this mount.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Own {
    now: u32,
    /// Since the beginning; changes of its content that are no writes count too.
    ever: u32,
}

impl Work {
    /// Finds the directories that are there from the beginning.
    pub async fn begin(fs: Fs, history: History, client: usize, pace: Pace) -> Result<Work, FsError> {
        let mut found = vec![ROOT];
        for number in 1..DIRS {
            found.push(fs.lookup(ROOT, &dir_name(number), &Patience::within(PATIENCE)).await?.ino);
        }
        let kernel = Kernel::before(&fs, client, pace.pace_ms);
        Ok(Work { fs, kernel, history, client, pace, dirs: found, own: Arc::default() })
    }

    /// Does what is to be done until nothing is left.
    pub async fn run(self, todo: Todo) {
        loop {
            let (step, left) = {
                let mut todo = todo.lock().unwrap_or_else(PoisonError::into_inner);
                (todo.pop_front(), todo.len())
            };
            let Some(step) = step else { return };
            self.kernel.serve(&self.fs, self.step(&step)).await;
            if self.pace.pace_ms > 0 {
                // By what is left, so that leaving out a step moves no other's pause.
                let mut rng = Rng::new(u64::from(self.pace.pace_ms) << 32 | (self.client << 16 | left) as u64, "pace");
                tokio::time::sleep(Duration::from_millis(rng.range(0, u64::from(self.pace.pace_ms)))).await;
            }
        }
    }

    pub async fn step(&self, step: &Step) {
        let fs = &self.fs;
        let p = &Patience::within(PATIENCE);
        let text = || format!("{step:?}");
        match step {
            Step::Create(at) => {
                let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                self.make(text(), fs.mknod(ME, self.dir(at), &name(at), node, p)).await;
            }
            Step::CreateIn(at, number) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::Dir) {
                    let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                    self.make(text(), fs.mknod(ME, found.ino, &inner_name(*number), node, p)).await;
                }
            }
            Step::UnlinkIn(at, number) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::Dir) {
                    self.change(text(), fs.unlink(found.ino, &inner_name(*number), p)).await;
                }
            }
            Step::Mkdir(at) => self.make(text(), fs.mkdir(ME, self.dir(at), &name(at), 0o755, p)).await,
            Step::Symlink(at) => self.make(text(), fs.symlink(ME, self.dir(at), &name(at), b"target", p)).await,
            Step::Unlink(at) => self.change(text(), fs.unlink(self.dir(at), &name(at), p)).await,
            Step::Rmdir(at) => self.change(text(), fs.rmdir(self.dir(at), &name(at), p)).await,
            Step::Rename(from, to, how) => {
                let how = match how {
                    How::Replace => RenameHow::Replace,
                    How::NoReplace => RenameHow::NoReplace,
                    How::Exchange => RenameHow::Exchange,
                };
                let (from, from_name, to, to_name) = (self.dir(from), name(from), self.dir(to), name(to));
                self.change(text(), fs.rename((from, &from_name), (to, &to_name), how, p)).await;
            }
            Step::Link(from, to) => {
                if let Some(found) = self.lookup(from).await {
                    self.change(text(), fs.link(found.ino, self.dir(to), &name(to), p)).await;
                }
            }
            Step::Chmod(at, mode) => {
                if let Some(found) = self.lookup(at).await {
                    self.chmod(text(), found.ino, u32::from(*mode)).await;
                }
            }
            Step::Mark(at, mark) => {
                if let Some(found) = self.lookup(at).await {
                    let marking = Box::pin(async {
                        match mark {
                            Some(mark) => {
                                fs.setxattr(found.ino, MARK, mark.to_string().as_bytes(), XattrHow::Set, p).await
                            }
                            None => fs.removexattr(found.ino, MARK, p).await,
                        }
                    });
                    self.change(text(), self.kernel.alone(found.ino, marking)).await;
                    if mark.is_some_and(|mark| mark % 3 == 0) {
                        self.marked(found.ino).await;
                    }
                }
            }
            Step::Marked(at) => {
                if let Some(found) = self.lookup(at).await {
                    self.marked(found.ino).await;
                }
            }
            Step::Truncate(at, size) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) {
                    let set = SetAttr { size: Some(u64::from(*size)), ..SetAttr::default() };
                    self.change(text(), self.alone(found.ino, fs.setattr(found.ino, set, p))).await;
                    // At once, as its answer may still be on its way.
                    match size % 4 {
                        0 => self.stat(found.ino).await,
                        1 => drop(self.read(found.ino).await),
                        _ => {}
                    }
                }
            }
            Step::Fallocate(at, range, how) => self.fallocate(text(), at, *range, *how).await,
            Step::Clone(from, range, to, offset) => self.clone_range(text(), (from, *range), (to, *offset)).await,
            Step::Write(at, content) => self.write(text(), at, &[*content], false, false).await,
            Step::WriteSynced(at, content) => self.write(text(), at, &[*content], false, true).await,
            Step::WriteSome(at, contents) => self.write(text(), at, contents, false, false).await,
            Step::Append(at, content) => self.write(text(), at, &[*content], true, false).await,
            Step::Unlinked(at, content) => self.unlinked(text(), at, content).await,
            Step::Lookup(at) => {
                self.lookup(at).await;
            }
            Step::Stat(at) => {
                if let Some(found) = self.lookup(at).await {
                    self.stat(found.ino).await;
                }
            }
            Step::StatDir(dir) => self.stat(self.dirs[usize::from(*dir)]).await,
            Step::List(dir) => drop(self.list(self.dirs[usize::from(*dir)]).await),
            Step::Read(at) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) {
                    drop(self.read(found.ino).await);
                }
            }
            Step::Watch { at, times, every_ms } => {
                self.watch(at, *times, Duration::from_millis((*every_ms).into())).await
            }
            Step::Count(count) => self.count(text(), *count).await,
            Step::SleepMs(ms) => tokio::time::sleep(Duration::from_millis(u64::from(*ms))).await,
            Step::Deep(path, what) => self.deep(text(), path, *what).await,
            Step::InTurn(turn, step) => {
                let mut turns = self.history.turns();
                // Nobody waits for a client that has died.
                let _ = tokio::time::timeout(TURN, turns.wait_for(|now| now >= turn)).await;
                Box::pin(self.step(step)).await;
                self.history.pass_to(turn + 1);
            }
        }
    }

    async fn chmod(&self, text: String, ino: u64, mode: u32) {
        let (set, p) = (SetAttr { mode: Some(mode), ..SetAttr::default() }, &Patience::within(PATIENCE));
        self.change(text, self.kernel.alone(ino, self.fs.setattr(ino, set, p))).await;
    }

    /// Does something in directories that steps have made, as far as they are there.
    async fn deep(&self, text: String, path: &[u8], what: Deep) {
        let Some(([first, above @ ..], last)) = path.split_last().map(|(last, above)| (above, last)) else { return };
        let mut dir = self.dirs[usize::from(*first)];
        for number in above {
            match self.lookup_name(dir, &name(&(0, *number))).await {
                Some(found) if found.kind == FileKind::Dir => dir = found.ino,
                _ => return,
            }
        }
        let (name, patience) = (name(&(0, *last)), Patience::within(PATIENCE));
        match what {
            Deep::Mkdir => self.make(text, self.fs.mkdir(ME, dir, &name, 0o755, &patience)).await,
            Deep::Create => {
                let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                self.make(text, self.fs.mknod(ME, dir, &name, node, &patience)).await;
            }
            Deep::Look => {
                self.lookup_name(dir, &name).await;
            }
        }
    }

    /// Looks at a place until there is something new, or for ever, as far as that goes.
    async fn watch(&self, at: &Place, times: u8, every: Duration) {
        for round in 0..times {
            if let Some(found) = self.lookup(at).await {
                match (round % 3, found.kind) {
                    (0, _) => self.stat(found.ino).await,
                    (1, FileKind::File) => drop(self.read(found.ino).await),
                    (1, FileKind::Dir) => drop(self.list(found.ino).await),
                    (1, _) => {}
                    _ => self.marked(found.ino).await,
                }
            }
            if round % 4 == 3 {
                self.list(self.dir(at)).await;
            }
            tokio::time::sleep(every).await;
        }
    }

    fn dir(&self, place: &Place) -> u64 {
        self.dirs[usize::from(place.0)]
    }

    /// The number that the cluster knows an inode by.
    fn true_ino(&self, ino: u64) -> u64 {
        if ino == ROOT { Ino::root(self.fs.client().namespace()).0 } else { ino }
    }

    /// Notes one operation: what it is, and what it found.
    ///
    /// What passes work on, here and below, boxes it: an `async fn` holds what it is given twice, and each layer
    /// more would double what a step takes of the stack.
    fn operation<T>(
        &self,
        text: String,
        work: impl Future<Output = Result<T, FsError>>,
        found: impl FnOnce(&Result<T, FsError>) -> Found,
    ) -> impl Future<Output = Option<T>> {
        let work = Box::pin(work);
        async move {
            let operation = self.history.invoked(self.client, text);
            let result = as_operation(operation, work).await;
            if let Err(FsError::Call(CallError::SessionLost)) = &result {
                // What is remembered of an ended session is more than a run has under way.
                self.history.violated(format!("nobody knows what became of operation {operation}"));
            }
            self.history.returned(operation, found(&result));
            result.ok()
        }
    }

    fn change<T>(&self, text: String, work: impl Future<Output = Result<T, FsError>>) -> impl Future<Output = ()> {
        let work = Box::pin(work);
        let work = async {
            // It keeps what lists out of a directory that is being changed.
            self.kernel.changed();
            let result = work.await;
            self.kernel.changed();
            result
        };
        let changed = self.operation(text, work, |result| match result {
            Ok(_) => Found::Changed(Ok(())),
            Err(error) => refusal(error).map_or(Found::Nothing, |refusal| Found::Changed(Err(refusal))),
        });
        async { drop(changed.await) }
    }

    /// A change that makes an inode, which the kernel is shown.
    fn make(&self, text: String, work: impl Future<Output = Result<Stat, FsError>>) -> impl Future<Output = ()> {
        let work = Box::pin(work);
        self.change(text, async { work.await.inspect(|made| self.kernel.refer_to(made.ino)) })
    }

    async fn lookup(&self, at: &Place) -> Option<Stat> {
        self.lookup_name(self.dir(at), &name(at)).await
    }

    pub async fn lookup_name(&self, dir: u64, name: &[u8]) -> Option<Stat> {
        let true_dir = self.true_ino(dir);
        let text = format!("lookup {}/{}", true_dir, String::from_utf8_lossy(name));
        let patience = Patience::within(PATIENCE);
        let looking = self.kernel.lookup(&self.fs, dir, name, &patience);
        let own = self.all_own();
        self.operation(text, looking, |result| match result {
            Ok(found) => {
                let entry = found.as_ref().map(|stat| self.entry(stat, &own));
                Found::Entry { dir: true_dir, name: name.to_vec(), entry }
            }
            Err(_) => Found::Nothing,
        })
        .await
        .flatten()
    }

    /// What was shown, while `own` was this mount's own when it was asked for.
    fn entry(&self, stat: &Stat, own: &BTreeMap<u64, Own>) -> Entry {
        let own = own.get(&stat.ino).copied().unwrap_or_default();
        let is_file = stat.kind == FileKind::File;
        let is_shared = own.now == 0 && own == self.own(stat.ino);
        let size = (is_file && is_shared).then_some(stat.size);
        let times = (!is_file || is_shared).then_some(Times { mtime: stat.mtime, ctime: stat.ctime });
        Entry { ino: self.true_ino(stat.ino), kind: stat.kind, mode: stat.mode, nlink: stat.nlink, size, times }
    }

    pub async fn stat(&self, ino: u64) {
        let true_ino = self.true_ino(ino);
        let text = format!("stat {true_ino}");
        let patience = Patience::within(PATIENCE);
        let own = self.all_own();
        self.operation(text, self.kernel.getattr(&self.fs, ino, &patience), |result| match result {
            Ok(stat) => Found::Inode { ino: true_ino, entry: Some(self.entry(stat, &own)) },
            Err(error) => match refusal(error) {
                Some(Refusal::Stale) => Found::Inode { ino: true_ino, entry: None },
                _ => Found::Nothing,
            },
        })
        .await;
    }

    async fn marked(&self, ino: u64) {
        let true_ino = self.true_ino(ino);
        let looking = async {
            match self.fs.getxattr(ino, MARK, &Patience::within(PATIENCE)).await {
                Ok(mark) => Ok(Some(mark)),
                Err(FsError::NoAttribute) => Ok(None),
                Err(error) => Err(error),
            }
        };
        self.operation(format!("mark of {true_ino}"), looking, |result| match result {
            Ok(mark) => Found::Mark { ino: true_ino, mark: mark.as_deref().map(<[u8]>::to_vec) },
            Err(_) => Found::Nothing,
        })
        .await;
    }

    /// The names in a directory, each with its inode.
    pub async fn list(&self, dir: u64) -> Option<BTreeMap<Vec<u8>, u64>> {
        let true_dir = self.true_ino(dir);
        let listing = async {
            let handle = self.fs.opendir(dir);
            let (mut names, mut offset) = (BTreeMap::new(), 0);
            loop {
                let patience = Patience::within(PATIENCE);
                let entries = self.kernel.list(&self.fs, dir, (handle, offset), &patience).await?;
                let Some(last) = entries.last() else { break };
                offset = last.offset;
                names.extend(entries.into_iter().map(|entry| (entry.name, entry.ino)));
            }
            self.fs.releasedir(handle)?;
            names.remove(&b"."[..]);
            names.remove(&b".."[..]);
            Ok(names)
        };
        self.operation(format!("list {true_dir}"), listing, |result| match result {
            Ok(names) => Found::Names { dir: true_dir, names: names.clone() },
            Err(_) => Found::Nothing,
        })
        .await
    }

    /// Everything that is there, looked at once more by somebody who knows nothing yet.
    /// What cannot be read at all is a violation, unless `may_be_lost` says so of its inode.
    pub async fn look_at_all(&self, may_be_lost: impl Fn(u64) -> bool) {
        let mut dirs = VecDeque::from([ROOT]);
        let mut seen = BTreeSet::new();
        self.stat(ROOT).await;
        while let Some(dir) = dirs.pop_front() {
            let Some(names) = self.list(dir).await else {
                self.history.violated("the tree cannot be listed when all faults are over".into());
                return;
            };
            for name in names.keys() {
                let Some(stat) = self.lookup_name(dir, name).await else { continue };
                match stat.kind {
                    FileKind::Dir if seen.insert(stat.ino) => dirs.push_back(stat.ino),
                    FileKind::File
                        if seen.insert(stat.ino) && self.read(stat.ino).await.is_none() && !may_be_lost(stat.ino) =>
                    {
                        self.history.violated(format!("inode {} cannot be read when all faults are over", stat.ino));
                    }
                    _ => {}
                }
            }
        }
    }

    fn owned(&self, ino: u64) -> Own {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let own = own.entry(ino).or_default();
        *own = Own { now: own.now + 1, ever: own.ever + 1 };
        *own
    }

    /// A call that changes a file's content otherwise than by writing. Who writes to it meanwhile may find it between two of
    /// its writes.
    fn alone<T>(&self, ino: u64, call: impl Future<Output = T>) -> impl Future<Output = T> {
        let call = Box::pin(call);
        self.kernel.alone(ino, async move {
            let done = call.await;
            self.own.lock().unwrap_or_else(PoisonError::into_inner).entry(ino).or_default().ever += 1;
            done
        })
    }

    fn disowned(&self, ino: u64) {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(own) = own.get_mut(&ino) {
            own.now -= 1;
        }
    }

    fn all_own(&self) -> BTreeMap<u64, Own> {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn own(&self, ino: u64) -> Own {
        self.own.lock().unwrap_or_else(PoisonError::into_inner).get(&ino).copied().unwrap_or_default()
    }

    fn is_own(&self, ino: u64) -> bool {
        self.own(ino).now > 0
    }
}

/// The directory of a number, below the root.
pub fn dir_name(number: u8) -> Vec<u8> {
    format!("dir{number}").into_bytes()
}

fn name(place: &Place) -> Vec<u8> {
    format!("n{}", place.1).into_bytes()
}

/// A name in a directory that steps make.
fn inner_name(number: u8) -> Vec<u8> {
    format!("in{number}").into_bytes()
}

/// The server's no, if it is one.
fn refusal(error: &FsError) -> Option<Refusal> {
    match error {
        FsError::Call(CallError::Refused { refusal, .. }) => Some(*refusal),
        _ => None,
    }
}
