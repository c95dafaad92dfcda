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
    /// Taken when the server says that the request waits.
    queued: Option<oneshot::Sender<(SessionId, RequestNo)>>,
    _timer: proto::metrics::Timer,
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

/// A request in the ordered stream; resolves to its answer. Dropping it does not
/// undo the request.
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

    /// Its place among all that this client has submitted, which is their order in the log.
    pub fn order(&self) -> u64 {
        self.order
    }

    /// Whoever asked may be told that it is done: what it touches is delegated as it enters the stream, so that others find
    /// it done, and the journal holds it, so that a crash of this process does not lose it (a lock may go with that).
    pub fn may_answer(&self) -> bool {
        self.is_local
    }

    /// What comes first: the answer, or the server's word that the request waits there. Afterwards the
    /// answer is waited for.
    pub async fn first(&mut self) -> FirstResponse {
        std::future::poll_fn(|context| {
            if let Poll::Ready(result) = Pin::new(&mut *self).poll(context) {
                return Poll::Ready(FirstResponse::Answer(Box::new(result)));
            }
            match Pin::new(&mut self.queued).poll(context) {
                Poll::Ready(Ok((session, number))) => Poll::Ready(FirstResponse::Parked(session, number)),
                // Told with the answer.
                Poll::Ready(Err(_)) | Poll::Pending => Poll::Pending,
            }
        })
        .await
    }
}

/// See [`Submitted::first`].
pub enum FirstResponse {
    Answer(Box<Result<Reply, CallError>>),
    /// The request waits under this number.
    Parked(SessionId, RequestNo),
}

impl Future for Submitted {
    type Output = Result<Reply, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut std::task::Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result).poll(context).map(|result| result.unwrap_or(Err(CallError::Closed)))
    }
}
