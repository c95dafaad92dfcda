//! Write-back: from dirty ranges to answered requests.
//!
//! * A write copies into the buffer and waits only for room. Whole chunks leave
//!   as they fill; what is left lying leaves after [`LIE_STILL`], at close, or before
//!   an operation that publishes it.
//! * Packs of a file are sealed and uploaded side by side, on worker threads, and
//!   quoted by requests strictly in order (`pump`).
//! * What has left the buffer is sent for ever; only waiting for it is bounded.
//! * A failure is kept, and told to whoever has the file open (`Failures`).

use super::Writer;
use super::dirty::{Dirty, Segment};
use super::file::{File, State};
use super::handle::FileHandle;
use super::pack::{self, Pack, Stage, Through};
use crate::context::{Extent, lost};
use crate::error::FsError;
use crate::meta::LeaseSpan;
use bytes::Bytes;
use kfs_client::{Reply, Room, Submitted, Terms};
use proto::chunk::{CHUNK_BYTES, ChunkName};
use proto::log::Topic;
use proto::message::{Op, Outcome, Piece, Resource, Source, Upload, View, WriteAt};
use proto::{SessionId, inline};
use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How long a written range lies still before it is sent unasked, by the next look at all that lies.
const LIE_STILL: Duration = Duration::from_millis(50);
const LOOK: Duration = Duration::from_millis(25);
/// How long one that is being added to may lie, and how long the rest of a write is waited for.
const LIE_AT_MOST: Duration = Duration::from_millis(500);
/// Requests of a file that may be unanswered before what is left lying waits for company: in an outage each line of a log
/// would else be one of its own, and these are bounded.
const UNANSWERED: usize = 64;
/// Content that one request quotes before more is waited for, in bytes.
const COMMIT_BYTES: usize = 8 << 20;

/// The kernel cuts a write behind a page that it has only in part. Larger pages are multiples of this.
const PAGE_BYTES: u64 = 4096;

/// A request for some packs.
pub struct Sent {
    /// The last of its packs.
    last: u64,
    at: WriteAt,
    /// What the requests says, to bring caches up to it when it is answered.
    pieces: Vec<Piece>,
    /// The hashes of inline pieces, by piece.
    hashes: Vec<Option<[u8; 32]>>,
    /// Where its first piece was thought to stand.
    start: u64,
    answer: Waiting,
    through: Option<Through>,
}

impl State {
    /// Takes packs for sent up to `last`, in this life of the content's promise; gives where the first of them was
    /// thought to stand.
    fn leave(&mut self, last: u64, span: Option<LeaseSpan>) -> u64 {
        let mut start = u64::MAX;
        for pack in self.packs.iter_mut().filter(|p| p.seq <= last && !matches!(p.stage, Stage::Sent { .. })) {
            start = pack.parts.iter().map(|p| p.offset).min().unwrap_or(start).min(start);
            pack.stage = Stage::Sent { span };
        }
        start
    }

    fn expect(&mut self, file: &File, sent: Sent) {
        let last = sent.last;
        self.answers.push_back(sent);
        file.progress.send_modify(|p| p.sent = p.sent.max(last));
    }
}

/// What came of a write that waits for nothing.
pub enum Tried {
    Written(u32),
    /// The buffer is full.
    BufferFull,
    /// Under the quota nothing is reserved for it.
    NoRoom,
    /// It is to be appended, and nothing here says where the file ends.
    EndUnknown,
}

/// Files that may have content left lying. Locked behind a file's own state.
#[derive(Default)]
pub struct Lying {
    files: Vec<Arc<File>>,
    is_looked_after: bool,
}

enum Waiting {
    For(Submitted),
    /// It could not be sent.
    Nothing(FsError),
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
        room: &mut Option<Room>,
    ) -> Result<Tried, FsError> {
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
        let Some((at, end_span)) = at else { return Ok(Tried::EndUnknown) };
        let taken = Dirty::room_for(at, data.len());
        if !self.budget.try_take(taken) {
            return Ok(Tried::BufferFull);
        }
        let Some(room) = room.take().or_else(|| self.context.client().take_room(Resource::Bytes, data.len())) else {
            self.budget.give_back(taken);
            return Ok(Tried::NoRoom);
        };
        let may_go_on =
            appends && !offset.is_multiple_of(PAGE_BYTES) && (offset + data.len() as u64).is_multiple_of(PAGE_BYTES);
        let now = self.context.client().known();
        // What is appended stands where the file ends by then, and nothing else does: they go in requests of their own. So does
        // what is written after an outage: it is not to be judged by what was known before that.
        let goes_apart = state.dirty.is_appended() != appends || state.known.session != now.session;
        if !state.dirty.is_empty() && (goes_apart || state.dirty.leaves_before(data.len(), may_go_on)) {
            self.take_all(file, &mut state);
        }
        if locked_in.is_some() || state.dirty.is_empty() {
            state.only_in = locked_in;
        }
        if state.dirty.is_empty() {
            state.known = now;
        }
        let before = (state.dirty.room(), state.dirty.bytes());
        state.end_span = end_span;
        state.dirty.write(at, data, appends);
        room.keep();
        // What was overwritten takes no more room.
        self.budget.give_back(before.0 + taken - state.dirty.room());
        self.context.client().return_room(before.1 + data.len() - state.dirty.bytes());
        let written = Instant::now();
        state.dirty_since.get_or_insert(written);
        state.written = Some(written);
        state.may_go_on = may_go_on;
        state.mtime = self.context.client().now();
        let append = state.dirty.is_appended();
        let full = if state.dirty.has_full() { state.dirty.take_full() } else { Vec::new() };
        self.enqueue(file, &mut state, full, append);
        if !std::mem::replace(&mut state.is_lying, true) {
            self.lies(file.clone());
        }
        let others_map = handle.bypasses && state.handles > 1;
        drop(state);
        // The kernel has put the data where it thought the end was, or nowhere.
        if at != offset || others_map {
            self.kernel.inval_pages(file.ino);
        }
        Ok(Tried::Written(data.len() as u32))
    }

    /// Where what is appended stands, as far as is known here, and in which life of the content's promise that was known;
    /// `known_end` is what was asked for. What a copy or a cut has left is not known before that is answered for.
    fn end_to_append_at(&self, file: &File, state: &State, known_end: Option<u64>) -> Option<(u64, Option<LeaseSpan>)> {
        if self.meta.last_extent_change(file.ino).is_some() {
            return None;
        }
        // What follows on something appended stands behind that, wherever it comes to stand: others may have appended before it.
        if state.dirty.is_appended()
            && let Some(end) = state.dirty.end()
        {
            return Some((end, state.end_span));
        }
        let pending = state.pending().map(|pending| pending.end);
        if state.dirty.is_empty() && state.packs.back().is_some_and(|pack| pack.append) {
            return pending.map(|end| (end, state.end_span));
        }
        // A write elsewhere says nothing of the end, which may lie behind it.
        let span = self.meta.content_span(file.ino);
        let known = self.meta.cached_content(file.ino, 0, 0).map(|c| c.size).or(known_end)?;
        Some((known.max(pending.unwrap_or(0)), span.filter(|_| !state.is_in_doubt(|| span))))
    }

    /// Takes ranges out of the buffer: inline ones are ready at once, others are
    /// queued for the file's uploader.
    fn enqueue(self: &Arc<Self>, file: &Arc<File>, state: &mut State, segments: Vec<Segment>, append: bool) {
        if state.dirty.is_empty() {
            state.dirty_since = None;
        }
        for draft in pack::drafts(segments, self.context.inline_bytes()) {
            let stage = if draft.inline { self.seal_inline(state, &draft) } else { Stage::Uploading };
            let upload = (!draft.inline).then(|| draft.plain.clone());
            let seq = state.push_pack(draft, stage, append, None);
            state.uploads.extend(upload.map(|plain| (seq, plain)));
        }
        if !state.uploads.is_empty() && !state.uploading {
            state.uploading = true;
            proto::task::spawn_on(self.context.runtime(), self.clone().upload_all(file.clone()));
        }
    }

    /// Sends what can leave, in order. Small batches wait for the packs behind
    /// them unless `force` or nothing is to come.
    pub(super) fn pump(self: &Arc<Self>, file: &Arc<File>, force: bool) {
        // Well before uploads have to wait for these to be quoted.
        let enough = COMMIT_BYTES.min(self.context.client().window_bytes() as usize / 4);
        let mut state = file.state();
        loop {
            let failed = state
                .packs
                .iter()
                .find(|p| !matches!(p.stage, Stage::Sent { .. }))
                .filter(|p| matches!(p.stage, Stage::Failed));
            if let Some(seq) = failed.map(|p| p.seq) {
                let error = state.failures.last().cloned().unwrap_or(FsError::WrongAnswer { op: "write" });
                let (pieces, hashes, answer) = (Vec::new(), Vec::new(), Waiting::Nothing(error));
                let pack = state.packs.iter_mut().find(|p| p.seq == seq);
                let (bytes, through) = pack.map_or((0, None), |p| (p.plain.len(), p.through.take()));
                if through.is_none() {
                    self.context.client().return_room(bytes);
                }
                let start = state.leave(seq, None);
                state.expect(file, Sent { last: seq, at: WriteAt::Offsets, pieces, hashes, start, answer, through });
                continue;
            }
            let Some(batch) = pack::next_batch(&state.packs) else { break };
            let first = state.packs[batch.packs.start].seq;
            let last = state.packs[batch.packs.end - 1].seq;
            let asked = first <= state.commit_upto;
            let complete = last >= state.commit_upto || !batch.more_to_come;
            if !(force || batch.bytes >= enough || (asked && complete)) {
                break;
            }
            let (at, pieces, payload) = pack::write_request(state.packs.range(batch.packs.clone()));
            let hashes = inline_hashes(&pieces, state.packs.range(batch.packs.clone()));
            // Before it leaves: what others write behind it ends this life. So has what they had appended since its end was known.
            let is_in_place =
                |span: &LeaseSpan| state.packs.range(batch.packs.clone()).all(|pack| pack.is_in_place(Some(*span)));
            let span = self.meta.content_span(file.ino).filter(is_in_place);
            let first = &mut state.packs[batch.packs.start];
            let (only_in, known, through) = (first.only_in, first.known, first.through.take());
            let reserved = through.is_none();
            let write = Op::Upload(Upload::Write { ino: file.ino, at, pieces: pieces.clone(), reserved });
            // Of when it was written, or the file's times would move once more now that it is sent.
            // What has no room reserved may be refused, and what is written under a lock counts in one session only.
            let local = if reserved && only_in.is_none() { self.meta.write_delegation(file.ino) } else { None };
            let is_first_remote = local.is_none() && state.answers.is_empty();
            let parent = is_first_remote.then(|| self.meta.outdated_parent(file.ino)).flatten();
            let (client, terms) =
                (self.context.client(), Terms { time: state.mtime, only_in, local, known: Some(known) });
            // Under the file's lock: requests enter the stream in the order of the packs.
            let submitted = match (reserved, parent) {
                (true, Some(ino)) => {
                    let [write, getattr] =
                        client.write_and_look(terms, write, payload, batch.bytes, View::Getattr { ino });
                    self.meta.prefetch_attr(getattr);
                    write
                }
                (true, None) => client.submit_reserved(terms, write, payload, (Resource::Bytes, batch.bytes)),
                (false, _) => client.submit_on(terms, write, payload),
            };
            if !submitted.may_answer() {
                file.progress.send_modify(|p| p.undelegated = last);
            }
            let answer = Waiting::For(submitted);
            // What may be refused is in doubt until it is answered: nobody is to read it before.
            let start = state.leave(last, span.filter(|_| reserved));
            state.expect(file, Sent { last, at, pieces, hashes, start, answer, through });
        }
        let begins = !state.answers.is_empty() && !std::mem::replace(&mut state.is_reply_task_running, true);
        drop(state);
        if begins {
            inline::start(self.context.runtime(), process_replies(Arc::downgrade(self), file.clone()));
        }
    }

    /// Brings the caches up to an answered write.
    fn answered(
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
            // It was applied in a session that has ended, and so has all that was promised of the file.
            Outcome::Done => return Ok(()),
            _ => return Err(FsError::WrongAnswer { op: "write" }),
        };
        let len = pieces.last().map_or(0, |p| p.offset + u64::from(p.len));
        let base = match at {
            WriteAt::Offsets => 0,
            // What was appended is the file's end now.
            WriteAt::End => attr.size.saturating_sub(len),
        };
        let moved = at == WriteAt::End && base != start;
        let session = self.context.client().session();
        let extents: Vec<(u64, Option<Extent>, u64)> = pieces
            .into_iter()
            .zip(hashes)
            .enumerate()
            .map(|(index, (piece, hash))| {
                let chunk = match (piece.source, hash, session) {
                    // One of another epoch or session may have been uploaded once more, under another name.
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
        // Whole chunks are what is written in sequence.
        let passes = self.chunks.is_streamed(attr.size);
        let known = extents.iter().filter_map(|(offset, extent, _)| Some((*offset, extent.as_ref()?)));
        let kept = known.filter(|(_, extent)| !(passes && extent.len as usize == CHUNK_BYTES));
        self.keep_blocks(file, kept, start, base, at);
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

    /// What was written stays in memory as plain content of its chunks.
    fn keep_blocks<'a>(
        &self,
        file: &File,
        extents: impl Iterator<Item = (u64, &'a Extent)>,
        start: u64,
        base: u64,
        at: WriteAt,
    ) {
        let state = file.state();
        for (offset, extent) in extents {
            // Where the pack believes it to be.
            let offset = if at == WriteAt::End { offset - base + start } else { offset };
            let found = state.packs.iter().find_map(|pack| {
                let part = pack.parts.iter().find(|part| part.offset == offset && part.len == extent.len)?;
                (matches!(pack.stage, Stage::Sent { .. })).then_some((pack, part))
            });
            let Some((pack, part)) = found else { continue };
            let plain = match extent.chunk.topic {
                // A part would hold all that it shares a pack with.
                Topic::Requests if (part.len as usize) < pack.plain.len() => {
                    Bytes::copy_from_slice(&pack.plain[part.from as usize..(part.from + part.len) as usize])
                }
                _ => pack.plain.clone(),
            };
            self.chunks.cache_chunk(extent.chunk, plain);
        }
    }

    fn lying(&self) -> MutexGuard<'_, Lying> {
        // The list is whole after each step.
        self.lying.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A file has content that may be left lying.
    fn lies(self: &Arc<Self>, file: Arc<File>) {
        let mut lying = self.lying();
        lying.files.push(file);
        if !std::mem::replace(&mut lying.is_looked_after, true) {
            proto::task::spawn_on(self.context.runtime(), self.clone().look_after_lying());
        }
    }

    /// Looks after what programs have written and left lying, as long as there is any. One task for all: most files are
    /// written and closed within a look.
    async fn look_after_lying(self: Arc<Self>) {
        let mut forced = Instant::now();
        loop {
            tokio::time::sleep(LOOK).await;
            // Uploaded chunks wait for those behind them, or each look would cost a request. Not for long, since others are to see
            // them, and not while uploads wait for the room that they take.
            let force = forced.elapsed() >= LIE_AT_MOST || self.context.client().uploads_wait();
            if force {
                forced = Instant::now();
            }
            let mut files = std::mem::take(&mut self.lying().files);
            files.retain(|file| {
                {
                    let mut state = file.state();
                    if state.is_clean() {
                        state.is_lying = false;
                        return false;
                    }
                    if state.answers.len() >= UNANSWERED {
                        return true;
                    }
                    // The pauses of a bandwidth limit would turn each write into an extent of its own.
                    let expects_more = state.may_go_on || self.context.client().has_bwlimit();
                    let lies_for = if expects_more { LIE_AT_MOST } else { LIE_STILL };
                    let still = state.written.is_none_or(|at| at.elapsed() >= lies_for);
                    let old = !state.may_go_on && state.dirty_since.is_some_and(|at| at.elapsed() >= LIE_AT_MOST);
                    if still || old {
                        self.take_all(file, &mut state);
                    }
                }
                self.pump(file, force);
                true
            });
            let mut lying = self.lying();
            lying.files.append(&mut files);
            if lying.files.is_empty() {
                lying.is_looked_after = false;
                return;
            }
        }
    }

    pub(super) fn take_all(self: &Arc<Self>, file: &Arc<File>, state: &mut State) -> u64 {
        let append = state.dirty.is_appended();
        let segments = state.dirty.take_all();
        self.enqueue(file, state, segments, append);
        state.commit_upto = state.last_seq;
        state.last_seq
    }

    /// Sets everything that was written on its way; gives the last pack's number.
    pub fn send_all(self: &Arc<Self>, file: &Arc<File>) -> u64 {
        let last = self.take_all(file, &mut file.state());
        self.pump(file, false);
        last
    }

    /// Sends the buffered data of all files, because a writer waits for buffer space.
    pub fn free_buffer(self: &Arc<Self>) {
        for file in self.files.all() {
            // Half a line stays, or others would append behind it.
            if file.state().may_go_on {
                self.pump(&file, true);
            } else {
                self.send_all(&file);
            }
        }
        self.context.client().somebody_waits();
    }

    /// Sets the mtime of buffered data to now. Returns false if there is none, or if its position is in doubt.
    pub fn touch_dirty(&self, file: &File) -> bool {
        let mut state = file.state();
        if state.dirty.is_empty() || state.is_in_doubt(|| self.meta.content_span(file.ino)) {
            return false;
        }
        state.mtime = self.context.client().now();
        true
    }
}

/// Takes the answers to a file's requests, in their order, where they are read. Ends with the filesystem, which it does
/// not keep.
async fn process_replies(writer: Weak<Writer>, file: Arc<File>) {
    loop {
        let sent = {
            let mut state = file.state();
            match state.answers.pop_front() {
                Some(sent) => sent,
                None => {
                    state.is_reply_task_running = false;
                    break;
                }
            }
        };
        let (order, answer) = match sent.answer {
            Waiting::For(submitted) => (submitted.order(), submitted.await.map_err(FsError::from)),
            Waiting::Nothing(error) => (0, Err(error)),
        };
        // The answer to what has cut the file before is here, and may still be being taken in on another thread.
        let extent_change = writer.upgrade().filter(|writer| writer.meta.last_extent_change(file.ino).is_some());
        if let Some(settled) = extent_change.map(|writer| writer.meta.when_acknowledged(order)) {
            settled.await;
        }
        let Some(writer) = writer.upgrade() else { return };
        let (last, start) = (sent.last, sent.start);
        let mut failure = match answer {
            Ok(reply) => writer.answered(&file, &reply, sent.at, sent.pieces, sent.hashes, start).err(),
            Err(error) if sent.through.is_some() => Some(error),
            Err(error) => Some(lost(file.ino, &error)),
        };
        if let Some(through) = sent.through {
            // Nobody was told that it is written, so nobody else is told that it is not, even if its writer has given up.
            let _ = through.send(failure.take().map_or(Ok(()), Err));
        }
        if let Some(failure) = &failure {
            tracing::warn!(ino = file.ino.0, error = %failure, "write-back failed, so the file lacks data that was written to it");
            writer.kernel.inval_pages(file.ino);
        }
        let mut state = file.state();
        if let Some(failure) = failure {
            state.failures.add(writer.context.losses().record(failure));
        }
        let mut freed = 0;
        while state.packs.front().is_some_and(|p| p.seq <= last) {
            freed += state.packs.pop_front().map_or(0, |pack| pack.room());
        }
        drop(state);
        writer.budget.give_back(freed);
        file.progress.send_modify(|p| p.answered = p.answered.max(last));
    }
    if let Some(writer) = writer.upgrade() {
        writer.forget_if_done(&file);
    }
}

fn inline_hashes<'a>(pieces: &[Piece], packs: impl Iterator<Item = &'a Pack>) -> Vec<Option<[u8; 32]>> {
    // Inline content stands in the payload in the order of the packs.
    let mut by_place = std::collections::HashMap::new();
    let mut from = 0;
    for pack in packs {
        if let Stage::Inline(sealed) = &pack.stage {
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
