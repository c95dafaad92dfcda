//! Reads and changes metadata: names, attributes and extent maps.
//!
//! [`Meta`] reads, [`Changes`] changes, and [`Bursts`] acquires delegations ahead of changes.
//!
//! Only this component updates the metadata cache. It knows nothing of open files: callers pass in the
//! time of unacknowledged writes, the session of a lock, and a callback for a refused change.

mod burst;
mod cache;
mod cached;
mod changes;
mod content;
mod fetch;
mod in_flight;
mod large;
mod lease_spans;
mod listing;
mod pending;
mod refetch;

pub use burst::Bursts;
pub use cache::{CachedEntry, Coverage, Found, Xattrs};
pub use changes::{Changes, InodeReservation, LastWrite};
pub use content::{Mapped, content_view};
pub use large::LookupOutcome;
pub use lease_spans::LeaseSpan;
pub use listing::{PAGE_ENTRIES, Page, page_view};

use crate::chunks::Chunks;
use crate::context::Context;
use crate::kernel::KernelCache;
use cache::Cache;
use std::sync::Arc;

/// Fetches metadata, and owns its cache.
pub struct Meta {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    cache: Cache,
}

impl Meta {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>, chunks: Arc<Chunks>) -> Meta {
        Meta { cache: Cache::new(context.config().dirs, context.config().offline_reads), context, kernel, chunks }
    }

    pub fn cache(&self) -> &Cache {
        &self.cache
    }
}
