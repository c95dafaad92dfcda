//! A snapshot of a server that works, taken by one that has no usable state: a new
//! one, or one that was away until records that it needs had gone.
//!
//! ```text
//!   take.rs                                    give.rs
//!   Begin                --- reads --->        holds the last checkpoint of each partition
//!   registers itself     --- requests -->      (from here on the log is kept for it)
//!   Dump, Rows, Content  <--- bulk ----        reads them piece by piece
//! ```
//! The taking side pulls a batch of pieces at a time, and asks again for what does not come.
//! The giving side holds a read transaction of each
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

#[doc(hidden)]
pub use receive as take;

/// The partition of `reads` that pulls stand in.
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
