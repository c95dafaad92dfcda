//! Requests about a user's credentials and shares. They are calls in the user's home session.
//!
//! A change names the state that it was based on, so executing it twice changes nothing more.

use super::share::{Member, ShareChange, ShareInfo, UserKey};
use super::{Attr, DeviceAction, LoginDone, NewCredential, ShareHandover, UserName};
use crate::ids::{Ino, Name, NamespaceId, Position, Time};
use crate::login::CredentialId;
use crate::seal::Key;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Each request can also get [`AccountResponse::Pending`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountRequest {
    /// → `Devices`.
    Devices,
    /// The server's step of an OPAQUE registration. Needs a password login. → `Registration`.
    StartRegistration { credential: CredentialId, message: Bytes },
    /// `seen` comes from `Devices`. → `Done`, once the change is on disk and the revoked sessions have ended.
    ChangeCredential { seen: Position, change: CredentialChange },
    /// → `UserKey`.
    UserKey { user: UserName },
    /// The caller's shares with higher numbers. → `Shares`.
    Shares { after: NamespaceId },
    /// → `Share`.
    Share { share: NamespaceId },
    /// → `Ticket`.
    Ticket { share: NamespaceId },
    /// Ends the caller's membership, if it still has this [`Member::key`]. → `Done`, once that is on disk and the
    /// caller's sessions in the share have ended.
    LeaveShare { share: NamespaceId, key: Bytes },
    /// → `Share`; the existing one if name and origin match.
    CreateShare { name: Name, origin: Ino },
    /// Replaces the member list, unless the share has changed since `version`. → `Done`.
    SetMembers { share: NamespaceId, version: Position, key_epoch: u32, members: Vec<Member> },
    /// → `Done`.
    DeleteShare { share: NamespaceId },
    /// From machine version 3. → `Done`, once the change is on disk.
    TransferShare(Box<ShareHandover>),
    /// From machine version 4, also for a revoked device. The first page is 0. → `DeviceActions`.
    DeviceActions { device: String, page: u32 },
    /// From machine version 8. Lets a listing describe the caller's folders without a session in each. → `ShareRoots`.
    ShareRoots,
    /// From machine version 8. Fails if the share has changed since `version`. → `Done`.
    AmendShare { share: NamespaceId, version: Position, change: ShareChange },
    /// From machine version 8. Tickets for more sessions in the caller's home, with the same credential. → `HomeTickets`.
    HomeTickets,
    /// From machine version 9. `Shares` with [`ShareInfo::usage`].
    SharesWithUsage { after: NamespaceId },
}

impl AccountRequest {
    /// The first machine version that knows this request.
    pub fn machine_version(&self) -> u32 {
        match self {
            AccountRequest::SharesWithUsage { .. } => 9,
            AccountRequest::ShareRoots | AccountRequest::AmendShare { .. } | AccountRequest::HomeTickets => 8,
            AccountRequest::DeviceActions { .. } => 4,
            AccountRequest::LeaveShare { .. } | AccountRequest::TransferShare(_) => 3,
            _ => 2,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CredentialChange {
    /// Adds a device or replaces the password. Needs a password login.
    Register(NewCredential),
    Revoke {
        device: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountResponse {
    Done,
    /// Send the same request again shortly.
    Pending,
    Devices {
        devices: Vec<Device>,
        seen: Position,
    },
    Registration(Bytes),
    UserKey(UserKey),
    Shares {
        shares: Vec<ShareInfo>,
        next: Option<NamespaceId>,
    },
    Share(Box<ShareInfo>),
    /// `login` is an encoded [`ShareLogin`].
    Ticket {
        share: Box<ShareInfo>,
        login: Bytes,
    },
    /// Unordered. `next` is a higher page.
    DeviceActions {
        actions: Vec<DeviceAction>,
        next: Option<u32>,
    },
    /// The root directories of the shares that the caller has created, except those with ACLs or extended attributes.
    ShareRoots(Vec<Attr>),
    /// Encoded [`ShareLogin`]s.
    HomeTickets(Vec<Bytes>),
}

impl AccountResponse {
    pub fn shares_mut(&mut self) -> &mut [ShareInfo] {
        match self {
            AccountResponse::Shares { shares, .. } => shares,
            AccountResponse::Share(share) | AccountResponse::Ticket { share, .. } => std::slice::from_mut(&mut **share),
            _ => &mut [],
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    pub name: String,
    /// `None` if the device has not logged in since machine version 2, or the broker has no clock.
    pub last_login: Option<Time>,
}

impl Device {
    pub fn new(name: String, last_login: Option<Time>) -> Device {
        Device { name, last_login }
    }

    /// Device names follow the rules of user names.
    pub fn is_valid_name(name: &str) -> bool {
        UserName::new(name).is_ok()
    }
}

/// The ticket and keys with which a client opens one session without a login, usually in a share.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShareLogin {
    /// Without the user's keys and the server's time, which the home login has given.
    pub done: LoginDone,
    pub session_key: Key,
}

impl ShareLogin {
    pub fn encode(done: LoginDone, session_key: Key) -> Bytes {
        rmp_serde::to_vec_named(&ShareLogin { done, session_key }).expect("a login has an encoding").into()
    }

    pub fn decode(bytes: &[u8]) -> Option<ShareLogin> {
        crate::msgpack::decode(bytes).ok()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccountRefusal {
    #[error("no such user")]
    NoSuchUser,
    #[error("the share does not exist, or you are not a member")]
    NoSuchShare,
    #[error("only the share's owner may do this")]
    NotOwner,
    #[error("the name is already in use")]
    NameTaken,
    #[error("the share still has files, members, snapshots or protected history")]
    NotEmpty,
    #[error("too many shares (the limit is {} per owner)", ShareInfo::MAX_PER_OWNER)]
    TooManyShares,
    #[error("too many members (the limit is {})", ShareInfo::MAX_MEMBERS)]
    TooManyMembers,
    #[error("too many devices; revoke one with `kfs devices revoke NAME`")]
    TooManyDevices,
    #[error("this needs a login with the password")]
    PasswordRequired,
    #[error("this login was revoked")]
    Revoked,
    #[error("changed concurrently; try again")]
    Conflict,
    #[error("invalid request")]
    Invalid,
    #[error("the share is unfinished; its owner must run `kfs share` again")]
    Unfinished,
    #[error("the share does not fit the new owner's quota; delete files, or raise it with `kfs-server user quota`")]
    QuotaExceeded,
    #[error(
        "the new owner's history limit would expire versions; purge the share's history, or raise the limit with \
         `kfs-server user history --limit`"
    )]
    HistoryTooLarge,
    #[error(
        "the share's history would lose its protection; protect the new owner's for as long with `kfs-server user \
         history --protect`"
    )]
    HistoryProtected,
    #[error(
        "the new owner is disabled, or unlike you has no quota; ask the administrator for `kfs-server share transfer`"
    )]
    AdministratorRequired,
}
