//! How a client learns what a server has on disk, and returns content that the log has lost.
//!
//! A [`Query`] is the payload of a `Renew` request and a [`Report`] is the payload of its reply. The state machine
//! ignores both, because each server's disk differs. A server without this feature replies with an empty payload.

use crate::chunk::ChunkName;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Asks which requests and chunks are on the server's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Query {
    /// Asks for an early checkpoint, unless this offset of `requests` and `chunks` are on disk already.
    pub checkpoint: Option<u64>,
    /// At most [`Query::MAX_CHUNKS`].
    pub chunks: Vec<ChunkName>,
    /// The encrypted content of the first chunk. Every server that needs it stores it.
    pub repair: Option<Bytes>,
}

/// The reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The first offset of `requests` that no checkpoint covers.
    pub checkpointed: u64,
    /// The first offset of `chunks` that the server has not read.
    pub ingested: u64,
    /// One for each chunk of the query.
    pub chunks: Vec<ChunkState>,
    /// The server refuses new writes, and may store no chunk until users delete files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// A Kafka quota delays the server's reading, so `ingested` may pause although nothing is lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_throttled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ChunkState {
    /// On disk, or no longer referenced.
    Durable,
    /// In the server's memory until the next checkpoint, or left in the log until the server has space.
    Buffered,
    /// The server has not read that far in `chunks`.
    Unread,
    /// Referenced, and the log will not deliver it.
    Missing,
}

impl Query {
    pub const MAX_CHUNKS: usize = 256;
    const MAGIC: &[u8] = b"kfs-durable";

    pub fn new(checkpoint: Option<u64>, chunks: Vec<ChunkName>) -> Query {
        Query { checkpoint, chunks, repair: None }
    }

    pub fn repairing(chunk: ChunkName, content: Bytes) -> Query {
        Query { checkpoint: None, chunks: vec![chunk], repair: Some(content) }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Query::MAGIC.to_vec();
        rmp_serde::encode::write_named(&mut out, self).expect("a query has an encoding");
        out.into()
    }

    /// `None` for any other payload, and for a query with too many chunks.
    pub fn decode(payload: &[u8]) -> Option<Query> {
        let query: Query = kfs_codec::msgpack::decode(payload.strip_prefix(Query::MAGIC)?).ok()?;
        (query.chunks.len() <= Query::MAX_CHUNKS).then_some(query)
    }
}

impl Report {
    pub fn new(checkpointed: u64, ingested: u64, chunks: Vec<ChunkState>) -> Report {
        Report { checkpointed, ingested, chunks, is_full: false, is_throttled: false }
    }

    pub fn encode(&self) -> Bytes {
        rmp_serde::to_vec_named(self).expect("a report has an encoding").into()
    }

    pub fn decode(payload: &[u8]) -> Option<Report> {
        kfs_codec::msgpack::decode(payload).ok()
    }
}
