//! The deterministic state machine of kfs-server. It applies one partition of the request log, and returns the replies,
//! notifications and other [effects](effect) that the server must carry out.
//!
//! Large state lives in key-value rows ([`kv`]). The rest belongs to the components of [`Machine`], and each checkpoint
//! stores it as a *dump*. `../README.md` lists the components.
//!
//! # Invariants
//!
//! * Equal records give equal states and effects on every server. The machine uses no clock, I/O, randomness or hash
//!   map.
//! * A session's requests are admitted in order, and a resent change takes effect once.
//! * No reply shows a change while another session can still rely on a lease that the change invalidates.
//! * Rows, dumps and state hashes of a released machine version never change. New behaviour needs a `Feature`.
//!   Variant names and the order of fields are stored. Field names are stored in server records and in the dump parts
//!   of versions 2 and 3.
//!
//! # Files to read first
//!
//! * `src/apply/request.rs`: the path of a request, from its frame to its reply.
//! * `src/rows/transaction.rs`: the state that one frame reads and produces.
//! * `src/sessions/leases.rs`: how client caches stay coherent.

pub mod check;
pub mod effect;
pub mod kv;
pub mod limits;

mod accounts;
mod apply;
mod clients;
mod cluster;
mod command;
mod device_actions;
mod dump;
mod features;
mod files;
mod history;
mod locks;
mod migrate;
mod notice;
mod queue;
mod quota;
mod retention;
mod rows;
mod sessions;
mod transfers;
mod tree;

#[cfg(test)]
mod tests;

pub use accounts::{
    AccountRecord, AccountResult, Memberships, OwnerState, ShareRecord, ShareResponse, ShareResult, ShareSummary,
    StatusResponse, StatusResult, TransferKeys, UsersRow, add_limit_and_suspensions, copied_homes, deleted_share,
    home_keys, homes_below, is_disabled, next_to_erase,
};
pub use cluster::{Condition, Conditions, Problem};
pub use cluster::{OF_NO_INCARNATION, Registered};
pub use device_actions::actions_of_device;
pub use features::{MACHINE_VERSION, MIN_SERVED_VERSION};
pub use files::quotes_over;
pub use history::ThinningScope;
pub use history::folder_feeds::Relayed;
pub use notice::{Caller, Notice, ReportRequest, ShareRequest, StatusRequest};
pub use rows::shares::folder;
pub use rows::{HistoryLimit, OwnerCopy, PolicyChange, ShareRow, dated_epoch, is_content_row};
pub use rows::{STATE_CONTENT_BYTES, StoredUser, content, counted_chunk, is_referenced, user};
pub use rows::{StoredUsage, add_usage, file_count, find_path, home_usage};
pub use sessions::Scope;
pub use sessions::{open_ticket, seal_ticket};
pub use transfers::Transfer;
pub use tree::{is_marked_exhausted, share_root};

use accounts::{Accounts, Preflights, Relocations, Revocation};
use clients::Clients;
use cluster::Cluster;
use dump::MemoryState;
use effect::{Effect, Peer};
use features::Feature;
use kv::Kv;
use proto::keys::ClusterKey;
use proto::message::{AccountRefusal, AccountRequest, Activity, ShareHandover, ShareUsage, UserName};
use proto::seal::Key;
use proto::{Epoch, LogTime, NamespaceId, Position, ServerId, SessionId};
use retention::Retention;
use rows::{prefix_end, table};
use sessions::UnseenFiles;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The state machine of one partition. The caller owns the rows and passes them to each call.
pub struct Machine {
    cluster: Cluster,
    retention: Retention,
    accounts: Accounts,
    relocations: Relocations,
    preflights: Preflights,
    unseen_files: UnseenFiles,
    clients: Clients,
    partition: u32,
    secrets: Arc<ClusterKey>,
    /// The server that runs this machine and stores its pack files, if any.
    server: Option<ServerId>,
    /// Whether deleted or truncated files still have extents to free.
    has_orphans: bool,
    /// See [`Machine::quoted`].
    referenced_before: (Epoch, u64),
    notices: Vec<Notice>,
}

/// A copy-on-write copy of the machine's in-memory state. It is cheap to take, and can be encoded later without
/// blocking the machine.
pub struct Image(MemoryState);

/// A checkpoint's in-memory state could not be decoded.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot read the checkpoint of partition {partition}: {reason}; restore a snapshot, or run the kfs-server \
     version that wrote it"
)]
pub struct DumpError {
    partition: u32,
    reason: String,
}

impl Machine {
    /// Creates the machine of an empty partition.
    pub fn new(partition: u32, secrets: Arc<ClusterKey>) -> Machine {
        Machine::from_state(partition, secrets, MemoryState { version: 1, ..MemoryState::default() })
    }

    /// Marks the log as unverified, because the last applied record has been trimmed and cannot be compared.
    ///
    /// The next record from a server run that this state already knows verifies the log. Client records prove nothing,
    /// since they can arrive late. Until then the machine refuses every new epoch, even with a matching state hash: the
    /// epoch may have started in the trimmed part, so that its record is a retry or a duplicate.
    pub fn on_unproven_log(mut self) -> Machine {
        self.cluster.distrust_log();
        self
    }

    /// Names the server that runs this machine. The machine then refuses an epoch that another server starts after the
    /// log has lost uploads, because only that server may have their content.
    pub fn of_server(mut self, server: ServerId) -> Machine {
        self.server = Some(server);
        self
    }

    /// Captures the in-memory state. A checkpoint must store it with the rows of the same moment.
    pub fn image(&self) -> Image {
        Image(self.memory_state())
    }

    /// [`Image::dump`] of the present state.
    pub fn dump(&self) -> Vec<u8> {
        self.memory_state().dump()
    }

    /// Restores a machine from a dump. It must be used with the rows of the same checkpoint.
    pub fn restore(partition: u32, secrets: Arc<ClusterKey>, dump: &[u8]) -> Result<Machine, DumpError> {
        let live = MemoryState::from_dump(dump).map_err(|reason| DumpError { partition, reason })?;
        Ok(Machine::from_state(partition, secrets, live))
    }

    /// Sets the newest version that the machine supports, to emulate another release. Only tests can exceed
    /// [`MACHINE_VERSION`].
    pub fn knowing(mut self, version: u32) -> Machine {
        self.cluster.set_known_version(version);
        self
    }

    /// Whether any state can expire or awaits cleanup, so that the server must send ticks to advance log time.
    pub fn needs_ticks(&self) -> bool {
        self.clients.sessions.has_deadlines()
            || self.clients.open_files.has_tick_work()
            || self.clients.locks.has_dormant_files()
            || self.clients.quotas.is_disk_full()
            || self.accounts.has_login_failures()
            || self.retention.has_cleanups()
            || self.has_orphans
    }

    pub fn log_time(&self) -> LogTime {
        self.cluster.now()
    }

    /// A hash chain over all row writes and effects so far. Replicas at the same position have the same hash.
    pub fn state_hash(&self) -> [u8; 32] {
        self.cluster.hash()
    }

    /// The hash of the whole in-memory state, including [`Machine::state_hash`]. It identifies the state from which an
    /// epoch starts, and costs a dump. The state hash alone misses records without row writes or effects, such as
    /// ticks.
    pub fn dump_hash(&self) -> [u8; 32] {
        *blake3::hash(&self.dump()).as_bytes()
    }

    /// The current epoch, or 0 before the first `Epoch` record.
    pub fn epoch(&self) -> Epoch {
        self.cluster.epoch()
    }

    /// The position of the last record passed to [`Machine::apply`], even if it was skipped.
    pub fn last_applied(&self) -> Option<Position> {
        self.cluster.applied()
    }

    /// The epoch and chunk-topic offset up to which the server must store uploads, to have every chunk that a write has
    /// referenced since this process started.
    pub fn quoted(&self) -> (Epoch, u64) {
        self.referenced_before
    }

    /// Whether the log can lose acknowledged records.
    pub fn volatile(&self) -> bool {
        self.cluster.volatile()
    }

    /// The version of the machine's behaviour.
    pub fn version(&self) -> u32 {
        self.cluster.version()
    }

    /// The registered servers; partition 0 only.
    pub fn servers(&self) -> &BTreeMap<ServerId, Registered> {
        self.cluster.servers()
    }

    /// Counts of sessions, locks, queued requests and reserved bytes, for administrators.
    pub fn activity(&self) -> Activity {
        let reserved = self.clients.quotas.reservations().values().flat_map(BTreeMap::values);
        Activity {
            sessions: self.clients.sessions.live().len() as u64,
            locks: self.clients.locks.lock_counts().all(),
            waiting: self.clients.queue.queued().len() as u64,
            reserved_bytes: reserved.fold(0, |all: u64, has| all.saturating_add(has.bytes)),
        }
    }

    /// Whether the broker stamps records with their append time.
    pub fn append_time(&self) -> bool {
        self.cluster.append_time()
    }

    /// The live sessions.
    pub fn sessions(&self) -> impl Iterator<Item = Peer> + '_ {
        self.clients.sessions.live().iter().map(|(id, session)| session.peer(*id))
    }

    /// The user and device of each live session.
    pub fn callers(&self) -> impl Iterator<Item = Caller> + '_ {
        self.clients.sessions.live().keys().map(|id| self.clients.sessions.caller(*id))
    }

    /// The files with held or awaited locks.
    pub fn locked_files(&self) -> impl Iterator<Item = (proto::Ino, &proto::locks::FileLocks)> {
        self.clients.locks.files().iter().map(|(ino, file)| (*ino, &**file))
    }

    /// The keys of live and recently ended sessions, for tools that decrypt the log.
    pub fn session_keys(&self) -> impl Iterator<Item = (SessionId, Key)> + '_ {
        let live = self.clients.sessions.live().iter().map(|(id, session)| (*id, session.key.clone()));
        live.chain(self.clients.sessions.ended().iter().map(|(id, mark)| (*id, mark.key.clone())))
    }

    /// The decisions of partition 0 whose delivery to another partition is not confirmed yet.
    pub fn deliveries(&mut self, kv: &mut dyn Kv) -> Vec<Effect> {
        accounts::deliveries(kv)
    }

    /// The namespace of each dormant session that may still keep unlinked files.
    pub fn namespaces_with_dormant_files(&self) -> impl Iterator<Item = NamespaceId> {
        self.clients.locks.namespaces_with_dormant_files()
    }

    /// Whether every server of the cluster understands a [`ThinningScope`] other than `All`.
    pub fn has_thinning_scopes(&self) -> bool {
        Feature::ThinningScopes.is_in(self.version())
    }

    /// The size and home of this partition's largest history that can shrink within `scope`.
    pub fn largest_history(&self, kv: &mut dyn Kv, scope: ThinningScope) -> Option<(u64, NamespaceId)> {
        retention::largest_history(&self.cluster, kv, scope)
    }

    /// The problems that each registered server last reported; partition 0 only.
    pub fn conditions(&self, kv: &mut dyn Kv) -> Conditions {
        self.cluster.conditions(kv)
    }

    pub fn is_disk_full(&self) -> bool {
        self.clients.quotas.is_disk_full()
    }

    /// The revocations that are not yet in force in every partition, oldest first.
    pub fn pending_revocations(&self) -> &[Revocation] {
        self.accounts.pending_revocations()
    }

    pub fn is_revoking(&self, user: &UserName) -> bool {
        self.accounts.is_revoking(user)
    }

    pub fn revoked_sessions(&self, revocation: &Revocation) -> Vec<SessionId> {
        accounts::revoked_sessions(&self.clients.sessions, revocation)
    }

    /// Whether a session in the share still has a role that its member has lost.
    pub fn has_outdated_sessions(&self, share: NamespaceId) -> bool {
        self.clients.sessions.has_outdated_sessions(share)
    }

    pub fn owner_state(&self, kv: &mut dyn Kv, home: NamespaceId) -> OwnerState {
        accounts::owner_state(&self.cluster, kv, home)
    }

    /// The records that carry the changes of the shares that `home` owns in another partition to its feed.
    pub fn next_relayed(&self, kv: &mut dyn Kv, other: (&Machine, &mut dyn Kv), home: NamespaceId) -> Vec<Relayed> {
        let (other, other_kv) = other;
        let own = &mut self.cluster.read_transaction(kv);
        history::folder_feeds::next_relayed(own, &mut other.cluster.read_transaction(other_kv), home)
    }

    pub fn share_usage(&self, kv: &mut dyn Kv, share: NamespaceId) -> Option<ShareUsage> {
        accounts::share_usage(&mut self.cluster.read_transaction(kv), share)
    }

    pub fn share_summary(&self, kv: &mut dyn Kv, share: &ShareRow, is_owner_removed: bool) -> ShareSummary {
        accounts::share_summary(&self.cluster, kv, share, is_owner_removed)
    }

    /// Checks a request before it is written as a [`ShareRecord::Forward`].
    pub fn check_forward(
        &self,
        kv: &mut dyn Kv,
        caller: &Caller,
        request: &AccountRequest,
    ) -> Result<(), AccountRefusal> {
        accounts::check_forward(&self.cluster, kv, caller, request)
    }

    /// Checks a share transfer before its record is written. `by` is `None` for an administrator.
    pub fn check_transfer(
        &self,
        kv: &mut dyn Kv,
        by: Option<&Caller>,
        transfer: &ShareHandover,
        recipient: &OwnerCopy,
    ) -> Result<(), AccountRefusal> {
        accounts::check_transfer(&self.cluster, kv, by, transfer, recipient)
    }

    /// Whether the frame at `at` holds a queued change, whose inline content is not stored yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.clients.queue.is_waiting(at)
    }

    /// The frame positions of all queued changes.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.clients.queue.waiting_frames()
    }

    /// The notices of the last record.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// Whether any namespace has history that could be freed on a low disk.
    pub fn has_history(kv: &mut dyn Kv) -> bool {
        let mut found = false;
        kv.scan(&[table::PAST], &prefix_end(&[table::PAST]), &mut |_, _| {
            found = true;
            false
        });
        found
    }

    /// Whether the session is live in this partition.
    pub fn is_live(&self, session: SessionId) -> bool {
        self.clients.sessions.live().contains_key(&session)
    }
}

impl Image {
    /// Encodes the state for [`Machine::restore`]. The result contains session keys, so protect it like the cluster
    /// key.
    pub fn dump(&self) -> Vec<u8> {
        self.0.dump()
    }
}
