//! Copies a running server's state to a server without a usable one: a new
//! server, or one that needs records that the log no longer has.
//!
//! ```text
//!   receive.rs                                 send.rs
//!   Begin                --- reads --->        pins the last checkpoint of each partition
//!   registers itself     --- requests -->      (from here on the log is kept for it)
//!   Dump, Rows, Content  <--- bulk ----        reads them piece by piece
//! ```
//! The receiver pulls a batch of pieces at a time, and retries those that are lost.
//! The source holds a read transaction of each
//! store meanwhile. After an interruption the rows are copied again, but the content is not.

mod content;
pub(crate) mod notice;
mod pipeline;
pub mod receive;
pub(crate) mod repair;
pub(crate) mod send;

use proto::frame::Kind;
use proto::log::Topic;
use proto::seal::{Context, Direction, Head};
use proto::{Epoch, NamespaceId};

/// The partition of `reads` that carries state copy requests.
const PARTITION: u32 = 0;

/// Chunks that are read at once, to hide a bucket's latency.
const PARALLEL_READS: usize = 16;

fn pull_context() -> Context {
    Context { direction: Direction::ToServer, topic: Topic::Reads, partition: PARTITION, answers: None }
}

fn pulled_context(bulk_partition: u32, request: [u8; 32]) -> Context {
    Context { direction: Direction::ToClient, topic: Topic::Bulk, partition: bulk_partition, answers: Some(request) }
}

fn head(kind: Kind, epoch: Epoch, sender: [u8; 16], number: u64) -> Head {
    Head { kind, namespace: NamespaceId(0), epoch, sender, number }
}
