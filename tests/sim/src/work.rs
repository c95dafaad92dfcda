//! A client's simulated programs. Each worker runs its steps through the real filesystem code and records the results.

mod content;

use super::history::{Entry, Failure, Found, History, as_operation};
use super::kernel::Kernel;
use super::model::Times;
use super::plan::{DIRS, Deep, Place, RenameMode, Step};
use super::rng::Rng;
use kfs_base::mutex::lock;
use kfs_client::{CallError, WaitLimit};
use kfs_fs::error::FsError;
use kfs_fs::{Caller, Fs, NewNode, ROOT, SetAttr, Stat};
use proto::message::{FileKind, Refusal, RenameHow, XattrHow};
use proto::{Ino, Position};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The timeout of one operation.
pub const OP_TIMEOUT: Duration = Duration::from_secs(60);

/// The one extended attribute that programs set.
pub const TEST_XATTR: &[u8] = b"user.mark";

pub const CALLER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };

/// A worker's remaining steps, which survive crashes of its client.
pub type StepQueue = Arc<Mutex<VecDeque<Step>>>;

/// A directory, and a name in it.
type Named = (u64, Vec<u8>);

/// How long a `Step::InTurn` waits for its predecessor.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);

/// How long programs take: see the fields of these names in [`Plan`](super::Plan).
#[derive(Clone, Copy, Default)]
pub struct Pace {
    pub pace_ms: u32,
    pub holds_ms: Option<u32>,
    pub reads_back: bool,
}

/// One mount's programs.
#[derive(Clone)]
pub struct Work {
    pub fs: Fs,
    pub kernel: Kernel,
    pub history: History,
    pub client: usize,
    pace: Pace,
    /// The root, and the directories below it that steps name.
    pub dirs: Vec<u64>,
    /// The local writers of each file. Timestamps are not checked while a file may have unacknowledged writes.
    writers: Arc<Mutex<BTreeMap<u64, LocalWriters>>>,
}

/// One file's writers in this mount.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct LocalWriters {
    now: u32,
    /// Counts all opens for writing and all other content changes.
    ever: u32,
    /// The index of the latest write span. `is_unknown` is set if the bytes of one of its writes are unknown.
    write_span: usize,
    is_unknown: bool,
}

impl Work {
    /// Finds the directories that are there from the beginning.
    pub async fn begin(fs: Fs, history: History, client: usize, pace: Pace) -> Result<Work, FsError> {
        let mut found = vec![ROOT];
        for number in 1..DIRS {
            found.push(fs.names().lookup(ROOT, &dir_name(number), &WaitLimit::within(OP_TIMEOUT)).await?.ino);
        }
        let kernel = Kernel::attach(&fs, client, pace.pace_ms);
        Ok(Work { fs, kernel, history, client, pace, dirs: found, writers: Arc::default() })
    }

    /// Runs steps until the queue is empty.
    pub async fn run(self, todo: StepQueue) {
        loop {
            let (step, left) = {
                let mut todo = lock(&todo);
                (todo.pop_front(), todo.len())
            };
            let Some(step) = step else { return };
            self.kernel.serve(&self.fs, self.step(&step)).await;
            if self.pace.pace_ms > 0 {
                // Seeded by the number of remaining steps, so that removing a step does not change later pauses.
                let mut rng = Rng::new(u64::from(self.pace.pace_ms) << 32 | (self.client << 16 | left) as u64, "pace");
                tokio::time::sleep(Duration::from_millis(rng.range(0, u64::from(self.pace.pace_ms)))).await;
            }
        }
    }

    pub async fn step(&self, step: &Step) {
        let fs = &self.fs;
        let p = &WaitLimit::within(OP_TIMEOUT);
        let text = || format!("{step:?}");
        match step {
            Step::Create(at) => {
                let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                self.make(text(), self.named(at), fs.names().mknod(CALLER, self.dir(at), &name(at), node, p)).await;
            }
            Step::CreateIn(at, number) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::Dir) {
                    let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                    let name = inner_name(*number);
                    self.make(text(), (found.ino, name.clone()), fs.names().mknod(CALLER, found.ino, &name, node, p))
                        .await;
                }
            }
            Step::UnlinkIn(at, number) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::Dir) {
                    let name = inner_name(*number);
                    self.change_names(text(), vec![(found.ino, name.clone())], fs.names().unlink(found.ino, &name, p))
                        .await;
                }
            }
            Step::Mkdir(at) => {
                self.make(text(), self.named(at), fs.names().mkdir(CALLER, self.dir(at), &name(at), 0o755, p)).await
            }
            Step::Symlink(at) => {
                self.make(text(), self.named(at), fs.names().symlink(CALLER, self.dir(at), &name(at), b"target", p))
                    .await
            }
            Step::Unlink(at) => {
                self.change_names(text(), vec![self.named(at)], fs.names().unlink(self.dir(at), &name(at), p)).await
            }
            Step::Rmdir(at) => {
                self.change_names(text(), vec![self.named(at)], fs.names().rmdir(self.dir(at), &name(at), p)).await
            }
            Step::Rename(from, to, how) => {
                let how = match how {
                    RenameMode::Replace => RenameHow::Replace,
                    RenameMode::NoReplace => RenameHow::NoReplace,
                    RenameMode::Exchange => RenameHow::Exchange,
                };
                let (from, to) = (self.named(from), self.named(to));
                let names = vec![from.clone(), to.clone()];
                self.change_names(text(), names, fs.names().rename((from.0, &from.1), (to.0, &to.1), how, p)).await;
            }
            Step::Link(from, to) => {
                if let Some(found) = self.lookup(from).await {
                    self.change_names(
                        text(),
                        vec![self.named(to)],
                        fs.names().link(found.ino, self.dir(to), &name(to), p),
                    )
                    .await;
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
                                fs.attributes()
                                    .setxattr(found.ino, TEST_XATTR, mark.to_string().as_bytes(), XattrHow::Set, p)
                                    .await
                            }
                            None => fs.attributes().removexattr(found.ino, TEST_XATTR, p).await,
                        }
                    });
                    self.change(text(), self.kernel.changing(self.kernel.with_inode_lock(found.ino, marking))).await;
                    if mark.is_some_and(|mark| mark % 3 == 0) {
                        self.read_xattr(found.ino).await;
                    }
                }
            }
            Step::Marked(at) => {
                if let Some(found) = self.lookup(at).await {
                    self.read_xattr(found.ino).await;
                }
            }
            Step::Truncate(at, size) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) {
                    Box::pin(self.truncate(text(), found.ino, u64::from(*size))).await;
                    // Check immediately, while the truncate's reply may still be in flight.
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
            Step::ReadPart(at, range) => {
                if let Some(found) = self.lookup(at).await.filter(|found| found.kind == FileKind::File) {
                    drop(self.read_part(found.ino, *range).await);
                }
            }
            Step::Watch { at, times, every_ms } => {
                self.watch(at, *times, Duration::from_millis((*every_ms).into())).await
            }
            Step::Count(count) => self.count(text(), *count).await,
            Step::SleepMs(ms) => tokio::time::sleep(Duration::from_millis(u64::from(*ms))).await,
            Step::Deep(path, what) => self.deep(text(), path, *what).await,
            Step::OnBeat(ms, step) => {
                let wait_us = 1_000_000 - self.history.now_us() % 1_000_000 + u64::from(*ms) * 1000;
                tokio::time::sleep(Duration::from_micros(wait_us)).await;
                Box::pin(self.step(step)).await;
            }
            Step::InTurn(turn, step) => {
                let mut turns = self.history.turns();
                // The timeout covers a predecessor whose client has crashed.
                let _ = tokio::time::timeout(TURN_TIMEOUT, turns.wait_for(|now| now >= turn)).await;
                Box::pin(self.step(step)).await;
                self.history.pass_to(turn + 1);
            }
        }
    }

    async fn chmod(&self, text: String, ino: u64, mode: u32) {
        let (set, p) = (SetAttr { mode: Some(mode), ..SetAttr::default() }, &WaitLimit::within(OP_TIMEOUT));
        self.change(
            text,
            self.kernel.changing(self.kernel.with_inode_lock(ino, self.fs.attributes().setattr(ino, set, p))),
        )
        .await;
    }

    /// Runs a step on a nested path, if its parent directories exist.
    async fn deep(&self, text: String, path: &[u8], what: Deep) {
        let Some(([first, above @ ..], last)) = path.split_last().map(|(last, above)| (above, last)) else { return };
        let mut dir = self.dirs[usize::from(*first)];
        for number in above {
            match self.lookup_name(dir, &name(&(0, *number))).await {
                Some(found) if found.kind == FileKind::Dir => dir = found.ino,
                _ => return,
            }
        }
        let (name, wait_limit) = (name(&(0, *last)), WaitLimit::within(OP_TIMEOUT));
        match what {
            Deep::Mkdir => {
                self.make(text, (dir, name.clone()), self.fs.names().mkdir(CALLER, dir, &name, 0o755, &wait_limit))
                    .await
            }
            Deep::Create => {
                let node = NewNode { kind: FileKind::File, mode: 0o644, rdev: 0 };
                self.make(text, (dir, name.clone()), self.fs.names().mknod(CALLER, dir, &name, node, &wait_limit))
                    .await;
            }
            Deep::Look => {
                self.lookup_name(dir, &name).await;
            }
        }
    }

    /// Polls a path `times` times, rotating between attributes, content and the extended attribute.
    async fn watch(&self, at: &Place, times: u8, every: Duration) {
        for round in 0..times {
            if let Some(found) = self.lookup(at).await {
                match (round % 3, found.kind) {
                    (0, _) => self.stat(found.ino).await,
                    (1, FileKind::File) => drop(self.read(found.ino).await),
                    (1, FileKind::Dir) => drop(self.list(found.ino).await),
                    (1, _) => {}
                    _ => self.read_xattr(found.ino).await,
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

    fn named(&self, place: &Place) -> Named {
        (self.dir(place), name(place))
    }

    /// The number that the cluster knows an inode by.
    fn server_ino(&self, ino: u64) -> u64 {
        if ino == ROOT { Ino::root(self.fs.client().namespace()).0 } else { ino }
    }

    /// Runs one operation and records its description and result.
    ///
    /// This and the other wrappers box `work`: an `async fn` stores its argument twice, so each layer would double a
    /// step's stack use.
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
                // The server remembers more results of an ended session than a run has in flight.
                self.history.violated(format!("nobody knows what became of operation {operation}"));
            }
            self.history.returned(operation, found(&result));
            result.ok()
        }
    }

    fn change<T>(&self, text: String, work: impl Future<Output = Result<T, FsError>>) -> impl Future<Output = ()> {
        self.change_as(text, Vec::new(), work, |_| Found::Changed(Ok(())))
    }

    /// Runs a change that the mount may refuse locally because of these directory entries.
    fn change_names<T>(
        &self,
        text: String,
        names: Vec<Named>,
        work: impl Future<Output = Result<T, FsError>>,
    ) -> impl Future<Output = ()> {
        self.change_as(text, names, self.kernel.changing(work), |_| Found::Changed(Ok(())))
    }

    /// A truncate to the end of the dirty data needs no request. It is then checked as a stat that returned that size.
    async fn truncate(&self, text: String, ino: u64, size: u64) {
        let (writers, set) = (self.all_writers(), SetAttr { size: Some(size), ..SetAttr::default() });
        let cut = async {
            let stat = self
                .with_inode_lock(ino, self.fs.attributes().setattr(ino, set, &WaitLimit::within(OP_TIMEOUT)))
                .await?;
            Ok((!self.history.has_submitted()).then_some(Stat { size, ..stat }))
        };
        let done = |seen: &Option<Stat>| match seen {
            Some(stat) if self.writers(ino).now > 0 => {
                Found::Inode { ino: self.server_ino(ino), entry: Some(self.entry(stat, &writers)) }
            }
            _ => Found::Changed(Ok(())),
        };
        self.change_as(text, Vec::new(), cut, done).await;
    }

    fn change_as<T>(
        &self,
        text: String,
        names: Vec<Named>,
        work: impl Future<Output = Result<T, FsError>>,
        done: impl FnOnce(&T) -> Found,
    ) -> impl Future<Output = ()> {
        let work = Box::pin(work);
        let work = async {
            // A real kernel blocks listings of a directory while it is being changed.
            self.kernel.changed();
            let result = work.await;
            self.kernel.changed();
            result
        };
        let changed = self.operation(text, work, |result| match result {
            Ok(result) => done(result),
            Err(FsError::NoAttribute) => Found::Changed(Err(Refusal::NoAttribute)),
            // A refusal without a log position came from the mount.
            Err(FsError::Call(CallError::Refused { refusal, at, .. }))
                if *at == Position::default() && !names.is_empty() && *refusal != Refusal::NotPermitted =>
            {
                let names = names.into_iter().map(|(dir, name)| (self.server_ino(dir), name)).collect();
                Found::Refused { refusal: *refusal, names }
            }
            Err(error) => not_changed(error),
        });
        async { drop(changed.await) }
    }

    /// Runs a change that creates an inode, and gives the kernel a reference to it.
    fn make(
        &self,
        text: String,
        named: Named,
        work: impl Future<Output = Result<Stat, FsError>>,
    ) -> impl Future<Output = ()> {
        let work = Box::pin(work);
        self.change_names(text, vec![named], async { work.await.inspect(|made| self.kernel.refer_to(made.ino)) })
    }

    async fn lookup(&self, at: &Place) -> Option<Stat> {
        self.lookup_name(self.dir(at), &name(at)).await
    }

    pub async fn lookup_name(&self, dir: u64, name: &[u8]) -> Option<Stat> {
        let server_dir = self.server_ino(dir);
        let text = format!("lookup {}/{}", server_dir, String::from_utf8_lossy(name));
        let wait_limit = WaitLimit::within(OP_TIMEOUT);
        let looking = self.kernel.lookup(&self.fs, dir, name, &wait_limit);
        let writers = self.all_writers();
        self.operation(text, looking, |result| match result {
            Ok(found) => {
                let entry = found.as_ref().map(|stat| self.entry(stat, &writers));
                Found::Entry { dir: server_dir, name: name.to_vec(), entry }
            }
            Err(error) => failed(server_dir, error),
        })
        .await
        .flatten()
    }

    /// Converts a stat for the checker. `writers` is the state of local writers when the call began.
    fn entry(&self, stat: &Stat, writers: &BTreeMap<u64, LocalWriters>) -> Entry {
        let writers = writers.get(&stat.ino).copied().unwrap_or_default();
        let is_file = stat.kind == FileKind::File;
        let is_shared = writers.now == 0 && writers == self.writers(stat.ino);
        let size = (is_file && is_shared).then_some(stat.size);
        let times = (!is_file || is_shared).then_some(Times { mtime: stat.mtime, ctime: stat.ctime });
        let own_size = (is_file && !is_shared).then_some(stat.size);
        let Stat { kind, mode, nlink, .. } = *stat;
        Entry { ino: self.server_ino(stat.ino), kind, mode, nlink, size, own_size, times }
    }

    pub async fn stat(&self, ino: u64) {
        let server_ino = self.server_ino(ino);
        let text = format!("stat {server_ino}");
        let wait_limit = WaitLimit::within(OP_TIMEOUT);
        let writers = self.all_writers();
        self.operation(text, self.kernel.getattr(&self.fs, ino, &wait_limit), |result| match result {
            Ok(stat) => Found::Inode { ino: server_ino, entry: Some(self.entry(stat, &writers)) },
            Err(error) => failed(server_ino, error),
        })
        .await;
    }

    async fn read_xattr(&self, ino: u64) {
        let server_ino = self.server_ino(ino);
        let looking = async {
            match self.fs.attributes().getxattr(ino, TEST_XATTR, &WaitLimit::within(OP_TIMEOUT)).await {
                Ok(mark) => Ok(Some(mark)),
                Err(FsError::NoAttribute) => Ok(None),
                Err(error) => Err(error),
            }
        };
        self.operation(format!("mark of {server_ino}"), looking, |result| match result {
            Ok(mark) => Found::Mark { ino: server_ino, mark: mark.as_deref().map(<[u8]>::to_vec) },
            Err(error) => failed(server_ino, error),
        })
        .await;
    }

    /// The names in a directory, each with its inode.
    pub async fn list(&self, dir: u64) -> Option<BTreeMap<Vec<u8>, u64>> {
        let server_dir = self.server_ino(dir);
        let listing = async {
            let handle = self.fs.directories().opendir(dir);
            let (mut names, mut offset) = (BTreeMap::new(), 0);
            loop {
                let wait_limit = WaitLimit::within(OP_TIMEOUT);
                let entries = self.kernel.list(&self.fs, dir, (handle, offset), &wait_limit).await?;
                let Some(last) = entries.last() else { break };
                offset = last.offset;
                names.extend(entries.into_iter().map(|entry| (entry.name, entry.ino)));
            }
            self.fs.directories().releasedir(handle)?;
            names.remove(&b"."[..]);
            names.remove(&b".."[..]);
            Ok(names)
        };
        self.operation(format!("list {server_dir}"), listing, |result| match result {
            Ok(names) => Found::Names { dir: server_dir, names: names.clone() },
            Err(error) => failed(server_dir, error),
        })
        .await
    }

    /// Reads the whole tree. An unreadable file is a violation, unless `may_be_lost` accepts its inode.
    pub async fn verify_tree(&self, may_be_lost: impl Fn(u64) -> bool) {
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
                self.read_xattr(stat.ino).await;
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

    /// Registers a writer of the file. The first one starts a write span.
    fn add_writer(&self, ino: u64) {
        let mut writers = lock(&self.writers);
        let writers = writers.entry(ino).or_default();
        if writers.now == 0 {
            (writers.write_span, writers.is_unknown) = (self.history.write_span(self.client, ino), false);
        }
        (writers.now, writers.ever) = (writers.now + 1, writers.ever + 1);
    }

    /// Runs a content change other than a write. It may fall between two writes of another program.
    fn with_inode_lock<T>(&self, ino: u64, call: impl Future<Output = T>) -> impl Future<Output = T> {
        let call = Box::pin(call);
        self.kernel.with_inode_lock(ino, async move {
            let done = call.await;
            lock(&self.writers).entry(ino).or_default().ever += 1;
            done
        })
    }

    /// Unregisters a writer. Returns the write span's index if the span has ended and all its written bytes are known.
    fn remove_writer(&self, ino: u64, is_known: bool) -> Option<usize> {
        let mut writers = lock(&self.writers);
        let writers = writers.get_mut(&ino)?;
        (writers.now, writers.is_unknown) = (writers.now - 1, writers.is_unknown || !is_known);
        let write_span = (writers.now == 0 && !writers.is_unknown).then_some(writers.write_span)?;
        let ended = self.history.moment();
        self.history.lock().write_spans[write_span].ended = Some(ended);
        Some(write_span)
    }

    fn all_writers(&self) -> BTreeMap<u64, LocalWriters> {
        lock(&self.writers).clone()
    }

    fn writers(&self, ino: u64) -> LocalWriters {
        lock(&self.writers).get(&ino).copied().unwrap_or_default()
    }
}

/// The name of a fixed subdirectory of the root.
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

/// Converts the error of a change into a result for the checker.
fn not_changed(error: &FsError) -> Found {
    match error {
        FsError::Call(CallError::Refused { refusal, .. }) => Found::Changed(Err(*refusal)),
        FsError::Lost { .. } => Found::Failed(Failure::Lost),
        error => Found::Failed(failure(error)),
    }
}

/// Converts the error of any other operation on `ino` into a result for the checker.
fn failed(ino: u64, error: &FsError) -> Found {
    match error.errno() {
        libc::ESTALE => Found::Inode { ino, entry: None },
        libc::EISDIR | libc::ENOTDIR | libc::EINVAL => Found::Failed(Failure::OtherKind(ino)),
        _ => Found::Failed(failure(error)),
    }
}

fn failure(error: &FsError) -> Failure {
    match (error, error.errno()) {
        (_, libc::ETIMEDOUT) => Failure::NoAnswer,
        (_, libc::EDQUOT | libc::ENOSPC) => Failure::NoRoom,
        (FsError::Call(CallError::ChunkMissing { .. }), _) => Failure::NoContent,
        (FsError::Lost { .. }, _) => Failure::Lost,
        _ if error.is(Refusal::Overtaken) => Failure::Lost,
        _ => Failure::Other(error.to_string()),
    }
}
