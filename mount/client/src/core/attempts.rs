//! The sessions and request numbers under which one change was sent.
//!
//! The log can lose the record that ended a session, and that session can then execute a request after all. So a
//! change counts as unapplied only if every one of its attempts is.

use proto::message::{Ended, Outcome, Refusal, Reply};
use proto::{RequestNo, SessionId};

/// The attempts remembered per change. An older one matters only if a tail loss spans more sessions than this.
const MAX_ATTEMPTS: usize = 8;

pub(crate) type Attempt = (SessionId, RequestNo);

/// The last attempt of each session, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Attempts {
    all: Vec<Attempt>,
    /// The attempt that was a batch, and the change's index in it.
    joined: Option<(Attempt, usize)>,
}

/// Whether a change was executed, according to the reply to an open.
pub(crate) enum Fate<'a> {
    /// With the reply, if the server still has it.
    Executed(Option<&'a Reply>),
    NotExecuted,
}

impl Attempts {
    pub fn add(&mut self, attempt: Attempt) {
        self.withdraw(attempt.0);
        if self.all.len() == MAX_ATTEMPTS {
            self.all.remove(0);
        }
        self.all.push(attempt);
    }

    /// Notes that the last attempt was a batch.
    pub fn note_joined(&mut self, index: usize) {
        self.joined = self.last().map(|attempt| (attempt, index));
    }

    pub fn was_joined(&self) -> bool {
        self.joined.is_some_and(|(joined, _)| self.all.contains(&joined))
    }

    /// `None` unless an attempt outside the session `except` may have been executed. Otherwise its reply, if the server
    /// still has that. The reply to a batch is cut down to this change.
    pub fn execution(&self, ended: &[Ended], except: Option<SessionId>) -> Option<Option<Reply>> {
        self.iter().filter(|(session, _)| Some(*session) != except).find_map(|attempt| {
            let Fate::Executed(reply) = Fate::of([attempt], ended) else { return None };
            let (Some(reply), Some((_, index))) = (reply, self.joined.filter(|(joined, _)| *joined == attempt)) else {
                return Some(reply.cloned());
            };
            let Ok(Outcome::Each(results)) = &reply.result else { return None };
            let own = results.get(index).filter(|result| **result != Err(Refusal::Again))?;
            Some(Some(Reply::bare(reply.at, reply.pushed, own.clone())))
        })
    }

    pub fn withdraw(&mut self, session: SessionId) {
        self.all.retain(|(of, _)| *of != session);
    }

    pub fn iter(&self) -> impl Iterator<Item = Attempt> + '_ {
        self.all.iter().copied()
    }

    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.iter().map(|(session, _)| session)
    }

    pub fn last(&self) -> Option<Attempt> {
        self.all.last().copied()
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
