//! The server records and administrators' requests that manage shares, from machine version 3.

use super::shares::{self, check_empty, owned, owned_at, with_members};
use super::{handover, owner_copy};
use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::history::folder_feeds::{self, Relayed};
use crate::kv::Kv;
use crate::notice::Caller;
use crate::retention::Retention;
use crate::rows::shares::{key, kind};
use crate::rows::{OwnerCopy, ShareRow, Transaction};
use crate::sessions;
use bytes::Bytes;
use proto::NamespaceId;
use proto::keys::{ClusterKey, PublicKey};
use proto::message::{
    AccountRefusal, AccountRequest, Member, PerResource, Role, SealedNamespaceKey, ShareHandover, ShareInfo, UserKey,
    UserName,
};
use serde::{Deserialize, Serialize};

/// A change to a share. It has no reply: the active server repeats the record until the state shows the change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ShareRecord {
    /// `SetMembers`, `AmendShare` or `DeleteShare` from an owner whose home is in another partition.
    Forward { caller: Caller, request: AccountRequest },
    /// Gives the share a new owner. `by` is `None` for an administrator.
    Transfer { by: Option<Caller>, transfer: Box<ShareHandover>, recipient: OwnerCopy },
    /// An administrator deletes a share with everything in it.
    Destroy { share: NamespaceId },
    #[serde(rename = "Mirror")]
    OwnerCopy(OwnerCopy),
    /// From machine version 9.
    Feed(Relayed),
}

pub type ShareResult = Result<ShareResponse, AccountRefusal>;

#[derive(Debug, Serialize, Deserialize)]
pub enum ShareResponse {
    Done,
    Pending,
    List { shares: Vec<ShareSummary>, next: Option<NamespaceId> },
    Keys(Box<TransferKeys>),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ShareSummary {
    pub namespace: NamespaceId,
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    pub owner: UserName,
    pub is_owner_removed: bool,
    pub is_transferred: bool,
    pub is_committed: bool,
    pub members: Vec<(UserName, Role)>,
    pub used: PerResource<u64>,
}

/// The keys that an administrator needs to transfer a share, besides the recovery key.
#[derive(Debug, Serialize, Deserialize)]
pub struct TransferKeys {
    pub share: ShareInfo,
    /// The share's secret derives from the first key of this home.
    pub creator_home: NamespaceId,
    pub creator_keys: Vec<SealedNamespaceKey>,
    pub owner: Option<UserKey>,
    pub to: UserKey,
}

pub fn share_summary(cluster: &Cluster, kv: &mut dyn Kv, share: &ShareRow, is_owner_removed: bool) -> ShareSummary {
    ShareSummary {
        namespace: share.namespace,
        path: share.path(),
        owner: share.owner.clone(),
        is_owner_removed,
        is_transferred: share.transferred.is_some(),
        is_committed: share.is_committed,
        members: share.members.iter().map(|member| (member.user.name.clone(), member.role)).collect(),
        used: cluster.read_transaction(kv).rows.usage_below_root(share.namespace),
    }
}

/// Checks a request before it is written as a [`ShareRecord::Forward`].
pub fn check_forward(
    cluster: &Cluster,
    kv: &mut dyn Kv,
    caller: &Caller,
    request: &AccountRequest,
) -> Result<(), AccountRefusal> {
    let txn = &mut cluster.read_transaction(kv);
    match request {
        AccountRequest::SetMembers { share, version, key_epoch, members } => {
            with_members(owned_at(txn, caller, *share, *version)?, *key_epoch, members).map(drop)
        }
        AccountRequest::AmendShare { share, version, .. } => owned_at(txn, caller, *share, *version).map(drop),
        AccountRequest::DeleteShare { share } => owned(txn, caller, *share).and_then(|share| check_empty(txn, &share)),
        _ => Err(AccountRefusal::Invalid),
    }
}

pub fn share_record(
    txn: &mut Transaction,
    clients: &mut Clients,
    retention: &mut Retention,
    secrets: &ClusterKey,
    record: &ShareRecord,
) {
    match record {
        ShareRecord::Forward { caller, .. } | ShareRecord::Transfer { by: Some(caller), .. }
            if sessions::is_revoked(&mut txn.rows, &caller.user, caller.credential.as_ref(), caller.user_seen) => {}
        ShareRecord::Forward { caller, request } => {
            drop(shares::change_share(txn, clients, retention, caller, request))
        }
        ShareRecord::Transfer { by, transfer, recipient } => {
            handover::transfer_share(txn, clients, retention, secrets, by.as_ref(), transfer, recipient)
        }
        ShareRecord::Destroy { share } => destroy_share(txn, clients, *share),
        ShareRecord::Feed(relayed) => {
            if let Some(home) = folder_feeds::apply_relayed(txn, relayed) {
                txn.within(home, |txn| clients.queue.wake_watchers(txn, &mut clients.sessions));
            }
        }
        ShareRecord::OwnerCopy(owner_copy) => owner_copy::apply_owner_copy(
            txn,
            &mut clients.sessions,
            &mut clients.quotas,
            retention,
            secrets,
            owner_copy,
        ),
    }
    txn.results.reset_request();
}

/// Deletes a share for an administrator. Its files are erased only after the last session has ended, so no synced
/// folder sees their deletion.
fn destroy_share(txn: &mut Transaction, clients: &mut Clients, namespace: NamespaceId) {
    let Some(mut share) = txn.rows.share(namespace) else { return };
    shares::audit(&mut txn.results, &"an administrator", "deleted", &share);
    txn.rows.delete(&share.name_key());
    txn.rows.delete_if_present(&key(kind::LIMIT, namespace).done());
    // Reserve the path, since links to it remain. A synced folder would mistake a new share there for this share with
    // all files deleted.
    if share.is_committed && share.path_holder(txn.rows.kv()).is_none() {
        txn.rows.reserve_path(&share);
    }
    txn.rows.put(&key(kind::ERASING, namespace).done(), &namespace);
    // The owner becomes a former member too, to recover unsent changes. The share's creator needs no stored key,
    // because that user can derive it.
    let creator = UserKey::new(share.owner.clone(), share.owner_home, PublicKey([0; 32]));
    share.members.push(match &share.transferred {
        Some(transferred) => transferred.keys.entry.clone(),
        None => Member::new(creator, Role::Writer, share.key_epoch, Bytes::new(), [0; 32]),
    });
    shares::replace_members(txn, clients, ShareRow { is_deleted: true, ..share }, Vec::new());
}
