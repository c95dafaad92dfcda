//! Records who made each change, from machine version 3.
//!
//! Each pair of user and device gets a number with its first session. A change stores that number in the rows that it
//! writes anyway. Numbers are never freed, so an author outlives the session, the device and the user.

use super::command::{Asked, Modifier};
use super::features::Feature;
use super::rows::{AuthorId, Turn};
use super::{Machine, history};
use proto::SessionId;
use proto::login::CredentialId;
use proto::message::{Author, UserName};
use std::collections::BTreeMap;

pub type SessionAuthors = BTreeMap<SessionId, AuthorId>;

impl Machine {
    pub(super) fn register_author(&mut self, turn: &mut Turn, session: SessionId) {
        if !Feature::Authors.is_in(self.cluster.version()) {
            return;
        }
        let device = match self.credential_of(session) {
            // Version 1 accepted device names of any length.
            Some(CredentialId::Device(name)) => Some(name[..name.floor_char_boundary(UserName::MAX_BYTES)].to_owned()),
            Some(CredentialId::Password) | None => None,
        };
        let id = history::intern_author(
            &mut turn.rows,
            &Author::new(self.clients.sessions.state.live[&session].user.clone(), device),
        );
        self.clients.sessions.state.authors.insert(session, id);
    }

    /// Covers the sessions that opened before the version was raised.
    pub(super) fn register_live_authors(&mut self, turn: &mut Turn) {
        for session in Vec::from_iter(self.clients.sessions.state.live.keys().copied()) {
            self.register_author(turn, session);
        }
    }

    /// Copying a folder into a new share makes nobody the author of its files.
    pub(super) fn author_of(&self, turn: &mut Turn, session: SessionId, asked: &Asked) -> Option<AuthorId> {
        let is_copy = matches!(asked.modifier(), Some(Modifier::RelocateCopy(_))) && turn.is_in_unfinished_share();
        self.clients.sessions.state.authors.get(&session).copied().filter(|_| !is_copy)
    }
}
