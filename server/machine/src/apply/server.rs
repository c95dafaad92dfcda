//! Dispatches the records of servers, and starts epochs.

use crate::cluster::run_key;
use crate::effect::Stop;
use crate::features::Feature;
use crate::rows::{EpochJump, Transaction, is_dated};
use crate::{Machine, accounts};
use proto::frame::Frame;
use proto::message::{Admin, ServerRecord};
use proto::{Epoch, RunId, SessionId};

impl Machine {
    pub(super) fn server_record(
        &mut self,
        txn: &mut Transaction,
        frame: &Frame,
        record: ServerRecord,
        append_time_ms: i64,
    ) -> Result<(), Stop> {
        let header = frame.header();
        let id = RunId(header.sender);
        let is_current_epoch = header.epoch == self.cluster.epoch();
        match record {
            ServerRecord::Epoch { server, supports, append_time, volatile, from, uploads_lost, is_restore } => {
                if header.number != 0 || is_current_epoch {
                    return Err(Stop::Skip("outdated epoch"));
                }
                if self.cluster.unproven().is_some() {
                    return Err(Stop::Unproven { epoch: header.epoch, by: server });
                }
                if let Some(from) = from.filter(|from| *from != self.dump_hash()) {
                    return Err(Stop::OtherState { epoch: header.epoch, by: server, from });
                }
                if uploads_lost && self.server.is_some_and(|this| this != server) {
                    return Err(Stop::UploadsLost { epoch: header.epoch, by: server });
                }
                if is_dated(header.epoch) {
                    self.cluster.raise_version(Feature::DatedEpochs.since())?;
                }
                self.begin_epoch(txn, header.epoch, append_time, volatile);
                if is_restore {
                    accounts::suspend_members(txn);
                }
                self.cluster.begin_run(txn, id, server, supports);
                return Ok(());
            }
            // The sender has seen this epoch start, so this server has missed the `Epoch` record.
            _ if !is_current_epoch => return Err(Stop::NotBegun(header.epoch)),
            ServerRecord::Incarnation { server, supports } => {
                if header.number != 0 || txn.rows.get_bytes(&run_key(id)).is_some() {
                    return Err(Stop::Skip("duplicate server start"));
                }
                self.cluster.begin_run(txn, id, server, supports);
                return Ok(());
            }
            _ => {}
        }

        self.cluster.admit_server_record(&txn.ctx, id, header.number)?;
        self.numbered_record(txn, id, frame, record, append_time_ms)
    }

    fn numbered_record(
        &mut self,
        txn: &mut Transaction,
        id: RunId,
        frame: &Frame,
        record: ServerRecord,
        append_time_ms: i64,
    ) -> Result<(), Stop> {
        match record {
            ServerRecord::Tick { elapsed_ms, disk } => {
                self.tick(txn, id, elapsed_ms, append_time_ms, disk);
            }
            ServerRecord::Version { version } => self.cluster.raise_version(version)?,
            ServerRecord::UserEnded { user, decision } => accounts::user_ended(txn, &mut self.clients, &user, decision),
            ServerRecord::Quota { namespace, quota, decision } => {
                self.clients.quotas.set_quota(txn, &mut self.clients.sessions, namespace, quota, decision)
            }
            ServerRecord::Admin(request) if matches!(request.admin, Admin::Usage { .. }) => {
                self.accounts.admin(txn, &self.cluster, &self.secrets, frame, request, append_time_ms);
            }
            ServerRecord::LoginAttempt { .. }
            | ServerRecord::LoginSuccess { .. }
            | ServerRecord::Admin(_)
            | ServerRecord::Landed { .. }
            | ServerRecord::Heartbeat(_)
            | ServerRecord::Deregister { .. }
                if self.partition != 0 => {}
            ServerRecord::Heartbeat(heartbeat) => {
                self.cluster.heartbeat(&mut txn.results, id, frame, heartbeat, append_time_ms);
                self.cluster.note_condition(txn, id, &frame.payload());
            }
            ServerRecord::Deregister { server } => self.cluster.deregister(&mut txn.results, server),
            ServerRecord::LoginAttempt { attempt, user, credential } => {
                self.accounts.login_attempt(txn, attempt, user, credential);
            }
            ServerRecord::LoginSuccess { user, credential, .. } => {
                self.accounts.login_success(&user);
                accounts::note_login(txn, &user, &credential);
            }
            ServerRecord::Admin(request) => {
                self.accounts.admin(txn, &self.cluster, &self.secrets, frame, request, append_time_ms)
            }
            ServerRecord::Landed { decision } => accounts::confirm_delivery(&mut txn.rows, decision),
            ServerRecord::Incarnation { .. } | ServerRecord::Epoch { .. } => {
                unreachable!("the caller has handled what opens an incarnation")
            }
        }
        Ok(())
    }

    /// Starts an epoch, which ends all sessions and server runs.
    ///
    /// The old sessions receive no notifications from the new epoch, so their leases cannot be invalidated. A grace
    /// period lets them expire, as after the restart of an NFS server (RFC 8881, section 8.4.2). It applies even
    /// without known sessions, because the state may lack the last records. A volatile log is the exception: it loses
    /// only the records that its server's exit cut off.
    fn begin_epoch(&mut self, txn: &mut Transaction, epoch: Epoch, append_time: bool, volatile: bool) {
        let has_no_leases = self.cluster.epoch() == Epoch(0) || (volatile && self.clients.sessions.live().is_empty());
        if !has_no_leases {
            self.clients.sessions.begin_grace(&txn.ctx);
        }
        // Held replies wait for confirmations that will never come. Clients get the results in their next session.
        self.clients.sessions.block_held();
        self.clients.locks.drop_locks();
        self.clients.locks.drop_dormant_where(txn, &mut self.clients.open_files, |_| true);
        let sessions: Vec<SessionId> = self.clients.sessions.live().keys().copied().collect();
        for id in sessions {
            self.clients.end_session(txn, id);
        }
        self.clients.sessions.drop_held();
        self.cluster.end_runs(&mut txn.rows);
        accounts::begin_epoch(txn, &self.cluster, epoch, self.cluster.epoch() > Epoch(0) && !volatile);
        if let Some(jump) = EpochJump::between(self.cluster.epoch(), epoch) {
            accounts::skip_shares(txn, &self.secrets, jump.skipped_namespaces());
        }
        self.cluster.enter_epoch(epoch, append_time, volatile);
        // The ended sessions' tickets belong to the previous epoch, so their ids cannot be reused.
        self.clients.sessions.clear_ended();
    }
}
