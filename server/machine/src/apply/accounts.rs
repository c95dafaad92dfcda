//! Dispatches account requests and the server records that follow from them.
//!
//! The state machine executes changes to the caller's own shares, if they are in its partition. Other requests need
//! other partitions, so it only authenticates them and leaves a [`Notice`] for the apply loop.

use crate::Machine;
use crate::accounts::{self, AccountRecord};
use crate::effect::Stop;
use crate::features::Feature;
use crate::notice::{Notice, StatusRequest};
use crate::rows::Transaction;
use crate::sessions::ReplyTo;
use crate::{transfers, tree};
use bytes::Bytes;
use proto::RunId;
use proto::frame::Frame;
use proto::message::{AccountRefusal, AccountRequest, AccountResponse, Outcome, Refusal, Response};

impl Machine {
    pub(super) fn account_request(&mut self, txn: &mut Transaction, to: ReplyTo, request: &AccountRequest) {
        let session = &self.clients.sessions.live()[&to.session];
        if session.namespace.is_share() {
            return self.clients.reply(txn, to, Err(Refusal::NotPermitted), Bytes::new(), false);
        }
        let caller = self.clients.sessions.caller(to.session);
        let has_transfers = txn.ctx.has(Feature::ShareTransfers);
        let defer = |notices: &mut Vec<Notice>| {
            notices.push(Notice::Call { caller: caller.clone(), frame: to.request, request: request.clone() });
            AccountResponse::Pending
        };
        let result = match request {
            _ if session.delegations.end_deadline.is_some() => Err(AccountRefusal::Revoked),
            AccountRequest::CreateShare { name, origin } => {
                // Leave the response to the apply loop, because a share in another partition may have the same path.
                let created =
                    accounts::create_share(txn, &mut self.clients, &self.secrets, &caller, name, *origin, to.request);
                created.map(|response| if has_transfers { defer(&mut txn.results.notices) } else { response })
            }
            AccountRequest::SetMembers { share, .. }
            | AccountRequest::AmendShare { share, .. }
            | AccountRequest::DeleteShare { share }
                if !has_transfers || accounts::is_local(self.partition, &self.secrets, *share) =>
            {
                accounts::change_share(txn, &mut self.clients, &mut self.retention, &caller, request)
            }
            _ => Ok(defer(&mut txn.results.notices)),
        };
        // Ending other sessions can execute their queued requests in this transaction.
        txn.results.reset_request();
        txn.ctx.namespace = caller.home;
        self.clients.reply(txn, to, Ok(Outcome::Done), Response::Account(result).encode(), false);
    }

    pub(super) fn account_record(
        &mut self,
        txn: &mut Transaction,
        frame: &Frame,
        record: AccountRecord,
    ) -> Result<(), Stop> {
        let header = frame.header();
        if header.epoch != self.cluster.epoch() {
            return Err(Stop::NotBegun(header.epoch));
        }
        let to = RunId(header.sender);
        self.cluster.admit_server_record(&txn.ctx, to, header.number)?;
        match record {
            AccountRecord::Revoke(revocation) => accounts::apply_revocation(txn, &mut self.clients, &revocation),
            AccountRecord::Leave { share, member, version } => {
                accounts::leave_share(txn, &mut self.clients, &member, share, version)
            }
            // Partition 0 can be upgraded a moment before this partition. The sender repeats the record.
            AccountRecord::HistoryPolicy { .. } | AccountRecord::ShrinkHistory { .. }
                if !txn.ctx.has(Feature::HistoryPolicy) => {}
            AccountRecord::HistoryPolicy { replies_partition, user, home, change } => {
                let (usage, changed) = self.retention.change_policy(txn, &user, home, change);
                let (number, frame) = (header.number, frame.hash());
                txn.results.notices.push(Notice::PolicyCall { to, replies_partition, number, frame, usage, changed });
            }
            AccountRecord::ShrinkHistory { home, target_bytes, scope } => {
                self.retention.shrink_history(txn, home, target_bytes, scope)
            }
            AccountRecord::FreeDormantFiles { namespace } => {
                self.clients
                    .locks
                    .free_dormant_files(txn, &mut self.clients.open_files, |dormant| dormant.namespace == namespace)
            }
            AccountRecord::DiscardUploads { session, chunks } => transfers::discard(txn, session, chunks),
            AccountRecord::Exhausted { .. } if !txn.ctx.has(Feature::ExhaustedDisk) || !self.is_disk_full() => {}
            AccountRecord::Exhausted { is_exhausted } => {
                tree::mark_exhausted(txn, is_exhausted);
                let sessions = &mut self.clients.sessions;
                let held = sessions.live().values().flat_map(|session| session.delegations.held.keys().copied());
                let recalled = held.filter(|_| is_exhausted).collect();
                sessions.recall(txn, &recalled);
            }
            AccountRecord::Erase { home } => {
                accounts::erase_step(txn, &self.clients.sessions, &mut self.retention, home)
            }
            AccountRecord::Share(_) if !txn.ctx.has(Feature::ShareTransfers) => {}
            AccountRecord::Share(record) => {
                accounts::share_record(txn, &mut self.clients, &mut self.retention, &self.secrets, &record)
            }
            _ if self.partition != 0 => {}
            AccountRecord::Conditions { replies_partition, report } => {
                let (number, frame) = (header.number, frame.hash());
                txn.results.notices.push(Notice::ConditionsCall { to, replies_partition, number, frame, report });
            }
            AccountRecord::AdminShares { replies_partition, request } => {
                let (number, frame) = (header.number, frame.hash());
                txn.results.notices.push(Notice::SharesCall { to, replies_partition, number, frame, request });
            }
            AccountRecord::Admin { replies_partition, user, request } => {
                let (number, frame) = (header.number, frame.hash());
                txn.results.notices.push(Notice::AdminCall { to, replies_partition, number, frame, user, request });
            }
            AccountRecord::Change { user, by, seen, change } => {
                self.accounts.change_credential(txn, &user, by.as_ref(), seen, change);
            }
            AccountRecord::UserStatus { .. } if !txn.ctx.has(Feature::UserStatus) => {}
            AccountRecord::UserStatus { replies_partition, request } => {
                if let StatusRequest::Set { user, seen, is_disabled } = &request {
                    self.accounts.set_disabled(txn, user, *seen, *is_disabled);
                }
                let (number, frame) = (header.number, frame.hash());
                txn.results.notices.push(Notice::StatusCall { to, replies_partition, number, frame, request });
            }
            AccountRecord::Revoked { decision } => self.accounts.finish_revocation(decision),
        }
        Ok(())
    }
}
