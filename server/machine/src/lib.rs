//! The deterministic state machine over one partition of the request log.
//!
//! Equal records give equal states, replies and notifications on every server. The machine uses no clock, I/O,
//! randomness or hash map. Large state lives in rows ([`kv`]). The rest belongs to the components of [`Machine`], and
//! each checkpoint stores it. `README.md` lists the components; `apply/request.rs` shows the path of a request.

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
    StatusResponse, StatusResult, TransferKeys, UsersRow, deleted_share, home_keys, homes_below, is_disabled,
    mirrored_homes, next_to_erase,
};
pub use cluster::{Condition, Conditions, Problem};
pub use cluster::{OF_NO_INCARNATION, Registered};
pub use device_actions::actions_of_device;
pub use features::Feature;
pub use features::MACHINE_VERSION;
pub use files::quotes_over;
pub use notice::{Caller, Notice, ShareRequest, StatusRequest};
pub use rows::{HistoryLimit, Mirror, PolicyChange, ShareRow, dated_epoch, is_content_row};
pub use rows::{STATE_CONTENT_BYTES, StoredUser, content, counted_chunk, is_referenced, user};
pub use sessions::Scope;
pub use sessions::{open_ticket, seal_ticket};
pub use transfers::Transfer;

use accounts::{Accounts, Preflights, Relocations, Revocation};
use clients::Clients;
use cluster::Cluster;
use dump::MemoryState;
use effect::{Effect, Peer};
use kv::Kv;
use proto::keys::ClusterKey;
use proto::message::{AccountRefusal, AccountRequest, Activity, ShareTransfer, UserName};
use proto::seal::Key;
use proto::{Epoch, LogTime, NamespaceId, Position, ServerId, SessionId};
use retention::Retention;
use rows::{prefix_end, table};
use sessions::UnseenFiles;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One partition's machine. Its rows are given to each call.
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
    /// Whose packs hold the content that the state refers to, where a server runs it.
    server: Option<ServerId>,
    /// Extents are still to be taken out of files that have ended.
    has_orphans: bool,
    /// The uploads that have been quoted since this program began stand before this.
    referenced_before: (Epoch, u64),
    notices: Vec<Notice>,
}

/// A machine's in-memory part at one moment. Taking it costs little, since what is
/// large is shared until it changes; encoding it may take as long as it likes.
pub struct Image(MemoryState);

/// A dump that cannot be read back.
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
    /// The machine of a partition that nothing has been applied to.
    pub fn new(partition: u32, secrets: Arc<ClusterKey>) -> Machine {
        Machine::from_state(partition, secrets, MemoryState { version: 1, ..MemoryState::default() })
    }

    /// The same where the record before the next one has been trimmed: that the log goes on from here, nobody can say
    /// before a server of this epoch is seen to go on in it. What clients send shows nothing, since it may come late. An
    /// epoch that begins there may have begun before, and this be another attempt or the same record once more; so no
    /// epoch is followed, even if it is said to begin from this very state.
    pub fn on_unproven_log(mut self) -> Machine {
        self.cluster.distrust_log();
        self
    }

    /// The same as this server runs it: it follows no other one's epoch in which content is only where that begins.
    pub fn of_server(mut self, server: ServerId) -> Machine {
        self.server = Some(server);
        self
    }

    /// The in-memory part as it is now, to be kept with the rows as they are now.
    pub fn image(&self) -> Image {
        Image(self.memory_state())
    }

    /// [`Image::dump`] of the present state.
    pub fn dump(&self) -> Vec<u8> {
        self.memory_state().dump()
    }

    /// The machine that was dumped, given the rows of that moment.
    pub fn restore(partition: u32, secrets: Arc<ClusterKey>, dump: &[u8]) -> Result<Machine, DumpError> {
        let live = MemoryState::from_dump(dump).map_err(|reason| DumpError { partition, reason })?;
        Ok(Machine::from_state(partition, secrets, live))
    }

    /// The same as a program of this version would run it, older or, in tests, newer
    /// than [`MACHINE_VERSION`].
    pub fn knowing(mut self, version: u32) -> Machine {
        self.cluster.set_known_version(version);
        self
    }

    /// Whether something here can expire, so that log time must move.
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

    /// A chain over everything applied so far: equal on machines that are equal.
    pub fn state_hash(&self) -> [u8; 32] {
        self.cluster.hash()
    }

    /// What an epoch is said to begin from: [`Machine::state_hash`] and all that is in memory. The chain alone is the same after two
    /// different records which change no row and tell nobody anything, as two ticks do. It costs a dump.
    pub fn dump_hash(&self) -> [u8; 32] {
        *blake3::hash(&self.dump()).as_bytes()
    }

    /// 0 before the first `Epoch` record.
    pub fn epoch(&self) -> Epoch {
        self.cluster.epoch()
    }

    /// Where the last record given to [`Machine::apply`] stood, skipped or not.
    pub fn last_applied(&self) -> Option<Position> {
        self.cluster.applied()
    }

    /// Up to where content must have been ingested for all that was quoted since this program
    /// began to be on this server: an epoch, and an offset of its chunks.
    pub fn quoted(&self) -> (Epoch, u64) {
        self.referenced_before
    }

    /// Whether the log may forget what it has acknowledged.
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

    /// How much there is of what comes and goes, for administrators.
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

    /// The sessions that live.
    pub fn sessions(&self) -> impl Iterator<Item = Peer> + '_ {
        self.clients.sessions.live().iter().map(|(id, session)| session.peer(*id))
    }

    /// The keys of the sessions that live or have ended lately, for whoever reads the log.
    pub fn session_keys(&self) -> impl Iterator<Item = (SessionId, Key)> + '_ {
        let live = self.clients.sessions.live().iter().map(|(id, session)| (*id, session.key.clone()));
        live.chain(self.clients.sessions.ended().iter().map(|(id, mark)| (*id, mark.key.clone())))
    }

    /// What has been decided here and not yet landed elsewhere.
    pub fn deliveries(&mut self, kv: &mut dyn Kv) -> Vec<Effect> {
        accounts::deliveries(kv)
    }

    /// The namespace of each dormant session that may still keep unlinked files.
    pub fn namespaces_with_dormant_files(&self) -> impl Iterator<Item = NamespaceId> {
        self.clients.locks.namespaces_with_dormant_files()
    }

    /// The size and home of this partition's largest history that can shrink.
    pub fn largest_history(&self, kv: &mut dyn Kv) -> Option<(u64, NamespaceId)> {
        retention::largest_history(&self.cluster, kv)
    }

    /// What the registered servers last reported; partition 0 only.
    pub fn conditions(&self, kv: &mut dyn Kv) -> Conditions {
        self.cluster.conditions(kv)
    }

    pub fn is_disk_full(&self) -> bool {
        self.clients.quotas.is_disk_full()
    }

    /// Oldest first.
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

    pub fn share_summary(&self, kv: &mut dyn Kv, share: &ShareRow, is_owner_removed: bool) -> ShareSummary {
        accounts::share_summary(&self.cluster, kv, share, is_owner_removed)
    }

    /// The refusal that a [`ShareRecord::Forward`] would meet.
    pub fn check_forward(
        &self,
        kv: &mut dyn Kv,
        caller: &Caller,
        request: &AccountRequest,
    ) -> Result<(), AccountRefusal> {
        accounts::check_forward(&self.cluster, kv, caller, request)
    }

    /// Checks a transfer before its record is written. Without a caller, an administrator asks.
    pub fn check_transfer(
        &self,
        kv: &mut dyn Kv,
        by: Option<&Caller>,
        transfer: &ShareTransfer,
        recipient: &Mirror,
    ) -> Result<(), AccountRefusal> {
        accounts::check_transfer(&self.cluster, kv, by, transfer, recipient)
    }

    /// Whether the request in this frame is a change that waits: what came with it is not kept yet.
    pub fn is_waiting(&self, at: Position) -> bool {
        self.clients.queue.is_waiting(at)
    }

    /// The frames of all such requests.
    pub fn waiting_frames(&self) -> impl Iterator<Item = Position> + '_ {
        self.clients.queue.waiting_frames()
    }

    /// The notices of the last record.
    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// Whether any namespace has history, which ticks would free while a disk is running full.
    pub fn has_history(kv: &mut dyn Kv) -> bool {
        let mut found = false;
        kv.scan(&[table::PAST], &prefix_end(&[table::PAST]), &mut |_, _| {
            found = true;
            false
        });
        found
    }

    /// Whether a session lives here.
    pub fn is_live(&self, session: SessionId) -> bool {
        self.clients.sessions.live().contains_key(&session)
    }
}

impl Image {
    /// What [`Machine::restore`] reads. It holds sessions' keys, so it belongs beside
    /// the cluster key and nowhere else.
    pub fn dump(&self) -> Vec<u8> {
        self.0.dump()
    }
}
