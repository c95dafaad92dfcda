//! One request: admitted in order, and executed once, at once or when what others are delegated has been
//! given back. Both ways are one here.

use super::accounts::Relocations;
use super::command::{Asked, Command, Decoded, Done, Later, Modifier, respond};
use super::effect::{Stop, Urgency};
use super::features::Feature;
use super::rows::Turn;
use super::sessions::{Sessions, To};
use super::tree::{self, Others};
use super::{Machine, history, locks};
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{Op, Outcome, Promise, Refusal, Request, Response, Then, Upload};
use proto::planted::{Bug, planted};
use proto::{Position, RequestNo, SessionId, Time};
use std::collections::BTreeSet;

/// A request's time may be this far ahead of its record's own.
const TIME_AHEAD_MS: i64 = 10_000;

struct Admitted {
    to: To,
    asked: Asked,
    /// The session has sent this request before.
    repeat: bool,
    urgency: Urgency,
}

struct OtherSessions<'a> {
    sessions: &'a Sessions,
    than: SessionId,
}

impl Machine {
    /// The path of a request: decode, authorise, wait, execute, reply.
    pub(super) fn apply_request(&mut self, turn: &mut Turn, frame: &Frame, append_time_ms: i64) -> Result<(), Stop> {
        let Some(Admitted { to, asked, repeat, urgency }) = self.decode(turn, frame, append_time_ms)? else {
            return Ok(());
        };
        self.prepare(turn, to.session, &asked);
        if !self.clients.sessions.is_permitted(to.session, &asked) {
            self.clients.refuse(turn, to, Refusal::NotPermitted);
            return Ok(());
        }
        turn.results.urgency = urgency;
        if self.serve_unqueued(turn, to, &asked.command, repeat) {
            return Ok(());
        }
        if let Some(earlier) = self.clients.queue.must_follow(to.session, &asked) {
            self.clients.wait(turn, to, asked, BTreeSet::new(), earlier);
            return Ok(());
        }
        match self.execute_or_wait(turn, to, &asked, repeat) {
            Ok((result, payload)) => self.clients.answer(turn, to, result, payload, asked.is_change()),
            Err(delegations) => self.clients.flush_or_wait(turn, to, asked, repeat, delegations),
        }
        Ok(())
    }

    /// Authenticates, decodes and admits a request. `None` means that it needs no further reply.
    fn decode(&mut self, turn: &mut Turn, frame: &Frame, append_time_ms: i64) -> Result<Option<Admitted>, Stop> {
        let id = SessionId(frame.header().sender);
        if let Some(mark) = self.clients.sessions.ended().get(&id) {
            let _: Result<Request, Refusal> = self.open(&mark.key, frame)?;
            turn.results.effects.push(mark.tell(id, frame, turn.ctx.at));
            return Ok(None);
        }
        let session = self.clients.sessions.live().get(&id).ok_or(Stop::Skip("unknown session"))?;
        if frame.header().namespace != session.namespace {
            return Err(Stop::Skip("the session belongs to another namespace"));
        }
        let request = self.decode_request(&session.key, frame)?;
        let to = To { session: id, number: RequestNo(frame.header().number), request: frame.hash() };
        // A request that cannot be decoded uses up its number too.
        let acked = request.as_ref().ok().map(|request| &request.acked);
        let Some(repeat) = self.clients.sessions.admit_number(turn, to, acked) else { return Ok(None) };
        if repeat && self.clients.flushes.contains(to) {
            return Ok(None);
        }
        // A repeated read would show its session's later changes, which the client would then apply twice.
        let is_overtaken =
            repeat && to.number < self.clients.sessions.live()[&id].admitted && !planted(Bug::RepeatedViewShowsLater);
        if is_overtaken && request.as_ref().is_ok_and(|request| request.command.is_read_or_call()) {
            self.clients.answer(turn, to, Err(Refusal::Again), Bytes::new(), false);
            return Ok(None);
        }
        let admitted = request.and_then(|request| {
            let is_ahead = request.acked.floor.0.saturating_add(1) < to.number.0;
            let asked = self.attach_payload(request, frame.payload(), turn.ctx.at, append_time_ms)?;
            let is_write_back =
                asked.local && !repeat && asked.ops().all(|op| matches!(op, Op::Upload(Upload::Write { .. })));
            let urgency = match (is_write_back, is_ahead) {
                (true, true) => Urgency::Ahead,
                (true, false) => Urgency::InStep,
                (false, _) => Urgency::Awaited,
            };
            Ok(Admitted { to, asked, repeat, urgency })
        });
        Ok(admitted.map_err(|refusal| self.clients.refuse(turn, to, refusal)).ok())
    }

    /// Serves the commands that never wait for a delegation. Returns whether it has replied.
    fn serve_unqueued(&mut self, turn: &mut Turn, to: To, command: &Command, repeat: bool) -> bool {
        match command {
            Command::Account(request) => self.account_request(turn, to, request),
            Command::Op(Op::Session(op), _) => self.clients.session_op(turn, &self.cluster, to, op, repeat),
            Command::Past { view, mark, cache } => {
                self.retention.answer_at(turn, &self.clients.sessions, to, view, mark, *cache)
            }
            _ if self.clients.sessions.is_broken_off(to.session) => {
                self.clients.refuse(turn, to, Refusal::NotDelegated)
            }
            Command::Feed(request) => self.clients.answer_feed(turn, to, request),
            _ => return false,
        }
        true
    }

    fn attach_payload(
        &self,
        request: Decoded,
        payload: Bytes,
        stands: Position,
        append_time_ms: i64,
    ) -> Result<Asked, Refusal> {
        let Decoded { command, time: sent, local, then, seen, done_in, acked: _ } = request;
        let may_share = local && command.op().is_some_and(Op::may_share) && then.iter().all(|then| then.op.may_share());
        let split = self.split(then, payload, append_time_ms);
        let (payload, then) = split.filter(|(_, then)| then.is_empty() || may_share).ok_or(Refusal::Invalid)?;
        let time = self.request_time(sent, append_time_ms);
        Ok(Asked { command, payload, sent, time, stands, local, then, seen, done_in, flushed: None })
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
        if self.cluster.append_time() && is_ahead { append } else { time }
    }

    /// Makes the turn this request's.
    pub(super) fn prepare(&self, turn: &mut Turn, id: SessionId, asked: &Asked) {
        let session = &self.clients.sessions.live()[&id];
        turn.results.touch_nothing();
        turn.ctx.by = id;
        turn.ctx.namespace = session.namespace;
        turn.ctx.author = self.clients.sessions.author_of(turn, id, asked);
        turn.ctx.lineage = self.clients.uploads.quotable(self.cluster.now(), id, &session.lineage);
        turn.ctx.payload = asked.payload.clone();
        turn.ctx.stands = asked.stands;
        turn.ctx.time = asked.time;
        turn.ctx.room = self.clients.quotas.room(&self.clients.sessions, id);
        turn.ctx.again = self.clients.sessions.again(turn, id, asked);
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
                Err(things) if self.clients.sessions.forfeit_lapsed(self.cluster.now(), &things) => {
                    self.prepare(turn, to.session, asked)
                }
                done => return done,
            }
        }
    }

    fn execute(&mut self, turn: &mut Turn, to: To, asked: &Asked, repeat: bool) -> Result<Done, BTreeSet<Promise>> {
        let id = to.session;
        if self.clients.sessions.is_broken_off(id) || asked.local && self.clients.sessions.has_forfeited(id) {
            self.clients.sessions.break_off(id);
            return Ok((Err(Refusal::NotDelegated), Bytes::new()));
        }
        Ok(match &asked.command {
            Command::Op(op, _) => self.execute_op(turn, to, asked, op, repeat)?,
            Command::Barrier => {
                // A parked barrier ignores newer delegations, or a busy writer would starve it.
                let has_waited = turn.ctx.at != asked.stands;
                let held = if has_waited {
                    BTreeSet::new()
                } else {
                    self.clients.sessions.delegated().of_others(turn.ctx.namespace, turn.ctx.by)
                };
                if !held.is_empty() {
                    return Err(held);
                }
                (Ok(Outcome::Done), Bytes::new())
            }
            Command::BeginRelocation { pass, linked } => (self.relocations.begin(turn, *pass, linked), Bytes::new()),
            Command::Burst(step) => (
                self.clients.bursts.burst_call(turn, &mut self.clients.sessions, &self.clients.queue, *step),
                Bytes::new(),
            ),
            Command::History(request) => respond(
                self.retention.guarded_history_request(turn, &self.clients.sessions, request).map(Response::History),
            ),
            Command::Reclaim(files) => respond(
                self.clients
                    .locks
                    .reclaim(turn, &self.clients.sessions, &self.clients.queue, files)
                    .map(Response::Reclaimed),
            ),
            // `serve_unqueued` has replied to these.
            Command::Account(_) | Command::Feed(_) | Command::Past { .. } => {
                (Err(Refusal::NotUnderstood), Bytes::new())
            }
        })
    }

    fn execute_op(
        &mut self,
        turn: &mut Turn,
        to: To,
        asked: &Asked,
        op: &Op,
        repeat: bool,
    ) -> Result<Done, BTreeSet<Promise>> {
        let id = to.session;
        let skips_recalls = asked.modifier() == Some(&Modifier::NoRecall);
        if let Err(refusal) =
            self.relocations.check_relocation(turn, &self.clients.sessions, &self.clients.locks, asked, op)?
        {
            return Ok((Err(refusal), Bytes::new()));
        }
        let names_taken = self.clients.sessions.names_taken(turn, id, asked, op);
        let may = |turn: &Turn| {
            let mut things = self.clients.sessions.stands_in_way(&turn.results, id, asked.passes_content());
            if let Some(holder) = asked.flushed {
                things.retain(|thing| !self.clients.sessions.keeps_delegation(holder, thing));
            }
            if things.is_empty() { Ok(()) } else { Err(things) }
        };

        let may_meet = !skips_recalls && self.clients.sessions.delegated().any_but(turn.ctx.namespace, id);
        let others = OtherSessions { sessions: &self.clients.sessions, than: id };
        let perform = |turn: &mut Turn| perform_all(turn, asked, op, &self.relocations, &others);
        let (mut results, payload) = match op {
            _ if names_taken => (vec![Err(Refusal::Stale)], Bytes::new()),
            Op::Lock(op) => {
                let things = locks::answered_elsewhere(&self.clients.sessions, id, op);
                if !things.is_empty() {
                    return Err(things);
                }
                (
                    vec![self.clients.locks.lock_op(turn, &mut self.clients.sessions, &mut self.clients.queue, to, op)],
                    Bytes::new(),
                )
            }
            // When something was read is told in passing, and a merge changes nothing that anybody relies on.
            Op::Upload(Upload::Accessed { .. } | Upload::Merge { .. }) => perform(turn),
            _ if may_meet => turn.attempt(perform, may)?,
            _ => perform(turn),
        };
        if skips_recalls {
            turn.results.grants.clear();
        } else if (asked.passes_content() || asked.flushed.is_some()) && may_meet {
            // It has not waited for another's content, and nobody else may be promised what is delegated.
            turn.results.grants.retain(|thing| !self.clients.sessions.is_delegated_to_other(thing, id));
        }
        if asked.local {
            let made = asked.ops().zip(&results).filter_map(|(op, result)| match (op, result) {
                (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) => Promise::inside(attr.ino, attr.kind),
                _ => None,
            });
            turn.results.made = made.collect();
        }
        self.pass_on_results(turn, asked, op, &results, repeat);
        #[cfg(feature = "simulation")]
        tell_applied(asked, turn, to, repeat, &results);
        // Whatever comes next in this turn stands behind all of it.
        turn.ctx.at.index += asked.then.len() as u32;
        let result = match results.len() {
            1 if asked.is_acquire() => results.remove(0).and_then(|found| {
                self.clients.bursts.acquire(turn, &self.clients.sessions, &self.clients.queue, found)
            }),
            1 => results.remove(0),
            _ => Ok(Outcome::Each(results)),
        };
        Ok((result, payload))
    }

    /// Tells each component what an operation has done. The order is part of the state hash.
    fn pass_on_results(
        &mut self,
        turn: &mut Turn,
        asked: &Asked,
        op: &Op,
        results: &[Result<Outcome, Refusal>],
        repeat: bool,
    ) {
        let id = turn.ctx.by;
        self.relocations.track_relocations(turn, asked, results);
        self.unshown.track(turn, asked, op, &results[0]);
        self.clients.bursts.track(turn, asked, results);
        self.clients.flushes.track(id, op);
        self.clients.sessions.note_refused(&turn.ctx, id, asked, &results[0]);
        if !repeat {
            self.clients.open_files.note_opened(&mut turn.results, &mut self.clients.sessions, id);
        }
        let first = turn.ctx.at;
        if turn.ctx.has(Feature::Marks) {
            // Freed rows must end after any mark between the request's changes.
            turn.ctx.at.index += asked.then.len() as u32;
        }
        self.clients.open_files.note_nameless(turn, &mut self.clients.sessions, id);
        self.clients.open_files.track_displaced(turn, asked, results[0].is_ok());
        if let (Op::Upload(Upload::Link { ino, .. }), Ok(_)) = (op, &results[0])
            && asked.modifier() == Some(&Modifier::Tmpfile)
        {
            // A linked `O_TMPFILE` file must survive its close.
            self.clients.open_files.forget_nameless(*ino);
        }
        self.clients.sessions.push_accessed(turn, id);
        tree::settle(turn);
        turn.ctx.at = first;
        self.clients.quotas.spend(&turn.ctx, &self.clients.sessions, id, asked.ops());
    }
}

impl Others for OtherSessions<'_> {
    fn have(&self, lease: &Promise) -> bool {
        self.sessions.is_delegated_to_other(lease, self.than)
    }

    fn stand_before(&self, leases: &[Promise]) -> bool {
        !self.sessions.waits(leases, self.than).is_empty() || leases.iter().any(|lease| self.have(lease))
    }
}

/// Does all that a request asks of the rows, each change at a place and time of its own.
fn perform_all(
    turn: &mut Turn,
    asked: &Asked,
    op: &Op,
    relocations: &Relocations,
    others: &dyn Others,
) -> (Vec<Result<Outcome, Refusal>>, Bytes) {
    let perform = |turn: &mut Turn, op: &Op, modifier: Option<&Modifier>| {
        relocations.guard(turn, op, |turn| apply(turn, op, modifier, others))
    };
    let (at, time, stands, room) = (turn.ctx.at, turn.ctx.time, turn.ctx.stands, turn.ctx.room);
    let (result, payload) =
        match tree::check_precondition(turn, asked).and_then(|()| tree::check_metadata_space(&turn.ctx, asked)) {
            Ok(()) => perform(turn, op, asked.modifier()),
            Err(refusal) => (Err(refusal), Bytes::new()),
        };
    let mut results = Vec::with_capacity(1 + asked.then.len());
    results.push(result);
    for (number, (before, later)) in (1..).zip(asked.ops().zip(&asked.then)) {
        // The next one finds what this one has left.
        if !planted(Bug::ChangesUnsettled) {
            tree::settle(turn);
        }
        turn.ctx.room.spend(before);
        turn.ctx.at.index += 1;
        (turn.ctx.time, turn.ctx.stands) = (later.time, stands.of_change(number));
        turn.ctx.payload = later.payload.clone();
        results.push(perform(turn, &later.op, None).0);
    }
    (turn.ctx.at, turn.ctx.time, turn.ctx.stands, turn.ctx.room) = (at, time, stands, room);
    (results, payload)
}

/// Does what a request asks of the rows.
fn apply(turn: &mut Turn, op: &Op, modifier: Option<&Modifier>, others: &dyn Others) -> Done {
    if let Err(refusal) = tree::may_still(turn, op) {
        return (Err(refusal), Bytes::new());
    }
    let done = match op {
        Op::View(view) => match tree::view(turn, view, others) {
            Ok((outcome, payload)) => (Ok(outcome), payload),
            Err(refusal) => (Err(refusal), Bytes::new()),
        },
        Op::Upload(upload) => {
            (history::with_mark(turn, op, |turn| tree::upload_with(turn, upload, modifier)), Bytes::new())
        }
        Op::Delete(delete) => (history::with_mark(turn, op, |turn| tree::delete_name(turn, delete)), Bytes::new()),
        Op::Lock(_) | Op::Session(_) => unreachable!("locks and sessions are no rows"),
    };
    if let Ok(outcome) = &done.0 {
        history::record_change(turn, op, outcome);
    }
    done
}

/// Reports the results to a simulation.
#[cfg(feature = "simulation")]
fn tell_applied(asked: &Asked, turn: &Turn, to: To, again: bool, results: &[Result<Outcome, Refusal>]) {
    for (index, ((op, sent, time, payload), result)) in (0..).zip(asked.each().zip(results)) {
        proto::simulation::seen(&proto::simulation::Seen::Applied {
            at: proto::Position { index: turn.ctx.at.index + index, ..turn.ctx.at },
            session: to.session,
            number: to.number,
            again,
            local: asked.local,
            seen: asked.seen,
            sent,
            time,
            op,
            payload,
            result,
        });
    }
}
