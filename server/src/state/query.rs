//! The messages that other tasks send to the apply loop, which alone has access to the state.

mod probe;

pub(crate) use probe::{Offsets, Probe, Progress};

use crate::error::ServerError;
use crate::state::partition::Fork;
use crate::state::report::Storage;
use crate::storage::store::WrittenCheckpoint;
use crate::storage::store::state_copy::StoreReader;
use bytes::Bytes;
use kfs_machine::StoredUser;
use proto::chunk::ChunkName;
use proto::login::AsOf;
use proto::message::UserName;
use proto::{Epoch, LogTime, NamespaceId, ServerId, SessionId};
use tokio::sync::{mpsc, oneshot};

/// A message to the apply loop from another part of the server.
pub(crate) enum Control {
    Checkpointed {
        partition: u32,
        written: Result<WrittenCheckpoint, ServerError>,
        /// Whether the uploads that deferred replies depend on are durable too. See [`checkpoints`].
        with_uploads: bool,
    },
    Query(Query),
    /// The append that opens this server run in a partition may have failed, and must be repeated.
    RetryOpen(u32),
    /// Ingest, downloads and logins have started.
    Serving,
    Failed(ServerError),
}

/// A request to the apply loop, which alone has access to the state.
pub(crate) enum Query {
    Progress(std::sync::mpsc::SyncSender<Progress>),
    Storage(std::sync::mpsc::SyncSender<Storage>),
    /// Returns a reader of each partition's last checkpoint, or `None` for a partition without one.
    Stores(oneshot::Sender<Vec<Option<StoreReader>>>),
    /// Returns a copy of the partition's state, or `None` until all records before `applied` are applied.
    Fork {
        partition: u32,
        applied: u64,
        reply: oneshot::Sender<Option<Fork>>,
    },
    /// Returns the other running servers, or `None` if there are none.
    Peers(oneshot::Sender<Option<Peers>>),
    /// Reports the last round of restore points.
    RestorePoints {
        have_failed: bool,
        reply: oneshot::Sender<()>,
    },
    User {
        user: UserName,
        reply: oneshot::Sender<LoginState>,
    },
    /// Returns the log time and whether each session is live, or `None` until all records before `applied` are applied.
    LiveSessions {
        partition: u32,
        applied: u64,
        sessions: Vec<SessionId>,
        reply: oneshot::Sender<Option<(LogTime, Vec<bool>)>>,
    },
    /// Returns whether each upload is referenced in its namespace, and frees the others. The caller ensures that they
    /// can no longer be referenced.
    FreeUnreferenced {
        partition: u32,
        chunks: Vec<(NamespaceId, ChunkName)>,
        reply: oneshot::Sender<Vec<bool>>,
    },
    /// Returns the user's home, whether the session is live, and which of the chunks are unused. `None` unless the
    /// session is that of a transfer, such as `put` or `sync`.
    Unused {
        partition: u32,
        session: SessionId,
        chunks: Vec<ChunkName>,
        reply: oneshot::Sender<Option<(NamespaceId, bool, Vec<ChunkName>)>>,
    },
    /// Appends a record that frees a transfer's unused chunks, if this server is active.
    Discard {
        partition: u32,
        session: SessionId,
        chunks: Vec<ChunkName>,
        reply: oneshot::Sender<()>,
    },
    /// Returns a small chunk that is stored in the rows, and whether the request that carried it has been executed.
    Content {
        partition: u32,
        name: ChunkName,
        reply: oneshot::Sender<(Option<Bytes>, bool)>,
    },
}

/// The part of the state that a login needs.
pub(crate) struct LoginState {
    /// The time and position of partition 0, to which a login's challenge is bound.
    pub now: AsOf,
    /// `None` if there is no such user.
    pub home: Option<UserHome>,
    pub is_disabled: bool,
    /// `None` while the cluster's version is being raised.
    pub machine_version: Option<u32>,
}

/// A user, and the partition where its namespace lives.
pub(crate) struct UserHome {
    pub user: StoredUser,
    /// Log time of the namespace's partition.
    pub log_time: LogTime,
    pub volatile: bool,
}

/// Sends queries to the apply loop.
#[derive(Clone)]
pub(crate) struct QuerySender {
    pub control: mpsc::Sender<Control>,
}

impl QuerySender {
    /// Sends a query and waits for its result. Returns `None` if the server is stopping.
    pub async fn send<T>(&self, query: impl FnOnce(oneshot::Sender<T>) -> Query) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        self.control.send(Control::Query(query(reply))).await.ok()?;
        replied.await.ok()
    }
}

/// The other servers that are running.
pub(crate) struct Peers {
    pub epoch: Epoch,
    pub servers: Vec<ServerId>,
}
