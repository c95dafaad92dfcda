//! One request: admitted in order, and executed once, at once or when what others are delegated has been
//! given back. Both ways are one here.

use super::Machine;
use super::effect::Urgency;
use super::extension::Decoded;
use super::features::Feature;
use super::promise::To;
use super::rows::Turn;
use super::session::{Remembered, answer_effect};
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{Extension, Op, Outcome, Promise, Refusal, Request, Then, Upload};
use proto::planted::{Bug, planted};
use proto::{Position, RequestNo, SessionId, Time};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Numbers of one session whose hash and result are remembered.
const MAX_REMEMBERED: usize = 1024;
/// A request's time may be this far ahead of its record's own.
const TIME_AHEAD_MS: i64 = 10_000;

/// What a request says, and where.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Asked {
    pub op: Op,
    pub payload: Bytes,
    /// The client's own time, and the one that counts.
    pub sent: Time,
    time: Time,
    pub stands: Position,
    /// Its program has been answered already.
    pub local: bool,
    /// What comes right behind it.
    #[serde(default)]
    pub then: Vec<Later>,
    /// See [`Request::seen`].
    #[serde(default)]
    pub seen: Option<Position>,
    /// See [`Request::done_in`].
    #[serde(default)]
    pub done_in: Option<SessionId>,
    /// Omitted when absent, which keeps version-1 dumps unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extension: Option<Box<Extension>>,
    /// While a view runs: the session that has just flushed for it.
    #[serde(skip)]
    pub flushed: Option<SessionId>,
}

/// One of several changes in a request, but for the first.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Later {
    pub op: Op,
    sent: Time,
    time: Time,
    payload: Bytes,
}

impl Asked {
    /// About how many bytes it takes.
    pub fn bytes(&self) -> u64 {
        let payloads = self.payload.len() + self.then.iter().map(|later| later.payload.len()).sum::<usize>();
        (self.ops().map(Op::bytes).sum::<usize>() + payloads) as u64
    }

    /// Copies what came along: else it would hold the whole record, whatever else came in it.
    pub fn own_payloads(&mut self) {
        let payloads = std::iter::once(&mut self.payload).chain(self.then.iter_mut().map(|later| &mut later.payload));
        payloads.for_each(|payload| *payload = Bytes::copy_from_slice(payload));
    }

    /// Lets a simulation know that it waits.
    #[cfg(feature = "simulation")]
    pub fn tell_waits(&self) {
        for (op, sent, ..) in self.each() {
            proto::simulation::seen(&proto::simulation::Seen::Waits { sent, op });
        }
    }

    /// The same of what came of it.
    #[cfg(feature = "simulation")]
    fn tell_applied(&self, turn: &Turn, to: To, again: bool, results: &[Result<Outcome, Refusal>]) {
        for (index, ((op, sent, time, payload), result)) in (0..).zip(self.each().zip(results)) {
            proto::simulation::seen(&proto::simulation::Seen::Applied {
                at: Position { index: turn.at.index + index, ..turn.at },
                session: to.session,
                number: to.number,
                again,
                local: self.local,
                seen: self.seen,
                sent,
                time,
                op,
                payload,
                result,
            });
        }
    }

    #[cfg(feature = "simulation")]
    fn each(&self) -> impl Iterator<Item = (&Op, Time, Time, &Bytes)> {
        let later = self.then.iter().map(|later| (&later.op, later.sent, later.time, &later.payload));
        std::iter::once((&self.op, self.sent, self.time, &self.payload)).chain(later)
    }

    /// Whether it does not wait for a session that is delegated a file's content without what covers the file. A copy that is
    /// entered again has to: in a new epoch nothing else of its source is looked at.
    fn passes_content(&self) -> bool {
        self.local || self.seen.is_some() && !matches!(self.op, Op::Upload(Upload::Clone { .. }))
    }

    /// All that is to be done, in its order.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        std::iter::once(&self.op).chain(self.then.iter().map(|later| &later.op))
    }
}

/// An outcome, and content from the state that goes along.
pub(super) type Done = (Result<Outcome, Refusal>, Bytes);

impl Machine {
    /// A request that authenticates, at its place in the log. One that cannot be read
    /// uses up its number like any other, and is refused.
    pub(super) fn request(
        &mut self,
        turn: &mut Turn,
        id: SessionId,
        frame: &Frame,
        request: Decoded,
        append_time_ms: i64,
    ) {
        let now = self.live.now;
        let (number, hash) = (RequestNo(frame.header().number), frame.hash());
        let session = self.live.sessions.get_mut(&id).expect("the caller found the session");
        let to = To { session: id, number, request: hash };

        if number > session.admitted.next() && !planted(Bug::ApplyAcrossGap) {
            let expected = session.admitted.next();
            return self.tell(turn, to, Ok(Outcome::Gap { expected }));
        }
        let repeat = number <= session.admitted;
        if repeat {
            match session.remembered.get(&number) {
                // Its answer has been taken: a late duplicate.
                None => return,
                Some(known) if known.hash != hash => return self.tell(turn, to, Err(Refusal::NumberReused)),
                Some(Remembered { answer: Some(answer), held, .. }) if !planted(Bug::SkipDedup) => {
                    if !held {
                        let effect = answer_effect(session.peer(id), number, hash, answer.clone());
                        turn.effects.push(effect);
                    }
                    return;
                }
                Some(_) if self.live.v3.flushes.contains(to) => return,
                Some(_) => {}
            }
        } else {
            session.admitted = number;
            session.admitted_at = now;
            let mut forgotten = request.as_ref().map_or(0, |(request, _)| session.acknowledge(&request.acked));
            session.remembered.insert(number, Remembered { hash, answer: None, held: false });
            if session.remembered.len() > MAX_REMEMBERED
                && let Some((_, first)) = session.remembered.pop_first()
            {
                forgotten += first.weight();
            }
            self.kept.remove(id, forgotten);
        }

        let (request, extension) = match request {
            Ok(request) => request,
            Err(refusal) => return self.answer(turn, to, Err(refusal), Bytes::new(), true),
        };
        // Behind later changes of its own session it would show what the client puts over it once more.
        let is_overtaken = number < self.live.sessions[&id].admitted && !planted(Bug::RepeatedViewShowsLater);
        if repeat && is_overtaken && matches!(request.op, Op::View(_)) {
            return self.answer(turn, to, Err(Refusal::Again), Bytes::new(), false);
        }
        let may_share = request.local && request.op.may_share() && request.then.iter().all(|then| then.op.may_share());
        let split = self.split(request.then, frame.payload(), append_time_ms);
        let Some((payload, then)) = split.filter(|(_, then)| then.is_empty() || may_share) else {
            return self.answer(turn, to, Err(Refusal::Invalid), Bytes::new(), true);
        };
        let asked = Asked {
            op: request.op,
            payload,
            sent: request.time,
            time: self.request_time(request.time, append_time_ms),
            stands: turn.at,
            local: request.local,
            seen: request.seen,
            done_in: request.done_in,
            flushed: None,
            extension,
            then,
        };
        self.prepare(turn, id, &asked);
        if !self.is_permitted(id, &asked) {
            return self.answer(turn, to, Err(Refusal::NotPermitted), Bytes::new(), true);
        }
        if let Some(Extension::Account(request)) = asked.extension.as_deref() {
            return self.account_request(turn, to, request);
        }
        if asked.local && !repeat && asked.ops().all(|op| matches!(op, Op::Upload(Upload::Write { .. }))) {
            let is_ahead = request.acked.floor.0.saturating_add(1) < number.0;
            turn.urgency = if is_ahead { Urgency::Ahead } else { Urgency::InStep };
        }
        if let Op::Session(op) = &asked.op {
            return self.session_op(turn, to, op, repeat);
        }
        if let (Op::View(view), Some(Extension::At { mark, cache })) = (&asked.op, asked.extension.as_deref()) {
            return self.answer_at(turn, to, view, mark, *cache);
        }
        if self.is_broken_off(id) {
            return self.answer(turn, to, Err(Refusal::NotDelegated), Bytes::new(), true);
        }
        if let Some(Extension::Feed(request)) = asked.extension.as_deref() {
            return self.answer_feed(turn, to, request);
        }
        let behind = self.behind(id, &asked);
        if !behind.is_empty() || self.has_waiting_again(id) && asked.follows_again() {
            return self.wait(turn, to, asked, BTreeSet::new(), behind);
        }
        match self.execute_or_wait(turn, to, &asked, repeat) {
            Ok((result, payload)) => self.answer(turn, to, result, payload, asked.op.is_change()),
            Err(things) => self.flush_or_wait(turn, to, asked, repeat, things),
        }
    }

    /// What is the first change's of a payload, and what comes behind it; `None` if that is too much.
    fn split(&self, then: Vec<Then>, payload: Bytes, append_time_ms: i64) -> Option<(Bytes, Vec<Later>)> {
        if then.len() > Request::MAX_THEN {
            return None;
        }
        let later: usize = then.iter().map(|then| then.payload_bytes as usize).sum();
        let mut from = payload.len().checked_sub(later)?;
        let first = payload.slice(..from);
        let then = then.into_iter().map(|Then { time, op, payload_bytes }| {
            let own = payload.slice(from..from + payload_bytes as usize);
            from += own.len();
            Later { op, sent: time, time: self.request_time(time, append_time_ms), payload: own }
        });
        Some((first, then.collect()))
    }

    /// The request's own time, unless it is ahead of the record's.
    fn request_time(&self, time: Time, append_time_ms: i64) -> Time {
        let time = Time { secs: time.secs, nanos: time.nanos.min(999_999_999) };
        let append = Time::from_millis(append_time_ms);
        let ahead = Time::from_millis(append_time_ms.saturating_add(TIME_AHEAD_MS));
        let is_ahead = (time.secs, time.nanos) > (ahead.secs, ahead.nanos);
        if self.live.append_time && is_ahead { append } else { time }
    }

    /// Makes the turn this request's.
    pub(super) fn prepare(&self, turn: &mut Turn, id: SessionId, asked: &Asked) {
        let session = &self.live.sessions[&id];
        turn.touch_nothing();
        turn.by = id;
        turn.namespace = session.namespace;
        turn.author = self.author_of(turn, id, asked);
        turn.lineage = self.quotable(id, &session.lineage);
        turn.payload = asked.payload.clone();
        turn.stands = asked.stands;
        turn.time = asked.time;
        turn.room = self.room(id);
        turn.again = self.again(turn, id, asked);
    }

    /// Executes a request about the tree, its content or locks. If it would show or change what others are delegated
    /// it has done nothing, and these things stand in its way.
    pub(super) fn execute_or_wait(
        &mut self,
        turn: &mut Turn,
        to: To,
        asked: &Asked,
        repeat: bool,
    ) -> Result<Done, BTreeSet<Promise>> {
        loop {
            match self.execute(turn, to, asked, repeat) {
                Err(things) if self.forfeit_lapsed(&things) => self.prepare(turn, to.session, asked),
                done => return done,
            }
        }
    }

    fn execute(&mut self, turn: &mut Turn, to: To, asked: &Asked, repeat: bool) -> Result<Done, BTreeSet<Promise>> {
        let id = to.session;
        if self.is_broken_off(id) || asked.local && self.has_forfeited(id) {
            self.break_off(id);
            return Ok((Err(Refusal::NotDelegated), Bytes::new()));
        }
        let skips_recalls = asked.extension.as_deref() == Some(&Extension::NoRecall);
        let is_modified = asked.op.is_change() || skips_recalls || asked.is_acquire();
        if let Some(extension) = asked.extension.as_deref().filter(|_| !is_modified) {
            return self.execute_extension(turn, asked, extension);
        }
        if let Err(refusal) = self.check_relocation(turn, asked)? {
            return Ok((Err(refusal), Bytes::new()));
        }
        let may = |machine: &Machine, turn: &Turn| {
            let mut things = machine.stands_in_way(turn, id, asked.passes_content());
            if let Some(holder) = asked.flushed {
                things.retain(|thing| !machine.keeps_delegation(holder, thing));
            }
            if things.is_empty() { Ok(()) } else { Err(things) }
        };
        let names_taken = self.names_taken(turn, id, asked);
        let may_meet = !skips_recalls && self.delegated.any_but(turn.namespace, id);
        let others = Others { machine: Some(self), than: id };
        let (mut results, payload) = match &asked.op {
            _ if names_taken => (vec![Err(Refusal::Stale)], Bytes::new()),
            Op::Lock(op) => {
                let things = self.answered_elsewhere(id, op);
                if !things.is_empty() {
                    return Err(things);
                }
                (vec![self.lock_op(turn, to, op)], Bytes::new())
            }
            // When something was read is told in passing, and a merge changes nothing that anybody relies on.
            Op::Upload(Upload::Accessed { .. } | Upload::Merge { .. }) => perform_all(turn, asked, others),
            _ if may_meet => turn.attempt(|turn| perform_all(turn, asked, others), |turn| may(self, turn))?,
            _ => perform_all(turn, asked, others),
        };
        if skips_recalls {
            turn.grants.clear();
        } else if (asked.passes_content() || asked.flushed.is_some()) && may_meet {
            // It has not waited for another's content, and nobody else may be promised what is delegated.
            turn.grants.retain(|thing| !self.is_delegated_to_other(thing, id));
        }
        if asked.local {
            let made = asked.ops().zip(&results).filter_map(|(op, result)| match (op, result) {
                (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) => Promise::inside(attr.ino, attr.kind),
                _ => None,
            });
            turn.made = made.collect();
        }
        self.track_relocations(turn, asked, &results);
        self.live.v2.unshown.track(turn, asked, &results[0]);
        self.live.v3.bursts.track(turn, asked, &results);
        self.live.v3.flushes.track(id, &asked.op);
        self.note_refused(id, asked, turn.at, &results[0]);
        if !repeat {
            self.note_opened(turn, id);
        }
        let first = turn.at;
        if turn.has(Feature::Marks) {
            // Freed rows must end after any mark between the request's changes.
            turn.at.index += asked.then.len() as u32;
        }
        self.note_nameless(turn, id);
        self.track_displaced(turn, asked, results[0].is_ok());
        if let (Op::Upload(Upload::Link { ino, .. }), Ok(_)) = (&asked.op, &results[0])
            && asked.extension.as_deref() == Some(&Extension::Tmpfile)
        {
            // A linked `O_TMPFILE` file must survive its close.
            self.forget_nameless(*ino);
        }
        self.push_accessed(turn, id);
        turn.settle();
        turn.at = first;
        self.spend(turn, id, asked.ops());
        #[cfg(feature = "simulation")]
        asked.tell_applied(turn, to, repeat, &results);
        // Whatever comes next in this turn stands behind all of it.
        turn.at.index += asked.then.len() as u32;
        let result = match results.len() {
            1 if asked.is_acquire() => results.remove(0).and_then(|found| self.acquire(turn, found)),
            1 => results.remove(0),
            _ => Ok(Outcome::Each(results)),
        };
        Ok((result, payload))
    }
}

/// The other sessions, as far as a view has to do with them.
#[derive(Clone, Copy)]
pub(super) struct Others<'a> {
    machine: Option<&'a Machine>,
    than: SessionId,
}

impl Others<'_> {
    /// For views of the past.
    pub const NONE: Others<'static> = Others { machine: None, than: SessionId([0; 16]) };

    /// Whether one of them is delegated this.
    pub fn have(self, thing: &Promise) -> bool {
        self.machine.is_some_and(|machine| machine.is_delegated_to_other(thing, self.than))
    }

    /// Whether an answer that shows these things has to wait for one of them.
    pub fn stand_before(self, things: &[Promise]) -> bool {
        self.machine.is_some_and(|machine| !machine.waits(things, self.than).is_empty())
            || things.iter().any(|thing| self.have(thing))
    }
}

/// Does all that a request asks of the rows, each change at a place and time of its own.
fn perform_all(turn: &mut Turn, asked: &Asked, others: Others<'_>) -> (Vec<Result<Outcome, Refusal>>, Bytes) {
    let (at, time, stands, room) = (turn.at, turn.time, turn.stands, turn.room);
    let (result, payload) = match turn.check_precondition(asked).and_then(|()| turn.check_metadata_space(asked)) {
        Ok(()) => perform(turn, &asked.op, asked.extension.as_deref(), others),
        Err(refusal) => (Err(refusal), Bytes::new()),
    };
    let mut results = Vec::with_capacity(1 + asked.then.len());
    results.push(result);
    for (number, (before, later)) in (1..).zip(asked.ops().zip(&asked.then)) {
        // The next one finds what this one has left.
        if !planted(Bug::ChangesUnsettled) {
            turn.settle();
        }
        turn.room.spend(before);
        turn.at.index += 1;
        (turn.time, turn.stands) = (later.time, stands.of_change(number));
        turn.payload = later.payload.clone();
        results.push(perform(turn, &later.op, None, others).0);
    }
    (turn.at, turn.time, turn.stands, turn.room) = (at, time, stands, room);
    (results, payload)
}

fn perform(turn: &mut Turn, op: &Op, modifier: Option<&Extension>, others: Others<'_>) -> Done {
    let apply = |turn: &mut Turn| apply(turn, op, modifier, others);
    match others.machine {
        Some(machine) => machine.live.v2.relocations.guard(turn, op, apply),
        None => apply(turn),
    }
}

/// Does what a request asks of the rows.
fn apply(turn: &mut Turn, op: &Op, modifier: Option<&Extension>, others: Others<'_>) -> Done {
    if let Err(refusal) = turn.may_still(op) {
        return (Err(refusal), Bytes::new());
    }
    let done = match op {
        Op::View(view) => match turn.view(view, others) {
            Ok((outcome, payload)) => (Ok(outcome), payload),
            Err(refusal) => (Err(refusal), Bytes::new()),
        },
        Op::Upload(upload) => (turn.with_mark(op, |turn| turn.upload_with(upload, modifier)), Bytes::new()),
        Op::Delete(delete) => (turn.with_mark(op, |turn| turn.delete_name(delete)), Bytes::new()),
        Op::Lock(_) | Op::Session(_) => unreachable!("locks and sessions are no rows"),
    };
    if let Ok(outcome) = &done.0 {
        turn.record_change(op, outcome);
    }
    done
}
