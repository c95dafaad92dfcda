//! Actions of a device that restoring files does not undo. Servers record them from machine version 4.

use super::{MarkId, Role, UserName};
use crate::ids::Time;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceAction {
    pub time: Time,
    /// The path of the affected share. `None` for the user's own files or account.
    pub share: Option<Bytes>,
    pub kind: ActionKind,
    /// The number of later actions of this kind that found the list full.
    pub unlisted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActionKind {
    DeletedSnapshot {
        name: String,
        mark: MarkId,
    },
    ShortenedRetention {
        from_ms: u64,
        to_ms: u64,
    },
    PurgedHistory,
    /// A role of `None` means no access.
    ChangedMember {
        user: UserName,
        from: Option<Role>,
        to: Option<Role>,
    },
    TransferredShare {
        to: UserName,
    },
    LeftShare {
        owner: UserName,
        role: Role,
    },
    DeletedShare,
    RevokedDevice {
        device: String,
    },
}

impl DeviceAction {
    pub fn new(time: Time, share: Option<Bytes>, kind: ActionKind) -> DeviceAction {
        DeviceAction { time, share, kind, unlisted: 0 }
    }
}
