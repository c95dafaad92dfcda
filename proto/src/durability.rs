//! How a client learns what a server has on disk, and returns content that the log has lost.
//!
//! A [`Query`] is the payload of a `Renew` request and a [`Report`] is the payload of its reply. The state machine
//! ignores both, because each server's disk differs. A server without this feature replies with an empty payload.
//!
//! Each renewal also names the client's version, so that a restarted server learns it again.

use crate::chunk::ChunkName;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Asks which requests and chunks are on the server's disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// Asks for an early checkpoint, unless this offset of `requests` and `chunks` are on disk already.
    pub checkpoint: Option<u64>,
    /// At most [`Query::MAX_CHUNKS`].
    pub chunks: Vec<ChunkName>,
    /// The encrypted content of the first chunk. Every server that needs it stores it.
    pub repair: Option<Bytes>,
    /// Lets the server hold its report until the checkpoint is written.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
}

/// The reply to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        Query { checkpoint, chunks, repair: None, waits: false }
    }

    pub fn repairing(chunk: ChunkName, content: Bytes) -> Query {
        Query { checkpoint: None, chunks: vec![chunk], repair: Some(content), waits: false }
    }

    pub fn encode(&self) -> Bytes {
        encode_renewal(Query::MAGIC, Some(self))
    }

    /// `None` for any other payload, and for a query with too many chunks.
    pub fn decode(payload: &[u8]) -> Option<Query> {
        let query: Query = crate::msgpack::decode(payload.strip_prefix(Query::MAGIC)?).ok()?;
        (query.chunks.len() <= Query::MAX_CHUNKS).then_some(query)
    }
}

/// The start of a renewal's payload that has no query. Earlier servers ignore such a payload.
const PLAIN_MAGIC: &[u8] = b"kfs-client";
const MAX_VERSION_BYTES: usize = 32;

/// The payload of a renewal without a query.
pub fn plain_renewal() -> Bytes {
    encode_renewal(PLAIN_MAGIC, None)
}

/// The version that a renewal's payload names. Clients before 0.1.4 name none.
pub fn client_version(payload: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Renewal {
        version: String,
    }
    let body = payload.strip_prefix(Query::MAGIC).or(payload.strip_prefix(PLAIN_MAGIC))?;
    let Renewal { version } = crate::msgpack::decode(body).ok()?;
    (version.len() <= MAX_VERSION_BYTES && version.bytes().all(|byte| byte.is_ascii_graphic())).then_some(version)
}

fn encode_renewal(magic: &[u8], query: Option<&Query>) -> Bytes {
    #[derive(Serialize)]
    struct Renewal<'a> {
        #[serde(flatten)]
        query: Option<&'a Query>,
        version: &'a str,
    }
    let mut out = magic.to_vec();
    let renewal = Renewal { query, version: env!("CARGO_PKG_VERSION") };
    rmp_serde::encode::write_named(&mut out, &renewal).expect("a renewal has an encoding");
    out.into()
}

impl Report {
    pub fn new(checkpointed: u64, ingested: u64, chunks: Vec<ChunkState>) -> Report {
        Report { checkpointed, ingested, chunks, is_full: false, is_throttled: false }
    }

    pub fn encode(&self) -> Bytes {
        rmp_serde::to_vec_named(self).expect("a report has an encoding").into()
    }

    pub fn decode(payload: &[u8]) -> Option<Report> {
        crate::msgpack::decode(payload).ok()
    }
}
