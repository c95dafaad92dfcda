//! Creates and deletes shares, and changes their members.
//!
//! A share, its member list and its creator's home are in one partition. A change of members and the end of the
//! affected sessions are therefore one step, and the quota needs coordination only after a transfer.

use super::{AccountResult, memberships};
use crate::clients::Clients;
use crate::device_actions;
use crate::features::Feature;
use crate::notice::{Caller, Notice};
use crate::quota::Quotas;
use crate::retention::Retention;
use crate::rows::shares::{find, key, kind};
use crate::rows::{InodeRow, NamespaceRow, Results, ShareRow, Transaction, inode_key, namespace_key};
use crate::sessions::{self, Sessions};
use crate::{history, tree};
use proto::keys::{ClusterKey, ShareSecret};
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, ActionKind, HistoryRequest, Member, Role, ShareChange, ShareInfo,
    UserName,
};
use proto::{Ino, Name, NamespaceId, Position};
use std::collections::BTreeSet;

/// The size limit of a member's encrypted key, which normally takes 80 bytes.
pub(super) const MAX_KEY_BYTES: usize = 128;

pub fn create_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    secrets: &ClusterKey,
    owner: &Caller,
    name: &Name,
    origin: Ino,
    salt: [u8; 32],
) -> AccountResult {
    let name_key = key(kind::NAME, owner.home).bytes(name.as_bytes()).done();
    let share = match txn.rows.get(&name_key).and_then(|share| txn.rows.share(share)) {
        Some(share) if share.origin == origin => share,
        Some(_) => return Err(AccountRefusal::NameTaken),
        None => {
            let share = ShareRow {
                namespace: create_namespace(txn, &mut clients.sessions, &mut clients.quotas, secrets, owner.home)?,
                owner: owner.user.clone(),
                owner_home: owner.home,
                name: name.clone(),
                origin,
                is_committed: false,
                salt,
                key_epoch: 1,
                version: txn.ctx.at,
                members: Vec::new(),
                former: Vec::new(),
                is_deleted: false,
                transferred: None,
            };
            txn.rows.put(&name_key, &share.namespace);
            save_share(txn, &share);
            audit(&mut txn.results, owner, "created", &share);
            share
        }
    };
    let info = share.seen_by(&owner.user, owner.home).ok_or(AccountRefusal::NotOwner)?;
    Ok(AccountResponse::Share(Box::new(info)))
}

pub fn change_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    retention: &mut Retention,
    owner: &Caller,
    request: &AccountRequest,
) -> AccountResult {
    match request {
        AccountRequest::SetMembers { share, version, key_epoch, members } => {
            set_members(txn, clients, owner, *share, *version, *key_epoch, members)
        }
        AccountRequest::AmendShare { share, version, change } => {
            amend_share(txn, clients, owner, *share, *version, change)
        }
        AccountRequest::DeleteShare { share } => delete_share(txn, clients, retention, owner, *share),
        _ => Err(AccountRefusal::Invalid),
    }
}

fn set_members(
    txn: &mut Transaction,
    clients: &mut Clients,
    owner: &Caller,
    share: NamespaceId,
    version: Position,
    key_epoch: u32,
    members: &[Member],
) -> AccountResult {
    let (share, members) = with_members(owned_at(txn, owner, share, version)?, key_epoch, members)?;
    for Member { user, role, .. } in share.members.iter().filter(|old| !contains(&members, old)) {
        audit(&mut txn.results, owner, &format!("removed {} from", user.name), &share);
        let action = ActionKind::ChangedMember { user: user.name.clone(), from: Some(*role), to: None };
        device_actions::record(txn, owner, Some(&share), action);
    }
    for Member { user, role, .. } in &members {
        if !share.members.iter().any(|old| (&old.user, old.role) == (user, *role)) {
            audit(&mut txn.results, owner, &format!("gave {} {role} access to", user.name), &share);
            let action = ActionKind::ChangedMember {
                user: user.name.clone(),
                from: share.role_of(&user.name, user.home),
                to: Some(*role),
            };
            device_actions::record(txn, owner, Some(&share), action);
        }
    }
    for new in members.iter().filter(|new| !contains(&share.members, new)) {
        memberships::begin(txn, share.namespace, new.user.home);
    }
    replace_members(txn, clients, share, members);
    Ok(AccountResponse::Done)
}

fn amend_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    owner: &Caller,
    share: NamespaceId,
    version: Position,
    change: &ShareChange,
) -> AccountResult {
    let share = ShareRow { version: txn.ctx.at, ..owned_at(txn, owner, share, version)? };
    match change {
        ShareChange::Limit(bytes) => {
            clients.quotas.set_share_limit(txn, &mut clients.sessions, share.namespace, *bytes)
        }
        ShareChange::Confirm(users) => memberships::confirm(txn, owner, &share, users),
    }
    save_share(txn, &share);
    Ok(AccountResponse::Done)
}

/// Removes the caller from a share. The key generation stays, because only the owner can derive the next key.
pub fn leave_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    caller: &Caller,
    share: NamespaceId,
    version: Position,
) {
    let Some(share) = txn.rows.share(share).filter(|share| share.version == version) else { return };
    let Some(leaving) = find(&share.members, &caller.user, caller.home) else { return };
    if !txn.ctx.has(Feature::LeavingShares)
        || sessions::is_revoked(&mut txn.rows, &caller.user, caller.credential.as_ref(), caller.user_seen)
    {
        return;
    }
    let members = share.members.iter().filter(|member| *member != leaving).cloned().collect();
    audit(&mut txn.results, caller, "left", &share);
    let action = ActionKind::LeftShare { owner: share.owner.clone(), role: leaving.role };
    device_actions::record(txn, caller, Some(&share), action);
    replace_members(txn, clients, share, members);
}

fn delete_share(
    txn: &mut Transaction,
    clients: &mut Clients,
    retention: &mut Retention,
    owner: &Caller,
    namespace: NamespaceId,
) -> AccountResult {
    let share = owned(txn, owner, namespace)?;
    // The holder of a delegation may have created files that the server has not seen.
    let delegated = clients.sessions.delegated().of_others(namespace, owner.session);
    if share.members.is_empty() && !delegated.is_empty() {
        clients.sessions.note_contended(txn.ctx.now, &delegated);
        if !clients.sessions.revoke_expired(txn.ctx.now, &delegated) {
            clients.sessions.recall(txn, &delegated);
        }
        return Ok(AccountResponse::Pending);
    }
    check_empty(txn, &share)?;
    txn.rows.delete(&share.name_key());
    txn.rows.delete_if_present(&key(kind::LIMIT, namespace).done());
    txn.rows.release_path(&share);
    tree::forget_folder(txn, share.creator().1, namespace);
    let share = ShareRow { is_deleted: true, ..share };
    save_share(txn, &share);
    if share.former.is_empty() {
        txn.rows.delete(&key(kind::SHARE, namespace).done());
    }
    evict_outdated(txn, clients, &share);
    // Purge now, because no session can open the share later. Zero retention covers the files that are still being
    // freed.
    txn.ctx.namespace = namespace;
    for request in [HistoryRequest::SetRetention { retention_ms: 0 }, HistoryRequest::Purge { before: None }] {
        retention.history_request(txn, &clients.sessions, &request).or(Err(AccountRefusal::Invalid))?;
    }
    audit(&mut txn.results, owner, "deleted", &share);
    if share.is_committed {
        device_actions::record(txn, owner, Some(&share), ActionKind::DeletedShare);
    }
    Ok(AccountResponse::Done)
}

/// A removed user leaves all shares. Before machine version 3, the user's own shares lose their members.
pub(super) fn remove_from_shares(txn: &mut Transaction, clients: &mut Clients, home: NamespaceId) {
    for namespace in ShareRow::list(txn.rows.kv(), home, NamespaceId(0), usize::MAX) {
        let Some(mut share) = txn.rows.share(namespace) else { continue };
        let (is_owner, keeps_members) = (home == share.owner_home, txn.ctx.has(Feature::ShareTransfers));
        if is_owner && keeps_members {
            if share.members.is_empty() {
                // A former member with the current key generation would prevent the share's erasure.
                share.key_epoch += 1;
                txn.rows.release_path(&share);
            } else {
                txn.rows.reserve_path(&share);
            }
        }
        let stays = |member: &&Member| (keeps_members || !is_owner) && home != member.user.home;
        let members = share.members.iter().filter(stays).cloned().collect();
        replace_members(txn, clients, share, members);
    }
}

/// Stores a share and announces the change to its users.
pub(super) fn save_share(txn: &mut Transaction, share: &ShareRow) {
    let before = txn.rows.share(share.namespace).map(|before| before.users()).unwrap_or_default();
    txn.rows.put(&key(kind::SHARE, share.namespace).done(), share);
    update_index(txn, share.namespace, &before, &share.users());
}

/// Skips `count` share numbers. Each partition uses the numbers that `Layout::partition_of` maps to it.
pub fn skip_shares(txn: &mut Transaction, secrets: &ClusterKey, count: u32) {
    let next = next_share(txn).0.saturating_add(count * secrets.layout().request_partitions());
    txn.rows.put(&key(kind::NEXT, NamespaceId(0)).done(), &NamespaceId(next));
}

fn next_share(txn: &mut Transaction) -> NamespaceId {
    let first = NamespaceId(NamespaceId::FIRST_SHARE.0 + txn.ctx.at.partition);
    txn.rows.get(&key(kind::NEXT, NamespaceId(0)).done()).unwrap_or(first)
}

fn create_namespace(
    txn: &mut Transaction,
    sessions: &mut Sessions,
    quotas: &mut Quotas,
    secrets: &ClusterKey,
    home: NamespaceId,
) -> Result<NamespaceId, AccountRefusal> {
    let namespace = next_share(txn);
    let is_free = namespace < NamespaceId::MAX && !txn.rows.exists(Ino::root(namespace));
    if !is_free || txn.rows.owned_shares(home).len() >= ShareInfo::MAX_PER_OWNER {
        return Err(AccountRefusal::TooManyShares);
    }
    skip_shares(txn, secrets, 1);
    txn.rows.put(&key(kind::OWNER, namespace).done(), &home);
    tree::ensure_root(txn, namespace, txn.ctx.time);
    if let Some(NamespaceRow { quota, quota_decision: Some(decision), .. }) = txn.rows.get(&namespace_key(home)) {
        quotas.set_quota(txn, sessions, namespace, quota, decision);
    }
    crate::history::folder_feeds::note_new_share(txn, home, namespace);
    Ok(namespace)
}

pub(super) fn replace_members(txn: &mut Transaction, clients: &mut Clients, mut share: ShareRow, members: Vec<Member>) {
    let has_left = |old: &Member| members.iter().all(|new| new.user.home != old.user.home);
    for old in share.members.iter().filter(|old| has_left(old)) {
        memberships::lift_suspension(txn, share.namespace, old.user.home);
    }
    share.former.append(&mut share.members);
    share.former.retain(|old| !contains(&members, old));
    // A former member keeps the start of its history, because its sessions can outlive the removal by a lease.
    let excess = share.former.len().saturating_sub(ShareInfo::MAX_MEMBERS);
    for old in share.former.drain(..excess).filter(has_left) {
        memberships::end(txn, share.namespace, old.user.home);
    }
    (share.members, share.version) = (members, txn.ctx.at);
    save_share(txn, &share);
    evict_outdated(txn, clients, &share);
}

/// Ends the sessions, dormant locks and reservations that their users' roles no longer allow.
fn evict_outdated(txn: &mut Transaction, clients: &mut Clients, share: &ShareRow) {
    let namespace = share.namespace;
    let outdated = clients.sessions.mark_outdated(share);
    for id in outdated {
        clients.evict(txn, id);
    }
    // Ended sessions record only their user's name.
    let role = |user: &UserName| {
        let member = share.members.iter().find(|member| member.user.name == *user);
        share.role_of(user, member.map_or(share.owner_home, |member| member.user.home))
    };
    clients.locks.drop_dormant_where(txn, &mut clients.open_files, |dormant| {
        dormant.namespace == namespace && role(&dormant.user).is_none()
    });
    for id in clients.quotas.reservations().get(&share.owner_home).cloned().unwrap_or_default().into_keys() {
        if sessions::user_of_ended(&mut txn.rows, id, namespace).is_some_and(|user| role(&user) < Some(Role::Writer)) {
            clients.quotas.drop_reservation(id);
        }
    }
}

fn update_index(
    txn: &mut Transaction,
    share: NamespaceId,
    before: &BTreeSet<NamespaceId>,
    after: &BTreeSet<NamespaceId>,
) {
    let index_key = |home: &NamespaceId| key(kind::INDEX, *home).u32(share.0).done();
    before.difference(after).for_each(|home| txn.rows.delete(&index_key(home)));
    after.difference(before).for_each(|home| txn.rows.put(&index_key(home), &share));
    txn.results.notices.extend(before.union(after).map(|home| Notice::SharesChanged(*home)));
}

pub(super) fn audit(results: &mut Results, by: &impl std::fmt::Display, action: &str, share: &ShareRow) {
    let ShareRow { name, namespace, .. } = share;
    results.notices.push(Notice::Audit(format!("{by} {action} the share {name:?} (namespace {})", namespace.0)));
}

/// The share, if the caller owns it. The refusal does not reveal whether another user's share exists.
pub(super) fn owned(txn: &mut Transaction, caller: &Caller, share: NamespaceId) -> Result<ShareRow, AccountRefusal> {
    let is_owner = |share: &ShareRow| share.role_of(&caller.user, caller.home) == Some(Role::Owner);
    txn.rows.share(share).filter(is_owner).ok_or(AccountRefusal::NotOwner)
}

/// [`owned`], unless the share has changed since `version`.
pub(super) fn owned_at(
    txn: &mut Transaction,
    caller: &Caller,
    share: NamespaceId,
    version: Position,
) -> Result<ShareRow, AccountRefusal> {
    Some(owned(txn, caller, share)?).filter(|share| share.version == version).ok_or(AccountRefusal::Conflict)
}

/// Checks a `SetMembers` request. Returns the share with its new key generation, and its new members.
pub(super) fn with_members(
    mut share: ShareRow,
    key_epoch: u32,
    members: &[Member],
) -> Result<(ShareRow, Vec<Member>), AccountRefusal> {
    let mut members = members.to_vec();
    if let Some(transferred) = &mut share.transferred {
        let own = &mut transferred.keys.entry;
        let is_own =
            |new: &Member| (&new.user, new.key_epoch) == (&own.user, key_epoch) && new.key.len() <= MAX_KEY_BYTES;
        let index = members.iter().position(is_own).ok_or(AccountRefusal::Invalid)?;
        *own = members.remove(index);
    }
    if members.len() > ShareInfo::MAX_MEMBERS {
        return Err(AccountRefusal::TooManyMembers);
    }
    let mut homes = BTreeSet::from([share.owner_home]);
    let is_valid = |Member { user, role, key, .. }: &Member| {
        homes.insert(user.home) && !user.home.is_share() && *role < Role::Owner && key.len() <= MAX_KEY_BYTES
    };
    if !members.iter().all(is_valid) || !(share.key_epoch..=ShareSecret::LAST_EPOCH).contains(&key_epoch) {
        return Err(AccountRefusal::Invalid);
    }
    share.key_epoch = key_epoch;
    Ok((share, members))
}

pub(super) fn check_empty(txn: &mut Transaction, share: &ShareRow) -> Result<(), AccountRefusal> {
    txn.ctx.namespace = share.namespace;
    let has_files =
        txn.rows.get::<InodeRow>(&inode_key(Ino::root(share.namespace))).is_some_and(|root| root.entries > 0);
    let is_protected = share.is_committed && history::has_protected_history(txn);
    if has_files || is_protected || !share.members.is_empty() || !history::snapshots(txn).is_empty() {
        return Err(AccountRefusal::NotEmpty);
    }
    Ok(())
}

fn contains(members: &[Member], member: &Member) -> bool {
    find(members, &member.user.name, member.user.home).is_some()
}
