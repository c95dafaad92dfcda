//! Encodes the in-memory state for checkpoints.
//!
//! The dump is hashed, so its bytes never change for a released machine version. `migrate` has the earlier formats.

use super::Machine;
use super::accounts::{Accounts, AccountsState, LoginFailures, Preflights, Relocations, Revocation};
use super::clients::Clients;
use super::cluster::{Cluster, ClusterState, Registered, ServerRun};
use super::files::{Displaced, OpenFiles, OpenFilesState, Uploads, UploadsState};
use super::history::Gaps;
use super::locks::{CourtesyLocks, Locks, LocksState};
use super::migrate;
use super::queue::{Bursts, Flushes, Queue, QueueState, QueuedRequest, WaitReason, Watchers};
use super::quota::{Quotas, QuotasState};
use super::retention::{Cleanup, Holds, Retention, RetentionState};
use super::rows::Shared;
use super::sessions::{
    Access, EarlyFrames, HeldReply, RecentlyEnded, Session, SessionAuthors, Sessions, SessionsState, UnseenFiles,
};
use proto::keys::ClusterKey;
use proto::locks::FileLocks;
use proto::message::{Lease, PerResource, UserName};
use proto::{Epoch, Ino, LogTime, NamespaceId, Position, RequestNo, RunId, ServerId, SessionId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A dump's first byte, from machine version 3.
const FORMAT: u8 = 4;
/// MessagePack's header for an array of three elements.
const TRIPLE: u8 = 0x93;

/// The in-memory state as a checkpoint stores it. The order of the fields is frozen. Each is documented in its
/// component.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct MemoryState {
    pub epoch: Epoch,
    pub append_time: bool,
    pub volatile: bool,
    pub version: u32,
    pub applied: Option<Position>,
    pub hash: [u8; 32],
    pub now: LogTime,
    pub last_tick_append_ms: Option<i64>,
    pub runs: BTreeMap<RunId, ServerRun>,
    pub sessions: BTreeMap<SessionId, Shared<Session>>,
    pub ended: BTreeMap<SessionId, RecentlyEnded>,
    pub ended_order: BTreeSet<(Position, SessionId)>,
    pub unlinked: BTreeMap<Ino, BTreeSet<SessionId>>,
    pub held: BTreeMap<u64, HeldReply>,
    pub next_held: u64,
    pub login_failures: BTreeMap<UserName, LoginFailures>,
    #[serde(default)]
    pub servers: BTreeMap<ServerId, Registered>,
    #[serde(default)]
    pub upload_deadlines: BTreeMap<SessionId, LogTime>,
    pub reservations: BTreeMap<NamespaceId, BTreeMap<SessionId, PerResource<u64>>>,
    #[serde(default)]
    pub history_cursor: NamespaceId,
    #[serde(default)]
    pub grace_until: Option<LogTime>,
    #[serde(default)]
    pub locks: BTreeMap<Ino, Shared<FileLocks>>,
    #[serde(default)]
    pub queued: BTreeMap<(SessionId, RequestNo), WaitReason>,
    #[serde(default)]
    pub waiting: BTreeMap<u64, Shared<QueuedRequest>>,
    #[serde(default)]
    pub next_waiting: u64,
    #[serde(default)]
    pub contended: BTreeMap<Lease, LogTime>,
    #[serde(default)]
    pub has_orphans: bool,
    #[serde(default)]
    pub pending_free: BTreeSet<Ino>,
    #[serde(default)]
    pub has_more_ready: bool,
    #[serde(default)]
    pub disk_full_since: Option<Position>,
    /// Dumped separately, because the version-1 layout above is frozen.
    #[serde(skip)]
    pub v2: MemoryStateV2,
    #[serde(skip)]
    pub v3: MemoryStateV3,
}

/// In-memory state that machine version 2 adds. It must keep its default value until the version is raised.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MemoryStateV2 {
    pub cleanups: BTreeMap<NamespaceId, Cleanup>,
    pub relocations: Relocations,
    pub watchers: Watchers,
    /// The rights of the sessions that opened after the upgrade to version 2.
    pub access: BTreeMap<SessionId, Access>,
    /// Partition 0: revocations that are not in force everywhere yet.
    pub revocations: Vec<Revocation>,
    #[serde(skip_serializing_if = "CourtesyLocks::is_empty")]
    pub courtesy: CourtesyLocks,
    #[serde(skip_serializing_if = "Displaced::is_empty")]
    pub displaced: Displaced,
    #[serde(skip_serializing_if = "UnseenFiles::is_empty")]
    #[serde(rename = "unshown")]
    pub unseen_files: UnseenFiles,
}

/// In-memory state that machine version 3 adds. It must keep its default value until the version is raised.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct MemoryStateV3 {
    pub authors: SessionAuthors,
    pub holds: Holds,
    /// Empty before machine version 4.
    #[serde(skip_serializing_if = "Preflights::is_empty")]
    pub preflights: Preflights,
    pub gaps: Gaps,
    pub bursts: Bursts,
    pub flushes: Flushes,
    /// The namespace at which the round-robin cleanup continues.
    #[serde(rename = "cleanup_turn")]
    pub cleanup_cursor: NamespaceId,
    /// Empty before machine version 9.
    #[serde(skip_serializing_if = "EarlyFrames::is_empty")]
    pub early: EarlyFrames,
}

impl Machine {
    /// Gives each component its part of a checkpoint.
    pub(super) fn from_state(partition: u32, secrets: Arc<ClusterKey>, live: MemoryState) -> Machine {
        Machine {
            cluster: Cluster::restore(ClusterState {
                epoch: live.epoch,
                append_time: live.append_time,
                volatile: live.volatile,
                version: live.version,
                applied: live.applied,
                hash: live.hash,
                now: live.now,
                last_tick_append_ms: live.last_tick_append_ms,
                runs: live.runs,
                servers: live.servers,
            }),
            retention: Retention::restore(RetentionState {
                history_cursor: live.history_cursor,
                cleanups: live.v2.cleanups,
                holds: live.v3.holds,
                gaps: live.v3.gaps,
                cleanup_cursor: live.v3.cleanup_cursor,
            }),
            accounts: Accounts::restore(AccountsState {
                login_failures: live.login_failures,
                revocations: live.v2.revocations,
            }),
            relocations: live.v2.relocations,
            preflights: live.v3.preflights,
            unseen_files: live.v2.unseen_files,
            clients: Clients {
                sessions: Sessions::restore(SessionsState {
                    live: live.sessions,
                    ended: live.ended,
                    ended_order: live.ended_order,
                    held: live.held,
                    next_held: live.next_held,
                    grace_until: live.grace_until,
                    contended: live.contended,
                    access: live.v2.access,
                    authors: live.v3.authors,
                    early: live.v3.early,
                }),
                queue: Queue::restore(QueueState {
                    queued: live.queued,
                    waiting: live.waiting,
                    next_waiting: live.next_waiting,
                    has_more_ready: live.has_more_ready,
                    watchers: live.v2.watchers,
                }),
                open_files: OpenFiles::restore(OpenFilesState {
                    unlinked: live.unlinked,
                    pending_free: live.pending_free,
                    displaced: live.v2.displaced,
                }),
                uploads: Uploads::restore(UploadsState { deadlines: live.upload_deadlines }),
                locks: Locks::restore(LocksState { files: live.locks, courtesy: live.v2.courtesy }),
                quotas: Quotas::restore(QuotasState {
                    reservations: live.reservations,
                    disk_full_since: live.disk_full_since,
                }),
                bursts: live.v3.bursts,
                flushes: live.v3.flushes,
            },
            partition,
            secrets,
            server: None,
            has_orphans: live.has_orphans,
            referenced_before: (Epoch(0), 0),
            notices: Vec::new(),
        }
    }

    /// Gathers the stored state of all components. Large values are shared, not copied.
    pub(super) fn memory_state(&self) -> MemoryState {
        let cluster = self.cluster.state().clone();
        let sessions = self.clients.sessions.state().clone();
        let queue = self.clients.queue.state().clone();
        let open_files = self.clients.open_files.state().clone();
        let uploads = self.clients.uploads.state().clone();
        let locks = self.clients.locks.state().clone();
        let quotas = self.clients.quotas.state().clone();
        let retention = self.retention.state().clone();
        let accounts = self.accounts.state().clone();
        MemoryState {
            epoch: cluster.epoch,
            append_time: cluster.append_time,
            volatile: cluster.volatile,
            version: cluster.version,
            applied: cluster.applied,
            hash: cluster.hash,
            now: cluster.now,
            last_tick_append_ms: cluster.last_tick_append_ms,
            runs: cluster.runs,
            sessions: sessions.live,
            ended: sessions.ended,
            ended_order: sessions.ended_order,
            unlinked: open_files.unlinked,
            held: sessions.held,
            next_held: sessions.next_held,
            login_failures: accounts.login_failures,
            servers: cluster.servers,
            upload_deadlines: uploads.deadlines,
            reservations: quotas.reservations,
            history_cursor: retention.history_cursor,
            grace_until: sessions.grace_until,
            locks: locks.files,
            queued: queue.queued,
            waiting: queue.waiting,
            next_waiting: queue.next_waiting,
            contended: sessions.contended,
            has_orphans: self.has_orphans,
            pending_free: open_files.pending_free,
            has_more_ready: queue.has_more_ready,
            disk_full_since: quotas.disk_full_since,
            v2: MemoryStateV2 {
                cleanups: retention.cleanups,
                relocations: self.relocations.clone(),
                watchers: queue.watchers,
                access: sessions.access,
                revocations: accounts.revocations,
                courtesy: locks.courtesy,
                displaced: open_files.displaced,
                unseen_files: self.unseen_files.clone(),
            },
            v3: MemoryStateV3 {
                authors: sessions.authors,
                early: sessions.early,
                holds: retention.holds,
                preflights: self.preflights.clone(),
                gaps: retention.gaps,
                bursts: self.clients.bursts.clone(),
                flushes: self.clients.flushes.clone(),
                cleanup_cursor: retention.cleanup_cursor,
            },
        }
    }
}

impl MemoryState {
    pub(super) fn dump(&self) -> Vec<u8> {
        migrate::encode_old_dump(self).unwrap_or_else(|| {
            let mut dump = self.first_part_after(&[FORMAT, TRIPLE]);
            append_part(&mut dump, &self.v2);
            append_part(&mut dump, &self.v3);
            dump
        })
    }

    pub(super) fn from_dump(dump: &[u8]) -> Result<MemoryState, String> {
        match dump.split_first() {
            Some((&FORMAT, body)) => proto::msgpack::decode(body)
                .map(|(first, v2, v3)| MemoryState { v2, v3, ..first })
                .map_err(|error| error.to_string()),
            Some((&format, body)) => migrate::decode_old_dump(format, body),
            None => Err("it is empty".into()),
        }
    }

    /// Starts a dump with the fields of version 1, which are stored by position.
    pub(super) fn first_part_after(&self, header: &[u8]) -> Vec<u8> {
        let mut dump = header.to_vec();
        rmp_serde::encode::write(&mut dump, self).expect("the state has an encoding");
        dump
    }
}

/// Appends a later part, whose fields are stored by name.
pub(super) fn append_part(dump: &mut Vec<u8>, part: &impl Serialize) {
    rmp_serde::encode::write_named(dump, part).expect("the state has an encoding");
}
