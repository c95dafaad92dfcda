//! The path of a reply or notification through the components, and the confirmations that follow.

use super::lifecycle::Phase;
use super::notifications::Confirmation;
use super::{Action, Core, Entry, RoundTrips, Waiter};
use crate::leases::Invalidation;
use crate::types::{CallError, Reply};
use bytes::Bytes;
use proto::message::{
    self, Extension, Notification, NotificationBody, Op, Outcome, Refusal, Resource, SessionOp, View,
};
use proto::{NotificationNo, Position, RequestNo};

impl<W: Waiter> Core<W> {
    /// Handles an authenticated reply that matches `Status::awaited_hash`.
    pub(crate) fn on_reply(
        &mut self,
        now_ms: u64,
        number: RequestNo,
        reply: message::Reply,
        payload: Bytes,
        out: &mut Vec<Action<W>>,
    ) {
        self.liveness.note_received(now_ms, !self.window.is_empty());
        if let Err(Refusal::SessionEnded) = reply.result {
            return self.end_session(now_ms, out);
        }
        if let Phase::Opening { since_ms } = self.lifecycle.phase() {
            // The reply to an eager open was lost. The read is resent after it.
            if number != RequestNo(0) {
                return;
            }
            self.lifecycle.note_reply(since_ms);
            return self.opened(now_ms, reply, out);
        }
        if let Ok(Outcome::Gap { expected }) = reply.result {
            return self.window.fill_gap(now_ms, expected, out);
        }
        if reply.result == Err(Refusal::NumberReused) && self.window.resend_original(now_ms, number, out) {
            return;
        }
        if reply.result == Err(Refusal::NotDelegated) {
            // A locally completed change arrived after its delegation was revoked. A new session, which has no
            // delegations, replays all such changes as ordinary requests.
            return self.end_session(now_ms, out);
        }
        let Some((entry, sent_ms)) = self.window.note_reply(now_ms, number, reply.at) else { return };
        self.lifecycle.note_reply(sent_ms);
        if self.window.is_empty() {
            self.liveness.expect_nothing();
        }
        self.grants.note_position(reply.at);
        self.round_trips = Some(RoundTrips::after(self.round_trips, now_ms.saturating_sub(sent_ms)));
        if !self.notifications.is_burst_control(&entry) && self.window.overtakes_change(number) {
            self.grants.drop_all(now_ms, &mut self.alarm, out);
        }
        if self.notifications.announced(now_ms, reply.pushed) {
            self.grants.drop_all(now_ms, &mut self.alarm, out);
        }
        self.on_control_reply(now_ms, &entry, reply.pushed, &payload, out);
        // While a notification is missing, a reply renews no lease: the server does not extend the leases that the
        // notification invalidates.
        if self.notifications.is_complete_up_to(reply.pushed) {
            self.grants.renew(now_ms, sent_ms, reply.at, &mut self.alarm, out);
        }
        self.alarm.wake_at(self.notifications.repeat_due_ms());
        match reply.result {
            _ if entry.is_reclaim() => {
                self.locks.reclaimed(&entry, &reply, &payload, out);
                self.reclaim_next(now_ms, out);
            }
            _ if entry.is_size_query() => self.on_size_reply(now_ms, &reply, out),
            Ok(Outcome::Waiting) => {
                let is_withdrawn = entry.is_withdrawn;
                self.server_queue.insert(self.session(), number, entry);
                if is_withdrawn {
                    self.cancel(now_ms, number, out);
                }
            }
            Err(Refusal::Again) => self.queue.retry(entry, self.session(), out),
            _ => {
                if let Some((entry, reply, payload)) = self.window.pass_or_hold(number, (entry, reply, payload)) {
                    self.finish(now_ms, entry, reply, payload, out);
                }
            }
        }
        while let Some((entry, reply, payload)) = self.window.release() {
            self.finish(now_ms, entry, reply, payload, out);
        }
        self.send_ready(now_ms, out);
    }

    /// Handles an authenticated notification. Call [`Core::flush`] after the last one of a batch.
    pub(crate) fn on_notification(
        &mut self,
        now_ms: u64,
        number: NotificationNo,
        body: NotificationBody,
        out: &mut Vec<Action<W>>,
    ) {
        if !self.is_live() {
            return;
        }
        self.liveness.note_received(now_ms, !self.window.is_empty());
        self.grants.note_position(body.at);
        // Check for a gap first, because a result may show a change whose invalidation is missing.
        let arrival =
            self.notifications.receive(now_ms, number, &body.push, &self.grants, &self.queue, &mut self.alarm);
        if arrival.follows_gap {
            self.grants.drop_all(now_ms, &mut self.alarm, out);
        }
        match body.push {
            // A flush request.
            Notification::Invalidate(leases) if leases.is_empty() => {}
            Notification::Invalidate(leases) => self.grants.invalidate(body.at, leases, arrival.is_late, out),
            Notification::Accessed(inodes) => {
                out.push(Action::Invalidate(Invalidation::Accessed { at: body.at, inodes }));
            }
            Notification::LastNameGone(ino) => out.push(Action::Invalidate(Invalidation::LastNameGone(ino))),
            Notification::Limited(of) if self.notifications.defers_quota(of) => {}
            Notification::Limited(of) => out.push(Action::QuotaSet(of)),
            Notification::GiveBack(of) => out.push(Action::ReturnReservation(of)),
            Notification::Outcome { number: of, result } => {
                self.on_queued_result(now_ms, (number, body.at), of, result, out)
            }
        }
    }

    /// Sends the confirmations and other control requests that are due. They bypass the window.
    pub(crate) fn flush(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        if !self.is_live() {
            return;
        }
        while let Some(numbers) = self.notifications.take_immediate() {
            self.send_control(now_ms, SessionOp::Confirm { pushes: numbers }, out);
        }
        for held in self.notifications.take_released(now_ms, !self.queue.is_empty(), &mut self.alarm) {
            match held {
                Confirmation::AheadOfQueue(numbers) => {
                    self.send_control(now_ms, SessionOp::Confirm { pushes: numbers }, out)
                }
                Confirmation::BehindQueue(numbers) => {
                    self.send_behind_queue(now_ms, SessionOp::Confirm { pushes: numbers }, out);
                }
            }
        }
        if self.grants.must_return_all() && self.notifications.is_kernel_clear(now_ms) {
            let order = self.send_behind_queue(now_ms, SessionOp::Undelegated, out);
            self.grants.begin_return(order);
        }
        if let Some(from) = self.notifications.request_repeat(now_ms) {
            self.grants.drop_all(now_ms, &mut self.alarm, out);
            self.send_control(now_ms, SessionOp::Repeat { from }, out);
        }
    }

    /// Sends the confirmations that waited for orphaned journals. Call this once all their changes are submitted.
    pub(crate) fn adopted(&mut self, now_ms: u64, out: &mut Vec<Action<W>>) {
        let limited = self.notifications.adopted(self.queue.last_order());
        out.extend(Resource::ALL.into_iter().filter(|of| limited[*of]).map(Action::QuotaSet));
        self.flush(now_ms, out);
    }

    /// The kernel is invalidating entries that expire at `until_ms`. The recalls received so far are not confirmed
    /// before that time or [`Core::end_kernel_invalidation`].
    pub(crate) fn begin_kernel_invalidation(&mut self, until_ms: u64) -> u64 {
        self.alarm.wake_at(until_ms);
        self.notifications.begin_kernel_invalidation(until_ms)
    }

    pub(crate) fn end_kernel_invalidation(&mut self, now_ms: u64, number: u64, out: &mut Vec<Action<W>>) {
        self.notifications.end_kernel_invalidation(number);
        self.flush(now_ms, out);
    }

    /// Passes the reply to one of the core's own requests to the component that asked for it.
    fn on_control_reply(
        &mut self,
        now_ms: u64,
        entry: &Entry<W>,
        last_sent: NotificationNo,
        payload: &[u8],
        out: &mut Vec<Action<W>>,
    ) {
        match &entry.op {
            Op::Session(SessionOp::Renew) => self.on_renewal_reply(now_ms, &entry.payload, payload, out),
            Op::Session(SessionOp::Repeat { .. }) => self.notifications.repeated(now_ms, last_sent),
            Op::Session(SessionOp::Confirm { pushes: numbers }) => {
                let was_late = self.notifications.confirmed(now_ms, numbers);
                if was_late {
                    self.grants.drop_all(now_ms, &mut self.alarm, out);
                }
            }
            Op::Session(SessionOp::Undelegated) => self.grants.finish_return(entry.order),
            _ => {}
        }
    }

    /// Handles the notification that brings the result of a request that was queued on the server.
    fn on_queued_result(
        &mut self,
        now_ms: u64,
        (last_sent, at): (NotificationNo, Position),
        number: RequestNo,
        result: Result<Outcome, Refusal>,
        out: &mut Vec<Action<W>>,
    ) {
        if result == Err(Refusal::NotDelegated) {
            // As after a reply with this refusal, a new session replays the change.
            return self.end_session(now_ms, out);
        }
        if self.window.hash(number).is_some() {
            // The `Waiting` reply is lost or late. The result cannot wait for it, because the server forgets the result
            // once it is confirmed.
            self.on_reply(now_ms, number, message::Reply::bare(at, last_sent, Ok(Outcome::Waiting)), Bytes::new(), out);
        }
        let Some(entry) = self.server_queue.remove(number) else { return };
        match result {
            // A busy writer regains its delegation before a distant reader can ask again. The recall has delivered all
            // that the writer had completed when the read began, so another one is not needed.
            Err(Refusal::Again)
                if entry.is_retry && matches!(entry.op, Op::View(View::Extents { .. } | View::Layout { .. })) =>
            {
                let extension = Some(Box::new(Extension::NoRecall));
                self.queue.retry(Entry { extension, ..entry }, self.session(), out);
            }
            Err(Refusal::Again) => self.queue.retry(entry, self.session(), out),
            _ => self.finish(now_ms, entry, message::Reply::bare(at, NotificationNo(0), result), Bytes::new(), out),
        }
        self.send_ready(now_ms, out);
    }

    /// Records a reply's leases, and gives each change in the request its result.
    pub(super) fn finish(
        &mut self,
        now_ms: u64,
        entry: Entry<W>,
        reply: message::Reply,
        payload: Bytes,
        out: &mut Vec<Action<W>>,
    ) {
        let (granted, continued) = self.grants.accept(now_ms, &entry, &reply);
        let at = reply.at;
        let executed = if entry.is_joined() {
            self.take_apart(entry, reply.result, out)
        } else {
            let results = match reply.result {
                Ok(Outcome::Each(results)) => results,
                // A refusal applies to the whole batch.
                result => vec![result; 1 + entry.batched.len()],
            };
            (0..).zip(entry.unbatch()).zip(results).map(|((number, entry), result)| (number, entry, result)).collect()
        };
        for (number, entry, result) in executed {
            let order = entry.order;
            let session = self.locks.note_reply(&entry, result.is_ok(), self.session());
            // The result of a request that was queued on the server does not carry the request's own log position.
            let stands = (at.effect() == 0).then(|| at.of_change(number));
            let at = Position { index: at.index + u32::from(number), ..at };
            if let Ok(outcome) = &result {
                self.retain(now_ms, &entry, outcome, at);
                self.sizes.note_reply(&entry, outcome);
            }
            let (granted, continued) = (granted.clone(), continued.clone());
            let payload = payload.clone();
            let result = match result {
                Ok(outcome) => Ok(Reply { at, stands, order, session, outcome, payload, granted, continued }),
                Err(refusal) => Err(CallError::Refused { refusal, at, order, granted }),
            };
            out.push(Action::Done { entry, result });
        }
    }
}
