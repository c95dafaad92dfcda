//! Reads the namespace's change feed, and reports closed files to it.

use crate::journal::OpenSlot;
use crate::session::Submitted;
use crate::types::{CallError, ExtensionError};
use crate::{Client, RequestTimes};
use bytes::Bytes;
use proto::message::{Extension, FeedCursor, FeedRequest, FeedResponse, Refusal, Response};
use proto::{Epoch, Ino, Position};
use std::sync::Arc;

impl Client {
    /// Sends a change feed request, and repeats it while the server replies `Indexing`. A request with `wait` has no
    /// timeout. The session gets no leases afterwards.
    pub async fn feed(&self, request: FeedRequest) -> Result<FeedResponse, ExtensionError> {
        let waits = matches!(
            request,
            FeedRequest::Changes { wait: true, .. } | FeedRequest::ChangesAndCloses { wait: true, .. }
        );
        loop {
            let wait_limit = if waits { self.patience().without_timeout() } else { self.patience() };
            match self.request(Extension::Feed(request.clone()), &wait_limit).await {
                Ok(Response::Feed(FeedResponse::Indexing)) => {}
                Ok(Response::Feed(response)) => return Ok(response),
                Ok(_) => return Err(CallError::WrongAnswer { op: "feed" }.into()),
                // An abandoned feed request of this session was resent, and has displaced this one.
                Err(ExtensionError::Call(error)) if error.refusal() == Some(Refusal::Cancelled) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Queries single files, in a record that concurrent requests share. `None` if the servers are too old.
    pub async fn query_feed(&self, request: FeedRequest) -> Result<Option<FeedResponse>, CallError> {
        let call = Some(Extension::Feed(request));
        match self.call_batched(Extension::CARRIER, call, Bytes::new(), &self.patience()).await {
            Err(error) if error.refusal() == Some(Refusal::NotUnderstood) => Ok(None),
            reply => match Response::decode(&reply?.payload) {
                Some(Response::Feed(response)) => Ok(Some(response)),
                _ => Err(CallError::WrongAnswer { op: "feed" }),
            },
        }
    }

    /// Submits [`FeedRequest::Writing`] behind all earlier requests.
    pub fn report_writing(&self, files: Vec<Ino>, seen: Position) -> Submitted {
        // Until a killed mount's journal is replayed, this would also close the files that it left open.
        let is_early = self.inner.open_files().is_some_and(|list| list.has_abandoned());
        self.inner.session.report(if is_early {
            FeedRequest::start_reports()
        } else {
            FeedRequest::Writing { files, seen }
        })
    }

    /// Lists a file that is being created as open for writing, until it has a handle with [`Client::write_access`].
    pub fn creating_file(&self) -> Option<OpenSlot> {
        self.inner.open_files()?.add_new_file()
    }

    /// From now on, adds the time of each change and close report to `times`. Only the first call counts.
    pub fn record_times(&self, times: Arc<RequestTimes>) {
        self.inner.context.request_times.get_or_init(|| times);
    }

    pub fn recorded_times(&self) -> Option<Arc<RequestTimes>> {
        self.inner.context.request_times.get().cloned()
    }

    pub async fn feed_head(&self) -> Result<(FeedCursor, Epoch), ExtensionError> {
        match self.feed(FeedRequest::Head { since: None }).await? {
            FeedResponse::Head { cursor, epoch } => Ok((cursor, epoch)),
            _ => Err(CallError::WrongAnswer { op: "feed" }.into()),
        }
    }
}
