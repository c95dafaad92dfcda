//! Owns users, credentials, login throttling, revocations and shares.
//!
//! Partition 0 decides about users. Its decisions are repeated until the other partitions have applied them. A session
//! that loses its credential or role ends within one lease, which gives it time to return its delegations.

mod credentials;
mod erase;
mod handover;
mod memberships;
mod owner_copy;
mod preflight;
mod relocate;
mod revocation;
mod share_records;
mod share_usage;
mod shares;
mod user_status;
mod users;

pub(super) use credentials::note_login;
pub(super) use erase::erase_step;
pub use erase::{deleted_share, homes_below, next_to_erase};
pub(super) use handover::check_transfer;
pub use memberships::add_limit_and_suspensions;
pub(super) use memberships::suspend_members;
pub use owner_copy::{OwnerState, copied_homes};
pub(super) use owner_copy::{is_local, owner_state};
pub(super) use preflight::Preflights;
pub(super) use relocate::Relocations;
#[cfg(test)]
pub(super) use revocation::Revoked;
pub(super) use revocation::{Revocation, apply_revocation, revoked_sessions};
pub use share_records::{ShareRecord, ShareResponse, ShareResult, ShareSummary, TransferKeys};
pub(super) use share_records::{check_forward, share_record, share_summary};
pub(super) use share_usage::share_usage;
pub(super) use shares::{change_share, create_share, leave_share, skip_shares};
pub use user_status::{Memberships, StatusResponse, StatusResult, is_disabled};
pub(super) use users::{LoginFailures, begin_epoch, confirm_delivery, deliveries, user_ended};
pub use users::{UsersRow, home_keys};

use super::history::ThinningScope;
use super::notice::{Caller, ReportRequest, ShareRequest, StatusRequest};
use super::rows::PolicyChange;
use proto::chunk::ChunkName;
use proto::message::{AccountRefusal, AccountRequest, AccountResponse, CredentialChange, UserName};
use proto::{NamespaceId, Position, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Recent login failures and pending revocations.
pub struct Accounts {
    state: AccountsState,
}

/// The part of [`Accounts`] that checkpoints store.
#[derive(Clone)]
pub struct AccountsState {
    pub login_failures: BTreeMap<UserName, LoginFailures>,
    /// Partition 0: revocations that are not in force everywhere yet.
    pub revocations: Vec<Revocation>,
}

pub type AccountResult = Result<AccountResponse, AccountRefusal>;

/// A server record that needs machine version 2. It would stop a version-1 server, so none is written before the
/// upgrade.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum AccountRecord {
    /// Partition 0: an administrator's request for a user.
    Admin { replies_partition: u32, user: UserName, request: AccountRequest },
    /// Partition 0: changes a password or device. `by` is `None` for an administrator.
    Change { user: UserName, by: Option<Caller>, seen: Position, change: CredentialChange },
    /// Partition 0, from machine version 3: an administrator reads or changes a user's access.
    UserStatus { replies_partition: u32, request: StatusRequest },
    /// The share's partition, from machine version 3: a member leaves, unless the share has changed since `version`.
    Leave { share: NamespaceId, member: Caller, version: Position },
    /// Every partition: ends the sessions and tickets of a revoked credential.
    Revoke(Revocation),
    /// Partition 0: no partition has a session left that this decision revokes.
    Revoked { decision: Position },
    /// The user's partition, from machine version 3: an administrator reads or changes the history policy.
    HistoryPolicy { replies_partition: u32, user: UserName, home: NamespaceId, change: PolicyChange },
    /// The user's partition, from machine version 3: thins a user's history because the disk is low.
    ShrinkHistory {
        home: NamespaceId,
        target_bytes: u64,
        #[serde(default, skip_serializing_if = "ThinningScope::is_all")]
        scope: ThinningScope,
    },
    /// The namespace's partition, from machine version 3: the content disk is full, so silent mounts lose unlinked files.
    FreeDormantFiles { namespace: NamespaceId },
    /// The user's partition, from machine version 3: frees some data of a user who no longer exists, or of a deleted share.
    Erase { home: NamespaceId },
    /// Partition 0, from machine version 3: an administrator lists, transfers or deletes shares.
    AdminShares { replies_partition: u32, request: ShareRequest },
    /// The share's partition, from machine version 3: changes a share or its owner's copied quota.
    Share(Box<ShareRecord>),
    /// Partition 0, from machine version 4: an administrator asks for the servers' conditions, or for a report.
    /// Neither changes the state. A server before 0.1.4 ignores `report`, and replies with the conditions.
    Conditions {
        replies_partition: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        report: Option<ReportRequest>,
    },
    /// The session's partition, from machine version 4: frees these chunks, because its user has too many unused
    /// uploads.
    DiscardUploads { session: SessionId, chunks: Vec<ChunkName> },
    /// Every partition, from machine version 6: whether the metadata disk has only the space left that deletions need.
    Exhausted { is_exhausted: bool },
}

impl Accounts {
    pub fn restore(state: AccountsState) -> Accounts {
        Accounts { state }
    }

    pub fn state(&self) -> &AccountsState {
        &self.state
    }

    pub fn has_login_failures(&self) -> bool {
        !self.state.login_failures.is_empty()
    }
}
