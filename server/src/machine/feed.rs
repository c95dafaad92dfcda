//! Serves the change feed: each namespace's changes in order, with their paths.
//!
//! A namespace has no feed until a client asks for it. Reading the feed recalls no delegation, but a reply waits for
//! the invalidations of the changes in it, so that a watcher finds them on every mount.

use super::command::respond;
use super::rows::Turn;
use super::sessions::To;
use super::{Machine, history};
use bytes::Bytes;
use proto::message::{FeedRequest, Response};

impl Machine {
    pub(super) fn answer_feed(&mut self, turn: &mut Turn, to: To, request: &FeedRequest) {
        // Feed readers cache nothing. With leases, a laptop that goes to sleep would stall every writer.
        self.clients.sessions.bar_from_leases(to.session);
        let (result, payload) = match history::read_feed(turn, request).transpose() {
            Some(response) => respond(response.map(Response::Feed)),
            None => (self.clients.queue.park_watcher(turn, &mut self.clients.sessions, to), Bytes::new()),
        };
        self.answer(turn, to, result, payload, false);
    }
}
