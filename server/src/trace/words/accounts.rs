//! Describes account requests and records, without their keys.

use super::{Words, list};
use kfs_machine::{AccountRecord, ShareRecord, ShareRequest, StatusRequest};
use proto::message::{AccountRequest, CredentialChange, ShareTransfer};

impl Words {
    pub(super) fn account_request(request: &AccountRequest) -> Words {
        match request {
            AccountRequest::Devices => Words::new("devices"),
            AccountRequest::DeviceActions { page, .. } => Words::new("device-actions").with("page", *page),
            AccountRequest::StartRegistration { .. } => Words::new("start-registration"),
            AccountRequest::ChangeCredential { change, .. } => credential_change(change),
            AccountRequest::UserKey { user } => Words::new("user-key").with("of", user.to_string()),
            AccountRequest::Shares { after } => Words::new("shares").with("after", after.0),
            AccountRequest::Share { share } => Words::new("share").with("share", share.0),
            AccountRequest::Ticket { share } => Words::new("share-ticket").with("share", share.0),
            AccountRequest::LeaveShare { share, .. } => Words::new("leave-share").with("share", share.0),
            AccountRequest::CreateShare { name, .. } => Words::new("create-share").with("name", name),
            AccountRequest::SetMembers { share, key_epoch, members, .. } => Words::new("set-members")
                .with("share", share.0)
                .with("key_epoch", *key_epoch)
                .with("members", list(members, |member| format!("{}:{}", member.user.name, member.role).into())),
            AccountRequest::DeleteShare { share } => Words::new("delete-share").with("share", share.0),
            AccountRequest::TransferShare(transfer) => share_transfer(transfer),
            _ => Words::new("account"),
        }
    }

    pub(in crate::trace) fn account_record(record: &AccountRecord) -> Words {
        match record {
            AccountRecord::Admin { user, request, .. } => Words::account_request(request).with("of", user.to_string()),
            AccountRecord::Change { user, change, .. } => credential_change(change).with("of", user.to_string()),
            AccountRecord::UserStatus { request: StatusRequest::Set { user, is_disabled, .. }, .. } => {
                Words::new(if *is_disabled { "disable" } else { "enable" }).with("of", user.to_string())
            }
            AccountRecord::UserStatus { .. } => Words::new("user-status"),
            AccountRecord::Leave { share, member, .. } => {
                Words::new("leave-share").with("share", share.0).with("of", member.user.to_string())
            }
            AccountRecord::Revoke(revocation) => Words::new("revoke")
                .with("of", revocation.user.to_string())
                .with("decision", revocation.decision.to_string()),
            AccountRecord::HistoryPolicy { user, change, .. } => {
                Words::new("history-policy").with("of", user.to_string()).with("change", format!("{change:?}"))
            }
            AccountRecord::ShrinkHistory { home, target_bytes } => {
                Words::new("shrink-history").with("home", home.0).with("target_bytes", *target_bytes)
            }
            AccountRecord::FreeDormantFiles { namespace } => Words::new("free-dormant-files").with("of", namespace.0),
            AccountRecord::Conditions { .. } => Words::new("server-conditions"),
            AccountRecord::DiscardUploads { chunks, .. } => {
                Words::new("discard-uploads").with("chunks", chunks.len() as u64)
            }
            AccountRecord::Erase { home } => Words::new("erase").with("home", home.0),
            AccountRecord::AdminShares { request, .. } => match request {
                ShareRequest::List { after } => Words::new("all-shares").with("after", after.0),
                ShareRequest::Keys { share, .. } => Words::new("share-keys").with("share", share.0),
                ShareRequest::Transfer(transfer) => share_transfer(transfer),
                ShareRequest::Destroy { share } => Words::new("destroy-share").with("share", share.0),
            },
            AccountRecord::Share(record) => match &**record {
                ShareRecord::Forward { caller, request } => {
                    Words::account_request(request).with("of", caller.user.to_string())
                }
                ShareRecord::Transfer { transfer, .. } => share_transfer(transfer),
                ShareRecord::Destroy { share } => Words::new("destroy-share").with("share", share.0),
                ShareRecord::Mirror(mirror) => Words::new("mirror-quota").with("home", mirror.home.0),
            },
            AccountRecord::Revoked { decision } => Words::new("revoked").with("decision", decision.to_string()),
        }
    }
}

fn share_transfer(transfer: &ShareTransfer) -> Words {
    Words::new("transfer-share").with("share", transfer.share.0).with("owner", transfer.to.entry.user.name.to_string())
}

fn credential_change(change: &CredentialChange) -> Words {
    let (what, credential) = match change {
        CredentialChange::Register(new) => ("register", new.id.to_string()),
        CredentialChange::Revoke { device } => ("revoke-device", device.clone()),
        _ => return Words::new("change-credential"),
    };
    Words::new(what).with("credential", credential.escape_debug().to_string())
}
