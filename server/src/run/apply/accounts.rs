//! Responds to the account requests that need several partitions, and announces changes to shares.
//!
//! Nothing is kept between requests. A client repeats a change until the state shows it, so a failover loses none.
//! A standby leaves the state machine's `Pending` in its replies, because its other partitions may lag.

mod ownership;
mod user_status;

use super::Apply;
use super::history::log_pressure;
use crate::error::ServerError;
use crate::services::login::{home_logins, share_login};
use crate::state::partition::Partition;
use crate::state::query::UserHome;
use bytes::Bytes;
use kfs_machine::effect::{Effect, Peer};
use kfs_machine::{AccountRecord, AccountResult, Caller, Notice, ShareRow, StoredUser};
use proto::login::Registration;
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, Outcome, Reply, Response, Role, ShareInfo, UserName,
};
use proto::{NamespaceId, NotificationNo, Position};
use tokio::time::Instant;

/// Shares and members in one page. Each takes less than 600 bytes.
const PAGE_ENTRIES: usize = 512;

impl Apply {
    /// Handles the notices of the record that a partition has just applied.
    pub(super) fn handle_notices(
        &mut self,
        partition: u32,
        effects: &mut Vec<Effect>,
        now: Instant,
    ) -> Result<(), ServerError> {
        let machine = &mut self.partitions[partition as usize].machine;
        let (notices, at) = (machine.take_notices(), machine.last_applied().unwrap_or_default());
        let is_active = self.failover.is_active();
        for notice in notices {
            match notice {
                Notice::Call { caller, frame, request: call } if is_active => {
                    for effect in effects.iter_mut() {
                        if let Effect::Answer { to, request, answer, payload, .. } = effect
                            && *request == frame
                        {
                            let mut result = self.respond(&caller, to, answer.at, &call, now);
                            result.iter_mut().flat_map(AccountResponse::shares_mut).for_each(ShareInfo::encode_owner);
                            *payload = Response::Account(result).encode();
                        }
                    }
                    self.check_stores()?;
                }
                Notice::AdminCall { to, replies_partition, number, frame, user, request } if is_active => {
                    let result = self.stored_user(&user).and_then(|user| self.credentials(user, None, &request, now));
                    self.check_stores()?;
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &result);
                }
                Notice::PolicyCall { to, replies_partition, number, frame, usage, changed } if is_active => {
                    let is_durable = !needs_checkpoint(&mut self.partitions[partition as usize], changed, now);
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &is_durable.then_some(usage));
                }
                Notice::StatusCall { to, replies_partition, number, frame, request } if is_active => {
                    let result = self.user_status(request, now);
                    self.check_stores()?;
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &result);
                }
                Notice::ConditionsCall { to, replies_partition, number, frame, report: Some(request) } if is_active => {
                    let report = self.report(&request, now);
                    self.check_stores()?;
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &report);
                }
                Notice::ConditionsCall { to, replies_partition, number, frame, report: None } if is_active => {
                    let conditions = self.conditions()?;
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &conditions);
                }
                Notice::StatusCall { .. } | Notice::ConditionsCall { .. } => {}
                Notice::SharesCall { to, replies_partition, number, frame, request } if is_active => {
                    let result = self.administer_shares(&request, now);
                    self.check_stores()?;
                    self.replies.admin(at.epoch, to, replies_partition, number, frame, &result);
                }
                Notice::Discarded(name) => self.packs.skip_grace(name),
                Notice::SharesChanged(home) => {
                    let sessions = self.partition_of(home).machine.sessions().filter(|peer| peer.namespace == home);
                    effects.extend(sessions.map(|to| announcement(to, at)));
                }
                // A starting server replays changes that it has logged before.
                Notice::Audit(line) if self.state.ready => tracing::info!(target: "audit", "{line}"),
                Notice::EarlyExpiry { home, reason } if self.state.ready => self.state.expiry_log.count(home, reason),
                Notice::HistoryPressure { home, pressure } if self.state.ready => log_pressure(home, pressure),
                Notice::Call { .. }
                | Notice::AdminCall { .. }
                | Notice::PolicyCall { .. }
                | Notice::SharesCall { .. } => {}
                Notice::Audit(_) | Notice::EarlyExpiry { .. } | Notice::HistoryPressure { .. } => {}
            }
        }
        Ok(())
    }

    fn respond(
        &mut self,
        caller: &Caller,
        peer: &Peer,
        at: Position,
        request: &AccountRequest,
        now: Instant,
    ) -> AccountResult {
        let user = self.stored_user(&caller.user).ok().filter(|user| user.namespace == caller.home);
        let user = user.ok_or(AccountRefusal::Revoked)?;
        match request {
            AccountRequest::StartRegistration { credential, message } => {
                // Otherwise a stolen device could test passwords without the login delay.
                caller.require_password()?;
                let response = Registration::respond(self.own.cluster(), user.name.as_str(), credential, message);
                Ok(AccountResponse::Registration(response.or(Err(AccountRefusal::Invalid))?.into()))
            }
            AccountRequest::UserKey { user } => self.user_key(user).map(AccountResponse::UserKey),
            AccountRequest::CreateShare { name, .. } => self.confirm_creation(caller, name),
            AccountRequest::SetMembers { share, .. }
            | AccountRequest::AmendShare { share, .. }
            | AccountRequest::DeleteShare { share } => self.forward(caller, *share, request),
            AccountRequest::TransferShare(transfer) => self.transfer(Some(caller), transfer, now),
            AccountRequest::Shares { after } => Ok(self.shares(caller, *after)),
            AccountRequest::SharesWithUsage { after } => {
                let mut response = self.shares(caller, *after);
                for share in response.shares_mut() {
                    self.add_usage(caller, share);
                }
                Ok(response)
            }
            AccountRequest::ShareRoots => Ok(self.share_roots(caller)),
            AccountRequest::Share { share } => {
                let mut info = self.share(caller, *share)?;
                // A previous owner who repeats a transfer waits for it too.
                if info.role == Some(Role::Owner) || info.transferred_to.is_some() {
                    let row = self.share_row(*share)?;
                    info.is_pending = !self.is_in_force(&row, now);
                }
                Ok(AccountResponse::Share(Box::new(info)))
            }
            AccountRequest::LeaveShare { share, key } => self.leave_share(caller, *share, key, now),
            AccountRequest::Ticket { share } => {
                let share = Box::new(self.share(caller, *share)?);
                let machine = &self.partition_of(share.namespace).machine;
                let view = UserHome { user, log_time: machine.log_time(), volatile: machine.volatile() };
                let login = share_login(self.own.cluster(), caller, peer, at, &share, &view)?;
                Ok(AccountResponse::Ticket { share, login })
            }
            AccountRequest::HomeTickets => {
                let machine = &self.partition_of(caller.home).machine;
                let view = UserHome { user, log_time: machine.log_time(), volatile: machine.volatile() };
                home_logins(self.own.cluster(), caller, peer, at, &view).map(AccountResponse::HomeTickets)
            }
            _ => self.credentials(user, Some(caller), request, now),
        }
    }

    /// Removes the caller from a share. `key` must be the caller's encrypted copy of the share's key. A member who is
    /// added again gets another copy, so an old request cannot remove them a second time.
    fn leave_share(&mut self, caller: &Caller, share: NamespaceId, key: &Bytes, now: Instant) -> AccountResult {
        let (info, row) = (self.share(caller, share)?, self.share_row(share)?);
        match info.role {
            Some(Role::Owner) => Err(AccountRefusal::Invalid),
            Some(_) if info.members.iter().any(|member| member.key != *key) => Err(AccountRefusal::Conflict),
            Some(_) => {
                let (number, version) = (self.partition_of(share).number, row.version);
                drop(self.own.append_body(number, &AccountRecord::Leave { share, member: caller.clone(), version }));
                Ok(AccountResponse::Pending)
            }
            None => Ok(if self.is_in_force(&row, now) { AccountResponse::Done } else { AccountResponse::Pending }),
        }
    }

    /// Handles the requests about credentials and devices, from users or administrators.
    fn credentials(
        &mut self,
        user: StoredUser,
        by: Option<&Caller>,
        request: &AccountRequest,
        now: Instant,
    ) -> AccountResult {
        let zero = &mut self.partitions[0];
        let (seen, change) = match request {
            AccountRequest::ChangeCredential { seen, change } => (*seen, change.clone()),
            AccountRequest::Devices => {
                return Ok(AccountResponse::Devices { devices: user.devices(&mut zero.store), seen: user.seen });
            }
            AccountRequest::DeviceActions { device, page } => {
                return Ok(self.device_actions(user.namespace, device, *page));
            }
            _ => return Err(AccountRefusal::Invalid),
        };
        if zero.machine.is_revoking(&user.name) {
            return Ok(AccountResponse::Pending);
        }
        if user.needs(&change, by, seen)? {
            drop(self.own.append_body(0, &AccountRecord::Change { user: user.name, by: by.cloned(), seen, change }));
        } else if !needs_checkpoint(zero, user.seen, now) {
            return Ok(AccountResponse::Done);
        }
        Ok(AccountResponse::Pending)
    }

    /// Lists one page of a device's destructive actions. A page covers one partition, so it always fits a record.
    fn device_actions(&mut self, home: NamespaceId, device: &str, page: u32) -> AccountResponse {
        let read = |at: &mut Partition| (at.number, kfs_machine::actions_of_device(&mut at.store, home, device));
        let mut pages = self.partitions.iter_mut().skip(page as usize).map(read).filter(|(_, found)| !found.is_empty());
        let (_, actions) = pages.next().unwrap_or_default();
        AccountResponse::DeviceActions { actions, next: pages.next().map(|(number, _)| number) }
    }

    fn shares(&mut self, caller: &Caller, after: NamespaceId) -> AccountResponse {
        let list = |partition: &mut Partition| ShareRow::list(&mut partition.store, caller.home, after, PAGE_ENTRIES);
        let mut numbers: Vec<NamespaceId> = self.partitions.iter_mut().flat_map(list).collect();
        numbers.sort_unstable();
        let (mut shares, mut entries) = (Vec::new(), 0);
        for number in numbers {
            let share = self.share(caller, number).ok();
            entries += 1 + share.as_ref().map_or(0, |share| share.members.len());
            shares.extend(share);
            if entries >= PAGE_ENTRIES {
                return AccountResponse::Shares { shares, next: Some(number) };
            }
        }
        AccountResponse::Shares { shares, next: None }
    }

    fn share(&mut self, caller: &Caller, share: NamespaceId) -> Result<ShareInfo, AccountRefusal> {
        let row = self.share_row(share)?;
        let mut info = row.seen_by(&caller.user, caller.home).ok_or(AccountRefusal::NoSuchShare)?;
        info.is_owner_removed = row.owner_home != caller.home && self.is_owner_removed(&row);
        info.folder = kfs_machine::folder(&mut self.partition_of(caller.home).store, caller.home, share);
        kfs_machine::add_limit_and_suspensions(&mut self.partition_of(share).store, &mut info);
        Ok(info)
    }

    fn add_usage(&mut self, caller: &Caller, share: &mut ShareInfo) {
        if share.role.is_none() || share.suspended.contains(&caller.user) {
            return;
        }
        let at = self.partition_of(share.namespace);
        let Some(mut usage) = at.machine.share_usage(&mut at.store, share.namespace) else { return };
        let beyond_disk = self.packs.usable_bytes().map_or(0, |usable| usage.free.bytes.saturating_sub(usable));
        usage.total.bytes -= beyond_disk;
        usage.free.bytes -= beyond_disk;
        share.usage = Some(Box::new(usage));
    }

    fn share_roots(&mut self, caller: &Caller) -> AccountResponse {
        let store = &mut self.partition_of(caller.home).store;
        let mut numbers = ShareRow::list(store, caller.home, NamespaceId(0), ShareInfo::MAX_PER_OWNER);
        let is_creator = |share: ShareInfo| share.role.is_some() && share.origin.namespace() == caller.home;
        numbers.retain(|number| self.share(caller, *number).is_ok_and(is_creator));
        let store = &mut self.partition_of(caller.home).store;
        let roots = numbers.into_iter().filter_map(|number| kfs_machine::share_root(store, number));
        AccountResponse::ShareRoots(roots.filter(|root| !root.has_xattrs && root.rights.is_none()).collect())
    }

    fn stored_user(&mut self, name: &UserName) -> Result<StoredUser, AccountRefusal> {
        kfs_machine::user(&mut self.partitions[0].store, name).ok_or(AccountRefusal::NoSuchUser)
    }

    fn partition_of(&mut self, namespace: NamespaceId) -> &mut Partition {
        &mut self.partitions[self.own.cluster().layout().partition_of(namespace) as usize]
    }

    /// Fails if any row read has failed. An unreadable row looks absent, so no response may be sent before this check.
    pub(in crate::run) fn check_stores(&mut self) -> Result<(), ServerError> {
        for partition in &mut self.partitions {
            partition.store.check()?;
        }
        Ok(())
    }
}

/// Whether no checkpoint covers `change` yet; if so, requests one. No client would replay such a change if Kafka lost
/// it.
fn needs_checkpoint(partition: &mut Partition, change: Position, now: Instant) -> bool {
    let is_needed = (change.epoch, change.offset) >= (partition.machine.epoch(), partition.checkpointed_offset());
    if is_needed && !partition.store.is_frozen() {
        partition.checkpoint_soon(now);
    }
    is_needed
}

/// The message that tells a session that its user's shares have changed.
fn announcement(to: Peer, at: Position) -> Effect {
    let (number, request) = ShareInfo::ANNOUNCEMENT;
    let answer = Reply::bare(at, NotificationNo(0), Ok(Outcome::Done));
    Effect::Answer { to, number, request, after_checkpoint: None, answer, payload: Bytes::new() }
}
