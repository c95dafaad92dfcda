//! The records that servers write to the request log, encrypted under the cluster key.

use super::admin::{AdminRequest, UserName};
use super::quota::Quota;
use crate::ids::{NamespaceId, Position, ServerId};
use crate::login::CredentialId;
use serde::{Deserialize, Serialize};

/// The body of a frame of kind `Server`. The sender is a server run. Its first record has the number 0, and later
/// numbers increase, possibly with gaps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerBody {
    pub record: ServerRecord,
}

/// The level of free space on a server's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskSpace {
    #[default]
    Enough,
    /// Space is low, so history expires early, oldest first.
    Short,
    /// The server needs the remaining space itself, and rejects requests that add inodes or content.
    Full,
}

impl DiskSpace {
    pub fn is_enough(&self) -> bool {
        *self == DiskSpace::Enough
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServerRecord {
    /// Starts a run of a server or an administrative command, and ends that server's previous run. Has the number 0.
    Incarnation {
        server: ServerId,
        /// The newest machine version that this server can run; 0 for a program that runs none.
        supports: u32,
    },
    /// Starts a run like `Incarnation`, and also starts the higher epoch in its frame header. Ends all sessions and
    /// leases.
    Epoch {
        server: ServerId,
        supports: u32,
        /// Whether the broker stamps records with `LogAppendTime`.
        append_time: bool,
        /// Whether an acknowledged record can be lost with the broker's process.
        volatile: bool,
        /// The hash of the state at which the epoch starts. A server with a different state must stop and fetch a state
        /// copy. `None` if the partition's log is intact, so that applying it gives the right state.
        #[serde(default)]
        from: Option<[u8; 32]>,
        /// The partition of `chunks` no longer matches the uploads that `server` has stored. Another server could reach
        /// the same state but lack referenced chunks, so it must fetch a state copy.
        #[serde(default)]
        uploads_lost: bool,
        /// The state comes from a backup or restore point, so the epoch suspends all memberships.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_restore: bool,
    },
    /// Advances log time by at most `elapsed_ms`, the monotonic time since this run's previous tick.
    Tick {
        elapsed_ms: u64,
        /// The free space on the sender's disk.
        #[serde(default, skip_serializing_if = "DiskSpace::is_enough")]
        disk: DiskSpace,
    },
    /// Switches the state machine to this version.
    Version { version: u32 },
    /// Partition 0: a login starts. The state machine decides whether to throttle it.
    LoginAttempt { attempt: [u8; 16], user: UserName, credential: CredentialId },
    /// Partition 0: that login succeeded; the user's failures are forgotten.
    LoginSuccess { attempt: [u8; 16], user: UserName, credential: CredentialId },
    /// Partition 0; in the others only [`Admin::Usage`](super::Admin::Usage).
    Admin(AdminRequest),
    /// Sent to a namespace's partition. Ends the user's sessions and invalidates their tickets, if the login predates
    /// `decision`, a position in partition 0.
    UserEnded { user: UserName, decision: Position },
    /// Sent to a namespace's partition. Sets its quota, unless a later decision has already arrived.
    Quota { namespace: NamespaceId, quota: Quota, decision: Position },
    /// Partition 0: the `UserEnded` or `Quota` record for this decision has reached its partition.
    Landed { decision: Position },
    /// Partition 0: a server's progress, and whether it is active. The first heartbeat registers the server. From then
    /// on, the log is not trimmed beyond its checkpoints.
    Heartbeat(Heartbeat),
    /// Partition 0: the cluster no longer waits for this server. Its next heartbeat would register it again.
    Deregister { server: ServerId },
}

/// A server's status for the other servers. Sent twice a second while there are sessions, and otherwise every 10 s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The server is active, or becomes active with this record.
    pub answers: bool,
    /// The server is unavailable: it is shutting down cleanly, or is still fetching a state copy.
    #[serde(default)]
    pub ends: bool,
    /// The partitions that have changed since this run's previous heartbeat, sorted by number. Every few seconds it
    /// lists all partitions, because a heartbeat can be lost.
    pub partitions: Vec<Progress>,
}

/// A server's progress in one partition. Offsets are exclusive, and refer to `requests` unless stated otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub partition: u32,
    pub applied: u64,
    /// This server or a previously active one has replied to all requests before this offset.
    pub answered: u64,
    /// The end of the last checkpoint. A restart needs no record before `checkpointed` - 1.
    pub checkpointed: u64,
    /// An offset of `chunks`. All chunks before it are on disk.
    pub ingested: u64,
    /// The offset at which the state had `hash`: the last applied multiple of [`Progress::HASH_EVERY`], or `applied` if
    /// the partition is idle.
    pub hash_at: u64,
    #[serde(with = "serde_bytes")]
    pub hash: [u8; 32],
    /// The offset at which this server's hash last matched the active server's; 0 if never compared.
    pub agreed: u64,
    pub activity: Activity,
}

/// A partition's statistics for administrators, taken at the same time as its [`Progress`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// Open sessions.
    pub sessions: u64,
    /// Held locks.
    pub locks: u64,
    /// Queued requests.
    pub waiting: u64,
    /// Quota reservations, including those kept for the successors of ended sessions.
    pub reserved_bytes: u64,
}

impl Progress {
    /// Servers report hashes at multiples of this offset, so that they can compare them although their progress
    /// differs.
    pub const HASH_EVERY: u64 = 64;
}
