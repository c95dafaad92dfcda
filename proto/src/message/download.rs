//! Chunk downloads, which are unordered and stateless. A client sends a `Read` frame on `reads`, and gets one `Served`
//! frame per chunk on `bulk`.

use crate::chunk::{BlockSet, ChunkName};
use serde::{Deserialize, Serialize};

/// The body of a `Read` frame. The frame's number matches chunks to this download, and is independent of the session's
/// request numbers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    /// At most [`Download::MAX_CHUNKS`].
    pub chunks: Vec<ChunkName>,
}

impl Download {
    pub const MAX_CHUNKS: usize = 64;
}

/// A [`Download`] that may ask for only some blocks. The payload of the reply is then an [`Excerpt`](crate::chunk::Excerpt),
/// or still the whole chunk: a server of version 0.1.0 ignores the field.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialDownload {
    pub chunks: Vec<ChunkName>,
    /// Empty for whole chunks.
    #[serde(default)]
    pub blocks: BlockSet,
    /// Replaces the session's partition of `bulk`. A request that has one but no chunks asks for a less used
    /// partition. The reply's body is that number; there is no reply if the client should stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bulk_partition: Option<u32>,
    /// The client understands a [`Delayed`] reply.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_delay: bool,
}

impl PartialDownload {
    /// A chunk of up to this size is sent whole, so that the client can cache it.
    pub const WHOLE_BYTES: usize = 32 << 10;

    pub fn whole(chunks: Vec<ChunkName>) -> PartialDownload {
        PartialDownload { chunks, blocks: BlockSet::default(), bulk_partition: None, accepts_delay: false }
    }
}

/// The body of a `Served` frame, whose payload is the encrypted chunk. The frame has the number of the `Read` frame and
/// is bound to its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Served {
    Chunk(ChunkName),
    /// The chunk did not reach the server before its timeout, or was deleted.
    Missing(ChunkName),
}

/// Replaces a [`Served`] body if the chunk is still in the log, and the server is on its way there. The client requests
/// the chunk again, and counts this reply as progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delayed {
    pub delayed: ChunkName,
}

impl Delayed {
    pub fn new(delayed: ChunkName) -> Delayed {
        Delayed { delayed }
    }
}
