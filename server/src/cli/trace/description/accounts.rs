//! Describes account requests and records, without their keys.

use super::{Description, list};
use kfs_machine::{AccountRecord, Relayed, ShareRecord, ShareRequest, StatusRequest};
use proto::message::{AccountRequest, CredentialChange, ShareHandover};

impl Description {
    pub(super) fn account_request(request: &AccountRequest) -> Description {
        match request {
            AccountRequest::Devices => Description::new("devices"),
            AccountRequest::DeviceActions { page, .. } => Description::new("device-actions").with("page", *page),
            AccountRequest::StartRegistration { .. } => Description::new("start-registration"),
            AccountRequest::ChangeCredential { change, .. } => credential_change(change),
            AccountRequest::UserKey { user } => Description::new("user-key").with("of", user.to_string()),
            AccountRequest::Shares { after } => Description::new("shares").with("after", after.0),
            AccountRequest::SharesWithUsage { after } => Description::new("share-usage").with("after", after.0),
            AccountRequest::ShareRoots => Description::new("share-roots"),
            AccountRequest::Share { share } => Description::new("share").with("share", share.0),
            AccountRequest::HomeTickets => Description::new("home-tickets"),
            AccountRequest::Ticket { share } => Description::new("share-ticket").with("share", share.0),
            AccountRequest::LeaveShare { share, .. } => Description::new("leave-share").with("share", share.0),
            AccountRequest::CreateShare { name, .. } => Description::new("create-share").with("name", name),
            AccountRequest::SetMembers { share, key_epoch, members, .. } => Description::new("set-members")
                .with("share", share.0)
                .with("key_epoch", *key_epoch)
                .with("members", list(members, |member| format!("{}:{}", member.user.name, member.role).into())),
            AccountRequest::AmendShare { share, change, .. } => {
                Description::new("amend-share").with("share", share.0).with("change", format!("{change:?}"))
            }
            AccountRequest::DeleteShare { share } => Description::new("delete-share").with("share", share.0),
            AccountRequest::TransferShare(transfer) => share_transfer(transfer),
        }
    }

    pub(in crate::cli::trace) fn account_record(record: &AccountRecord) -> Description {
        match record {
            AccountRecord::Admin { user, request, .. } => {
                Description::account_request(request).with("of", user.to_string())
            }
            AccountRecord::Change { user, change, .. } => credential_change(change).with("of", user.to_string()),
            AccountRecord::UserStatus { request: StatusRequest::Set { user, is_disabled, .. }, .. } => {
                Description::new(if *is_disabled { "disable" } else { "enable" }).with("of", user.to_string())
            }
            AccountRecord::UserStatus { .. } => Description::new("user-status"),
            AccountRecord::Leave { share, member, .. } => {
                Description::new("leave-share").with("share", share.0).with("of", member.user.to_string())
            }
            AccountRecord::Revoke(revocation) => Description::new("revoke")
                .with("of", revocation.user.to_string())
                .with("decision", revocation.decision.to_string()),
            AccountRecord::HistoryPolicy { user, change, .. } => {
                Description::new("history-policy").with("of", user.to_string()).with("change", format!("{change:?}"))
            }
            AccountRecord::ShrinkHistory { home, target_bytes, scope } => Description::new("shrink-history")
                .with("home", home.0)
                .with("target_bytes", *target_bytes)
                .with("scope", format!("{scope:?}")),
            AccountRecord::FreeDormantFiles { namespace } => {
                Description::new("free-dormant-files").with("of", namespace.0)
            }
            AccountRecord::Exhausted { is_exhausted: true } => Description::new("disk-exhausted"),
            AccountRecord::Exhausted { is_exhausted: false } => Description::new("disk-not-exhausted"),
            AccountRecord::Conditions { .. } => Description::new("server-conditions"),
            AccountRecord::DiscardUploads { chunks, .. } => {
                Description::new("discard-uploads").with("chunks", chunks.len() as u64)
            }
            AccountRecord::Erase { home } => Description::new("erase").with("home", home.0),
            AccountRecord::AdminShares { request, .. } => match request {
                ShareRequest::List { after } => Description::new("all-shares").with("after", after.0),
                ShareRequest::Keys { share, .. } => Description::new("share-keys").with("share", share.0),
                ShareRequest::Transfer(transfer) => share_transfer(transfer),
                ShareRequest::Destroy { share } => Description::new("destroy-share").with("share", share.0),
            },
            AccountRecord::Share(record) => match &**record {
                ShareRecord::Forward { caller, request } => {
                    Description::account_request(request).with("of", caller.user.to_string())
                }
                ShareRecord::Transfer { transfer, .. } => share_transfer(transfer),
                ShareRecord::Destroy { share } => Description::new("destroy-share").with("share", share.0),
                ShareRecord::Feed(
                    Relayed::Start { share } | Relayed::Page { share, .. } | Relayed::End { share, .. },
                ) => Description::new("relay-feed").with("share", share.0),
                ShareRecord::OwnerCopy(owner_copy) => Description::new("mirror-quota").with("home", owner_copy.home.0),
            },
            AccountRecord::Revoked { decision } => Description::new("revoked").with("decision", decision.to_string()),
        }
    }
}

fn share_transfer(transfer: &ShareHandover) -> Description {
    Description::new("transfer-share")
        .with("share", transfer.share.0)
        .with("owner", transfer.to.entry.user.name.to_string())
}

fn credential_change(change: &CredentialChange) -> Description {
    let (what, credential) = match change {
        CredentialChange::Register(new) => ("register", new.id.to_string()),
        CredentialChange::Revoke { device } => ("revoke-device", device.clone()),
    };
    Description::new(what).with("credential", credential.escape_debug().to_string())
}
