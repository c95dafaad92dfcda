//! Reads and changes metadata: names, attributes and extent maps.
//!
//! Only this component updates the metadata cache. It knows nothing of open files: callers pass in the
//! time of unacknowledged writes, the session of a lock, and a callback for a refused change.

mod burst;
mod cache;
mod cached;
mod content;
mod copies;
mod fetch;
mod in_flight;
mod large;
mod lease_spans;
mod link_sources;
mod listing;
mod local;
mod pending;
mod plans;
mod refetch;
mod remote;

pub use cache::{CachedEntry, Coverage, Found, Xattrs, covering_lease};
pub use content::{Mapped, content_view};
pub use large::LookupOutcome;
pub use lease_spans::LeaseSpan;
pub use listing::{PAGE_ENTRIES, Page, page_view};
pub use plans::{InodeReservation, LastWrite};

use crate::chunks::Chunks;
use crate::context::{Context, FailureCursor};
use crate::error::FsError;
use crate::kernel::KernelCache;
use burst::Bursts;
use cache::Cache;
use copies::CloneSupport;
use link_sources::LinkSeries;
use local::LocalChanges;
use proto::Ino;
use std::sync::Arc;

/// The metadata cache and the queue of changes completed locally under a delegation.
pub struct Meta {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    cache: Cache,
    local_changes: LocalChanges,
    bursts: Bursts,
    links: LinkSeries,
    clones: CloneSupport,
}

impl Meta {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>, chunks: Arc<Chunks>) -> Meta {
        Meta {
            cache: Cache::new(context.config().dirs),
            local_changes: LocalChanges::new(),
            bursts: Bursts::default(),
            links: LinkSeries::default(),
            clones: CloneSupport::default(),
            context,
            kernel,
            chunks,
        }
    }

    /// The starting point for [`Self::report_refusals`] on a newly opened directory.
    pub fn refusals_seen(&self, dir: Ino) -> FailureCursor {
        self.local_changes.failure_cursor(dir)
    }

    /// Fails once if the server has refused a locally completed change in the directory.
    pub fn report_refusals(&self, dir: Ino, failure_cursor: &FailureCursor) -> Result<(), FsError> {
        self.local_changes.report(dir, failure_cursor)
    }
}
