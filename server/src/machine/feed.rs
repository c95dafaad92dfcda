//! Serves the change feed: each namespace's changes in order, with their paths.
//!
//! A namespace has no feed until a client asks for it. Reading the feed recalls no delegation, but a reply waits for
//! the invalidations of the changes in it, so that a watcher finds them on every mount.

use super::command::respond;
use super::rows::Turn;
use super::sessions::To;
use super::{Machine, history};
use bytes::Bytes;
use proto::message::{FeedRequest, Outcome, Refusal, Response};
use proto::{NamespaceId, RequestNo, SessionId};
use std::collections::BTreeMap;

/// The parked request of each session. Ended sessions are dropped when the next request parks.
pub type Watchers = BTreeMap<NamespaceId, BTreeMap<SessionId, RequestNo>>;

impl Machine {
    pub(super) fn answer_feed(&mut self, turn: &mut Turn, to: To, request: &FeedRequest) {
        // Feed readers cache nothing. With leases, a laptop that goes to sleep would stall every writer.
        self.clients.sessions.bar_from_leases(to.session);
        let (result, payload) = match history::read_feed(turn, request).transpose() {
            Some(response) => respond(response.map(Response::Feed)),
            None => (self.park_watcher(turn, to), Bytes::new()),
        };
        self.answer(turn, to, result, payload, false);
    }

    /// Tells the namespace's parked readers to ask again.
    pub(super) fn wake_watchers(&mut self, turn: &mut Turn) {
        for (session, number) in self.clients.queue.state.watchers.remove(&turn.ctx.namespace).unwrap_or_default() {
            self.decide(turn, session, number, Err(Refusal::Again), &[]);
        }
    }

    fn park_watcher(&mut self, turn: &mut Turn, to: To) -> Result<Outcome, Refusal> {
        if !self.may_park(to.session) {
            return Err(Refusal::Again);
        }
        let watchers = self.clients.queue.state.watchers.entry(turn.ctx.namespace).or_default();
        watchers.retain(|session, _| self.clients.sessions.live().contains_key(session));
        if let Some(previous) = watchers.insert(to.session, to.number).filter(|number| *number != to.number) {
            // A resent request may have been renumbered, so its old number can be unknown to the client.
            self.decide(turn, to.session, previous, Err(Refusal::Cancelled), &[]);
        }
        Ok(Outcome::Waiting)
    }
}
