//! Owns the current session, its open record, and the list of earlier sessions.
//!
//! The open record is sealed once and resent unchanged. A session that the client has left remains a predecessor until
//! the server accepts an open, because only that reply tells which of its requests were executed.

use super::content::referenced_chunks;
use super::window::backoff_ms;
use super::{Action, Entry, Seal};
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::Open;
use proto::planted::{Bug, planted};
use proto::seal::SealError;
use proto::{Position, RequestNo, SessionId};
use std::collections::{BTreeSet, VecDeque};

/// How many ended sessions are remembered. The server accepts the chunks of fewer than this.
const MAX_PAST_SESSIONS: usize = 128;
/// How long an eager open waits for the first request.
pub(super) const EAGER_HOLD_MS: u64 = 50;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// There is no session, so the client must log in.
    #[default]
    Login,
    Opening {
        since_ms: u64,
    },
    Live,
    /// Nothing is sent or received any more.
    Closed,
}

#[derive(Default)]
pub(super) struct Lifecycle {
    phase: Phase,
    /// The session that is live or opening.
    current: Option<(SessionId, Box<dyn Seal>)>,
    /// Present exactly in [`Phase::Opening`].
    open: Option<OpenRecord>,
    opened_at: Position,
    /// The latest send time of a request that got a reply. The session was alive then or later.
    alive_ms: u64,
    /// The sessions that the next open replaces, oldest first.
    predecessors: Vec<SessionId>,
    /// Recent sessions that were live, oldest first, each with its `alive_ms`.
    past_sessions: VecDeque<(SessionId, u64)>,
    /// How long the server accepts the chunks of an ended session.
    reference_ttl_ms: u64,
}

struct OpenRecord {
    frame: Bytes,
    hash: [u8; 32],
    sent_ms: u64,
    /// 0 while an eager open waits for the first request.
    sends: u32,
    is_eager: bool,
}

impl Lifecycle {
    pub fn new(predecessors: Vec<SessionId>) -> Lifecycle {
        Lifecycle { predecessors, ..Lifecycle::default() }
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn session(&self) -> Option<SessionId> {
        self.current.as_ref().map(|(session, _)| *session)
    }

    pub fn sealer(&mut self) -> Option<(SessionId, &mut dyn Seal)> {
        let (session, seal) = self.current.as_mut()?;
        Some((*session, seal.as_mut()))
    }

    pub fn opened_at(&self) -> Position {
        self.opened_at
    }

    /// The sessions that the next open names: as many of `others` as fit, then the predecessors.
    pub fn sessions_to_name(&self, others: impl Iterator<Item = SessionId>) -> Vec<SessionId> {
        let mut named: BTreeSet<SessionId> = self.predecessors.iter().copied().collect();
        let free_slots = Open::MAX_PREDECESSORS.saturating_sub(self.predecessors.len());
        others
            .filter(|session| named.insert(*session))
            .take(free_slots)
            .chain(self.predecessors.iter().copied())
            .collect()
    }

    /// Starts a session, and returns the action that sends its open record, unless that is eager.
    pub fn open<W>(
        &mut self,
        now_ms: u64,
        session: SessionId,
        mut seal: Box<dyn Seal>,
        body: &Open,
        reference_ttl_ms: u64,
    ) -> Result<Option<Action<W>>, SealError> {
        let frame = seal.open(body)?;
        let hash = proto::frame::record_hash(&frame);
        self.phase = Phase::Opening { since_ms: now_ms };
        self.open = Some(OpenRecord { frame, hash, sent_ms: now_ms, sends: 0, is_eager: body.is_eager });
        self.current = Some((session, seal));
        self.reference_ttl_ms = reference_ttl_ms;
        Ok(if body.is_eager { None } else { self.send_open(now_ms) })
    }

    /// Whether reads may be sent although the open has no reply yet.
    pub fn is_opening_eagerly(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.is_eager)
    }

    pub fn send_held_open<W>(&mut self, now_ms: u64) -> Option<Action<W>> {
        self.open.as_ref().filter(|open| open.sends == 0)?;
        self.send_open(now_ms)
    }

    pub fn open_hash(&self) -> Option<[u8; 32]> {
        self.open.as_ref().map(|open| open.hash)
    }

    pub fn resend_due_ms(&self) -> u64 {
        let delay_ms = |sends| if sends == 0 { EAGER_HOLD_MS } else { backoff_ms(sends) };
        self.open.as_ref().map_or(u64::MAX, |open| open.sent_ms + delay_ms(open.sends))
    }

    pub fn resend_open<W>(&mut self, now_ms: u64) -> Option<Action<W>> {
        if now_ms < self.resend_due_ms() {
            return None;
        }
        self.send_open(now_ms)
    }

    fn send_open<W>(&mut self, now_ms: u64) -> Option<Action<W>> {
        let open = self.open.as_mut()?;
        (open.sent_ms, open.sends) = (now_ms, open.sends + 1);
        Some(Action::Send {
            number: RequestNo(0),
            frame: open.frame.clone(),
            journaled: Vec::new(),
            is_resend: open.sends > 1,
            is_unordered: false,
        })
    }

    /// Notes that the server has replied to a record that was first sent at `sent_ms`.
    pub fn note_reply(&mut self, sent_ms: u64) {
        self.alive_ms = if self.open.is_some() { sent_ms } else { self.alive_ms.max(sent_ms) };
    }

    /// The server has accepted the open.
    pub fn opened(&mut self, at: Position) {
        (self.phase, self.open, self.opened_at) = (Phase::Live, None, at);
        self.predecessors.clear();
    }

    /// Makes the current session a predecessor. Returns whether there was one.
    pub fn leave(&mut self) -> bool {
        let Some((session, _)) = self.current.take() else { return false };
        if self.phase == Phase::Live {
            if self.past_sessions.len() == MAX_PAST_SESSIONS {
                self.past_sessions.pop_front();
            }
            self.past_sessions.push_back((session, self.alive_ms));
        }
        self.predecessors.push(session);
        // Drop the second newest session. The oldest must stay, because the unacknowledged requests were sent in them.
        if self.predecessors.len() > Open::MAX_PREDECESSORS {
            self.predecessors.remove(Open::MAX_PREDECESSORS - 1);
        }
        true
    }

    pub fn await_login(&mut self) {
        (self.phase, self.open) = (Phase::Login, None);
    }

    pub fn close(&mut self) {
        (self.phase, self.open) = (Phase::Closed, None);
    }

    /// The chunks that must be uploaded again before the live session can send `entry`.
    pub fn stale_chunks<W>(&self, entry: &Entry<W>, last_received_ms: u64) -> BTreeSet<ChunkName> {
        let (Phase::Live, Some((session, seal))) = (self.phase, &self.current) else { return BTreeSet::new() };
        let mut names = referenced_chunks(&entry.op);
        let is_stale = |name: &ChunkName| {
            let may_be_lost = name.epoch != seal.epoch() || entry.is_replay && name.session != *session;
            may_be_lost || self.have_chunks_expired(name.session, last_received_ms)
        };
        names.retain(|name| name.topic == Topic::Chunks && is_stale(name) && !entry.uncopied.contains(name));
        names
    }

    /// Whether an ended session's chunks are too old to reference. The server accepts them for `reference_ttl_ms` from
    /// the session's end, which is after `alive_ms`. The client keeps half of that time for its request to arrive.
    fn have_chunks_expired(&self, session: SessionId, last_received_ms: u64) -> bool {
        let is_long_ago = |alive_ms: u64| last_received_ms.saturating_sub(alive_ms) >= self.reference_ttl_ms / 2;
        !planted(Bug::QuotedForEver)
            && self.past_sessions.iter().any(|(past, at_ms)| *past == session && is_long_ago(*at_ms))
    }
}
