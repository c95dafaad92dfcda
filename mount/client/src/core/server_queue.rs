//! Owns the requests that are queued on the server, for a lock or for the recall of another session's delegation.
//!
//! Such a request is not resent and does not count against the window. It stays here until a notification brings its
//! result or its session is replaced. A replay pauses before it would exceed the server's limit on waiting requests.

use super::window::MAX_AHEAD;
use super::{Entry, Waiter};
use proto::message::Op;
use proto::planted::{Bug, planted};
use proto::{RequestNo, SessionId};
use std::collections::BTreeMap;

/// A replay pauses once this many changes or bytes are queued on the server. The server ends a session with over 1024
/// waiting requests, or too many bytes. Requests in flight may still add to these.
const REPLAY_MAX_REQUESTS: usize = 128;
const REPLAY_MAX_BYTES: usize = 1 << 20;
const _: () = assert!(REPLAY_MAX_REQUESTS as u64 + MAX_AHEAD < 1024);

pub(super) struct ServerQueue<W> {
    requests: BTreeMap<RequestNo, Entry<W>>,
    /// False if the server can queue none of the pending requests. That is usual, and saves a search for each change.
    may_have_candidates: bool,
}

impl<W: Waiter> ServerQueue<W> {
    pub fn new() -> ServerQueue<W> {
        ServerQueue { requests: BTreeMap::new(), may_have_candidates: false }
    }

    /// A new session has no delegations, so the server may queue any change that is carried over.
    pub fn begin_session(&mut self) {
        self.may_have_candidates = true;
    }

    pub fn note_request(&mut self, entry: &Entry<W>) {
        self.may_have_candidates |= entry.may_queue_on_server();
    }

    /// Adds a request, and tells its caller the number with which to cancel it.
    pub fn insert(&mut self, session: Option<SessionId>, number: RequestNo, mut entry: Entry<W>) {
        if let (Some(waiter), Some(session)) = (&mut entry.waiter, session) {
            waiter.queued(session, number);
        }
        self.requests.insert(number, entry);
    }

    pub fn remove(&mut self, number: RequestNo) -> Option<Entry<W>> {
        self.requests.remove(&number)
    }

    /// Marks a change as withdrawn, and returns the number with which to cancel it.
    pub fn withdraw(&mut self, first_order: u64) -> Option<RequestNo> {
        let (number, entry) = self.requests.iter_mut().find(|(_, entry)| entry.first_order == first_order)?;
        entry.is_withdrawn = true;
        Some(*number)
    }

    pub fn take(&mut self) -> BTreeMap<RequestNo, Entry<W>> {
        std::mem::take(&mut self.requests)
    }

    pub fn contains(&self, number: RequestNo) -> bool {
        self.requests.contains_key(&number)
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry<W>> {
        self.requests.values().flat_map(Entry::all)
    }

    pub fn changes(&self) -> impl Iterator<Item = &Entry<W>> {
        self.entries().filter(|entry| entry.op.outlives_session())
    }

    /// Whether `next` comes from an earlier session or from a job, and must wait until the server's queue is shorter.
    pub fn pauses_replay(&self, next: Option<&Entry<W>>) -> bool {
        // Lock requests do not count, because the unlock that they wait for may be in the queue.
        let requests = match next {
            Some(next) if next.max_joined > 0 => {
                self.entries().filter(|entry| !matches!(entry.op, Op::Lock(_))).count()
            }
            Some(next) if next.is_carried_over => self.changes().count(),
            _ => return false,
        };
        requests >= REPLAY_MAX_REQUESTS
            || self.changes().map(|entry| entry.payload.len()).sum::<usize>() >= REPLAY_MAX_BYTES
    }

    /// Whether `op` may have to wait on the server behind a queued change, or behind one of the pending `others`.
    pub fn may_block<'a>(&mut self, op: &Op, mut others: impl Iterator<Item = &'a Entry<W>>) -> bool
    where
        W: 'a,
    {
        if !self.may_have_candidates || planted(Bug::AnsweredBehindParked) {
            return false;
        }
        let mut has_candidates = false;
        let mut blocks = |entry: &Entry<W>| {
            let is_candidate = entry.is_wanted() && entry.may_queue_on_server();
            has_candidates |= is_candidate;
            is_candidate && entry.op.named().any(|one| op.named().any(|other| one == other))
        };
        let is_blocked = others.any(&mut blocks) || self.changes().any(blocks);
        self.may_have_candidates = has_candidates;
        is_blocked
    }
}
