//! The two ends of a pending request: the caller's future, and the sender that the core holds.

use crate::core::Waiter;
use crate::types::{CallError, Reply};
use proto::message::Op;
use proto::{RequestNo, SessionId};
use std::pin::Pin;
use std::task::Poll;
use tokio::sync::oneshot;

pub struct Caller {
    pub(super) result: oneshot::Sender<Result<Reply, CallError>>,
    /// Taken when the server queues the request.
    queued: Option<oneshot::Sender<(SessionId, RequestNo)>>,
    _timer: kfs_base::metrics::Timer,
}

impl Waiter for Caller {
    fn is_gone(&self) -> bool {
        self.result.is_closed()
    }

    fn queued(&mut self, session: SessionId, number: RequestNo) {
        if let Some(queued) = self.queued.take() {
            // The caller may have given up.
            let _ = queued.send((session, number));
        }
    }
}

/// A future for the reply to a submitted request. Dropping it does not undo the request.
pub struct Submitted {
    result: oneshot::Receiver<Result<Reply, CallError>>,
    queued: oneshot::Receiver<(SessionId, RequestNo)>,
    pub(super) is_local: bool,
    pub(super) order: u64,
}

impl Submitted {
    pub(super) fn new(op: &Op) -> (Caller, Submitted) {
        let ((result, result_receiver), (queued, queued_receiver)) = (oneshot::channel(), oneshot::channel());
        let caller = Caller { result, queued: Some(queued), _timer: crate::metrics::time_request(op) };
        (caller, Submitted { result: result_receiver, queued: queued_receiver, is_local: false, order: 0 })
    }

    /// The request's sequence number within this client. The log has the requests in this order.
    pub fn order(&self) -> u64 {
        self.order
    }

    /// Whether the request completed locally, so that its caller may be told of success. A delegation covered it at
    /// submission, so other clients will see it. The journal has it, so a crash does not lose it; locks are not
    /// journaled.
    pub fn may_answer(&self) -> bool {
        self.is_local
    }

    /// Waits for the reply, or for the notice that the server has queued the request. After the notice, await `self`.
    pub async fn first(&mut self) -> FirstResponse {
        std::future::poll_fn(|context| {
            if let Poll::Ready(result) = Pin::new(&mut *self).poll(context) {
                return Poll::Ready(FirstResponse::Answer(Box::new(result)));
            }
            match Pin::new(&mut self.queued).poll(context) {
                Poll::Ready(Ok((session, number))) => Poll::Ready(FirstResponse::Parked(session, number)),
                // A dropped sender means that the result is about to arrive.
                Poll::Ready(Err(_)) | Poll::Pending => Poll::Pending,
            }
        })
        .await
    }
}

/// See [`Submitted::first`].
pub enum FirstResponse {
    Answer(Box<Result<Reply, CallError>>),
    /// The server has queued the request under this number.
    Parked(SessionId, RequestNo),
}

impl Future for Submitted {
    type Output = Result<Reply, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result).poll(context).map(|result| result.unwrap_or(Err(CallError::Closed)))
    }
}
