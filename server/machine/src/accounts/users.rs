//! Stores users and credentials, and throttles logins. These rows exist only in partition 0.
//!
//! A decision that affects another partition goes into an outbox. It is resent as a server record until its delivery is
//! confirmed, and the target ignores duplicates. Password logins are throttled per user inside the state machine, so
//! that all replicas agree.

use super::revocation::{self, Revoked};
use super::{Accounts, user_status};
use crate::clients::Clients;
use crate::cluster::{self, Cluster, staged_key};
use crate::effect::{Effect, Verdict};
use crate::features::Feature;
use crate::history::{self, history_prefix};
use crate::kv::Kv;
use crate::rows::{
    self, EpochJump, Key, Rows, StoredUser, Transaction, decode, prefix_end, removed_keys_key, table, user, user_key,
};
use crate::sessions::{Session, UserEndedRow, user_ended_key};
use proto::frame::Frame;
use proto::keys::ClusterKey;
use proto::login::CredentialId;
use proto::message::{
    Admin, AdminOutcome, AdminReply, AdminRequest, NewCredential, NewUser, Quota, Refusal, SealedNamespaceKey,
    ServerRecord, Usage, UserInfo, UserName,
};
use proto::{Epoch, LogTime, NamespaceId, Position, RunId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Failed logins before a user's further attempts are delayed.
const UNTHROTTLED_FAILURES: u32 = 5;
/// The longest wait between attempts, in seconds of log time.
const MAX_WAIT_S: u64 = 60;
/// Failures are forgotten after this much log time.
const FAILURE_RETENTION_MS: u64 = 3_600_000;
/// The most users whose login failures are tracked. The user with the oldest failure is evicted first.
const MAX_THROTTLED_USERS: usize = 65_536;
/// The most devices per user.
pub(super) const MAX_DEVICES: usize = 256;
/// The most users in one page of the user list, and an upper estimate of the page's bytes.
const MAX_USERS_PAGE: usize = 1000;
const USERS_PAGE_BYTES: usize = 600_000;
/// The most users in one import.
const MAX_IMPORT: usize = 1_000_000;

/// A new epoch skips namespace numbers, because its state may lack the newest users but have their files. The gap is
/// small: from namespace 8192 on, inode numbers exceed 2^53 and lose precision in programs that store them as doubles.
const NAMESPACES_SKIPPED_PER_EPOCH: u32 = 256;

/// How many login attempts of a user have failed lately.
#[derive(Clone, Serialize, Deserialize)]
pub struct LoginFailures {
    failures: u32,
    last: LogTime,
}

/// A decision on its way to another partition.
#[derive(Clone, Serialize, Deserialize)]
struct OutboxRow {
    partition: u32,
    decision: Position,
    record: ServerRecord,
}

/// Counts over all users; partition 0 only.
#[derive(Clone, Serialize, Deserialize)]
pub struct UsersRow {
    pub next_namespace: NamespaceId,
    users: u64,
}

impl Accounts {
    pub fn login_attempt(&mut self, txn: &mut Transaction, attempt: [u8; 16], user: UserName, by: CredentialId) {
        let verdict = match by {
            // A device's secret cannot be guessed, so devices are never locked out.
            CredentialId::Device(_) => Verdict::Answer,
            CredentialId::Password => self.count_attempt(txn.ctx.now, user),
        };
        txn.results.effects.push(Effect::Decision { attempt, verdict });
    }

    /// Delays an attempt that comes too early. Any other attempt counts as failed until its success is logged.
    fn count_attempt(&mut self, now: LogTime, user: UserName) -> Verdict {
        let login_failures = &mut self.state.login_failures;
        let entry = login_failures.entry(user).or_insert(LoginFailures { failures: 0, last: now });
        if let Some(beyond) = entry.failures.checked_sub(UNTHROTTLED_FAILURES) {
            let wait_s = 1_u64.checked_shl(beyond).map_or(MAX_WAIT_S, |wait| wait.min(MAX_WAIT_S));
            let allowed = entry.last.plus_ms(wait_s * 1000);
            if now < allowed {
                return Verdict::SlowDown { retry_ms: allowed.0 - now.0 };
            }
        }
        entry.failures = entry.failures.saturating_add(1);
        entry.last = now;
        if login_failures.len() > MAX_THROTTLED_USERS
            && let Some(oldest) =
                login_failures.iter().min_by_key(|(_, entry)| entry.last).map(|(user, _)| user.clone())
        {
            login_failures.remove(&oldest);
        }
        Verdict::Answer
    }

    pub fn login_success(&mut self, user: &UserName) {
        self.state.login_failures.remove(user);
    }

    pub fn admin(
        &mut self,
        txn: &mut Transaction,
        cluster: &Cluster,
        secrets: &ClusterKey,

        frame: &Frame,
        request: AdminRequest,
        append_time_ms: i64,
    ) {
        let id = RunId(frame.header().sender);
        let result = match request.admin {
            Admin::State => Ok(admin_state(txn)),
            Admin::UserStage { users } => user_stage(txn, id, users),
            Admin::UserAdd { first_namespace, users } => user_add(txn, secrets, id, first_namespace, users),
            Admin::UserPasswd { user, seen, credential, public_key, namespace_keys } => {
                self.user_passwd(txn, &user, seen, credential, public_key, namespace_keys)
            }
            Admin::DeviceAdd { user, seen, credential } => device_add(txn, &user, seen, credential),
            Admin::UserQuota { user, seen, quota } => user_quota(txn, &user, seen, quota),
            Admin::Usage { namespaces } => usage(txn, &namespaces),
            Admin::UserRemove { user } => self.user_remove(txn, &user),
            Admin::User { user } => find_user(&mut txn.rows, &user).map(|user| AdminOutcome::User {
                info: user.info(),
                seen: user.seen,
                namespace_keys: user.namespace_keys,
            }),
            Admin::UserList { after } => Ok(user_list(&mut txn.rows, after)),
            Admin::Servers => Ok(cluster.server_list(append_time_ms)),
        };
        txn.results.effects.push(Effect::Admin {
            to: id,
            replies_partition: request.replies_partition,
            number: frame.header().number,
            request: frame.hash(),
            answer: AdminReply { at: txn.ctx.at, result },
        });
    }

    fn user_passwd(
        &mut self,
        txn: &mut Transaction,
        name: &UserName,
        seen: Position,
        credential: NewCredential,
        public_key: Vec<u8>,
        namespace_keys: Vec<SealedNamespaceKey>,
    ) -> Result<AdminOutcome, Refusal> {
        let mut user = find_user(&mut txn.rows, name)?;
        if user.seen != seen {
            return Err(Refusal::Conflict);
        }
        if credential.id != CredentialId::Password {
            return Err(Refusal::Invalid);
        }

        if public_key.is_empty() {
            user.credentials.retain(|other| other.id != CredentialId::Password);
        } else {
            // The new key pair cannot decrypt anything that was encrypted for the old pair.
            user.credentials.clear();
            user.public_key = public_key;
            user.namespace_keys = namespace_keys;
        }
        user.credentials.push(credential);
        user.seen = txn.ctx.at;
        txn.rows.put(&user_key(name), &user);
        self.state.login_failures.remove(name);
        self.begin_revocation(txn, name, Revoked::AllCredentials, None);
        end_sessions_of(txn, &user);
        Ok(AdminOutcome::Done)
    }

    fn user_remove(&mut self, txn: &mut Transaction, name: &UserName) -> Result<AdminOutcome, Refusal> {
        let user = find_user(&mut txn.rows, name)?;

        let mut counts = user_counts(&mut txn.rows);
        counts.users = counts.users.saturating_sub(1);
        txn.rows.put(&users_key(), &counts);
        user_status::clear_disabled(&mut txn.rows, user.namespace);
        let begin = txn.ctx.begin_of(user.seen);
        txn.ctx.namespace = user.namespace;
        history::retire(txn, &user_key(name), &begin, &user);
        rows::keep_recovery_keys(txn, &user);
        self.begin_revocation(txn, name, Revoked::User { home: user.namespace }, None);
        end_sessions_of(txn, &user);
        Ok(AdminOutcome::Done)
    }

    pub fn expire_login_failures(&mut self, now: LogTime) {
        self.state.login_failures.retain(|_, entry| now < entry.last.plus_ms(FAILURE_RETENTION_MS));
    }
}

impl OutboxRow {
    fn effect(self) -> Effect {
        Effect::Deliver { partition: self.partition, decision: self.decision, record: self.record }
    }
}

impl UsersRow {
    pub fn read(kv: &mut dyn Kv) -> UsersRow {
        kv.get(&users_key()).map_or(UsersRow { next_namespace: NamespaceId(1), users: 0 }, |row| decode(&row))
    }

    /// How many namespaces below the next one have no user. It grows with each removal.
    pub fn vacant(&self) -> u64 {
        u64::from(self.next_namespace.0).saturating_sub(self.users + 1)
    }

    /// The homes of all users. `None` if their number is wrong, as when a row cannot be read.
    pub fn homes(&self, kv: &mut dyn Kv) -> Option<BTreeSet<NamespaceId>> {
        let mut homes = BTreeSet::new();
        kv.scan(&[table::USER], &prefix_end(&[table::USER]), &mut |_, row| {
            homes.insert(decode::<StoredUser>(row).namespace)
        });
        (homes.len() as u64 == self.users).then_some(homes)
    }
}

/// Applies partition 0's decision to end a user's sessions.
pub fn user_ended(txn: &mut Transaction, clients: &mut Clients, user: &UserName, decision: Position) {
    let key = user_ended_key(user);
    if txn.rows.get::<UserEndedRow>(&key).is_some_and(|row| decision <= row.decision) {
        // A duplicate delivery must not end the sessions that have opened since.
        return;
    }
    txn.rows.put(&key, &UserEndedRow { decision });
    clients.locks.drop_dormant_where(txn, &mut clients.open_files, |dormant| dormant.user == *user);
    let of_user = |session: &Session| session.user == *user && session.user_seen < decision;
    let ended = clients.sessions.live().iter().filter(|(_, session)| of_user(session));
    let ids: Vec<SessionId> = ended.map(|(id, _)| *id).collect();
    for id in ids {
        clients.end_after_recall(txn, id);
    }
}

/// Resets account state for a new epoch. Partition 0 may have lost decisions that other partitions have applied.
pub fn begin_epoch(txn: &mut Transaction, cluster: &Cluster, epoch: Epoch, may_lack_users: bool) {
    // Earlier tickets are invalid anyway. These rows would lock out a user whose last change partition 0 has lost.
    for (key, _) in txn.rows.list::<UserEndedRow>(&[table::USER_ENDED], usize::MAX) {
        txn.rows.delete(&key);
    }
    revocation::forget_revocations(&mut txn.rows);
    let jump = EpochJump::between(cluster.epoch(), epoch);
    if txn.ctx.at.partition == 0 && (may_lack_users || jump.is_some()) {
        let mut counts = user_counts(&mut txn.rows);
        let counted = epoch.0.saturating_sub(cluster.epoch().0).saturating_mul(NAMESPACES_SKIPPED_PER_EPOCH);
        let next = counts.next_namespace.0.saturating_add(jump.map_or(counted, EpochJump::skipped_namespaces));
        counts.next_namespace = NamespaceId(next.min(NamespaceId::MAX.0));
        txn.rows.put(&users_key(), &counts);
    }
}

pub fn confirm_delivery(rows: &mut Rows, decision: Position) {
    let key = outbox_key(decision);
    if rows.get_bytes(&key).is_some() {
        rows.delete(&key);
    }
}

fn user_counts(rows: &mut Rows) -> UsersRow {
    UsersRow::read(rows.kv())
}

fn find_user(rows: &mut Rows, name: &UserName) -> Result<StoredUser, Refusal> {
    rows.get(&user_key(name)).ok_or(Refusal::NoSuchUser)
}

fn admin_state(txn: &mut Transaction) -> AdminOutcome {
    let row = user_counts(&mut txn.rows);
    AdminOutcome::State { next_namespace: row.next_namespace, users: row.users, version: txn.ctx.version }
}

/// Stores a batch of users for the import that `user_add` completes.
fn user_stage(txn: &mut Transaction, id: RunId, users: Vec<NewUser>) -> Result<AdminOutcome, Refusal> {
    let key = staged_key(id).u64(txn.ctx.at.offset).done();
    txn.rows.put(&key, &users);
    Ok(AdminOutcome::Done)
}

fn user_add(
    txn: &mut Transaction,
    secrets: &ClusterKey,
    id: RunId,
    first: NamespaceId,
    users: Vec<NewUser>,
) -> Result<AdminOutcome, Refusal> {
    let staged: Vec<(Vec<u8>, Vec<NewUser>)> = txn.rows.list(&staged_key(id).done(), usize::MAX);
    cluster::unstage(&mut txn.rows, id);
    let users: Vec<NewUser> = staged.into_iter().flat_map(|(_, users)| users).chain(users).collect();
    let mut counts = user_counts(&mut txn.rows);
    if txn.ctx.has(Feature::NamespaceGaps) {
        counts.next_namespace = counts.next_namespace.max(first);
    }
    if first != counts.next_namespace {
        return Err(Refusal::Conflict);
    }
    let last = u64::from(first.0) + users.len() as u64;
    let limit = if txn.ctx.has(Feature::Shares) { NamespaceId::FIRST_SHARE } else { NamespaceId::MAX };
    if users.len() > MAX_IMPORT || last > u64::from(limit.0) {
        return Err(Refusal::TooLarge);
    }
    let mut names = BTreeSet::new();
    for user in &users {
        if !names.insert(&user.name) || txn.rows.get_bytes(&user_key(&user.name)).is_some() {
            return Err(Refusal::UserExists);
        }
    }

    for user in users {
        let namespace = counts.next_namespace;
        counts.next_namespace = NamespaceId(namespace.0 + 1);
        counts.users += 1;
        let stored = StoredUser {
            name: user.name,
            uid: user.uid,
            gid: user.gid,
            namespace,
            partition: secrets.layout().partition_of(namespace),
            credentials: user.credentials,
            public_key: user.public_key,
            namespace_keys: user.namespace_keys,
            quota: Quota::default(),
            seen: txn.ctx.at,
        };
        txn.rows.put(&user_key(&stored.name), &stored);
    }
    txn.rows.put(&users_key(), &counts);
    Ok(AdminOutcome::Done)
}

fn device_add(
    txn: &mut Transaction,
    name: &UserName,
    seen: Position,
    credential: NewCredential,
) -> Result<AdminOutcome, Refusal> {
    let mut user = find_user(&mut txn.rows, name)?;
    if user.seen != seen {
        return Err(Refusal::Conflict);
    }
    if credential.id == CredentialId::Password {
        return Err(Refusal::Invalid);
    }
    if user.credential(&credential.id).is_some() {
        return Err(Refusal::Exists);
    }
    if user.credentials.len() > MAX_DEVICES {
        return Err(Refusal::TooLarge);
    }

    user.credentials.push(credential);
    user.seen = txn.ctx.at;
    txn.rows.put(&user_key(name), &user);
    Ok(AdminOutcome::Done)
}

fn user_quota(txn: &mut Transaction, name: &UserName, seen: Position, quota: Quota) -> Result<AdminOutcome, Refusal> {
    let mut user = find_user(&mut txn.rows, name)?;
    if user.seen != seen {
        return Err(Refusal::Conflict);
    }

    user.quota = quota;
    user.seen = txn.ctx.at;
    txn.rows.put(&user_key(name), &user);
    let decision = txn.ctx.at;
    let record = ServerRecord::Quota { namespace: user.namespace, quota, decision };
    deliver(txn, OutboxRow { partition: user.partition, decision, record });
    Ok(AdminOutcome::Done)
}

fn user_list(rows: &mut Rows, from: Option<UserName>) -> AdminOutcome {
    let start = match &from {
        // No name contains a zero byte, so this is just after the name's own row.
        Some(name) => [user_key(name), vec![0]].concat(),
        None => vec![table::USER],
    };
    let mut users: Vec<UserInfo> = Vec::new();
    let (mut bytes, mut end) = (0, true);
    rows.scan(&start, &prefix_end(&[table::USER]), &mut |_, value| {
        let info = decode::<StoredUser>(value).info();
        bytes += 200 + info.devices.iter().map(|device| device.len() + 5).sum::<usize>();
        if users.len() == MAX_USERS_PAGE || (bytes > USERS_PAGE_BYTES && !users.is_empty()) {
            end = false;
            return false;
        }
        users.push(info);
        true
    });
    AdminOutcome::Users { users, end }
}

/// Tells the user's partition to end the user's sessions.
fn end_sessions_of(txn: &mut Transaction, user: &StoredUser) {
    let decision = txn.ctx.at;
    let record = ServerRecord::UserEnded { user: user.name.clone(), decision };
    deliver(txn, OutboxRow { partition: user.partition, decision, record });
}

fn deliver(txn: &mut Transaction, row: OutboxRow) {
    txn.rows.put(&outbox_key(row.decision), &row);
    txn.results.effects.push(row.effect());
}

/// The encrypted keys of a home, also after its user's removal: the secrets of shares derive from them.
pub fn home_keys(kv: &mut dyn Kv, name: &UserName, home: NamespaceId) -> Vec<SealedNamespaceKey> {
    if let Some(keys) = kv.get(&removed_keys_key(home)) {
        return decode(&keys);
    }
    let mut found = user(kv, name).filter(|user| user.namespace == home);
    // A removal before machine version 3 left the user's row only in history.
    let prefix = history_prefix(home, &user_key(name)).done();
    kv.scan(&prefix, &prefix_end(&prefix), &mut |_, row| {
        found.get_or_insert_with(|| decode(row));
        false
    });
    found.map(|user| user.namespace_keys).unwrap_or_default()
}

/// The decisions in the outbox, whose delivery is not confirmed yet.
pub fn deliveries(kv: &mut dyn Kv) -> Vec<Effect> {
    let mut effects = Vec::new();
    kv.scan(&[table::OUTBOX], &prefix_end(&[table::OUTBOX]), &mut |_, value| {
        effects.push(decode::<OutboxRow>(value).effect());
        true
    });
    effects
}

fn users_key() -> Vec<u8> {
    Key::new(table::META).bytes(b"users").done()
}

fn outbox_key(decision: Position) -> Vec<u8> {
    Key::new(table::OUTBOX).u32(decision.epoch.0).u64(decision.offset).u32(decision.index).done()
}

/// The usage of namespaces in this partition. It is zero for a namespace that was never opened.
fn usage(txn: &mut Transaction, namespaces: &[NamespaceId]) -> Result<AdminOutcome, Refusal> {
    if namespaces.len() > Admin::MAX_USAGES {
        return Err(Refusal::TooLarge);
    }
    let mut usage = |namespace: &NamespaceId| {
        let row = txn.rows.quota_row(*namespace);
        row.map_or(Usage::default(), |row| Usage { bytes: row.bytes_used, inodes: row.inodes_used, quota: row.quota })
    };
    Ok(AdminOutcome::Usages(namespaces.iter().map(&mut usage).collect()))
}
