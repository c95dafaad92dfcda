//! Owns users, credentials, login throttling, revocations and shares.
//!
//! Partition 0 decides about users. Its decisions are repeated until the other partitions have applied them. A session
//! that loses its credential or role ends within one lease, which gives it time to return its delegations.

mod credentials;
mod erase;
mod mirror;
mod relocate;
mod revocation;
mod share_records;
mod shares;
mod transfer;
mod user_status;
mod users;

pub(super) use credentials::note_login;
pub(crate) use erase::{deleted_share, homes_below, next_to_erase};
pub(super) use mirror::owner_state;
pub(crate) use mirror::{OwnerState, mirrored_homes};
pub(super) use relocate::Relocations;
#[cfg(test)]
pub(super) use revocation::Revoked;
pub(super) use revocation::{Revocation, revoked_sessions};
pub(crate) use share_records::{ShareRecord, ShareResponse, ShareResult, ShareSummary, TransferKeys};
pub(super) use share_records::{check_forward, share_summary};
pub(super) use shares::skip_shares;
pub(super) use transfer::check_transfer;
pub(crate) use user_status::{Memberships, StatusResponse, StatusResult, is_disabled};
pub(super) use users::{Bucket, deliveries, landed, user_ended, users_into_epoch};
pub(crate) use users::{UsersRow, home_keys};

use super::Machine;
use super::effect::Stop;
use super::features::Feature;
use super::notice::{Caller, Notice, ShareRequest, StatusRequest};
use super::rows::{PolicyChange, Turn};
use super::sessions::To;
use bytes::Bytes;
use proto::frame::Frame;
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, CredentialChange, Outcome, Refusal, Response, UserName,
};
use proto::{IncarnationId, NamespaceId, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Recent login failures and pending revocations.
pub struct Accounts {
    state: AccountsState,
}

/// The part of [`Accounts`] that checkpoints store.
#[derive(Clone)]
pub struct AccountsState {
    pub buckets: BTreeMap<UserName, Bucket>,
    /// Partition 0: revocations that are not in force everywhere yet.
    pub revocations: Vec<Revocation>,
}

pub(crate) type AccountResult = Result<AccountResponse, AccountRefusal>;

/// A server record of machine version 2. It stops a version-1 server, so none is written before the raise.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum AccountRecord {
    /// Partition 0: an administrator's request for a user.
    Admin { replies_partition: u32, user: UserName, request: AccountRequest },
    /// Partition 0. Without a caller, an administrator asked.
    Change { user: UserName, by: Option<Caller>, seen: Position, change: CredentialChange },
    /// Partition 0, from machine version 3: an administrator's request.
    UserStatus { replies_partition: u32, request: StatusRequest },
    /// The share's partition, from machine version 3: a member leaves, unless the share has changed since `version`.
    Leave { share: NamespaceId, member: Caller, version: Position },
    /// Every partition.
    Revoke(Revocation),
    /// Partition 0: no partition has a session left that this decision revokes.
    Revoked { decision: Position },
    /// The user's partition, from machine version 3: an administrator's request.
    HistoryPolicy { replies_partition: u32, user: UserName, home: NamespaceId, change: PolicyChange },
    /// The user's partition, from machine version 3: the disk is low, and this user has the most history.
    ShrinkHistory { home: NamespaceId, target_bytes: u64 },
    /// The namespace's partition, from machine version 3: the content disk is full, so silent mounts lose unlinked files.
    FreeDormantFiles { namespace: NamespaceId },
    /// The user's partition, from machine version 3: frees some data of a user who no longer exists, or of a deleted share.
    Erase { home: NamespaceId },
    /// Partition 0, from machine version 3.
    AdminShares { replies_partition: u32, request: ShareRequest },
    /// The share's partition, from machine version 3.
    Share(Box<ShareRecord>),
}

impl Accounts {
    pub fn restore(state: AccountsState) -> Accounts {
        Accounts { state }
    }

    pub fn state(&self) -> &AccountsState {
        &self.state
    }

    pub fn has_login_failures(&self) -> bool {
        !self.state.buckets.is_empty()
    }
}

impl Machine {
    /// The notices of the last record.
    pub(crate) fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    pub(super) fn account_request(&mut self, turn: &mut Turn, to: To, request: &AccountRequest) {
        let session = &self.clients.sessions.live()[&to.session];
        if session.namespace.is_share() {
            return self.clients.answer(turn, to, Err(Refusal::NotPermitted), Bytes::new(), false);
        }
        let caller = self.clients.sessions.caller(to.session);
        let has_transfers = turn.ctx.has(Feature::ShareTransfers);
        let defer = |notices: &mut Vec<Notice>| {
            notices.push(Notice::Call { caller: caller.clone(), frame: to.request, request: request.clone() });
            AccountResponse::Pending
        };
        let result = match request {
            _ if session.delegations.ends.is_some() => Err(AccountRefusal::Revoked),
            AccountRequest::CreateShare { name, origin } => {
                // A share in another partition may have the same path.
                let created =
                    shares::create_share(turn, &mut self.clients, &self.secrets, &caller, name, *origin, to.request);
                created.map(|response| if has_transfers { defer(&mut turn.results.notices) } else { response })
            }
            AccountRequest::SetMembers { share, .. } | AccountRequest::DeleteShare { share }
                if !has_transfers || mirror::is_local(self.partition, &self.secrets, *share) =>
            {
                shares::change_share(turn, &mut self.clients, &mut self.retention, &caller, request)
            }
            _ => Ok(defer(&mut turn.results.notices)),
        };
        // Ending other sessions can execute their waiting requests in this turn.
        turn.results.touch_nothing();
        turn.ctx.namespace = caller.home;
        self.clients.answer(turn, to, Ok(Outcome::Done), Response::Account(result).encode(), false);
    }

    pub(super) fn account_record(&mut self, turn: &mut Turn, frame: &Frame, record: AccountRecord) -> Result<(), Stop> {
        let header = frame.header();
        if header.epoch != self.cluster.epoch() {
            return Err(Stop::NotBegun(header.epoch));
        }
        let to = IncarnationId(header.sender);
        self.cluster.admit_server_record(&turn.ctx, to, header.number)?;
        match record {
            AccountRecord::Revoke(revocation) => revocation::apply_revocation(turn, &mut self.clients, &revocation),
            AccountRecord::Leave { share, member, version } => {
                shares::leave_share(turn, &mut self.clients, &member, share, version)
            }
            // Partition 0 can be raised a moment earlier. The sender repeats the record.
            AccountRecord::HistoryPolicy { .. } | AccountRecord::ShrinkHistory { .. }
                if !turn.ctx.has(Feature::HistoryPolicy) => {}
            AccountRecord::HistoryPolicy { replies_partition, user, home, change } => {
                let (usage, changed) = self.retention.change_policy(turn, &user, home, change);
                let (number, frame) = (header.number, frame.hash());
                turn.results.notices.push(Notice::PolicyCall { to, replies_partition, number, frame, usage, changed });
            }
            AccountRecord::ShrinkHistory { home, target_bytes } => {
                self.retention.shrink_history(turn, home, target_bytes)
            }
            AccountRecord::FreeDormantFiles { namespace } => {
                self.clients
                    .locks
                    .free_dormant_files(turn, &mut self.clients.open_files, |dormant| dormant.namespace == namespace)
            }
            AccountRecord::Erase { home } => erase::erase_step(turn, &self.clients.sessions, &mut self.retention, home),
            AccountRecord::Share(_) if !turn.ctx.has(Feature::ShareTransfers) => {}
            AccountRecord::Share(record) => {
                share_records::share_record(turn, &mut self.clients, &mut self.retention, &self.secrets, &record)
            }
            _ if self.partition != 0 => {}
            AccountRecord::AdminShares { replies_partition, request } => {
                let (number, frame) = (header.number, frame.hash());
                turn.results.notices.push(Notice::SharesCall { to, replies_partition, number, frame, request });
            }
            AccountRecord::Admin { replies_partition, user, request } => {
                let (number, frame) = (header.number, frame.hash());
                turn.results.notices.push(Notice::AdminCall { to, replies_partition, number, frame, user, request });
            }
            AccountRecord::Change { user, by, seen, change } => {
                self.accounts.change_credential(turn, &user, by.as_ref(), seen, change);
            }
            AccountRecord::UserStatus { .. } if !turn.ctx.has(Feature::UserStatus) => {}
            AccountRecord::UserStatus { replies_partition, request } => {
                if let StatusRequest::Set { user, seen, is_disabled } = &request {
                    self.accounts.set_disabled(turn, user, *seen, *is_disabled);
                }
                let (number, frame) = (header.number, frame.hash());
                turn.results.notices.push(Notice::StatusCall { to, replies_partition, number, frame, request });
            }
            AccountRecord::Revoked { decision } => self.accounts.finish_revocation(decision),
        }
        Ok(())
    }
}
