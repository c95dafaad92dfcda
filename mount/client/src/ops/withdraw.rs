//! Changes whose callers wait for the server: they are withdrawn after an error, and reported if that comes too late.

use crate::connection::failed_calls::Effect;
use crate::{CallError, Client, Reply, RequestOptions, Reservation, Submitted, WaitLimit, describe};
use bytes::Bytes;
use futures_util::FutureExt;
use proto::NamespaceId;
use proto::message::Op;
use std::sync::Arc;
use std::time::Duration;

const ONLINE_POLL: Duration = Duration::from_millis(50);

impl Client {
    /// The latest filesystem calls that returned an error, but took effect or may do so. Each line names the path.
    pub fn failed_calls(&self) -> Vec<String> {
        self.failed_calls_in(self.namespace())
    }

    /// [`Client::failed_calls`] for any share that was opened through this client's home.
    pub fn failed_calls_in(&self, namespace: NamespaceId) -> Vec<String> {
        self.inner.failed_calls.of(namespace)
    }

    /// Waits while the client is offline. Call this before a change. If only the server is down, Kafka would store the
    /// change, which could not be withdrawn then.
    pub async fn wait_until_online(&self, wait_limit: &WaitLimit) -> Result<(), CallError> {
        if !self.is_offline() {
            return Ok(());
        }
        let online = async {
            while self.is_offline() {
                tokio::time::sleep(ONLINE_POLL).await;
            }
        };
        self.wait(online, wait_limit).await
    }

    /// [`Client::submit_on`] without content, for a caller that waits for the reply or calls [`Client::withdraw`].
    pub fn submit_awaited(&self, options: RequestOptions, op: Op, reservation: Option<Reservation>) -> Submitted {
        let submit = || self.inner.session.submit_awaited(op, Bytes::new(), options);
        let Some(reservation) = reservation else { return submit() };
        let reserved = (reservation.of, reservation.amount);
        reservation.keep();
        self.inner.quota.spending(reserved, submit)
    }

    /// Withdraws the change `op`. The future reports its fate, and gives the reply if it took effect.
    pub fn withdraw(&self, op: &Op, mut submitted: Submitted) -> impl Future<Output = Option<Reply>> + use<> {
        self.inner.session.withdraw(&submitted);
        let (calls, known) = (Arc::clone(&self.inner.failed_calls), (&mut submitted).now_or_never());
        let call =
            calls.add(self.namespace(), self.describe_change(op), known.as_ref().map_or(Effect::Pending, effect_of));
        async move {
            if let Some(result) = known {
                return result.ok();
            }
            let result = submitted.await;
            calls.update(call, effect_of(&result));
            result.ok()
        }
    }

    /// Reports a change that ended with `result`, and whose caller gets an error.
    pub fn report_failed_call(&self, op: &Op, result: &Result<Reply, CallError>) {
        if let effect @ (Effect::Applied | Effect::Unknown) = effect_of(result) {
            self.inner.failed_calls.add(self.namespace(), self.describe_change(op), effect);
        }
    }

    /// Whether the fate of a withdrawn change is still open.
    pub fn is_withdrawing(&self) -> bool {
        self.inner.session.inspect(|core| core.pending().any(|entry| entry.is_withdrawn))
    }

    fn describe_change(&self, op: &Op) -> String {
        describe(op, |ino| self.names().path(ino))
    }
}

fn effect_of(result: &Result<Reply, CallError>) -> Effect {
    match result {
        Ok(_) => Effect::Applied,
        Err(CallError::SessionLost | CallError::Closed) => Effect::Unknown,
        Err(_) => Effect::Withdrawn,
    }
}
