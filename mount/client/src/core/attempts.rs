//! The sessions and request numbers under which one change was sent.
//!
//! The log can lose the record that ended a session, and that session can then execute a request after all. So a
//! change counts as unapplied only if every one of its attempts is.

use proto::message::{Ended, Reply};
use proto::{RequestNo, SessionId};

/// The attempts remembered per change. An older one matters only if a tail loss spans more sessions than this.
const MAX_ATTEMPTS: usize = 8;

pub(crate) type Attempt = (SessionId, RequestNo);

/// The last attempt of each session, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempts(Vec<Attempt>);

/// Whether a change was executed, according to the reply to an open.
pub(crate) enum Fate<'a> {
    /// With the reply, if the server still has it.
    Executed(Option<&'a Reply>),
    NotExecuted,
}

impl Attempts {
    pub fn add(&mut self, attempt: Attempt) {
        self.withdraw(attempt.0);
        if self.0.len() == MAX_ATTEMPTS {
            self.0.remove(0);
        }
        self.0.push(attempt);
    }

    pub fn withdraw(&mut self, session: SessionId) {
        self.0.retain(|(of, _)| *of != session);
    }

    pub fn iter(&self) -> impl Iterator<Item = Attempt> + '_ {
        self.0.iter().copied()
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.iter().map(|(session, _)| session)
    }

    pub fn last(&self) -> Option<Attempt> {
        self.0.last().copied()
    }
}

impl Fate<'_> {
    pub fn of(attempts: impl IntoIterator<Item = Attempt>, ended: &[Ended]) -> Fate<'_> {
        let executed = attempts.into_iter().find_map(|(session, number)| {
            let ended = ended.iter().find(|ended| ended.session == session && ended.known)?;
            let reply = ended.results.iter().find(|(of, _)| *of == number).map(|(_, reply)| reply);
            (number <= ended.last && !reply.is_some_and(Reply::is_void)).then_some(reply)
        });
        executed.map_or(Fate::NotExecuted, Fate::Executed)
    }
}
