//! Executes the requests that concern the session itself, such as confirmations, releases and reservations.

use super::Clients;
use crate::cluster::Cluster;
use crate::effect::Effect;
use crate::history::writers;
use crate::queue::WaitReason;
use crate::quota::Reservation;
use crate::rows::Transaction;
use crate::sessions::{self, ReplyTo};
use crate::tree;
use bytes::Bytes;
use proto::message::{Outcome, Refusal, Reply, SessionOp};
use proto::planted::{Bug, planted};
use proto::{RequestNo, SessionId};

impl Clients {
    pub fn session_op(&mut self, txn: &mut Transaction, cluster: &Cluster, to: ReplyTo, op: &SessionOp, repeat: bool) {
        let mut after_checkpoint = None;
        match op {
            SessionOp::Renew => {}
            // A fenced session keeps its delegations. Its successor inherits them, and returns them after replaying the
            // refused changes.
            SessionOp::Confirm { .. } | SessionOp::Undelegated if self.sessions.is_fenced(to.session) => {}
            SessionOp::Confirm { pushes } => {
                for number in pushes {
                    self.queue.confirm_or_defer(txn, &mut self.sessions, to.session, *number);
                }
            }
            SessionOp::Repeat { from } => self.sessions.resend_notifications(txn, to.session, *from),
            // A late duplicate could release a file that the session has since reopened.
            SessionOp::Release { .. } if repeat => {}
            SessionOp::Release { inos } => {
                for ino in inos {
                    if self.open_files.outlives_release(txn, *ino) {
                        continue;
                    }
                    if self.sessions.remove_opened(to.session, *ino) {
                        self.open_files.close(txn, to.session, *ino);
                    }
                }
                tree::settle_usage(txn);
            }
            SessionOp::Cancel { number } => self.cancel(txn, to.session, *number),
            SessionOp::Sync => after_checkpoint = cluster.volatile().then_some(txn.ctx.at),
            SessionOp::Forget { ended } => {
                let session = &self.sessions.live()[&to.session];
                let (user, namespace) = (session.user.clone(), session.namespace);
                for id in ended {
                    if sessions::forget_results(&mut txn.rows, *id, &user, namespace) {
                        self.locks.drop_dormant(txn, &mut self.open_files, *id);
                    }
                }
            }
            &SessionOp::Reserve { of, keep, need, extra, part } => {
                let outcome = self.quotas.reserve(
                    txn,
                    &mut self.sessions,
                    &self.queue,
                    &self.open_files,
                    to,
                    Reservation { of, keep, need, extra, part },
                );
                if matches!(outcome, Ok(Outcome::Reserved { more: true, .. })) {
                    let namespace = txn.ctx.namespace;
                    let group = txn.rows.quota_group(namespace);
                    self.locks
                        .free_dormant_files(txn, &mut self.open_files, |dormant| group.contains(&dormant.namespace));
                    txn.ctx.namespace = namespace;
                }
                return self.sessions.reply_and_cache(txn, to, outcome);
            }
            SessionOp::Inodes { count } => {
                let count = (*count).clamp(1, SessionOp::MAX_INODES);
                let first = tree::next_inos(txn, count);
                return self.sessions.reply_and_cache(txn, to, first.map(|first| Outcome::Inodes { first, count }));
            }
            // A late duplicate must not return delegations that were granted since.
            SessionOp::Undelegated if repeat => {}
            SessionOp::Undelegated => {
                self.sessions.return_all_delegations(to.session, self.queue.has_queued_replay(to.session))
            }
            SessionOp::Close | SessionOp::Quit => {
                if *op == SessionOp::Close {
                    self.sessions.reply_now(txn, to, Ok(Outcome::Done));
                }
                if writers::log_out(txn) {
                    self.queue.wake_watchers(txn, &mut self.sessions);
                }
                // A cleanly closed session leaves no open files to a successor.
                self.open_files.close_all(txn, to.session);
                self.sessions.clear_opened(to.session);
                self.end_session(txn, to.session);
                // All writes of the session precede its close in the log.
                return self.quotas.drop_reservation(to.session);
            }
        }
        let session = &self.sessions.live()[&to.session];
        let reply = Reply::bare(txn.ctx.at, session.last_notification, Ok(Outcome::Done));
        txn.results.effects.push(Effect::Answer {
            to: session.peer(to.session),
            number: to.number,
            request: to.request,
            after_checkpoint,
            answer: reply,
            payload: Bytes::new(),
        });
    }

    /// Cancels a queued request. If it has already completed, its result stands.
    fn cancel(&mut self, txn: &mut Transaction, id: SessionId, number: RequestNo) {
        let Some(reason) = self.queue.queued().get(&(id, number)).copied() else { return };
        match reason {
            WaitReason::Lock(_) if planted(Bug::CancelForgotten) => {}
            WaitReason::Lock(ino) => self.locks.stop_waiting_for_lock(ino, id, number),
            WaitReason::Delegation(order) => self.queue.stop_waiting(order),
        }
        self.queue.complete(txn, &mut self.sessions, id, number, Err(Refusal::Cancelled), &[]);
        self.queue.confirm_deferred(txn, &mut self.sessions, id);
    }
}
