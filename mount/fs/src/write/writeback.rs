//! Write-back: from dirty ranges to acknowledged requests.
//!
//! * A write copies into the buffer, and waits only for buffer space or quota. Full chunks are uploaded at once. Other
//!   dirty data is sent after [`IDLE_DELAY`], at close, or before an operation that publishes it.
//! * Worker threads encrypt and upload a file's batches in parallel. Requests reference them strictly in order
//!   (`send_ready`).
//! * Sending is retried without a limit; only a caller's wait times out.
//! * A failure is recorded and reported to the file's open handles (`Failures`).

use super::Writer;
use super::batch::{self, Stage, WriteBatch, WriteThroughSender};
use super::dirty::{Dirty, Segment};
use super::file::{File, State};
use super::handle::FileHandle;
use crate::context::{Extent, lost};
use crate::error::FsError;
use crate::meta::LeaseSpan;
use bytes::Bytes;
use kfs_base::mutex::lock;
use kfs_client::{Reply, Request, RequestOptions, Reservation, Submitted};
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::log::Topic;
use proto::message::{Op, Outcome, Piece, Resource, Source, Upload, View, WriteAt};
use proto::{SessionId, inline};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Once a file has had no write for this long, the next scan sends its dirty data.
const IDLE_DELAY: Duration = Duration::from_millis(50);
const SCAN_INTERVAL: Duration = Duration::from_millis(25);
/// How long data stays dirty under continuous writes, and how long the rest of a split write is awaited.
const MAX_DIRTY_AGE: Duration = Duration::from_millis(500);
/// With this many of a file's requests in flight, dirty data accumulates instead. Otherwise, during an outage, each
/// line of a log would take a slot in the bounded request queue.
const MAX_IN_FLIGHT: usize = 64;
/// Uploaded batches get their write request once they total this size, without waiting for more.
const COMMIT_BYTES: usize = 8 << 20;

/// The kernel splits a write after a partly cached page. Larger page sizes are multiples of this.
const PAGE_BYTES: u64 = 4096;

/// A write request in flight.
pub struct SentRequest {
    /// The number of the request's last batch.
    last: u64,
    at: WriteAt,
    /// The request's pieces, kept to update the caches after the reply.
    pieces: Vec<Piece>,
    /// The hashes of inline pieces, by piece.
    hashes: Vec<Option<[u8; 32]>>,
    /// The offset that this mount expects for the first piece.
    start: u64,
    reply: PendingReply,
    through: Option<WriteThroughSender>,
}

impl State {
    /// Marks the batches up to `last` as sent in this span of the content lease. Returns their lowest expected offset.
    fn mark_sent(&mut self, last: u64, span: Option<LeaseSpan>) -> u64 {
        let mut start = u64::MAX;
        for batch in self.batches.iter_mut().filter(|p| p.seq <= last && !matches!(p.stage, Stage::Sent { .. })) {
            start = batch.parts.iter().map(|p| p.offset).min().unwrap_or(start).min(start);
            batch.stage = Stage::Sent { span };
        }
        start
    }

    fn push_in_flight(&mut self, file: &File, sent: SentRequest) {
        let last = sent.last;
        self.in_flight.push_back(sent);
        file.progress.send_modify(|p| p.sent = p.sent.max(last));
    }
}

/// The result of [`Writer::try_write`].
pub enum WriteAttempt {
    Written(u32),
    BufferFull,
    /// The session has too little quota reserved.
    NoReservation,
    /// The write is an append, and the file's size is not cached.
    EndUnknown,
}

/// Files that may have dirty data. Lock order: a file's state, then this list.
#[derive(Default)]
pub struct DirtyFiles {
    files: Vec<Arc<File>>,
    is_task_running: bool,
}

enum PendingReply {
    Submitted(Submitted),
    /// The request could not be sent.
    Failed(FsError),
}

impl Writer {
    /// Buffers a write or reports what it lacks. Never waits. `locked_in` is the session that holds a lock on the file.
    pub fn try_write(
        self: &Arc<Self>,
        handle: &FileHandle,
        locked_in: Option<SessionId>,
        (offset, appends): (u64, bool),
        data: &[u8],
        known_end: Option<u64>,
        reservation: &mut Option<Reservation>,
    ) -> Result<WriteAttempt, FsError> {
        let file = &handle.file;
        if offset.saturating_add(data.len() as u64) > Upload::MAX_FILE_BYTES {
            return Err(FsError::FileTooLarge { max: Upload::MAX_FILE_BYTES });
        }
        let mut state = file.state();
        handle.failure_cursor.report(&mut state.failures)?;
        let at = match appends {
            true => self.end_to_append_at(file, &state, known_end),
            false => Some((offset, state.end_span)),
        };
        let Some((at, end_span)) = at else { return Ok(WriteAttempt::EndUnknown) };
        let taken = Dirty::max_buffer_cost(at, data.len());
        if !self.budget.try_take(taken) {
            return Ok(WriteAttempt::BufferFull);
        }
        let Some(reservation) =
            reservation.take().or_else(|| self.context.client().quota().take_room(Resource::Bytes, data.len()))
        else {
            self.budget.release(taken);
            return Ok(WriteAttempt::NoReservation);
        };
        let may_continue =
            appends && !offset.is_multiple_of(PAGE_BYTES) && (offset + data.len() as u64).is_multiple_of(PAGE_BYTES);
        let now = self.context.client().requests().known();
        // Appends and positioned writes need separate requests, because the server places only appends at the end. So
        // do writes in a new session: their conflict check must not use the state from before the outage.
        let needs_new_request = state.dirty.is_appended() != appends || state.known.session != now.session;
        if !state.dirty.is_empty() && (needs_new_request || state.dirty.must_flush_before(data.len(), may_continue)) {
            self.take_all(file, &mut state);
        }
        if locked_in.is_some() || state.dirty.is_empty() {
            state.only_in = locked_in;
        }
        if state.dirty.is_empty() {
            state.known = now;
        }
        let before = (state.dirty.buffer_cost(), state.dirty.bytes());
        state.end_span = end_span;
        state.dirty.write(at, data, appends);
        reservation.keep();
        self.files.match_failed_writes(&mut state, (!appends).then_some(offset), data);
        // Release the buffer space and quota of overwritten dirty data.
        self.budget.release(before.0 + taken - state.dirty.buffer_cost());
        self.context.client().quota().return_room(before.1 + data.len() - state.dirty.bytes());
        let written = Instant::now();
        state.dirty_since.get_or_insert(written);
        state.written = Some(written);
        state.may_continue = may_continue;
        state.mtime = self.context.client().now();
        let append = state.dirty.is_appended();
        let full = if state.dirty.has_full() { state.dirty.take_full() } else { Vec::new() };
        self.enqueue(file, &mut state, full, append);
        if !std::mem::replace(&mut state.is_in_dirty_list, true) {
            self.mark_dirty(file.clone());
        }
        let may_be_mapped = handle.bypasses && state.handles > 1;
        drop(state);
        // The kernel has cached the data at the wrong offset, or the write bypassed pages that another handle maps.
        if at != offset || may_be_mapped {
            self.kernel.inval_pages(file.ino);
        }
        Ok(WriteAttempt::Written(data.len() as u32))
    }

    /// The expected offset of an append, and the lease span in which it was determined. `known_end` is a size that the
    /// caller has fetched. `None` if the size is unknown, as during an unacknowledged copy or truncation.
    fn end_to_append_at(&self, file: &File, state: &State, known_end: Option<u64>) -> Option<(u64, Option<LeaseSpan>)> {
        if self.changes.last_extent_change(file.ino).is_some() {
            return None;
        }
        // An append follows the previous pending append, even if other clients' appends will move both.
        if state.dirty.is_appended()
            && let Some(end) = state.dirty.end()
        {
            return Some((end, state.end_span));
        }
        let pending = state.pending().map(|pending| pending.end);
        if state.dirty.is_empty() && state.batches.back().is_some_and(|batch| batch.append) {
            return pending.map(|end| (end, state.end_span));
        }
        // A positioned write does not give the file's size, which may be larger.
        let span = self.meta.content_span(file.ino);
        let known = self.meta.cached_content(file.ino, 0, 0).map(|c| c.size).or(known_end)?;
        Some((known.max(pending.unwrap_or(0)), span.filter(|_| !state.is_in_doubt(|| span))))
    }

    /// Turns dirty ranges into batches. Inline batches are ready at once; the others are queued for upload.
    fn enqueue(self: &Arc<Self>, file: &Arc<File>, state: &mut State, segments: Vec<Segment>, append: bool) {
        if state.dirty.is_empty() {
            state.dirty_since = None;
        }
        for draft in batch::drafts(segments, self.context.inline_bytes()) {
            let stage = if draft.inline { self.seal_inline(file.ino, state, &draft) } else { Stage::Uploading };
            let upload = (!draft.inline).then(|| draft.plain.clone());
            let seq = state.push_batch(draft, stage, append, None);
            if let Some(plain) = upload {
                self.upload(file, state, seq, plain);
            }
        }
    }

    /// Submits requests for the ready batches, in order. A small group waits for more, unless `force` is set or a flush
    /// needs it.
    pub(super) fn send_ready(self: &Arc<Self>, file: &Arc<File>, force: bool) {
        // Commit well before unreferenced chunks fill the upload window.
        let enough = COMMIT_BYTES.min(self.context.client().content().window_bytes() as usize / 4);
        let mut state = file.state();
        loop {
            let failed = state
                .batches
                .iter()
                .find(|p| !matches!(p.stage, Stage::Sent { .. }))
                .filter(|p| matches!(p.stage, Stage::Failed));
            if let Some(seq) = failed.map(|p| p.seq) {
                let error = state.failures.last().cloned().unwrap_or(FsError::WrongAnswer { op: "write" });
                let (pieces, hashes, reply) = (Vec::new(), Vec::new(), PendingReply::Failed(error));
                let batch = state.batches.iter_mut().find(|p| p.seq == seq);
                let (bytes, through) = batch.map_or((0, None), |p| (p.plain.len(), p.through.take()));
                if through.is_none() {
                    self.context.client().quota().return_room(bytes);
                }
                let start = state.mark_sent(seq, None);
                state.push_in_flight(
                    file,
                    SentRequest { last: seq, at: WriteAt::Offsets, pieces, hashes, start, reply, through },
                );
                continue;
            }
            let Some(group) = batch::next_group(&state.batches) else { break };
            let first = state.batches[group.batches.start].seq;
            let last = state.batches[group.batches.end - 1].seq;
            let is_requested = first <= state.commit_upto;
            let complete = last >= state.commit_upto || !group.more_to_come;
            if !(force || group.bytes >= enough || (is_requested && complete)) {
                break;
            }
            let (at, pieces, payload) = batch::write_request(state.batches.range(group.batches.clone()));
            let hashes = inline_hashes(&pieces, state.batches.range(group.batches.clone()));
            // Read the span before sending, so that any later write by another client ends it. An append also needs the
            // span in which its offset was determined.
            let has_known_offset = |span: &LeaseSpan| {
                state.batches.range(group.batches.clone()).all(|batch| batch.has_known_offset(Some(*span)))
            };
            let span = self.meta.content_span(file.ino).filter(has_known_offset);
            let first = &mut state.batches[group.batches.start];
            let (only_in, known, through) = (first.only_in, first.known, first.through.take());
            let reserved = through.is_none();
            let write = Op::Upload(Upload::Write { ino: file.ino, at, pieces: pieces.clone(), reserved });
            // A write completes locally only with a reservation, or it may be refused, and without a lock, which binds
            // it to one session. The request carries the time of the write, so sending it does not change mtime again.
            let local = if reserved && only_in.is_none() { self.changes.write_delegation(file.ino) } else { None };
            let is_first_remote = local.is_none() && state.in_flight.is_empty();
            let parent = is_first_remote.then(|| self.meta.outdated_parent(file.ino)).flatten();
            let (client, terms) =
                (self.context.client(), RequestOptions { time: state.mtime, only_in, local, known: Some(known) });
            let write = Request::new(write).with_payload(payload).with_options(terms);
            let (requests, spent) = (client.requests(), (Resource::Bytes, group.bytes as u64));
            // Submit under the file's mutex, so that requests keep the order of the batches.
            let submitted = match (reserved, parent) {
                (true, Some(ino)) => {
                    let mut both =
                        client.quota().spending(spent, || requests.submit_all([write, View::Getattr { ino }.into()]));
                    self.meta.prefetch_attr(both.remove(1));
                    both.remove(0)
                }
                (true, None) => client.quota().spending(spent, || requests.submit(write)),
                (false, _) => requests.submit(write),
            };
            if !submitted.may_answer() {
                file.progress.send_modify(|p| p.undelegated = last);
            }
            let reply = PendingReply::Submitted(submitted);
            // A write without a reservation may be refused. It gets no span, so reads wait for its reply.
            let start = state.mark_sent(last, span.filter(|_| reserved));
            state.push_in_flight(file, SentRequest { last, at, pieces, hashes, start, reply, through });
        }
        let begins = !state.in_flight.is_empty() && !std::mem::replace(&mut state.is_reply_task_running, true);
        drop(state);
        if begins {
            inline::start(self.context.runtime(), process_replies(Arc::downgrade(self), file.clone()));
        }
    }

    /// Applies an acknowledged write to the caches.
    fn apply_reply(
        &self,
        file: &File,
        reply: &Reply,
        at: WriteAt,
        pieces: Vec<Piece>,
        hashes: Vec<Option<[u8; 32]>>,
        start: u64,
    ) -> Result<(), FsError> {
        let attr = match &reply.outcome {
            Outcome::Entry(attr) => attr,
            // The write was applied in an earlier session. That session's leases have ended, so no cache needs an
            // update.
            Outcome::Done => return Ok(()),
            _ => return Err(FsError::WrongAnswer { op: "write" }),
        };
        let len = pieces.last().map_or(0, |p| p.offset + u64::from(p.len));
        let base = match at {
            WriteAt::Offsets => 0,
            // The appended data now ends the file.
            WriteAt::End => attr.size.saturating_sub(len),
        };
        let moved = at == WriteAt::End && base != start;
        let session = self.context.client().requests().session();
        let extents: Vec<(u64, Option<Extent>, u64)> = pieces
            .into_iter()
            .zip(hashes)
            .enumerate()
            .map(|(index, (piece, hash))| {
                let chunk = match (piece.source, hash, session) {
                    // A chunk from another epoch or session may have been uploaded again under another name.
                    (Source::Chunk(name), ..)
                        if name.epoch == reply.at.epoch && reply.session == Some(name.session) =>
                    {
                        Some(name)
                    }
                    (Source::Inline { .. }, Some(hash), Some(session)) => {
                        reply.stands.map(|stands| ChunkName::inline(stands, index as u32, session, hash))
                    }
                    _ => None,
                };
                let offset = base + piece.offset;
                let extent =
                    chunk.map(|chunk| Extent { len: piece.len, chunk, chunk_from: piece.chunk_from, key: piece.key });
                (offset, extent, offset + u64::from(piece.len))
            })
            .collect();
        // Full chunks indicate sequential writing, which is not cached for a large file.
        let is_streamed = self.chunks.is_streamed(attr.size);
        let known = extents.iter().filter_map(|(offset, extent, _)| Some((*offset, extent.as_ref()?)));
        let kept = known.filter(|(_, extent)| !(is_streamed && extent.len as usize == CHUNK_BYTES));
        self.cache_written_chunks(file, kept, start, base, at);
        self.meta.content_changed(reply, attr, |map| {
            for (offset, extent, end) in extents {
                match extent {
                    Some(extent) => map.put(offset, extent),
                    None => map.forget(offset, end),
                }
            }
        });
        self.kernel.expire_pages_unless_leased(file.ino, reply);
        if moved {
            self.kernel.inval_pages(file.ino);
        }
        Ok(())
    }

    /// Adds acknowledged data to the memory cache.
    fn cache_written_chunks<'a>(
        &self,
        file: &File,
        extents: impl Iterator<Item = (u64, &'a Extent)>,
        start: u64,
        base: u64,
        at: WriteAt,
    ) {
        let state = file.state();
        for (offset, extent) in extents {
            // Convert to the offset that the batch expected.
            let offset = if at == WriteAt::End { offset - base + start } else { offset };
            let found = state.batches.iter().find_map(|batch| {
                let part = batch.parts.iter().find(|part| part.offset == offset && part.len == extent.len)?;
                (matches!(batch.stage, Stage::Sent { .. })).then_some((batch, part))
            });
            let Some((batch, part)) = found else { continue };
            let plain = match extent.chunk.topic {
                // Copy the part, because a slice would keep the whole batch in memory.
                Topic::Requests if (part.len as usize) < batch.plain.len() => {
                    Bytes::copy_from_slice(&batch.plain[part.from as usize..(part.from + part.len) as usize])
                }
                _ => batch.plain.clone(),
            };
            self.chunks.cache().insert(extent.chunk, plain);
        }
    }

    /// Adds a file to the dirty list, and starts the write-back task if necessary.
    fn mark_dirty(self: &Arc<Self>, file: Arc<File>) {
        let mut dirty_files = lock(&self.dirty_files);
        dirty_files.files.push(file);
        if !std::mem::replace(&mut dirty_files.is_task_running, true) {
            proto::task::spawn_on(self.context.runtime(), self.clone().run_writeback());
        }
    }

    /// Periodically sends dirty data, until all files are clean. One task serves all files, because most are written
    /// and closed between two scans.
    async fn run_writeback(self: Arc<Self>) {
        let mut forced = Instant::now();
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            // Uploaded chunks wait for later chunks, or each scan would cost a request. Commit them after a while so
            // that other clients see them, or at once if uploads wait for their window space.
            let force = forced.elapsed() >= MAX_DIRTY_AGE || self.context.client().content().uploads_wait();
            if force {
                forced = Instant::now();
            }
            let mut files = std::mem::take(&mut lock(&self.dirty_files).files);
            files.retain(|file| {
                {
                    let mut state = file.state();
                    if state.is_clean() {
                        state.is_in_dirty_list = false;
                        return false;
                    }
                    if state.in_flight.len() >= MAX_IN_FLIGHT {
                        return true;
                    }
                    // The pauses of a bandwidth limit would turn each write into an extent of its own.
                    let expects_more = state.may_continue || self.context.client().content().has_bwlimit();
                    let idle_delay = if expects_more { MAX_DIRTY_AGE } else { IDLE_DELAY };
                    let is_idle = state.written.is_none_or(|at| at.elapsed() >= idle_delay);
                    let old = !state.may_continue && state.dirty_since.is_some_and(|at| at.elapsed() >= MAX_DIRTY_AGE);
                    if is_idle || old {
                        self.take_all(file, &mut state);
                    }
                }
                self.send_ready(file, force);
                true
            });
            let mut dirty_files = lock(&self.dirty_files);
            dirty_files.files.append(&mut files);
            if dirty_files.files.is_empty() {
                dirty_files.is_task_running = false;
                return;
            }
        }
    }

    /// Turns all dirty ranges into write batches that are due. Returns the number of the last batch.
    pub(super) fn take_all(self: &Arc<Self>, file: &Arc<File>, state: &mut State) -> u64 {
        let append = state.dirty.is_appended();
        let segments = state.dirty.take_all();
        self.enqueue(file, state, segments, append);
        state.commit_upto = state.last_seq;
        state.last_seq
    }

    /// Starts sending all the file's buffered data. Returns the number of the last batch.
    pub fn send_all(self: &Arc<Self>, file: &Arc<File>) -> u64 {
        let last = self.take_all(file, &mut file.state());
        self.send_ready(file, false);
        last
    }

    /// Sends the buffered data of all files, because a writer waits for buffer space.
    pub fn free_buffer(self: &Arc<Self>) {
        for file in self.files.all() {
            // Keep the first half of a split append, or another client could append between the halves.
            if file.state().may_continue {
                self.send_ready(&file, true);
            } else {
                self.send_all(&file);
            }
        }
        self.context.client().requests().somebody_waits();
    }

    /// Sets the mtime of dirty data to now. Returns false if there is none, or if another client may have moved or
    /// overwritten an unacknowledged write.
    pub fn touch_dirty(&self, file: &File) -> bool {
        let mut state = file.state();
        if state.dirty.is_empty() || state.is_in_doubt(|| self.meta.content_span(file.ino)) {
            return false;
        }
        state.mtime = self.context.client().now();
        true
    }
}

/// Processes the replies to a file's requests in order, as they are received. It holds only a weak reference, so it
/// ends with the filesystem.
async fn process_replies(writer: Weak<Writer>, file: Arc<File>) {
    loop {
        let sent = {
            let mut state = file.state();
            match state.in_flight.pop_front() {
                Some(sent) => sent,
                None => {
                    state.is_reply_task_running = false;
                    break;
                }
            }
        };
        let (order, reply) = match sent.reply {
            PendingReply::Submitted(submitted) => (submitted.order(), submitted.await.map_err(FsError::from)),
            PendingReply::Failed(error) => (0, Err(error)),
        };
        // Another thread may still be processing the reply to an earlier truncation or copy, which must be applied
        // first.
        let waiting_writer = writer.upgrade().filter(|writer| writer.changes.last_extent_change(file.ino).is_some());
        if let Some(acknowledged) = waiting_writer.map(|writer| writer.changes.when_acknowledged(order)) {
            acknowledged.await;
        }
        let Some(writer) = writer.upgrade() else { return };
        let (last, start) = (sent.last, sent.start);
        let mut failure = match reply {
            Ok(reply) => writer.apply_reply(&file, &reply, sent.at, sent.pieces, sent.hashes, start).err(),
            Err(error) if sent.through.is_some() => Some(error),
            Err(error) => Some(lost(file.ino, &error)),
        };
        if let Some(through) = sent.through {
            // This write was never reported as successful, so only its caller gets the error, even if that has given
            // up.
            let _ = through.send(failure.take().map_or(Ok(()), Err));
        }
        if failure.is_some() {
            writer.kernel.inval_pages(file.ino);
        }
        let mut state = file.state();
        if let Some(failure) = failure {
            state.failures.add(writer.context.record_loss(file.ino, failure));
        }
        let mut freed = 0;
        while state.batches.front().is_some_and(|p| p.seq <= last) {
            freed += state.batches.pop_front().map_or(0, |batch| batch.buffer_cost());
        }
        drop(state);
        writer.budget.release(freed);
        file.progress.send_modify(|p| p.acknowledged = p.acknowledged.max(last));
    }
    if let Some(writer) = writer.upgrade() {
        writer.files.forget_if_done(&file);
    }
}

fn inline_hashes<'a>(pieces: &[Piece], batches: impl Iterator<Item = &'a WriteBatch>) -> Vec<Option<[u8; 32]>> {
    // The payload has the inline data in batch order.
    let mut by_place = std::collections::HashMap::new();
    let mut from = 0;
    for batch in batches {
        if let Stage::Inline(sealed) = &batch.stage {
            for sealed in sealed {
                by_place.insert(from, sealed.hash);
                from += sealed.sealed.len() as u32;
            }
        }
    }
    pieces
        .iter()
        .map(|piece| match piece.source {
            Source::Inline { payload_from, .. } => by_place.get(&payload_from).copied(),
            Source::Chunk(_) => None,
        })
        .collect()
}
