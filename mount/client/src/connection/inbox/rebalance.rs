//! Asks the active server for a less used partition of `bulk`.

use crate::auth::Link;
use proto::frame::{Frame, Kind, record_hash};
use proto::log::{Log, Topic};
use proto::message::PartialDownload;
use proto::seal::{Context, Direction, Head, open, seal};
use std::time::Duration;
use tokio::time::Instant;

/// Downloads are numbered from 1.
pub(super) const REQUEST_NUMBER: u64 = 0;

/// The interval doubles, because moving does not help when all partitions are busy.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const MAX_DOUBLINGS: u32 = 5;

#[derive(Default)]
pub(super) struct Rebalancer {
    requests: u32,
    not_before: Option<Instant>,
    /// The hash of the request that awaits a reply.
    pending: Option<[u8; 32]>,
}

impl Rebalancer {
    pub fn request_if_due(&mut self, log: &dyn Log, link: &Link, current: u32) {
        let now = Instant::now();
        if self.not_before.is_some_and(|not_before| now < not_before) {
            return;
        }
        self.not_before = Some(now + FIRST_INTERVAL * (1 << self.requests));
        self.requests = (self.requests + 1).min(MAX_DOUBLINGS);
        let mut body = PartialDownload::whole(Vec::new());
        body.bulk_partition = Some(current);
        let Link { namespace, epoch, session, partition, .. } = *link;
        let head = Head { kind: Kind::Read, namespace, epoch, sender: session.0, number: REQUEST_NUMBER };
        let context = Context { direction: Direction::ToServer, topic: Topic::Reads, partition, answers: None };
        match seal(&link.key, &head, &context, &body, &[]) {
            Ok(sealed) => {
                self.pending = Some(record_hash(&sealed.record));
                drop(log.append(Topic::Reads, partition, sealed.record));
            }
            Err(error) => tracing::error!("cannot request another download partition: {error}"),
        }
    }

    /// The partition to move to, if `frame` is the authentic reply to the last request.
    pub fn accept(&mut self, link: &Link, current: u32, frame: &Frame) -> Option<u32> {
        let answers = Some(self.pending?);
        let context = Context { direction: Direction::ToClient, topic: Topic::Bulk, partition: current, answers };
        let target = open::<u32>(&link.key, frame, &context).ok()?.body;
        self.pending = None;
        Some(target)
    }
}
