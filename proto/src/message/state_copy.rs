//! The messages of a state copy. A server without usable state fetches the state of a running server in parts, and
//! repeats requests that get no reply.
//!
//! Requests and replies are encrypted under the cluster's admin key, because rows hold file names and the state
//! machine's dump holds session keys.

use crate::chunk::ChunkName;
use crate::ids::{Epoch, NamespaceId, ServerId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The body of a `Read` frame with namespace 0, in partition 0 of `reads`. The sender is an id that the receiving
/// server uses for this copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateCopyRequest {
    /// The source server.
    pub of: ServerId,
    /// The partition of `bulk` for the reply.
    pub bulk_partition: u32,
    /// The id of the pinned checkpoints, from `Begun`. `Begin` ignores it.
    pub hold: u64,
    pub what: StateCopyPart,
    /// How many consecutive pages the source may send. It sends at least one.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub pages: u32,
}

/// The requested part of a state copy. A cursor names the last item received; an empty cursor starts at the beginning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateCopyPart {
    /// Pins the last checkpoint of every partition. A repeat from the same sender gets the same checkpoints. → `Begun`.
    Begin,
    /// The state machine's serialised memory state, starting at byte `from`. → `Dump`.
    Dump { partition: u32, from: u64 },
    /// The rows after the key `after`. If `value_from` is above 0, continues that key's own value at that byte.
    /// → `Rows`.
    Rows {
        partition: u32,
        #[serde(with = "serde_bytes")]
        after: Vec<u8>,
        value_from: u64,
    },
    /// The chunks after this name. → `Content`.
    Content { after: Option<ChunkName> },
    /// Ends the copy. → `Ended`.
    End,
}

/// The body of the `Served` frame that replies to a [`StateCopyRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StateCopyReply {
    Begun {
        /// Identifies this set of pinned checkpoints.
        hold: u64,
        /// All partitions, sorted by number.
        partitions: Vec<PinnedCheckpoint>,
        /// For each partition of `chunks`: the epoch, and the first offset that is not yet stored in pack files.
        ingested: Vec<(u32, Epoch, u64)>,
    },
    Dump(#[serde(with = "serde_bytes")] Vec<u8>),
    Rows {
        rows: Vec<Row>,
        end: bool,
    },
    Content {
        chunks: Vec<Stored>,
        end: bool,
    },
    Ended,
    /// The source has not checkpointed every partition yet. Retry shortly.
    NotYet,
    /// No checkpoints are pinned for this sender, because it timed out or the source restarted. The copy must start
    /// over.
    Unknown,
    /// The source cannot serve the request now.
    Failed {
        reason: String,
    },
}

/// A partition's checkpoint that the source keeps for a state copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedCheckpoint {
    pub epoch: Epoch,
    /// The first offset that the checkpoint does not cover.
    pub next_offset: u64,
    /// BLAKE3 of the last applied record.
    pub last_hash: Option<[u8; 32]>,
    pub dump_bytes: u64,
}

/// A row, or a part of one whose value is large.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// This is the last part of the value.
    pub whole: bool,
}

/// A chunk in a state copy, still encrypted by its writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    pub name: ChunkName,
    /// The chunk's namespace, if it is a recent upload that its session may still reference.
    pub fresh: Option<NamespaceId>,
    /// `None` if the source cannot read the chunk and the log no longer has it.
    pub content: Option<Bytes>,
}

impl StateCopyRequest {
    /// The maximum size of the keys, values and content in one reply. It leaves space for names and framing in a
    /// record.
    pub const MAX_BYTES: usize = 800_000;
}
