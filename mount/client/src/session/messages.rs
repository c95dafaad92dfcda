//! Encrypts a session's requests, and describes the decrypted messages that it receives.

use crate::auth::Link;
use crate::core::Seal;
use bytes::Bytes;
use proto::frame::Kind;
use proto::log::Topic;
use proto::message::{Envelope, Notification, NotificationBody, Open, Outcome, Reply, Request};
use proto::seal::{Context, Direction, Head, SealError, seal};
use proto::{Epoch, NotificationNo, RequestNo};
use std::sync::Arc;

/// An authenticated message from the server.
pub enum Incoming {
    Reply { number: RequestNo, hash: [u8; 32], reply: Reply, payload: Bytes },
    Notification(NotificationNo, NotificationBody),
}

impl Incoming {
    pub fn outcome(&self) -> Option<&Outcome> {
        match self {
            Incoming::Reply { reply: Reply { result, .. }, .. }
            | Incoming::Notification(_, NotificationBody { push: Notification::Outcome { result, .. }, .. }) => {
                result.as_ref().ok()
            }
            Incoming::Notification(..) => None,
        }
    }
}

/// Encrypts the records for a session's request partition.
pub(super) struct SessionSeal {
    pub link: Arc<Link>,
    pub ticket: Vec<u8>,
}

impl SessionSeal {
    fn seal<T: serde::Serialize>(
        &self,
        kind: Kind,
        number: RequestNo,
        body: &T,
        payload: &[u8],
    ) -> Result<Bytes, SealError> {
        let link = &self.link;
        let head =
            Head { kind, namespace: link.namespace, epoch: link.epoch, sender: link.session.0, number: number.0 };
        let context = Context {
            direction: Direction::ToServer,
            topic: Topic::Requests,
            partition: link.partition,
            answers: None,
        };
        Ok(seal(&link.key, &head, &context, body, payload)?.record)
    }
}

impl Seal for SessionSeal {
    fn epoch(&self) -> Epoch {
        self.link.epoch
    }

    fn open(&mut self, body: &Open) -> Result<Bytes, SealError> {
        self.seal(Kind::Open, RequestNo(0), body, &self.ticket)
    }

    fn envelope(&mut self, number: RequestNo, body: &Envelope, payload: &[u8]) -> Result<Bytes, SealError> {
        self.seal(Kind::Request, number, body, payload)
    }

    fn request(&mut self, number: RequestNo, body: &Request, payload: &[u8]) -> Result<Bytes, SealError> {
        self.seal(Kind::Request, number, body, payload)
    }
}
