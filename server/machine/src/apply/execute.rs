//! Executes an authorised command, or returns the delegations that it has to wait for.
//!
//! New and resumed requests take the same path.

use crate::accounts::Relocations;
use crate::clients::Clients;
use crate::command::{Asked, Command, Done, Modifier, respond};
use crate::features::Feature;
use crate::rows::Turn;
use crate::sessions::{Sessions, To};
use crate::transfers;
use crate::tree::{self, Others};
use crate::{Machine, history, locks};
use bytes::Bytes;
use proto::SessionId;
use proto::message::{FileKind, Op, Outcome, Promise, Refusal, Response, Upload};
use proto::planted::{Bug, planted};
use std::collections::BTreeSet;

struct OtherSessions<'a> {
    sessions: &'a Sessions,
    than: SessionId,
}

impl Machine {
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
                Err(things) if self.clients.sessions.forfeit_lapsed(turn.ctx.now, &things) => {
                    self.prepare(turn, to.session, asked)
                }
                done => return done,
            }
        }
    }

    fn execute(&mut self, turn: &mut Turn, to: To, asked: &Asked, repeat: bool) -> Result<Done, BTreeSet<Promise>> {
        let Clients { sessions, queue, locks, bursts, .. } = &mut self.clients;
        let id = to.session;
        if sessions.is_broken_off(id) || asked.local && sessions.has_forfeited(id) {
            sessions.break_off(id);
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
                    sessions.delegated().of_others(turn.ctx.namespace, turn.ctx.by)
                };
                if !held.is_empty() {
                    return Err(held);
                }
                (Ok(Outcome::Done), Bytes::new())
            }
            Command::BeginRelocation { pass, linked } => (self.relocations.begin(turn, *pass, linked), Bytes::new()),
            Command::Burst(step) => (bursts.burst_call(turn, sessions, queue, *step), Bytes::new()),
            Command::History(request) => {
                respond(self.retention.guarded_history_request(turn, sessions, request).map(Response::History))
            }
            Command::Reclaim(files) => respond(locks.reclaim(turn, sessions, queue, files).map(Response::Reclaimed)),
            // `serve_unqueued` has replied to these.
            Command::Account(_) | Command::Feed(_) | Command::Past { .. } | Command::Preflight(_) => {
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
        transfers::track(turn, &self.clients.sessions, asked, op, &results[0]);
        self.unshown.track(turn, asked, op, &results[0]);
        self.clients.bursts.track(turn, asked, results);
        self.clients.flushes.track(id, op);
        self.clients.sessions.note_refused(&turn.ctx, id, asked, &results[0]);
        let opens = asked.modifier() == Some(&Modifier::Open);
        if opens
            && let Ok(Outcome::Entry(attr)) = &results[0]
            && attr.kind != FileKind::Dir
        {
            turn.results.opened.push(attr.ino);
        }
        // A repeated lookup can find another inode.
        if !repeat || opens {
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
    let write = history::writers::classify(turn, op);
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
        history::writers::note_write(turn, write, outcome);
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
