//! Compares the bytes that programs wrote with the write requests. The model takes content from requests, so without
//! this check a mount could send anything.

use super::places::changes;
use super::{ById, Segment};
use crate::history::{Call, CompletedFsync, Inner, Operation, Submitted, WriteSpan};
use crate::model::{Model, Pieces, put};
use proto::Position;
use proto::message::WriteAt;
use std::collections::BTreeSet;

/// A segment of the history, with its model and the positions of its changes.
#[derive(Clone, Copy)]
pub struct Writes<'a> {
    pub segment: &'a Segment<'a>,
    pub model: &'a Model,
    pub by_id: &'a ById,
    pub history: &'a Inner,
}

/// A write that has taken effect.
struct Request<'a> {
    submitted: u64,
    at: Position,
    appends: bool,
    pieces: &'a Pieces,
}

/// The combined effect of some writes, independent of the file's earlier content.
#[derive(Default, PartialEq, Eq)]
struct WriteEffect {
    bytes: Vec<u8>,
    /// 1 for each byte of `bytes` that was written.
    is_written: Vec<u8>,
    appended: Vec<u8>,
}

impl WriteEffect {
    fn by_calls(calls: &[Call]) -> WriteEffect {
        WriteEffect::by(calls.iter().map(|call| (call.offset, &call.bytes[..])))
    }

    fn by_requests(requests: &[Request<'_>]) -> WriteEffect {
        WriteEffect::by(requests.iter().flat_map(|request| {
            request.pieces.iter().map(|(offset, bytes)| ((!request.appends).then_some(*offset), &bytes[..]))
        }))
    }

    fn by<'a>(writes: impl Iterator<Item = (Option<u64>, &'a [u8])>) -> WriteEffect {
        let mut left = WriteEffect::default();
        for (offset, bytes) in writes {
            match offset {
                Some(offset) => {
                    put(&mut left.bytes, offset as usize, bytes);
                    put(&mut left.is_written, offset as usize, &vec![1; bytes.len()]);
                }
                None => left.appended.extend_from_slice(bytes),
            }
        }
        left
    }
}

impl<'a> Writes<'a> {
    /// The writes to a file that a client submitted between two logical times.
    fn submitted(
        &self,
        client: usize,
        ino: u64,
        (from, to): (u64, u64),
    ) -> impl Iterator<Item = &'a Submitted> + use<'a> {
        let is_meant =
            move |submitted: &&Submitted| submitted.writes == Some(ino) && submitted.id.client() as usize == client;
        self.segment
            .first_submissions()
            .filter(is_meant)
            .filter(move |submitted| (from..to).contains(&submitted.moment))
    }

    fn request(&self, submitted: &Submitted) -> Option<Request<'a>> {
        let at = *self.by_id.get(&submitted.id)?;
        let (place, pieces) = self.model.writes.get(&at)?;
        Some(Request { submitted: submitted.moment, at, appends: *place == WriteAt::End, pieces })
    }

    /// The write requests of a finished span. `None` if one was lost with the log or outlived its delegation.
    fn requests_of_span(&self, write_span: &WriteSpan) -> Option<Vec<&'a Submitted>> {
        let ended = write_span.ended?;
        let is_void = |submitted: &&Submitted| match self.by_id.get(&submitted.id) {
            Some(at) => {
                submitted.is_local && !self.segment.applied[at].local || self.segment.gone.contains(&submitted.id)
            }
            None => submitted.is_local || self.history.log_lost.is_some_and(|lost| lost > write_span.begun),
        };
        let submitted: Vec<&Submitted> =
            self.submitted(write_span.client, write_span.ino, (write_span.begun, ended)).collect();
        (!submitted.iter().any(is_void)).then_some(submitted)
    }

    /// Checks that a finished span's requests carry exactly its writes, and were applied or completed locally. Returns
    /// the position of the last request.
    pub fn were_sent(&self, write_span: usize, closing: &Operation) -> Result<Option<Position>, String> {
        let write_span = &self.history.write_spans[write_span];
        let Some(submitted) = self.requests_of_span(write_span) else { return Ok(None) };
        let is_applied = |submitted: &&Submitted| {
            self.by_id
                .get(&submitted.id)
                .is_some_and(|at| submitted.is_local || Some(self.segment.applied[at].moment) < write_span.ended)
        };
        if !submitted.iter().all(is_applied) {
            return Err(format!("`{}` ended before what it wrote was applied", closing.text));
        }
        let requests: Vec<Request<'_>> = submitted.iter().filter_map(|submitted| self.request(submitted)).collect();
        if WriteEffect::by_requests(&requests) != WriteEffect::by_calls(&write_span.calls) {
            return Err(format!("`{}` ended, and the server was not brought what was written", closing.text));
        }
        Ok(requests.iter().map(|request| request.at).max())
    }

    /// When an fsync returns, the log has requests for every byte that its program had written.
    pub fn were_in_log(&self, synced: &CompletedFsync) -> Result<(), String> {
        let Some(first) = synced.calls.first().filter(|call| self.history.is_past_loss(synced.client, call.begun))
        else {
            return Ok(());
        };
        let submitted = self.submitted(synced.client, synced.ino, (first.begun, synced.returned));
        let mut requests: Vec<Request<'_>> = submitted.filter_map(|submitted| self.request(submitted)).collect();
        requests.retain(|request| request.at.offset < synced.log_end);
        let (sent, wrote) = (WriteEffect::by_requests(&requests), WriteEffect::by_calls(&synced.calls));
        // Only coverage is checked, because another program may have overwritten the bytes.
        let is_sent = |call: &Call| {
            let from = call.offset.unwrap_or(0) as usize;
            call.offset.is_none()
                || sent.is_written.get(from..from + call.bytes.len()).is_some_and(|all| !all.contains(&0))
        };
        match synced.calls.iter().all(is_sent) && sent.appended.len() >= wrote.appended.len() {
            true => Ok(()),
            false => Err(format!("an fsync of inode {} returned before the log had what was written", synced.ino)),
        }
    }

    /// The file's write spans in the reading mount that overlap the read in time.
    pub fn concurrent_spans(&self, read: &Operation, ino: u64) -> impl Iterator<Item = &'a WriteSpan> {
        let client_run = |moment| self.history.client_run(read.client, moment);
        self.history.write_spans.iter().filter(move |write_span| {
            (write_span.client, write_span.ino) == (read.client, ino)
                && client_run(write_span.begun) == client_run(read.invoked)
                && Some(write_span.begun) < read.returned
                && write_span.ended.is_none_or(|ended| ended > read.invoked)
        })
    }

    /// The local writes that a read may see on top of the server's content; `None` if the outcome of one is unknown.
    /// `seen_by` returns the file's last change observed by a logical time.
    pub fn unsent(&self, read: &Operation, ino: u64, seen_by: impl Fn(u64) -> Position) -> Option<Unsent<'a>> {
        let (mut calls, mut requests) = (Vec::new(), Vec::new());
        for write_span in self.concurrent_spans(read, ino) {
            calls.extend(&write_span.calls);
            requests
                .extend(self.requests_of_span(write_span)?.into_iter().filter_map(|submitted| self.request(submitted)));
        }
        let least = calls.partition_point(|call| call.returned < read.invoked);
        calls.truncate(begun_before(&calls, read.returned?));
        let behind = calls.iter().map(|call| seen_by(call.begun)).collect();
        Some(Unsent { model: self.model, ino, calls, least, behind, requests })
    }
}

/// The length of `calls` up to the last call that began before `moment`.
fn begun_before(calls: &[&Call], moment: u64) -> usize {
    calls.iter().rposition(|call| call.begun < moment).map_or(0, |last| last + 1)
}

/// A mount's writes to a file that are concurrent with one of its reads.
pub struct Unsent<'a> {
    model: &'a Model,
    ino: u64,
    /// The writes that the read may have seen. It must have seen the first `least`.
    calls: Vec<&'a Call>,
    least: usize,
    /// For each call, the position of the file's preceding change. A read that sees the call must see that too.
    behind: Vec<Position>,
    requests: Vec<Request<'a>>,
}

impl Unsent<'_> {
    /// The first position in `from..=to` at which the file, overlaid with the pending writes, satisfies `is_found`.
    pub fn find_position(&self, from: Position, to: Position, is_found: impl Fn(&[u8]) -> bool) -> Option<Position> {
        let places: BTreeSet<Position> = changes(self.model, self.ino, from, to).chain([from]).collect();
        places.into_iter().find(|at| {
            // A request cannot contain a call that began after the request was submitted.
            let last = self.requests.iter().filter(|request| request.at <= *at).map(|request| request.submitted).max();
            let sent = begun_before(&self.calls, last.unwrap_or(0));
            let mut ranges = (self.least..=self.calls.len())
                .filter(|end| self.behind[self.least..*end].iter().all(|behind| behind <= at))
                .flat_map(|end| (0..=sent.min(end)).map(move |first| (first, end)));
            ranges.any(|(first, end)| self.over(*at, first, end).is_some_and(|content| is_found(&content)))
        })
    }

    /// The file at `at`, overlaid with the parts of calls `first..end` that later requests carry. Calls before `first`
    /// count as applied, even if a later request covers their offsets.
    fn over(&self, at: Position, first: usize, end: usize) -> Option<Vec<u8>> {
        let mut content = self.model.version(self.ino, at)?.content.to_vec();
        let pieces = |is_there: bool, appends: bool| {
            let such =
                self.requests.iter().filter(move |request| (request.at <= at, request.appends) == (is_there, appends));
            such.flat_map(|request| request.pieces)
        };
        let mut appended: usize = pieces(true, true).map(|(_, bytes)| bytes.len()).sum();
        for (number, call) in self.calls[..end].iter().enumerate() {
            let Some(offset) = call.offset.map(|offset| offset as usize) else {
                content.extend_from_slice(call.bytes.get(appended..).unwrap_or_default());
                appended = appended.saturating_sub(call.bytes.len());
                continue;
            };
            for (from, bytes) in pieces(false, false).filter(|_| number >= first) {
                let (from, to) =
                    (offset.max(*from as usize), (offset + call.bytes.len()).min(*from as usize + bytes.len()));
                if from < to {
                    put(&mut content, from, &call.bytes[from - offset..to - offset]);
                }
            }
        }
        Some(content)
    }
}
