//! Gives a share another owner in one record, from machine version 3.
//!
//! No file moves: the share keeps its namespace, partition, history and path. Sessions that could write stay open.

use super::shares::{self, MAX_KEY_BYTES, owned};
use super::{memberships, owner_copy};
use crate::clients::Clients;
use crate::cluster::Cluster;
use crate::device_actions;
use crate::features::Feature;
use crate::history::{self, folder_feeds};
use crate::kv::Kv;
use crate::notice::Caller;
use crate::quota::Quotas;
use crate::retention::Retention;
use crate::rows::shares::{key, kind};
use crate::rows::{NamespaceRow, OwnerCopy, PolicyChange, ShareRow, Transaction, Transferred, namespace_key};
use crate::sessions::Sessions;
use proto::NamespaceId;
use proto::keys::ClusterKey;
use proto::message::{AccountRefusal, ActionKind, Member, PerResource, Resource, Role, ShareHandover, ShareInfo};

/// Checks a share transfer before its record is written. `by` is `None` for an administrator.
pub fn check_transfer(
    cluster: &Cluster,
    kv: &mut dyn Kv,
    by: Option<&Caller>,
    transfer: &ShareHandover,
    recipient: &OwnerCopy,
) -> Result<(), AccountRefusal> {
    transferable(&mut cluster.read_transaction(kv), by, transfer, recipient).map(drop)
}

pub(super) fn transfer_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    retention: &mut Retention,
    secrets: &ClusterKey,
    by: Option<&Caller>,
    transfer: &ShareHandover,
    recipient: &OwnerCopy,
) {
    let Ok(mut share) = transferable(txn, by, transfer, recipient) else { return };
    let (from, to, members) = (share.owner_home, &transfer.to.entry.user, members_after(&share, transfer));
    if let Some(caller) = by.filter(|_| from != to.home) {
        device_actions::record(txn, caller, Some(&share), ActionKind::TransferredShare { to: to.name.clone() });
    }
    let action = format!("made {} the owner of", to.name);
    match by {
        Some(caller) => shares::audit(&mut txn.results, caller, &action, &share),
        None => shares::audit(&mut txn.results, &"an administrator", &action, &share),
    }
    owner_copy::apply_owner_copy(txn, &mut clients.sessions, &mut clients.quotas, retention, secrets, recipient);

    if from != to.home {
        history::inherited::keep_in_transfer(txn, share.namespace, to.home);
        if txn.within(from, |txn| folder_feeds::end(txn, share.namespace)) {
            txn.within(from, |txn| clients.queue.wake_watchers(txn, &mut clients.sessions));
        }
    }
    txn.rows.delete(&share.name_key());
    let mut keys = transfer.to.clone();
    keys.proof = keys.proof.filter(|_| txn.ctx.has(Feature::TransferProofs));
    let (creator, creator_home) = share.creator();
    share.transferred = Some(Transferred { creator: creator.clone(), creator_home, keys });
    (share.owner, share.owner_home) = (to.name.clone(), to.home);
    txn.rows.put(&share.name_key(), &share.namespace);
    txn.rows.reserve_path(&share);
    // An owner pays for all of the history and decides what to purge, and so reads all of it.
    memberships::end(txn, share.namespace, to.home);
    share.members.clone_from(&members);
    share.former.retain(|former| former.user.home != to.home);

    clients.sessions.update_sessions(&share);
    if from != to.home {
        move_usage(txn, &mut clients.sessions, &mut clients.quotas, retention, share.namespace, from, to.home);
        if txn.within(to.home, |txn| folder_feeds::begin(txn, share.namespace)) {
            txn.within(to.home, |txn| clients.queue.wake_watchers(txn, &mut clients.sessions));
        }
    }
    shares::replace_members(txn, clients, share, members);
}

fn move_usage(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    retention: &mut Retention,
    share: NamespaceId,
    from: NamespaceId,
    to: NamespaceId,
) {
    let used = txn.rows.usage_below_root(share);
    let (old, new) = (txn.rows.shared_usage(from), txn.rows.shared_usage(to));
    txn.rows.put(&key(kind::USAGE, from).done(), &PerResource::of(|of| old[of].saturating_sub(used[of])));
    txn.rows.put(&key(kind::USAGE, to).done(), &PerResource::of(|of| new[of].saturating_add(used[of])));
    txn.rows.put(&key(kind::OWNER, share).done(), &to);

    if let Some(row) = txn.rows.get::<NamespaceRow>(&namespace_key(share))
        && let Some(home) = txn.rows.get::<NamespaceRow>(&namespace_key(to))
    {
        // Clear the decision's position, or `set_quota` could ignore the new owner's quota as outdated.
        txn.rows.put(&namespace_key(share), &NamespaceRow { quota_decision: None, ..row });
        quotas.set_quota(txn, sessions, share, home.quota, home.quota_decision.unwrap_or_default());
    }
    // Keep the reservations, because they cover writes that mounts have already accepted.
    quotas.move_reservations(&mut txn.rows, sessions, share, from, to);
    // Recheck the previous owner's history limit: the share's history may have blocked that user's writes.
    retention.enforce_policy(txn, from, PolicyChange::default());
}

fn transferable(
    txn: &mut Transaction,
    by: Option<&Caller>,
    transfer: &ShareHandover,
    recipient: &OwnerCopy,
) -> Result<ShareRow, AccountRefusal> {
    let share = match by {
        Some(caller) => owned(txn, caller, transfer.share)?,
        None => txn.rows.share(transfer.share).ok_or(AccountRefusal::NoSuchShare)?,
    };
    if share.version != transfer.version {
        return Err(AccountRefusal::Conflict);
    }
    if !share.is_committed && share.members.is_empty() && share.transferred.is_none() {
        return Err(AccountRefusal::Unfinished);
    }
    let ShareHandover { to, previous, .. } = transfer;
    let is_valid = |entry: &Member| {
        (entry.role, entry.key_epoch) == (Role::Writer, share.key_epoch) && entry.key.len() <= MAX_KEY_BYTES
    };
    let is_previous = |Member { user, .. }: &Member| {
        share.role_of(&user.name, user.home) == Some(Role::Owner) && user.home != recipient.home
    };
    if !previous.iter().chain([&to.entry]).all(is_valid)
        || !previous.iter().all(is_previous)
        || to.secret.len() > MAX_KEY_BYTES
    {
        return Err(AccountRefusal::Invalid);
    }
    if members_after(&share, transfer).len() > ShareInfo::MAX_MEMBERS {
        return Err(AccountRefusal::TooManyMembers);
    }
    // If a device transfers a share and leaves it, only the device's action list tells the previous owner. The action
    // must therefore fit in that list.
    let action = ActionKind::TransferredShare { to: to.entry.user.name.clone() };
    if by.is_some_and(|caller| device_actions::is_full(txn, caller, &action)) {
        return Err(AccountRefusal::PasswordRequired);
    }
    // Only an administrator may move a share from under a quota to a user without one. The previous owner stays a
    // writer, and could store without limit.
    if by.is_some() && txn.rows.quota(share.namespace).bytes.is_some() && recipient.settings.quota.bytes.is_none() {
        return Err(AccountRefusal::AdministratorRequired);
    }
    // A transfer to the current owner only renews that user's keys.
    if share.owner_home != recipient.home {
        check_quota(txn, share.namespace, recipient)?;
        history::check_history_transfer(
            txn,
            share.namespace,
            recipient.home,
            recipient.settings.policy,
            recipient.settings.quota.bytes,
        )?;
    }
    Ok(share)
}

fn check_quota(txn: &mut Transaction, share: NamespaceId, recipient: &OwnerCopy) -> Result<(), AccountRefusal> {
    let OwnerCopy { home, settings, used_elsewhere } = *recipient;
    if txn.rows.owned_shares(home).len() >= ShareInfo::MAX_PER_OWNER {
        return Err(AccountRefusal::TooManyShares);
    }
    let root = PerResource { bytes: 0, inodes: 1 };
    let parts = [
        root,
        used_elsewhere,
        txn.rows.usage_below_root(home),
        txn.rows.shared_usage(home),
        txn.rows.usage_below_root(share),
    ];
    let total = |of: Resource| parts.iter().map(|part| part[of]).fold(0, u64::saturating_add);
    let fits = Resource::ALL.into_iter().all(|of| settings.quota[of].is_none_or(|quota| total(of) <= quota));
    if fits { Ok(()) } else { Err(AccountRefusal::QuotaExceeded) }
}

fn members_after(share: &ShareRow, transfer: &ShareHandover) -> Vec<Member> {
    let others = share.members.iter().filter(|member| member.user.home != transfer.to.entry.user.home);
    others.chain(&transfer.previous).cloned().collect()
}
