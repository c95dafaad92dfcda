//! Tells each new session that this client reports closes to the change feed.
//!
//! After a long outage, the server has forgotten the previous session. It would count each write as a finished file.

use super::queue::Queue;
use super::{Entry, Waiter};
use proto::message::{Extension, FeedRequest};

#[derive(Default)]
pub(super) struct CloseReports {
    is_enabled: bool,
}

impl CloseReports {
    pub fn note_request<W>(&mut self, entry: &Entry<W>) {
        self.is_enabled |= entry.is_close_report();
    }

    pub fn begin_session<W: Waiter>(&self, now_ms: u64, queue: &mut Queue<W>) {
        if self.is_enabled && !queue.front().is_some_and(Entry::is_close_report) {
            let extension = Some(Box::new(Extension::Feed(FeedRequest::start_reports())));
            queue.put_back(Entry { extension, ..Entry::internal(Extension::CARRIER, now_ms) });
        }
    }
}
