//! Notices: the work that a record leaves to the apply loop, because it needs other partitions or I/O.

use proto::chunk::ChunkName;
use proto::login::CredentialId;
use proto::message::{
    AccountRefusal, AccountRequest, ExpiryReason, HistoryPressure, HistoryUsage, ShareHandover, UserName,
};
use proto::{NamespaceId, Position, RunId, SessionId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The authenticated sender of a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Caller {
    pub session: SessionId,
    pub user: UserName,
    pub home: NamespaceId,
    pub credential: Option<CredentialId>,
    pub user_seen: Position,
}

/// Work that a record leaves to the apply loop. Unlike effects, notices are not hashed.
#[derive(Debug)]
pub enum Notice {
    /// An account request. The apply loop must add the response to the reply for the frame with this hash.
    Call {
        caller: Caller,
        frame: [u8; 32],
        request: AccountRequest,
    },
    AdminCall {
        to: RunId,
        replies_partition: u32,
        number: u64,
        frame: [u8; 32],
        user: UserName,
        request: AccountRequest,
    },
    /// The reply to `AccountRecord::HistoryPolicy`, which is final once a checkpoint covers `changed`.
    PolicyCall {
        to: RunId,
        replies_partition: u32,
        number: u64,
        frame: [u8; 32],
        usage: HistoryUsage,
        changed: Position,
    },
    StatusCall {
        to: RunId,
        replies_partition: u32,
        number: u64,
        frame: [u8; 32],
        request: StatusRequest,
    },
    SharesCall {
        to: RunId,
        replies_partition: u32,
        number: u64,
        frame: [u8; 32],
        request: ShareRequest,
    },
    ConditionsCall {
        to: RunId,
        replies_partition: u32,
        number: u64,
        frame: [u8; 32],
        report: Option<ReportRequest>,
    },
    /// One mark has expired before its retention time.
    EarlyExpiry {
        home: NamespaceId,
        reason: ExpiryReason,
    },
    HistoryPressure {
        home: NamespaceId,
        pressure: HistoryPressure,
    },
    /// A share of the user with this home namespace has changed.
    SharesChanged(NamespaceId),
    /// No file ever had this freed chunk, so no reader needs a grace period.
    Discarded(ChunkName),
    /// A line for the server's log.
    Audit(String),
}

/// An administrator's request about users' access.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum StatusRequest {
    /// Disables or enables a user whose last change was at `seen`. The reply is `Done` once the change is on disk and
    /// the revoked sessions have ended.
    Set { user: UserName, seen: Position, is_disabled: bool },
    /// Lists which of these homes belong to disabled users.
    Disabled { among: Vec<NamespaceId> },
    /// Lists the shares that the user is a member of.
    Memberships { user: UserName },
}

/// An administrator's request for one page of a report that covers all partitions.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReportRequest {
    Usage {
        after: Option<NamespaceId>,
    },
    /// With `locks_after`, asks for the locked files above that inode instead. It is no variant, because that would stop
    /// a server of 0.1.4.
    Sessions {
        after: Option<SessionId>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        locks_after: Option<proto::Ino>,
    },
    /// Servers before machine version 7 cannot decode this.
    Damage,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ShareRequest {
    List { after: NamespaceId },
    Keys { share: NamespaceId, to: UserName },
    Transfer(Box<ShareHandover>),
    Destroy { share: NamespaceId },
}

impl Caller {
    pub fn require_password(&self) -> Result<(), AccountRefusal> {
        // A command that borrows a mount's login has not shown the password.
        let has_password = self.credential == Some(CredentialId::Password) && !self.session.is_lent();
        if has_password { Ok(()) } else { Err(AccountRefusal::PasswordRequired) }
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.credential {
            Some(credential) => write!(f, "{} ({})", self.user, credential.to_string().escape_debug()),
            None => write!(f, "{} (unknown device)", self.user),
        }
    }
}
