//! Responds to transfers, to administrators' requests about shares, and to owners of shares in other partitions.

use super::{Apply, PAGE_ENTRIES, needs_checkpoint};
use crate::run::apply::owner_copies::Owner;
use crate::state::partition::Partition;
use kfs_machine::{
    self, AccountRecord, AccountResult, Caller, ShareRecord, ShareRequest, ShareResponse, ShareResult, ShareRow,
    TransferKeys,
};
use proto::keys::PublicKey;
use proto::message::{AccountRefusal, AccountRequest, AccountResponse, ShareHandover, UserKey, UserName};
use proto::{Name, NamespaceId};
use tokio::time::Instant;

impl Apply {
    pub(super) fn administer_shares(&mut self, request: &ShareRequest, now: Instant) -> ShareResult {
        let is_done = match request {
            ShareRequest::List { after } => return Ok(self.all_shares(*after)),
            ShareRequest::Keys { share, to } => {
                return Ok(ShareResponse::Keys(Box::new(self.transfer_keys(*share, to)?)));
            }
            ShareRequest::Transfer(transfer) => self.transfer(None, transfer, now)? == AccountResponse::Done,
            ShareRequest::Destroy { share } => {
                let row = self.share_row(*share)?;
                if !row.is_deleted {
                    self.append_for(*share, ShareRecord::Destroy { share: *share });
                }
                row.is_deleted && self.is_in_force(&row, now)
            }
        };
        Ok(if is_done { ShareResponse::Done } else { ShareResponse::Pending })
    }

    /// Transfers a share. `by` is `None` for an administrator.
    pub(super) fn transfer(&mut self, by: Option<&Caller>, transfer: &ShareHandover, now: Instant) -> AccountResult {
        let to = &transfer.to.entry.user;
        if self.user_key(&to.name)? != *to {
            return Err(AccountRefusal::Conflict);
        }
        let share = self.share_row(transfer.share).or(Err(AccountRefusal::NotOwner))?;
        // Encryption is randomised, so the encrypted secret identifies the request.
        if share.transferred.as_ref().is_some_and(|done| done.keys.secret == transfer.to.secret) {
            for home in transfer.previous.iter().map(|previous| previous.user.home).chain([share.owner_home]) {
                Owner::read(&mut self.partitions, &self.own, home).send_changes(&self.own);
            }
            return Ok(if self.is_in_force(&share, now) { AccountResponse::Done } else { AccountResponse::Pending });
        }
        let number = self.partition_of(share.namespace).number;
        let recipient = Owner::read(&mut self.partitions, &self.own, to.home).copy_for(number);
        let Partition { machine, store, .. } = self.partition_of(share.namespace);
        machine.check_transfer(store, by, transfer, &recipient)?;
        if by.is_some() && kfs_machine::is_disabled(&mut self.partitions[0].store, to.home) {
            return Err(AccountRefusal::AdministratorRequired);
        }
        if self.is_owner_removed(&share) && !share.is_kept() {
            return Err(AccountRefusal::NoSuchShare);
        }
        // If the owner was removed before machine version 3, the path was not reserved and another share may have it.
        if self.is_owner_removed(&share) && share.members.is_empty() && self.is_path_taken(&share) {
            return Err(AccountRefusal::NameTaken);
        }
        let transfer = Box::new(transfer.clone());
        self.append_for(share.namespace, ShareRecord::Transfer { by: by.cloned(), transfer, recipient });
        Ok(AccountResponse::Pending)
    }

    /// Forwards an owner's request to the share's partition. Once the record is applied, the repeated request is
    /// refused like a resent one, and the client reads the share.
    pub(super) fn forward(&mut self, caller: &Caller, share: NamespaceId, request: &AccountRequest) -> AccountResult {
        let Partition { machine, store, .. } = self.partition_of(share);
        machine.check_forward(store, caller, request)?;
        self.append_for(share, ShareRecord::Forward { caller: caller.clone(), request: request.clone() });
        Ok(AccountResponse::Pending)
    }

    /// Withdraws a new share if an older one has reserved its path.
    pub(super) fn confirm_creation(&mut self, caller: &Caller, name: &Name) -> AccountResult {
        let share = ShareRow::named(&mut self.partition_of(caller.home).store, caller.home, name);
        let share = share.ok_or(AccountRefusal::Conflict)?;
        let row = self.share_row(share)?;
        if self.is_path_taken(&row) {
            self.forward(caller, share, &AccountRequest::DeleteShare { share })?;
            return Err(AccountRefusal::NameTaken);
        }
        Ok(AccountResponse::Share(Box::new(self.share(caller, share)?)))
    }

    pub(super) fn user_key(&mut self, name: &UserName) -> Result<UserKey, AccountRefusal> {
        let user = self.stored_user(name)?;
        let public_key = PublicKey::from_slice(&user.public_key).or(Err(AccountRefusal::Invalid))?;
        Ok(UserKey::new(user.name, user.namespace, public_key))
    }

    fn all_shares(&mut self, after: NamespaceId) -> ShareResponse {
        let list = |partition: &mut Partition| ShareRow::all(&mut partition.store, after, PAGE_ENTRIES);
        let numbers = std::collections::BTreeSet::from_iter(self.partitions.iter_mut().flat_map(list));
        let (mut shares, mut entries) = (Vec::new(), 0);
        for number in numbers {
            let Ok(share) = self.share_row(number) else { continue };
            let is_owner_removed = self.is_owner_removed(&share);
            if !share.is_deleted && (!is_owner_removed || share.is_kept()) {
                let Partition { machine, store, .. } = self.partition_of(number);
                shares.push(machine.share_summary(store, &share, is_owner_removed));
            }
            entries += 1 + share.members.len();
            if entries >= PAGE_ENTRIES {
                return ShareResponse::List { shares, next: Some(number) };
            }
        }
        ShareResponse::List { shares, next: None }
    }

    fn transfer_keys(&mut self, share: NamespaceId, to: &UserName) -> Result<TransferKeys, AccountRefusal> {
        let share = self.share_row(share)?;
        let (creator, creator_home) = share.creator();
        Ok(TransferKeys {
            share: share.seen_by(&share.owner, share.owner_home).ok_or(AccountRefusal::NoSuchShare)?,
            creator_home,
            creator_keys: kfs_machine::home_keys(&mut self.partitions[0].store, creator, creator_home),
            owner: self.user_key(&share.owner).ok().filter(|owner| owner.home == share.owner_home),
            to: self.user_key(to)?,
        })
    }

    fn is_path_taken(&mut self, share: &ShareRow) -> bool {
        let reserved = self.partitions.iter_mut().find_map(|partition| share.path_holder(&mut partition.store));
        let holder = reserved.or_else(|| {
            let home = self.stored_user(share.creator().0).ok()?.namespace;
            ShareRow::named(&mut self.partition_of(home).store, home, &share.name)
        });
        holder.is_some_and(|holder| holder != share.namespace)
    }

    pub(super) fn is_owner_removed(&mut self, share: &ShareRow) -> bool {
        !self.stored_user(&share.owner).is_ok_and(|user| user.namespace == share.owner_home)
    }

    /// Whether the share's last change is checkpointed, and no session with outdated access is left.
    pub(super) fn is_in_force(&mut self, share: &ShareRow, now: Instant) -> bool {
        let partition = self.partition_of(share.namespace);
        !needs_checkpoint(partition, share.version, now) && !partition.machine.has_outdated_sessions(share.namespace)
    }

    pub(super) fn share_row(&mut self, share: NamespaceId) -> Result<ShareRow, AccountRefusal> {
        ShareRow::read(&mut self.partition_of(share).store, share).ok_or(AccountRefusal::NoSuchShare)
    }

    fn append_for(&mut self, share: NamespaceId, record: ShareRecord) {
        let partition = self.partition_of(share).number;
        drop(self.own.append_body(partition, &AccountRecord::Share(Box::new(record))));
    }
}
