//! The format of a journal file. Sizes are in bytes, and numbers are little-endian.
//!
//! * The header is `magic 8 | created 8 | id 16 | boot 16`.
//! * Each record is `sealed length 4 | raw length 4 | state 1 | sent 64 | sealed | raw`. `sealed` is an encrypted
//!   [`Entry`], which has the hash of `raw`, a payload or a chunk.
//! * Separate records list the requests that were sent, and those that are done. If such a record cannot be appended,
//!   `sent` and `state` are overwritten in place, which needs no space. The values in place take precedence.
//! * A torn last record is normal after a crash. Any other record that does not decrypt is damage.

mod scan;

use super::Links;
use crate::core::attempts::{Attempt, Attempts};
use bytes::Bytes;
use proto::chunk::{ChunkName, SEALED_MAX_BYTES};
use proto::log::MAX_RECORD_BYTES;
use proto::message::{Op, Upload};
use proto::seal::{BLOB_OVERHEAD_BYTES, Key, hash_of, open_blob, open_blob_of, seal_blob, seal_blob_of};
use proto::{Ino, Position, RequestNo, SessionId, Time};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{pwritev, retry_on_intr};
use scan::{Scanner, read_past_bad_sectors};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

const MAGIC: [u8; 8] = *b"kfs-jrn\x02";
pub(super) const HEADER_BYTES: u64 = 8 + 8 + 16 + 16;

/// The largest size of a file that has a session record and no request.
pub(super) const EMPTY_BYTES: u64 = 256;

const SENT_PLAIN_BYTES: usize = 16 + 8;
const SENT_BYTES: usize = SENT_PLAIN_BYTES + BLOB_OVERHEAD_BYTES;
const PREFIX_BYTES: usize = 4 + 4 + 1 + SENT_BYTES;
const STATE_AT: u64 = 8;
const SENT_AT: u64 = 9;

const BOOT_AT: u64 = 8 + 8 + 16;
/// Replaces the boot id once the journal is synced and closed.
const CLEANLY_CLOSED: [u8; 16] = [0; 16];

/// States of a record.
const PENDING: u8 = 0;
const DONE: u8 = 1;
/// The server refused the change, which has yet to be saved as a conflict.
const REFUSED: u8 = 2;
/// `DONE` and `REFUSED` are repeated over the start of `sent`, so that a flipped bit cannot discard a request.
const MARK_BYTES: usize = 9;

/// Larger lengths are damage: nothing is allocated for them.
const MAX_SEALED_BYTES: usize = MAX_RECORD_BYTES;
const MAX_RAW_BYTES: usize = if SEALED_MAX_BYTES > MAX_RECORD_BYTES { SEALED_MAX_BYTES } else { MAX_RECORD_BYTES };

const RECORD_PURPOSE: &str = "kfs journal record v1";
const SENT_PURPOSE: &str = "kfs journal sending v1";

/// The extension of a temporary file, before it is renamed into place.
pub(super) const REWRITTEN: &str = "rewritten";

const COPY_BYTES: u64 = 64 << 10;

/// How many requests one [`Entry::Done`] lists.
const DONE_PER_RECORD: usize = 256;

/// Pairs in one [`Entry::Sent`] of a rewritten file, which keeps the record below [`MAX_SEALED_BYTES`].
const SENT_PER_RECORD: usize = 16_384;

/// Set in an entry number of [`Entry::Sent`]: the request was acknowledged, and the pair holds the inode number that it
/// was assigned, or 0. Version 1 skips unknown entry numbers, but would stop reading at a new kind of record.
const ACKNOWLEDGED: u64 = 1 << 63;

/// A chunk that no request references within this time no longer keeps the file from being emptied.
const REFERENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// The encrypted part of a record.
#[derive(Serialize, Deserialize)]
enum Entry {
    Session(SessionId),
    Request(Box<Request>),
    Content(Content),
    /// A session, and the entry number and request number of each change sent in it.
    Sent(SessionId, Vec<(u64, RequestNo)>),
    /// The entry numbers of changes that need no replay.
    #[serde(rename = "Over")]
    Done(Vec<u64>),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub entry: u64,
    pub op: Op,
    pub time: Time,
    /// The only session in which the change may be applied.
    pub only_in: Option<SessionId>,
    pub payload_hash: [u8; 32],
    /// The highest log position that the mount had seen when the change was made.
    #[serde(default)]
    pub seen: Option<Position>,
    /// An earlier write to the same file is not in the journal. If the log loses both, this one would leave a hole.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_unjournaled: bool,
    /// The session and request number of the file's last write that the client had dropped. A restored backup may lack
    /// that write. Releases up to 0.1.5 do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Attempt>,
    /// The change is a clone that spends a quota reservation. A program that ignores this needs free quota instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reserved_clone: bool,
    /// The paths at the time of the change. Version 1 has none.
    #[serde(default, skip_serializing_if = "Links::is_empty")]
    pub links: Links,
}

/// A request that is not known to be applied.
pub(super) struct Pending {
    pub request: Request,
    /// The session and request number of the last attempt to send the change.
    pub sent: Option<(SessionId, RequestNo)>,
    /// The attempts before `sent`.
    pub earlier: Attempts,
    pub payload: Bytes,
    pub is_refused: bool,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Content {
    pub name: ChunkName,
}

/// An open journal file, locked as long as it lives.
pub(super) struct JournalFile {
    file: File,
    path: PathBuf,
    id: [u8; 16],
    created_ms: u64,
    /// The id of the boot in which the file was written, or [`CLEANLY_CLOSED`].
    boot: [u8; 16],
    /// Where the next record goes.
    end: u64,
    requests: BTreeMap<u64, StoredRequest>,
    contents: BTreeMap<ChunkName, StoredContent>,
    /// Applied requests that the file does not mark as done yet; at most [`DONE_PER_RECORD`].
    unflushed_done: Vec<(u64, Span)>,
    /// The last session recorded.
    session: Option<SessionId>,
    /// In a scanned file, the last session in which a request was sent. A later session may never have opened.
    sent_in: Option<SessionId>,
    has_header: bool,
    is_damaged: bool,
}

#[derive(Clone, Copy, Default)]
struct Span {
    at: u64,
    bytes: u64,
}

#[derive(Default)]
struct StoredRequest {
    span: Span,
    chunks: BTreeSet<ChunkName>,
    /// The last attempt, according to the [`Entry::Sent`] records.
    sent: Option<(SessionId, RequestNo)>,
    earlier: Attempts,
    /// See [`ACKNOWLEDGED`].
    acknowledged: Option<RequestNo>,
    /// An attempt was written into the request's own record, so all later attempts must be too.
    in_place: bool,
    is_refused: bool,
}

impl StoredRequest {
    fn sent_as(&mut self, session: SessionId, number: RequestNo) {
        let before = self.sent.replace((session, number));
        if let Some(before) = before.filter(|(of, number)| *of != session && *number != super::Journal::NOT_SENT) {
            self.earlier.add(before);
        }
    }
}

struct StoredContent {
    span: Span,
    references: u32,
    since: Instant,
}

impl JournalFile {
    /// Creates a file and locks it before it gets its name. Otherwise another client could remove it as an empty
    /// orphan.
    pub(super) fn create(path: &Path, created_ms: u64) -> io::Result<JournalFile> {
        let temporary = path.with_extension(REWRITTEN);
        let file = JournalFile::create_as(&temporary, id_of(path), created_ms)?;
        fs::rename(&temporary, path)?;
        Ok(JournalFile { path: path.to_owned(), ..file })
    }

    fn create_as(path: &Path, id: [u8; 16], created_ms: u64) -> io::Result<JournalFile> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        let mut header = MAGIC.to_vec();
        header.extend_from_slice(&created_ms.to_le_bytes());
        header.extend_from_slice(&id);
        header.extend_from_slice(&this_boot());
        if let Err(error) = file.write_all_at(&header, 0) {
            let _ = fs::remove_file(path);
            return Err(error);
        }
        Ok(JournalFile::without_records(file, path, &header))
    }

    fn without_records(file: File, path: &Path, header: &[u8]) -> JournalFile {
        JournalFile {
            file,
            path: path.to_owned(),
            id: header[16..32].try_into().expect("16 bytes"),
            created_ms: u64::from_le_bytes(header[8..16].try_into().expect("8 bytes")),
            boot: header[32..48].try_into().expect("16 bytes"),
            end: HEADER_BYTES,
            requests: BTreeMap::new(),
            contents: BTreeMap::new(),
            unflushed_done: Vec::new(),
            session: None,
            sent_in: None,
            has_header: true,
            is_damaged: false,
        }
    }

    /// Locks and scans an orphaned file. Returns `None` if another client holds it, or has just removed it.
    pub(super) fn adopt(path: &Path, key: &Key) -> io::Result<Option<JournalFile>> {
        let file = match OpenOptions::new().read(true).write(true).open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        // The previous holder may have replaced the file before unlocking it.
        if !fs::metadata(path).is_ok_and(|there| file.metadata().is_ok_and(|here| here.ino() == there.ino())) {
            return Ok(None);
        }
        let mut adopted = JournalFile::scanned(file, path, key)?;
        if adopted.is_damaged {
            return Ok(Some(adopted));
        }
        if adopted.file.metadata()?.len() > adopted.end {
            tracing::warn!("ignoring a truncated record at the end of {}", path.display());
            // After new records, the rest of the torn one would look like damage.
            adopted.file.set_len(adopted.end)?;
        }
        if adopted.boot == CLEANLY_CLOSED {
            // The file is about to get unsynced writes again.
            adopted.boot = this_boot();
            adopted.file.write_all_at(&adopted.boot, BOOT_AT)?;
        }
        Ok(Some(adopted))
    }

    /// Scans a file without locking it.
    pub(super) fn read_only(path: &Path, key: &Key) -> io::Result<JournalFile> {
        JournalFile::scanned(File::open(path)?, path, key)
    }

    fn scanned(file: File, path: &Path, key: &Key) -> io::Result<JournalFile> {
        let mut header = [0; HEADER_BYTES as usize];
        let length = file.metadata()?.len();
        read_past_bad_sectors(&file, &mut header[..length.min(HEADER_BYTES) as usize], 0)?;
        let mut scanned = JournalFile::without_records(file, path, &header);
        Scanner { journal: &mut scanned, key, length }.scan(&header[..8])?;
        Ok(scanned)
    }

    /// Whether the scan found damage. Also true if the file was read with the wrong key.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    pub(super) fn has_header(&self) -> bool {
        self.has_header
    }

    pub(super) fn has_records(&self) -> bool {
        self.end > HEADER_BYTES
    }

    /// The file's id, which the conflicts copied from it share.
    pub(super) fn id(&self) -> [u8; 16] {
        self.id
    }

    /// Whether no power loss can have taken writes: the machine has not rebooted, or the file was closed cleanly.
    pub(super) fn has_all_writes(&self) -> bool {
        self.boot == this_boot() || self.boot == CLEANLY_CLOSED
    }

    /// Syncs the file and marks it as cleanly closed.
    pub(super) fn close(&self) -> io::Result<()> {
        self.file.sync_all()?;
        // A journal from an earlier boot may already have lost writes.
        if self.boot == this_boot() { self.file.write_all_at(&CLEANLY_CLOSED, BOOT_AT) } else { Ok(()) }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn created_ms(&self) -> u64 {
        self.created_ms
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end
    }

    pub(super) fn entries(&self) -> usize {
        self.requests.len()
    }

    /// Whether no request is pending and no recent chunk awaits its request. Older chunks stay readable until the file
    /// is emptied.
    pub(super) fn is_idle(&self) -> bool {
        let waits = |content: &StoredContent| content.references > 0 || content.since.elapsed() < REFERENCE_TIMEOUT;
        self.requests.is_empty() && !self.contents.values().any(waits)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        let requests = self.requests.values().map(|request| request.span.bytes);
        let contents = self.contents.values().map(|content| content.span.bytes);
        requests.chain(contents).sum::<u64>() + HEADER_BYTES
    }

    /// The last session recorded.
    pub(super) fn session(&self) -> Option<SessionId> {
        self.session
    }

    pub(super) fn sent_in(&self) -> Option<SessionId> {
        self.sent_in
    }

    pub(super) fn note_session(&mut self, key: &Key, session: SessionId) -> io::Result<()> {
        self.append(key, &Entry::Session(session), &[])?;
        self.session = Some(session);
        Ok(())
    }

    pub(super) fn add_request(
        &mut self,
        key: &Key,
        request: Request,
        payload: &[u8],
        chunks: BTreeSet<ChunkName>,
    ) -> io::Result<()> {
        let entry = request.entry;
        let span = self.append(key, &Entry::Request(Box::new(request)), payload)?;
        self.index_request(entry, span, chunks);
        Ok(())
    }

    pub(super) fn add_content(&mut self, key: &Key, content: &Content, sealed: &[u8]) -> io::Result<()> {
        let span = self.append(key, &Entry::Content(*content), sealed)?;
        self.contents.insert(content.name, StoredContent { span, references: 0, since: Instant::now() });
        Ok(())
    }

    /// Notes under which numbers requests are about to be sent.
    pub(super) fn sent(&mut self, key: &Key, session: SessionId, numbers: &[(u64, RequestNo)]) -> io::Result<()> {
        let is_pending = |(entry, _): &(u64, RequestNo)| self.requests.get(entry).is_some_and(|of| !of.in_place);
        let batch: Vec<(u64, RequestNo)> = numbers.iter().copied().filter(is_pending).collect();
        let is_recorded = !batch.is_empty() && self.append(key, &Entry::Sent(session, batch), &[]).is_ok();
        for (entry, number) in numbers {
            match self.requests.get_mut(entry) {
                Some(request) if is_recorded && !request.in_place => request.sent_as(session, *number),
                _ => self.sent_in_place(key, *entry, session, *number)?,
            }
        }
        Ok(())
    }

    pub(super) fn sent_in_place(
        &mut self,
        key: &Key,
        entry: u64,
        session: SessionId,
        number: RequestNo,
    ) -> io::Result<()> {
        let Some(request) = self.requests.get_mut(&entry).filter(|of| !of.is_refused) else { return Ok(()) };
        request.in_place = true;
        let at = request.span.at + SENT_AT;
        let mut plain = session.0.to_vec();
        plain.extend_from_slice(&number.0.to_le_bytes());
        let sealed = seal_blob(key, SENT_PURPOSE, &self.sent_associated_data(entry), &plain);
        self.file.write_all_at(&sealed, at)
    }

    /// See [`ACKNOWLEDGED`].
    pub(super) fn acknowledged(&mut self, key: &Key, entry: u64, assigned: Option<Ino>) -> io::Result<()> {
        let (Some(request), Some(session)) = (self.requests.get_mut(&entry), self.session) else { return Ok(()) };
        let note = RequestNo(assigned.map_or(0, |ino| ino.0));
        request.acknowledged = Some(note);
        self.append(key, &Entry::Sent(session, vec![(entry | ACKNOWLEDGED, note)]), &[]).map(drop)
    }

    pub(super) fn drop_unreferenced(&mut self, names: &BTreeSet<ChunkName>) {
        for name in names {
            if self.contents.get(name).is_some_and(|content| content.references == 0) {
                self.contents.remove(name);
            }
        }
    }

    /// Marks a request as refused. It is never sent again, but stays until its conflict is saved.
    pub(super) fn refused(&mut self, entry: u64) -> io::Result<()> {
        let Some(request) = self.requests.get_mut(&entry) else { return Ok(()) };
        request.is_refused = true;
        self.file.write_all_at(&[REFUSED; MARK_BYTES], request.span.at + STATE_AT)
    }

    /// Marks a request as done, and writes the mark at once.
    pub(super) fn done(&mut self, entry: u64) -> io::Result<()> {
        let span = self.forget(entry);
        span.map_or(Ok(()), |span| self.file.write_all_at(&[DONE; MARK_BYTES], span.at + STATE_AT))
    }

    /// Marks an applied request as done. The mark is written with a full batch or by [`JournalFile::flush_done`]; until
    /// then, the next client would learn the result from the server.
    pub(super) fn applied(&mut self, key: &Key, entry: u64) -> io::Result<()> {
        let span = self.forget(entry);
        self.unflushed_done.extend(span.map(|span| (entry, span)));
        if self.unflushed_done.len() >= DONE_PER_RECORD { self.flush_done(key) } else { Ok(()) }
    }

    /// Writes the deferred marks of applied requests.
    pub(super) fn flush_done(&mut self, key: &Key) -> io::Result<()> {
        let unflushed_done = std::mem::take(&mut self.unflushed_done);
        if unflushed_done.is_empty()
            || self.append(key, &Entry::Done(unflushed_done.iter().map(|(entry, _)| *entry).collect()), &[]).is_ok()
        {
            return Ok(());
        }
        unflushed_done.iter().try_for_each(|(_, span)| self.file.write_all_at(&[DONE; MARK_BYTES], span.at + STATE_AT))
    }

    /// Drops a request and its chunk references from the index, and returns the span of its record.
    fn forget(&mut self, entry: u64) -> Option<Span> {
        let request = self.requests.remove(&entry)?;
        for name in &request.chunks {
            if let Some(content) = self.contents.get_mut(name) {
                content.references = content.references.saturating_sub(1);
                if content.references == 0 {
                    self.contents.remove(name);
                }
            }
        }
        Some(request.span)
    }

    /// Every pending request in order, with its attempts and payload.
    pub(super) fn requests(&self, key: &Key) -> io::Result<Vec<Pending>> {
        let mut out = Vec::new();
        for (entry, kept) in &self.requests {
            let Some((Entry::Request(request), sent, payload)) = self.read(key, kept.span)? else {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "a record changed while it was read; check the disk",
                ));
            };
            let mut request = *request;
            if let Some(RequestNo(assigned)) = kept.acknowledged {
                request.only_in = None;
                if let Op::Upload(Upload::Create { new, .. }) = &mut request.op
                    && assigned != 0
                {
                    new.ino = Some(Ino(assigned));
                }
            }
            let sent = self.decrypt_sent(key, *entry, &sent).or(kept.sent);
            out.push(Pending { request, sent, earlier: kept.earlier.clone(), payload, is_refused: kept.is_refused });
        }
        Ok(out)
    }

    pub(super) fn links(&self, key: &Key, entry: u64) -> Option<Links> {
        match self.read(key, self.requests.get(&entry)?.span) {
            Ok(Some((Entry::Request(request), ..))) => Some(request.links),
            _ => None,
        }
    }

    /// Whether the file holds all of these chunks.
    pub(super) fn has(&self, names: &BTreeSet<ChunkName>) -> bool {
        names.iter().all(|name| self.contents.contains_key(name))
    }

    pub(super) fn content(&self, key: &Key, name: &ChunkName) -> Option<Bytes> {
        let span = self.contents.get(name)?.span;
        match self.read(key, span) {
            Ok(Some((Entry::Content(_), _, sealed))) => Some(sealed),
            _ => None,
        }
    }

    /// Truncates the file to its header. No request may be pending.
    pub(super) fn empty(&mut self, key: &Key, session: Option<SessionId>) -> io::Result<()> {
        self.requests.clear();
        self.contents.clear();
        self.unflushed_done.clear();
        self.file.set_len(HEADER_BYTES)?;
        self.end = HEADER_BYTES;
        session.map_or(Ok(()), |session| self.note_session(key, session))
    }

    /// Replaces the file with a copy that has only the live records.
    pub(super) fn rewrite(&mut self, key: &Key, session: Option<SessionId>) -> io::Result<()> {
        let path = self.path.with_extension(REWRITTEN);
        // A crash during an earlier rewrite may have left a copy. The original is still intact then.
        let _ = fs::remove_file(&path);
        let rewritten = self.rewrite_as(&path, key, session);
        if rewritten.is_err() {
            // The disk may be full.
            let _ = fs::remove_file(&path);
        }
        rewritten
    }

    fn rewrite_as(&mut self, path: &Path, key: &Key, session: Option<SessionId>) -> io::Result<()> {
        let mut copy = JournalFile::create_as(path, self.id, self.created_ms)?;
        if let Some(session) = session {
            copy.note_session(key, session)?;
        }
        for (name, content) in &self.contents {
            let span = copy.copy(self, content.span)?;
            copy.contents.insert(*name, StoredContent { span, references: content.references, since: content.since });
        }
        // Keyed by age first, so that each request's attempts are read back in order.
        let mut sent: BTreeMap<(usize, SessionId), Vec<(u64, RequestNo)>> = BTreeMap::new();
        for (entry, request) in &self.requests {
            let span = copy.copy(self, request.span)?;
            for (index, (session, number)) in request.earlier.iter().chain(request.sent).enumerate() {
                sent.entry((index, session)).or_default().push((*entry, number));
            }
            if let Some((session, note)) =
                request.sent.map(|(session, _)| session).or(session).zip(request.acknowledged)
            {
                sent.entry((0, session)).or_default().push((entry | ACKNOWLEDGED, note));
            }
            let (chunks, earlier) = (request.chunks.clone(), request.earlier.clone());
            copy.requests.insert(*entry, StoredRequest { span, chunks, earlier, ..*request });
        }
        for ((_, session), numbers) in sent {
            for numbers in numbers.chunks(SENT_PER_RECORD) {
                copy.append(key, &Entry::Sent(session, numbers.to_vec()), &[])?;
            }
        }
        fs::rename(path, &self.path)?;
        copy.path = self.path.clone();
        *self = copy;
        Ok(())
    }

    /// Copies one request and its chunks to a new file.
    pub(super) fn copy_entry(&mut self, key: &Key, entry: u64, path: &Path) -> io::Result<JournalFile> {
        let Some(request) = self.requests.get(&entry) else { return Err(io::ErrorKind::NotFound.into()) };
        let mut copy = JournalFile::create_as(path, self.id, self.created_ms)?;
        if let Some(session) = self.session {
            copy.note_session(key, session)?;
        }
        for name in &request.chunks {
            if let Some(content) = self.contents.get(name) {
                copy.copy(self, content.span)?;
            }
        }
        copy.copy(self, request.span)?;
        if let Some((session, note)) = self.session.zip(request.acknowledged) {
            copy.append(key, &Entry::Sent(session, vec![(entry | ACKNOWLEDGED, note)]), &[])?;
        }
        Ok(copy)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Removes and unlocks the file.
    pub(super) fn remove(self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!("cannot remove the journal {}: {error}", self.path.display());
        }
    }

    fn append(&mut self, key: &Key, entry: &Entry, raw: &[u8]) -> io::Result<Span> {
        let sealed = seal_blob_of(key, RECORD_PURPOSE, &self.id, entry)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
        let mut prefix = [0; PREFIX_BYTES];
        prefix[..4].copy_from_slice(&(sealed.len() as u32).to_le_bytes());
        prefix[4..8].copy_from_slice(&(raw.len() as u32).to_le_bytes());
        prefix[STATE_AT as usize] = PENDING;
        self.append_record(&mut [&prefix, &sealed[..], raw].map(IoSlice::new))
    }

    fn append_record(&mut self, parts: &mut [IoSlice<'_>]) -> io::Result<Span> {
        let span = Span { at: self.end, bytes: parts.iter().map(|part| part.len() as u64).sum() };
        if let Err(error) = write_all_vectored_at(&self.file, parts, span.at) {
            // The next client would take a partial record for a torn end or for damage.
            let _ = self.file.set_len(span.at);
            return Err(error);
        }
        self.end += span.bytes;
        Ok(span)
    }

    /// Appends a record of `from`. A failure can leave part of the record, so the caller must then discard this file.
    fn copy(&mut self, from: &JournalFile, span: Span) -> io::Result<Span> {
        // A zeroed buffer for a whole chunk would be new memory each time, with a page fault for every 4 KiB.
        let mut buffer = vec![0; span.bytes.min(COPY_BYTES) as usize];
        let at = self.end;
        for done in (0..span.bytes).step_by(COPY_BYTES as usize) {
            let part = &mut buffer[..(span.bytes - done).min(COPY_BYTES) as usize];
            from.file.read_exact_at(part, span.at + done)?;
            self.append_record(&mut [IoSlice::new(part)])?;
        }
        Ok(Span { at, ..span })
    }

    fn index_request(&mut self, entry: u64, span: Span, chunks: BTreeSet<ChunkName>) {
        for name in &chunks {
            if let Some(content) = self.contents.get_mut(name) {
                content.references += 1;
            }
        }
        self.requests.insert(entry, StoredRequest { span, chunks, ..StoredRequest::default() });
    }

    /// A record's entry, `sent` field and raw part; `None` if it is damaged.
    fn read(&self, key: &Key, span: Span) -> io::Result<Option<(Entry, Vec<u8>, Bytes)>> {
        let mut record = vec![0; span.bytes as usize];
        read_past_bad_sectors(&self.file, &mut record, span.at)?;
        Ok(self.decode(key, record))
    }

    fn decode(&self, key: &Key, record: Vec<u8>) -> Option<(Entry, Vec<u8>, Bytes)> {
        let lengths = record[..8].try_into().expect("8 bytes");
        let (sealed, raw) = split_lengths(&lengths);
        if PREFIX_BYTES + sealed + raw != record.len() {
            return None;
        }
        let record = Bytes::from(record);
        let raw = record.slice(PREFIX_BYTES + sealed..);
        let text = &record[PREFIX_BYTES..PREFIX_BYTES + sealed];
        let entry = open_blob_of::<Entry>(key, RECORD_PURPOSE, &self.id, text).ok()?;
        let is_intact = match &entry {
            Entry::Session(_) | Entry::Sent(..) | Entry::Done(_) => raw.is_empty(),
            Entry::Request(request) => hash_of(&raw) == request.payload_hash,
            Entry::Content(content) => hash_of(&raw) == content.name.hash,
        };
        let sent = record[SENT_AT as usize..PREFIX_BYTES].to_vec();
        is_intact.then_some((entry, sent, raw))
    }

    fn decrypt_sent(&self, key: &Key, entry: u64, sent: &[u8]) -> Option<(SessionId, RequestNo)> {
        if sent.iter().all(|byte| *byte == 0) {
            return None;
        }
        let plain = open_blob(key, SENT_PURPOSE, &self.sent_associated_data(entry), sent).ok()?;
        let (session, number) = plain.split_at_checked(16)?;
        Some((SessionId(session.try_into().ok()?), RequestNo(u64::from_le_bytes(number.try_into().ok()?))))
    }

    /// Binds an encrypted `sent` field to its entry and file.
    fn sent_associated_data(&self, entry: u64) -> [u8; 24] {
        let mut data = [0; 24];
        data[..16].copy_from_slice(&self.id);
        data[16..].copy_from_slice(&entry.to_le_bytes());
        data
    }
}

/// Derives a journal's id from its random name, so that its records can be decrypted even without its header.
fn id_of(path: &Path) -> [u8; 16] {
    hash_of(path.file_prefix().unwrap_or_default().as_encoded_bytes()).first_chunk().copied().expect("a hash is longer")
}

/// A hash of the kernel's boot id.
fn this_boot() -> [u8; 16] {
    static BOOT: LazyLock<[u8; 16]> = LazyLock::new(|| {
        let name = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        hash_of(&name).first_chunk().copied().expect("a hash is longer")
    });
    *BOOT
}

/// Removes the temporary file of a rewrite that crashed. The original is still intact.
pub(super) fn remove_leftover(path: &Path) {
    let is_free = File::open(path).is_ok_and(|file| flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok());
    if is_free && let Err(error) = fs::remove_file(path) {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
}

fn write_all_vectored_at(file: &File, mut parts: &mut [IoSlice<'_>], mut at: u64) -> io::Result<()> {
    while !parts.is_empty() {
        let written = retry_on_intr(|| pwritev(file, parts, at))?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut parts, written);
        at += written as u64;
    }
    Ok(())
}

fn split_lengths(lengths: &[u8; 8]) -> (usize, usize) {
    let sealed = u32::from_le_bytes([lengths[0], lengths[1], lengths[2], lengths[3]]);
    let raw = u32::from_le_bytes([lengths[4], lengths[5], lengths[6], lengths[7]]);
    (sealed as usize, raw as usize)
}
