//! Holds what programs have written against the requests that bring it. The model takes content from requests, so without this
//! a mount could send anything.

use super::places::changes;
use super::{ById, Segment};
use crate::history::{Call, CompletedFsync, Inner, Operation, Submitted, WriteSpan};
use crate::model::{Model, Pieces, put};
use proto::Position;
use proto::message::WriteAt;
use std::collections::BTreeSet;

/// A part of the history, and what has been found out about it.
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

/// What writes leave in a file of which nothing else is known.
#[derive(Default, PartialEq, Eq)]
struct WriteEffect {
    bytes: Vec<u8>,
    /// 1 for each of these that was written.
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
    /// The writes to a file that a client has entered between two moments.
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

    /// The writes of a spell that has ended. `None` if any has not come about as its program was told: it went with the log, or its
    /// delegation had ended.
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

    /// When a spell ends its requests have brought what was written in it and nothing else, and have been applied unless the mount
    /// answers for them. Gives the place of the last one.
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
        // Another program may have written over it since.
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

    /// The spells of a file in the mount that has read it, as far as they went on meanwhile.
    pub fn concurrent_spans(&self, read: &Operation, ino: u64) -> impl Iterator<Item = &'a WriteSpan> {
        let client_run = |moment| self.history.client_run(read.client, moment);
        self.history.write_spans.iter().filter(move |write_span| {
            (write_span.client, write_span.ino) == (read.client, ino)
                && client_run(write_span.begun) == client_run(read.invoked)
                && Some(write_span.begun) < read.returned
                && write_span.ended.is_none_or(|ended| ended > read.invoked)
        })
    }

    /// What a read may have found of these beside what the server has, if all of it is known.
    /// `seen_by` gives the last change of the file that had been seen by a moment.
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

/// How many calls there are up to the last one that was begun before a moment.
fn begun_before(calls: &[&Call], moment: u64) -> usize {
    calls.iter().rposition(|call| call.begun < moment).map_or(0, |last| last + 1)
}

/// What was written to a file in a mount while that read it.
pub struct Unsent<'a> {
    model: &'a Model,
    ino: u64,
    /// All that it may have seen; it must have seen the first `least`.
    calls: Vec<&'a Call>,
    least: usize,
    /// For each of them, the place of what was done to the file before it: it is seen over nothing earlier.
    behind: Vec<Position>,
    requests: Vec<Request<'a>>,
}

impl Unsent<'_> {
    /// The first place of those allowed where the file, with what was written and comes behind that place, is what was found.
    pub fn find_position(&self, from: Position, to: Position, is_found: impl Fn(&[u8]) -> bool) -> Option<Position> {
        let places: BTreeSet<Position> = changes(self.model, self.ino, from, to).chain([from]).collect();
        places.into_iter().find(|at| {
            // No request has a call that was begun after it was entered.
            let last = self.requests.iter().filter(|request| request.at <= *at).map(|request| request.submitted).max();
            let sent = begun_before(&self.calls, last.unwrap_or(0));
            let mut ranges = (self.least..=self.calls.len())
                .filter(|end| self.behind[self.least..*end].iter().all(|behind| behind <= at))
                .flat_map(|end| (0..=sent.min(end)).map(move |first| (first, end)));
            ranges.any(|(first, end)| self.over(*at, first, end).is_some_and(|content| is_found(&content)))
        })
    }

    /// The file at a place, with as much of the calls before `end` over it as requests bring later. Those before `first` count as
    /// being there already, though a later one may bring other bytes for their offsets.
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
