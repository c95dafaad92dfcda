//! Keeps changes on the local disk until a server has them on its disk, so that a crash of this process loses none. The
//! journal is not synced; only fsync protects against a power loss.
//!
//! * Each client has one locked file. A starting client adopts the unlocked files of its user and cluster.
//! * A change's session and request number are recorded before it is sent, so that the next client can ask the server
//!   whether it was applied.
//! * Changes are stored in the order of submission. Their chunks are stored from the upload on.
//! * A change that cannot be written is reported as unjournaled. Nothing waits for space.
//! * A damaged journal becomes a conflict as a whole. Its lost records may have said that others were already applied.

mod conflict;
mod file;
mod open_files;
mod paths;

#[cfg(test)]
mod tests;

pub use conflict::{Conflict, set_aside};
pub(super) use conflict::{Saved, damage_notice, is_damaged_journal};
pub(crate) use open_files::{OpenFiles, OpenSlot};
pub use paths::{Links, NameIndex};

use super::core::Journaled;
use super::core::attempts::{Attempt, Attempts};
use super::core::content::referenced_chunks;
use super::core::incomplete::written_file;
use super::types::{CallError, ConnectError, JournalConfig, JournalStatus, describe};
use bytes::Bytes;
use file::{Content, JournalFile, Pending, Request};
use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use proto::chunk::ChunkName;
use proto::clock::Clock;
use proto::message::{Ended, Op, Open};
use proto::planted::{Bug, planted};
use proto::seal::{Key, hash_of};
use proto::{Ino, Position, RequestNo, SessionId, Time};
use rustix::fs::{FlockOperation, StatVfs, flock, statvfs};
use std::collections::{BTreeMap, HashSet};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fs, io};
use tokio::time::Instant;

/// How often a starting client checks whether another client's replay has finished.
const REPLAY_LOCK_POLL: Duration = Duration::from_millis(100);

/// The extension of journal files. Their names start with a tag of the user and cluster.
const SUFFIX: &str = "journal";

/// The subdirectory for rejected changes.
const CONFLICTS: &str = "conflicts";

/// Above this size, the client's own file is emptied as soon as nothing is pending.
const EMPTY_ABOVE_BYTES: u64 = 1 << 20;

/// Above this size, the client's own file is rewritten once an eighth of it or less is in use.
const COMPACT_ABOVE_BYTES: u64 = 16 << 20;

/// The delay between attempts to create the client's own file.
const CREATE_RETRY_MS: i64 = 10_000;

/// The journals of one client: its own, and those that it has adopted.
pub(super) struct Journal {
    dir: PathBuf,
    own_path: PathBuf,
    max_bytes: u64,
    min_free_bytes: u64,
    key: Key,
    clock: Clock,
    names: Arc<NameIndex>,
    pub open_files: OpenFiles,
    state: Mutex<State>,
}

struct State {
    /// By [`Journaled::file`]. The client's own file is missing if it could not be created.
    files: BTreeMap<u32, JournalFile>,
    next_entry: u64,
    /// For each file, how many writes did not fit and are not on a server's disk yet.
    unjournaled: BTreeMap<Ino, usize>,
    /// The session that the next record is sent under.
    session: Option<SessionId>,
    /// Why nothing new is journaled.
    broken: Option<String>,
    /// When to retry, if the client's own file could not be created.
    create_at_ms: Option<i64>,
}

/// What a replay needs besides the change itself. [`Request`] describes the fields.
#[derive(Clone, Copy, Default)]
pub(super) struct Terms {
    pub time: Time,
    pub only_in: Option<SessionId>,
    pub seen: Option<Position>,
    pub follows: Option<Attempt>,
    pub is_reserved_clone: bool,
}

/// The contents of the journals that earlier clients have left.
#[derive(Default)]
pub(super) struct Adopted {
    /// The earlier clients' sessions, oldest first; at most [`Open::MAX_PREDECESSORS`].
    pub sessions: Vec<SessionId>,
    /// In the order of submission.
    pub entries: Vec<AdoptedEntry>,
}

pub(super) struct AdoptedEntry {
    pub journaled: Journaled,
    /// The session and request number of the last attempt to send the change.
    pub sent: Option<(SessionId, RequestNo)>,
    /// The attempts before `sent`.
    pub earlier: Attempts,
    /// See [`Request::follows_unjournaled`].
    pub follows_unjournaled: bool,
    /// See [`Request::follows`].
    pub follows: Option<Attempt>,
    pub is_reserved_clone: bool,
    pub op: Op,
    pub payload: Bytes,
    pub time: Time,
    /// The only session in which the change may be applied.
    pub only_in: Option<SessionId>,
    /// The highest log position that the mount had seen when the change was made.
    pub seen: Option<Position>,
    /// The server has refused the change, and its conflict is not saved yet.
    pub is_refused: bool,
    /// The file's last session, if a power loss may have taken the latest records. The change may then have been sent
    /// in that session or an earlier one without a record of it.
    pub unsynced_session: Option<SessionId>,
    /// The last session in which the file records any request as sent.
    pub file_sent_in: Option<SessionId>,
}

impl AdoptedEntry {
    pub fn attempts(&self) -> Attempts {
        let mut attempts = self.earlier.clone();
        if let Some(last) = self.sent {
            attempts.add(last);
        }
        attempts
    }

    /// The last session that may have applied the change without a record in the journal, given the server's report on
    /// the `ended` sessions. See [`proto::message::Request::done_in`].
    pub fn done_in(&self, ended: &[Ended]) -> Option<SessionId> {
        let last_number =
            |session| ended.iter().find(|ended| ended.session == session && ended.known).map(|ended| ended.last);
        let noted = self.unsynced_session?;
        // A session that never opened, or had no request, has replayed nothing.
        let had_requests = last_number(noted).is_some_and(|last| last > RequestNo(0));
        let last = self.file_sent_in.filter(|_| !had_requests).unwrap_or(noted);
        let is_recorded = self.sent.is_some_and(|(session, _)| session == last) && last_number(last).is_some();
        (!is_recorded).then_some(last)
    }
}

/// Lists the journals in `dir` that no client has locked. The next mount of the same user and cluster replays them.
/// Whether they have pending changes cannot be seen without their key.
///
/// # Errors
/// `dir` or `/proc/locks` cannot be read. A missing directory has no journals.
pub fn unheld(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    // Trying the locks could keep a starting mount from adopting the journals.
    let locks = fs::read_to_string("/proc/locks")?;
    let is_held = |ino: u64| locks.lines().any(|line| line.contains("FLOCK") && line.contains(&format!(":{ino} ")));
    let mut found = Vec::new();
    for entry in entries {
        let (path, meta) = match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
            // The journal's mount has just ended.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        let has_no_request = (file::HEADER_BYTES..=file::EMPTY_BYTES).contains(&meta.len());
        if path.extension().is_some_and(|end| end == SUFFIX) && !has_no_request && !is_held(meta.ino()) {
            found.push(path);
        }
    }
    Ok(found)
}

/// The unlocked journals of this user and cluster.
///
/// # Errors
/// See [`unheld`].
pub(super) fn orphaned(dir: &Path, key: &Key, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let (mut orphaned, tag) = (unheld(dir)?, tag_of(key, prefix));
    orphaned.retain(|path| has_tag(path, &tag));
    Ok(orphaned)
}

/// The exclusive right to replay orphaned journals. No other client starts while it is held, because the older,
/// replayed changes would overwrite that client's changes.
pub struct ReplayLock {
    _lock: Option<fs::File>,
}

impl ReplayLock {
    /// Waits for the lock, at most until `timeout` after `started`.
    pub(super) async fn wait(
        config: &JournalConfig,
        key: &Key,
        prefix: &str,
        started: Instant,
        timeout: Duration,
    ) -> Result<ReplayLock, ConnectError> {
        loop {
            if let Some(lock) = ReplayLock::take(config, key, prefix) {
                return Ok(lock);
            }
            let waited = started.elapsed();
            if waited >= timeout {
                return Err(ConnectError::Left { error: CallError::TimedOut { waited } });
            }
            tokio::time::sleep(REPLAY_LOCK_POLL).await;
        }
    }

    /// `None` while another client holds the lock. Other failures are ignored, because the journal then fails too and
    /// reports that.
    fn take(config: &JournalConfig, key: &Key, prefix: &str) -> Option<ReplayLock> {
        let path = config.dir.join(format!("{}.turn", tag_of(key, prefix)));
        let open = || fs::OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        let Ok(lock) = make_dir(&config.dir).and_then(|()| open()) else { return Some(ReplayLock { _lock: None }) };
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(rustix::io::Errno::WOULDBLOCK) => None,
            _ => Some(ReplayLock { _lock: Some(lock) }),
        }
    }
}

/// The name prefix of a user's journals for one cluster.
fn tag_of(key: &Key, prefix: &str) -> String {
    let tag = key.derive("kfs 2026-11 journal name v1", &hash_of(prefix.as_bytes()));
    hex::encode(&tag.as_bytes()[..8])
}

impl Journal {
    /// Creates this client's journal and adopts orphaned ones. An I/O error is reported in a warning or the status, and
    /// affects only its file or directory.
    pub(super) fn open(config: &JournalConfig, key: &Key, prefix: &str, clock: &Clock) -> (Journal, Adopted) {
        let (key, tag) = (key.clone(), tag_of(key, prefix));
        let own_path = config.dir.join(format!("{tag}-{}.{SUFFIX}", SessionId::random()));
        let mut state = State {
            files: BTreeMap::new(),
            next_entry: 1,
            unjournaled: BTreeMap::new(),
            session: None,
            broken: None,
            create_at_ms: None,
        };
        let mut adopted = Adopted::default();
        let created = make_dir(&config.dir).and_then(|()| state.adopt(&config.dir, &tag, &key, &mut adopted));
        let created = created.and_then(|()| JournalFile::create(&own_path, state.creation_ms(clock.now_ms())));
        match created {
            Ok(file) => {
                state.files.insert(Journaled::OWN_FILE, file);
            }
            Err(error) => {
                let reason = format!("cannot keep a journal in {}: {error}", config.dir.display());
                tracing::warn!("{reason}; close() waits for the server until the journal works again");
                state.broken = Some(reason);
                state.create_at_ms = Some(clock.now_ms() + CREATE_RETRY_MS);
            }
        }
        let open_files = OpenFiles::beside(&own_path);
        open_files.adopt(&config.dir, &tag, |path| state.files.values().any(|file| file.path() == path));
        let journal = Journal {
            dir: config.dir.clone(),
            own_path,
            max_bytes: config.max_bytes,
            min_free_bytes: config.leaves_bytes,
            key,
            clock: clock.clone(),
            names: Arc::default(),
            open_files,
            state: Mutex::new(state),
        };
        (journal, adopted)
    }

    /// Replaces the request number of a change that the server did not execute. No change has 0, the number of an open.
    pub(super) const NOT_SENT: RequestNo = RequestNo(0);

    pub(super) fn names(&self) -> Arc<NameIndex> {
        Arc::clone(&self.names)
    }

    /// Records the session that is about to open.
    pub(super) fn session(&self, session: SessionId) {
        let mut state = self.state();
        state.session = Some(session);
        for (number, file) in &mut state.files {
            // An adopted file may already be on disk. After a power loss, it must not look as if no later session had
            // sent it.
            let sync = |file: &JournalFile| if *number == Journaled::OWN_FILE { Ok(()) } else { file.sync() };
            // If this fails, each sent change still names its session.
            if let Err(error) = file.note_session(&self.key, session).and_then(|()| sync(file)) {
                tracing::warn!("cannot record the session in {}: {error}", file.path().display());
            }
        }
    }

    /// Journals a change before it is submitted. Returns `None` if the journal is full, cannot be written, or lacks the
    /// change's chunks. Only the server's reply makes the change safe then.
    pub(super) fn request(&self, op: &Op, payload: &Bytes, terms: Terms) -> Option<Journaled> {
        let Terms { time, only_in, seen, follows, is_reserved_clone } = terms;
        let links = self.names.links(op);
        let mut state = self.state();
        let entry = state.next_entry;
        let chunks = referenced_chunks(op);
        let lacks_content = state.files.get(&Journaled::OWN_FILE).is_some_and(|file| !file.has(&chunks));
        let follows_unjournaled = written_file(op).is_some_and(|ino| state.unjournaled.contains_key(&ino));
        let request = Request {
            entry,
            op: op.clone(),
            time,
            only_in,
            payload_hash: hash_of(payload),
            seen,
            follows_unjournaled,
            follows,
            is_reserved_clone,
            links,
        };
        let needed_bytes = (payload.len() + 64 * chunks.len() + request.links.bytes() + 4096) as u64;
        if lacks_content
            || self
                .write(&mut state, needed_bytes, |file, key| file.add_request(key, request, payload, chunks))
                .is_none()
        {
            if let Some(ino) = written_file(op) {
                *state.unjournaled.entry(ino).or_default() += 1;
            }
            return None;
        }
        state.next_entry += 1;
        Some(Journaled { file: Journaled::OWN_FILE, entry })
    }

    /// Stops tracking a write that [`Journal::request`] could not store, once it will not be sent again.
    pub(super) fn unjournaled_done(&self, op: &Op) {
        let Some(ino) = written_file(op) else { return };
        let mut state = self.state();
        if let Some(count) = state.unjournaled.remove(&ino).filter(|count| *count > 1) {
            state.unjournaled.insert(ino, count - 1);
        }
        if let Some(file) = state.files.get_mut(&Journaled::OWN_FILE) {
            file.drop_unreferenced(&referenced_chunks(op));
        }
    }

    /// Whether the uploads in flight may no longer fit, even after a rewrite.
    pub(super) fn is_nearly_full(&self) -> bool {
        let needed_bytes = self.max_bytes / 16;
        let is_full = |file: &JournalFile| {
            file.bytes() + needed_bytes > self.max_bytes && file.live_bytes() + needed_bytes > self.max_bytes / 2
        };
        self.state().files.get(&Journaled::OWN_FILE).is_some_and(is_full)
    }

    /// Compacts the client's own file if it is large and mostly unused. A busy mount always retains something, so its
    /// file is never emptied.
    pub(super) fn compact(&self) {
        let mut state = self.state();
        let session = state.session;
        if let Some(file) = state.files.get_mut(&Journaled::OWN_FILE)
            && file.bytes() > COMPACT_ABOVE_BYTES
            && file.live_bytes() <= file.bytes() / 8
            && let Err(error) = file.rewrite(&self.key, session)
        {
            tracing::warn!("cannot compact {}: {error}", file.path().display());
        }
    }

    /// Records that the server acknowledged a change, and the inode number that it assigned.
    pub(super) fn acknowledged(&self, journaled: Journaled, assigned: Option<Ino>) {
        if let Some(file) = self.state().files.get_mut(&journaled.file)
            && let Err(error) = file.acknowledged(&self.key, journaled.entry, assigned)
        {
            tracing::warn!("cannot record an acknowledgement in {}: {error}", file.path().display());
        }
    }

    /// Stores an uploaded chunk until the request that references it is done. Returns `false` if it does not fit; after
    /// a crash, only the log has the chunk then.
    pub(super) fn keep(&self, name: &ChunkName, sealed: &Bytes) -> bool {
        let is_short = |disk: StatVfs| disk.f_bavail.saturating_mul(disk.f_frsize) < self.min_free_bytes;
        if self.min_free_bytes > 0 && statvfs(&self.dir).is_ok_and(is_short) {
            return false;
        }
        let mut state = self.state();
        let content = Content { name: *name };
        let needed_bytes = sealed.len() as u64 + 4096;
        self.write(&mut state, needed_bytes, |file, key| file.add_content(key, &content, sealed)).is_some()
    }

    /// Notes that changes are about to be sent in a session, under these numbers, or [`Journal::NOT_SENT`].
    pub(super) fn sent(&self, session: SessionId, numbers: &[(Journaled, RequestNo)]) {
        if planted(Bug::JournalForgetsSending) || numbers.is_empty() {
            return;
        }
        let mut state = self.state();
        for batch in numbers.chunk_by(|(a, _), (b, _)| a.file == b.file) {
            let entries: Vec<(u64, RequestNo)> = batch.iter().map(|(of, number)| (of.entry, *number)).collect();
            if let Some(file) = state.files.get_mut(&batch[0].0.file)
                && let Err(error) = file.sent(&self.key, session, &entries)
            {
                tracing::warn!("cannot record a sent request in {}: {error}", file.path().display());
            }
        }
    }

    /// Records that the server refused a change whose caller has returned. The next request acknowledges the reply, so
    /// only the journal knows of the refusal until [`Journal::conflict`] saves the change.
    pub(super) fn refused(&self, journaled: Journaled) {
        if let Some(file) = self.state().files.get_mut(&journaled.file)
            && let Err(error) = file.refused(journaled.entry)
        {
            tracing::warn!("cannot record a rejection in {}: {error}", file.path().display());
        }
    }

    /// Marks a change as done, so that it is never replayed.
    pub(super) fn done(&self, journaled: Journaled) {
        self.finish_entry(journaled, |file| file.done(journaled.entry));
    }

    /// A cheaper [`Journal::done`] for an applied change, which defers the write. If this mount is killed before
    /// [`Journal::flush_applied`], the next one learns from the server that the change was applied.
    pub(super) fn applied(&self, journaled: Journaled) {
        match journaled.is_adopted() {
            true => self.done(journaled),
            false => self.finish_entry(journaled, |file| file.applied(&self.key, journaled.entry)),
        }
    }

    /// Writes the deferred records of which changes were applied. Call this before the server may forget their session.
    pub(super) fn flush_applied(&self) {
        if let Some(file) = self.state().files.get_mut(&Journaled::OWN_FILE)
            && let Err(error) = file.flush_done(&self.key)
        {
            tracing::warn!("cannot record replies in {}: {error}", file.path().display());
        }
    }

    fn finish_entry(&self, journaled: Journaled, note: impl FnOnce(&mut JournalFile) -> io::Result<()>) {
        let mut state = self.state();
        let session = state.session;
        // The file may hold the content of unjournaled writes.
        let may_empty = state.unjournaled.is_empty();
        let Some(file) = state.files.get_mut(&journaled.file) else { return };
        if let Err(error) = note(file) {
            tracing::warn!("cannot record a reply in {}: {error}", file.path().display());
        }
        if !file.is_idle() {
            return;
        }
        if journaled.is_adopted() {
            if let Some(file) = state.files.remove(&journaled.file) {
                file.remove();
            }
        } else if may_empty
            && file.bytes() > EMPTY_ABOVE_BYTES
            && let Err(error) = file.empty(&self.key, session)
        {
            tracing::warn!("cannot empty {}: {error}", file.path().display());
        }
    }

    /// A change in words, with the paths that it had when it was journaled.
    pub(super) fn describe(&self, journaled: Journaled, op: &Op) -> String {
        let links: Links = self
            .state()
            .files
            .get(&journaled.file)
            .and_then(|file| file.links(&self.key, journaled.entry))
            .unwrap_or_default();
        describe(op, |ino| links.path(ino))
    }

    /// Saves a rejected change as an encrypted conflict file, and logs a warning.
    ///
    /// # Errors
    /// The file cannot be written. The change then stays in its journal.
    pub(super) fn conflict(&self, journaled: Journaled, op: &Op, reason: &str) -> io::Result<()> {
        let path = self.keep_conflict(journaled).map_err(|error| {
            let advice = format!("make {} writable, or free space there", shown(&self.dir));
            io::Error::new(error.kind(), format!("rejected changes cannot be saved as conflicts: {error}; {advice}"))
        })?;
        tracing::warn!(
            "could not {} ({reason}); the change is saved as a conflict in {}; retrieve it with `kfs recover`",
            self.describe(journaled, op),
            path.display()
        );
        self.done(journaled);
        Ok(())
    }

    /// Reads a chunk from any of the journal files.
    pub(super) fn content(&self, name: &ChunkName) -> Option<Bytes> {
        self.state().files.values().find_map(|file| file.content(&self.key, name))
    }

    pub(super) fn status(&self) -> JournalStatus {
        let state = self.state();
        JournalStatus {
            path: self.own_path.clone(),
            bytes: state.files.values().map(JournalFile::bytes).sum(),
            max_bytes: self.max_bytes,
            entries: state.files.values().map(JournalFile::entries).sum(),
            broken: state.broken.clone(),
        }
    }

    /// Unlocks all files, and removes those without pending changes.
    pub(super) fn close(&self) {
        self.flush_applied();
        let mut state = self.state();
        state.create_at_ms = None;
        for (_, file) in std::mem::take(&mut state.files) {
            if file.entries() == 0 {
                file.remove();
            } else if let Err(error) = file.close() {
                tracing::warn!("cannot sync the journal {}: {error}", file.path().display());
            }
        }
        self.open_files.close();
    }

    /// Writes to the client's own file within its size limit, compacting it first if that frees enough space.
    fn write(
        &self,
        state: &mut State,
        needed_bytes: u64,
        write: impl FnOnce(&mut JournalFile, &Key) -> io::Result<()>,
    ) -> Option<()> {
        if state.create_at_ms.is_some() {
            self.retry_create(state);
        }
        let session = state.session;
        let file = state.files.get_mut(&Journaled::OWN_FILE)?;
        let outcome = (|| {
            if file.bytes() + needed_bytes > self.max_bytes {
                // Compaction must free half of the file, or every write would copy it.
                if file.live_bytes() + needed_bytes > self.max_bytes / 2 {
                    return Ok(None);
                }
                file.rewrite(&self.key, session)?;
            }
            write(file, &self.key).map(Some)
        })();
        match outcome {
            Ok(written) => {
                state.broken = None;
                written
            }
            Err(error) => {
                let reason = format!("cannot write {}: {error}", file.path().display());
                if state.broken.as_ref() != Some(&reason) {
                    tracing::warn!("{reason}; close() waits for the server until the journal works again");
                }
                state.broken = Some(reason);
                None
            }
        }
    }

    /// Tries again to create the client's own file, because the disk may have space by now.
    fn retry_create(&self, state: &mut State) {
        let now_ms = self.clock.now_ms();
        if state.create_at_ms.is_none_or(|at| now_ms < at) {
            return;
        }
        let created = make_dir(&self.dir).and_then(|()| JournalFile::create(&self.own_path, state.creation_ms(now_ms)));
        state.create_at_ms = match created {
            Ok(mut file) => {
                // If this fails, each sent change still names its session.
                let noted = state.session.map_or(Ok(()), |session| file.note_session(&self.key, session));
                state.broken = noted.err().map(|error| format!("cannot write {}: {error}", file.path().display()));
                state.files.insert(Journaled::OWN_FILE, file);
                None
            }
            Err(_) => Some(now_ms + CREATE_RETRY_MS),
        };
    }

    fn keep_conflict(&self, journaled: Journaled) -> io::Result<PathBuf> {
        make_dir(&self.dir)?;
        let unique = SessionId::random();
        let name = format!("{}-{}-{unique}", self.clock.now_ms() / 1000, journaled.entry);
        // In `conflicts/`, an unfinished copy would count as damaged.
        let path = self.own_path.with_extension(format!("{unique}.{}", file::REWRITTEN));
        let copied = {
            let mut state = self.state();
            let file = state.files.get_mut(&journaled.file).ok_or(io::ErrorKind::NotFound)?;
            file.copy_entry(&self.key, journaled.entry, &path)
        };
        // The journal drops the change next, so the copy must be synced. The lock is not held, so other callers do not
        // wait.
        let kept = copied.and_then(|copy| copy.sync().and_then(|()| conflict::keep(&path, &name, SUFFIX, &self.key)));
        kept.inspect_err(|_| drop(fs::remove_file(&path)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic can only leave a torn record on disk, which readers expect.
        lock(&self.state)
    }
}

impl State {
    /// The creation time for a new journal. It follows all adopted journals, whatever the clock says, because journals
    /// are replayed in order of creation.
    fn creation_ms(&self, now_ms: i64) -> u64 {
        self.files.values().map(|file| file.created_ms().saturating_add(1)).fold(now_ms.max(0) as u64, u64::max)
    }

    /// Adopts the unlocked journals with this tag, oldest first, while their sessions fit in one open request. The rest
    /// wait for the next start.
    fn adopt(&mut self, dir: &Path, tag: &str, key: &Key, adopted: &mut Adopted) -> io::Result<()> {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if !has_tag(&path, tag) {
                continue;
            }
            if path.extension().is_some_and(|suffix| suffix == file::REWRITTEN) {
                file::remove_leftover(&path);
            }
            if path.extension().is_none_or(|suffix| suffix != SUFFIX) {
                continue;
            }
            match JournalFile::adopt(&path, key) {
                Ok(Some(file)) => found.push(file),
                // A running client holds this journal.
                Ok(None) => {}
                Err(error) => tracing::warn!("cannot recover the journal {}: {error}", path.display()),
            }
        }
        // The name breaks ties, so that the result does not depend on the directory's order.
        found.sort_by_key(|file| (file.created_ms(), file.path().to_owned()));
        let mut seen = HashSet::new();
        let mut damaged_sessions: Vec<SessionId> = Vec::new();
        for (index, file) in found.into_iter().enumerate() {
            let requests = match file.requests(key) {
                Ok(requests) => requests,
                Err(error) => {
                    tracing::warn!("cannot read the journal {}: {error}", file.path().display());
                    continue;
                }
            };
            let sent_under = requests.iter().filter_map(|pending| pending.sent.map(|(session, _)| session));
            let mut new: Vec<SessionId> = sent_under.chain(file.sent_in()).chain(file.session()).collect();
            new.retain(|session| !seen.contains(session));
            let mut once = HashSet::new();
            new.retain(|session| once.insert(*session));
            if seen.len() + new.len() > Open::MAX_PREDECESSORS {
                tracing::warn!(
                    "too many journals to replay at once; {} is left for the next start",
                    file.path().display()
                );
                // A newer journal must not overtake this one, unless this one can never fit.
                if seen.is_empty() { continue } else { break }
            }
            seen.extend(once);
            adopted.sessions.extend(new);
            // Journals end with the same session if one mount held both, so the later may depend on the earlier.
            let follows_damage = file.session().is_some_and(|session| damaged_sessions.contains(&session));
            let is_damaged = file.is_damaged() || follows_damage && !requests.is_empty();
            if !file.has_all_writes() || is_damaged {
                OpenFiles::distrust(file.path());
            }
            if is_damaged {
                damaged_sessions.extend(file.session());
                conflict::keep_damaged_journal(file.path(), key);
                continue;
            }
            if requests.is_empty() {
                file.remove();
                continue;
            }
            let unsynced_session = file.session().filter(|_| !file.has_all_writes());
            let number = Journaled::OWN_FILE + 1 + index as u32;
            for Pending { request, sent, earlier, payload, is_refused } in requests {
                adopted.entries.push(AdoptedEntry {
                    journaled: Journaled { file: number, entry: request.entry },
                    sent: sent.filter(|(_, number)| *number != Journal::NOT_SENT),
                    earlier,
                    follows_unjournaled: request.follows_unjournaled,
                    follows: request.follows,
                    is_reserved_clone: request.is_reserved_clone,
                    op: request.op,
                    payload,
                    time: request.time,
                    only_in: request.only_in,
                    seen: request.seen,
                    is_refused,
                    unsynced_session,
                    file_sent_in: file.sent_in(),
                });
            }
            self.files.insert(number, file);
        }
        let earlier = adopted.entries.iter().flat_map(|entry| entry.earlier.sessions());
        let free_slots = Open::MAX_PREDECESSORS - seen.len();
        adopted.sessions.splice(..0, earlier.filter(|session| seen.insert(*session)).take(free_slots));
        Ok(())
    }
}

/// Whether a file belongs to the user and cluster of this tag.
fn has_tag(path: &Path, tag: &str) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.strip_prefix(tag).is_some_and(|rest| rest.starts_with('-'))
}

fn make_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}
