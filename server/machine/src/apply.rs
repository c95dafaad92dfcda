//! Routes each frame to the components, and passes the events of lower components on to higher ones.
//!
//! A frame that does not authenticate is skipped. A client's request that cannot be decoded is refused. A server's record
//! that cannot be decoded stops this server, because skipping it would let replicas diverge.

mod accounts;
mod batch;
mod execute;
mod request;
mod server;
mod tick;

use super::effect::{Applied, NOT_AUTHENTIC, NotApplied, Stop, Urgency};
use super::features::Feature;
use super::kv::Kv;
use super::rows::Transaction;
use super::sessions::open_ticket;
use super::{Machine, migrate};
use bytes::Bytes;
use proto::frame::{self, Frame, Kind};
use proto::log::Topic;
use proto::message::{Open, Refusal, ServerBody};
use proto::planted::{Bug, planted};
use proto::seal::{self, Context, Direction, Key, SealError};
use proto::{Position, SessionId};
use serde::de::DeserializeOwned;

impl Machine {
    /// Applies the record at `offset`. `append_time_ms` is Kafka's `LogAppendTime`, which is ignored in an epoch whose
    /// broker has none.
    ///
    /// Pass each record once, in order. A skipped record also advances the state. Each frame of a record is applied in
    /// its own transaction.
    pub fn apply(
        &mut self,
        kv: &mut dyn Kv,
        offset: u64,
        append_time_ms: i64,
        record: &Bytes,
    ) -> Result<Applied, NotApplied> {
        let at = Position { epoch: self.cluster.epoch(), partition: self.partition, offset, index: 0 };
        self.notices.clear();
        let frames = match frame::frames(record.clone()) {
            Ok(frames) if frames.len() == 1 || frames[0].header().kind != Kind::Open || self.accepts_eager() => frames,
            _ => return Ok(self.skip(kv, at, "malformed")),
        };
        let mut applied = Applied { effects: Vec::new(), skipped: None, urgency: Urgency::Ahead, early: Vec::new() };
        let sender = SessionId(frames[0].header().sender);
        let mut own = frames.into_iter();
        for number in 0..=u8::MAX {
            let frame = match own.next() {
                Some(frame) => frame,
                None => {
                    let Some(frame) = self.clients.sessions.take_early(sender) else { break };
                    applied.early.push(frame.clone());
                    frame
                }
            };
            let at = at.of_frame(if planted(Bug::FramesShareAPlace) { 0 } else { number });
            // Only server records and session opens can fail here. Both come first in their record, so none is half
            // applied.
            let Applied { effects, skipped, urgency, .. } = self.apply_frame(kv, at, append_time_ms, &frame)?;
            applied.effects.extend(effects);
            applied.skipped = applied.skipped.or(skipped);
            applied.urgency = applied.urgency.max(urgency);
        }
        Ok(applied)
    }

    /// Applies one frame of a record at position `at`.
    fn apply_frame(
        &mut self,
        kv: &mut dyn Kv,
        mut at: Position,
        append_time_ms: i64,
        frame: &Frame,
    ) -> Result<Applied, NotApplied> {
        if frame.header().kind == Kind::Server && frame.header().epoch > self.cluster.epoch() {
            at.epoch = frame.header().epoch;
        } else if frame.header().epoch != self.cluster.epoch() {
            return Ok(self.skip(kv, at, "belongs to another epoch"));
        }
        let mut txn = Transaction::new(kv, &self.cluster.hash(), at, self.cluster.now());
        txn.ctx.time = proto::Time::from_millis(append_time_ms);
        txn.ledger.has_orphans = self.has_orphans;
        txn.ctx.version = self.cluster.version();
        txn.ctx.append_ms = self.cluster.append_time().then_some(append_time_ms);
        let done = match frame.header().kind {
            Kind::Open => self.apply_open(&mut txn, frame),
            Kind::Request => self.apply_request(&mut txn, frame, append_time_ms),
            Kind::Server => self.apply_server(&mut txn, frame, append_time_ms),
            _ => Err(Stop::Skip("invalid record kind for the request log")),
        };
        match done {
            Ok(()) => {
                migrate::upgrade_rows(&mut txn, &mut self.clients.sessions, self.cluster.version());
                self.clients.limit_retained_replies(&mut txn);
                self.serve_flushed(&mut txn);
                self.resume_queued(&mut txn);
                self.clients.uploads.mark_freed(&mut txn, &self.clients.sessions);
                #[cfg(feature = "simulation")]
                self.clients.quotas.report_quota(&mut txn, &self.clients.sessions);
                self.referenced_before = self.referenced_before.max((at.epoch, txn.results.referenced_before));
                self.has_orphans = txn.ledger.has_orphans;
                self.notices.append(&mut txn.results.notices);
                let urgency = txn.results.urgency;
                let (hash, effects) = txn.finish();
                self.cluster.mark_applied(at, hash);
                Ok(Applied { effects, skipped: None, urgency, early: Vec::new() })
            }
            Err(Stop::Skip(why)) => {
                drop(txn);
                at.epoch = self.cluster.epoch();
                Ok(self.skip(kv, at, why))
            }
            Err(Stop::NotUnderstood(reason)) => Err(NotApplied::NotUnderstood { at, reason }),
            Err(Stop::NotBegun(epoch)) => Err(NotApplied::NotBegun { at, epoch }),
            Err(Stop::OtherState { epoch, by, from }) => {
                Err(NotApplied::OtherState { at, epoch, by, from, here: self.dump_hash() })
            }
            Err(Stop::Unproven { epoch, by }) => Err(NotApplied::Unproven { at, epoch, by }),
            Err(Stop::UploadsLost { epoch, by }) => Err(NotApplied::UploadsLost { at, epoch, by }),
        }
    }

    fn skip(&mut self, kv: &mut dyn Kv, at: Position, why: &'static str) -> Applied {
        let (hash, _) = Transaction::new(kv, &self.cluster.hash(), at, self.cluster.now()).finish();
        self.cluster.mark_applied(at, hash);
        Applied { effects: Vec::new(), skipped: Some(why), urgency: Urgency::Awaited, early: Vec::new() }
    }

    fn context(&self, direction: Direction) -> Context {
        Context { direction, topic: Topic::Requests, partition: self.partition, answers: None }
    }

    /// Decrypts a client's frame with its session key. An authentic frame that cannot be decoded is only refused,
    /// because a client must not be able to stop a server.
    fn decrypt<T: DeserializeOwned + Send>(&self, key: &Key, frame: &Frame) -> Result<Result<T, Refusal>, Stop> {
        match seal::open(key, frame, &self.context(Direction::ToServer)) {
            Ok(decrypted) => Ok(Ok(decrypted.body)),
            Err(SealError::Unreadable { .. }) => Ok(Err(Refusal::NotUnderstood)),
            Err(_) => Err(Stop::Skip(NOT_AUTHENTIC)),
        }
    }

    fn apply_open(&mut self, txn: &mut Transaction, frame: &Frame) -> Result<(), Stop> {
        if frame.header().number != 0 {
            return Err(Stop::Skip("session open with a nonzero number"));
        }
        let ticket =
            open_ticket(&self.secrets, &frame.payload()).map_err(stop_or_skip("session open without a ticket"))?;
        let body = self.decrypt(&ticket.key, frame)?;
        let body = body.map(|open: Open| Open { is_eager: open.is_eager && self.accepts_eager(), ..open });
        self.clients.open_session(txn, &self.secrets, frame, ticket, body)
    }

    fn accepts_eager(&self) -> bool {
        Feature::EagerSessions.is_in(self.cluster.version())
    }

    fn apply_server(&mut self, txn: &mut Transaction, frame: &Frame, append_time_ms: i64) -> Result<(), Stop> {
        let key = self.secrets.server_key(frame.header().epoch);
        let context = self.context(Direction::ServerToLog);
        match seal::open::<ServerBody>(&key, frame, &context) {
            Err(SealError::Unreadable { reason }) if Feature::Accounts.is_in(self.cluster.version()) => {
                let record = seal::open(&key, frame, &context).or(Err(Stop::NotUnderstood(reason)))?.body;
                self.account_record(txn, frame, record)
            }
            decrypted => {
                let record = decrypted.map_err(stop_or_skip(NOT_AUTHENTIC))?.body.record;
                self.server_record(txn, frame, record, append_time_ms)
            }
        }
    }
}

/// Maps a decryption error for data from a server. Authentic data that cannot be decoded stops this server; anything
/// else is skipped.
fn stop_or_skip(otherwise: &'static str) -> impl Fn(SealError) -> Stop {
    move |error| match error {
        SealError::Unreadable { reason } => Stop::NotUnderstood(reason),
        _ => Stop::Skip(otherwise),
    }
}
