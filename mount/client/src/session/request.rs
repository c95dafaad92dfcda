//! A request before its submission: the operation, its content, and who depends on it.

use crate::core::Journaled;
use crate::core::attempts::Attempts;
use crate::journal::AdoptedEntry;
use crate::types::{RequestOptions, SessionPosition};
use bytes::Bytes;
use proto::SessionId;
use proto::message::{Assumptions, Extension, Op, SessionOp, Upload, View};

/// Converts from an [`Op`], a [`View`], a [`SessionOp`], or an [`Extension`] that is a call.
pub struct Request {
    pub(super) op: Op,
    pub(super) payload: Bytes,
    /// `None` for a request that is made now and valid in any session.
    pub(super) options: Option<RequestOptions>,
    pub(super) extension: Option<Box<Extension>>,
    pub(super) assumes: Option<Box<Assumptions>>,
    pub(super) origin: Origin,
    pub(super) is_counted: bool,
    pub(super) is_joinable: bool,
}

/// Who depends on a request, which decides how it is journaled.
pub(super) enum Origin {
    Plain,
    /// See [`crate::core::Entry::is_provisional`].
    Provisional,
    /// Its caller was told of success, although no delegation covers it.
    Accepted,
    /// A journal already has the change.
    Journal {
        journaled: Journaled,
        done_in: Option<SessionId>,
        attempts: Attempts,
        is_reserved_clone: bool,
    },
}

impl Request {
    pub fn new(op: Op) -> Request {
        Request {
            op,
            payload: Bytes::new(),
            options: None,
            extension: None,
            assumes: None,
            origin: Origin::Plain,
            is_counted: true,
            is_joinable: false,
        }
    }

    /// Adds raw bytes after the request.
    pub fn with_payload(self, payload: Bytes) -> Request {
        Request { payload, ..self }
    }

    pub fn with_options(self, options: RequestOptions) -> Request {
        Request { options: Some(options), ..self }
    }

    /// A request with a modifier is not journaled, and takes no options.
    pub fn with_modifier(self, modifier: impl Into<Option<Extension>>) -> Request {
        Request { extension: modifier.into().map(Box::new), ..self }
    }

    /// Like a modifier, assumptions keep a request out of the journal.
    pub fn assuming(self, assumes: impl Into<Assumptions>) -> Request {
        let assumes = assumes.into();
        if assumes == Assumptions::default() {
            return self;
        }
        Request { assumes: Some(Box::new(assumes)), ..self }
    }

    /// The request depends on no other pending one, and needs no lease. [`super::Requests::call_batched`] may then make
    /// it an item of a [batch](proto::message::Batch).
    pub fn joinable(self) -> Request {
        Request { is_joinable: true, ..self }
    }

    /// Its caller waits for the reply, and calls [`super::Requests::withdraw`] if it gives up.
    pub fn awaited(self) -> Request {
        Request { origin: if is_withdrawable(&self.op) { Origin::Provisional } else { Origin::Plain }, ..self }
    }

    /// Its caller is told of success at once, although no delegation covers it. Like a write, it is retried
    /// indefinitely.
    pub fn accepted(self) -> Request {
        Request { origin: Origin::Accepted, ..self }
    }

    /// One of the client's own requests, which the counters omit.
    pub fn internal(request: impl Into<Request>) -> Request {
        Request { is_counted: false, ..request.into() }
    }

    /// A change from an earlier mount's journal. `done_in`: see [`proto::message::Request`].
    pub(crate) fn adopted(entry: AdoptedEntry, done_in: Option<SessionId>) -> Request {
        let attempts = entry.attempts();
        let AdoptedEntry { op, payload, time, journaled, seen, is_reserved_clone, .. } = entry;
        let known = Some(SessionPosition { session: None, seen });
        let options = Some(RequestOptions { time, only_in: None, local: None, known });
        let origin = Origin::Journal { journaled, done_in, attempts, is_reserved_clone };
        Request { payload, options, origin, ..Request::internal(op) }
    }
}

impl From<Op> for Request {
    fn from(op: Op) -> Request {
        Request::new(op)
    }
}

impl From<View> for Request {
    fn from(view: View) -> Request {
        Request::new(Op::View(view))
    }
}

impl From<SessionOp> for Request {
    fn from(op: SessionOp) -> Request {
        Request::new(Op::Session(op))
    }
}

impl From<Extension> for Request {
    fn from(call: Extension) -> Request {
        Request::new(Extension::CARRIER).with_modifier(call)
    }
}

/// Whether a request is withdrawn when its caller gives up. Writes and copies from another file are not, because their
/// target may have been emptied for them.
pub(super) fn is_withdrawable(op: &Op) -> bool {
    match op {
        Op::Upload(Upload::Write { .. }) => false,
        Op::Upload(Upload::Clone { from, to, .. }) => from.ino == *to,
        _ => op.outlives_session(),
    }
}
