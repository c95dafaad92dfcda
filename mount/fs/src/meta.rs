//! Reads and changes metadata: names, attributes and extent maps.
//!
//! Only this component updates the metadata cache. It knows nothing of open files: callers pass in the
//! time of unacknowledged writes, the session of a lock, and a callback for a refused change.

mod burst;
mod cache;
mod cached;
mod changing;
mod content;
mod fetch;
mod large;
mod listing;
mod local;
mod pending;
mod plans;
mod refetch;
mod remote;
mod stamps;

pub use cache::{CachedEntry, Found, Known, Xattrs, covering};
pub use content::{Mapped, content_view};
pub use large::Look;
pub use listing::{PAGE_ENTRIES, Page, page_view};
pub use plans::{RoomToMake, Written};
pub use stamps::Life;

use crate::chunks::Chunks;
use crate::context::{Context, FailureCursor};
use crate::error::FsError;
use crate::kernel::KernelCache;
use burst::Bursts;
use cache::Cache;
use local::Locals;
use proto::Ino;
use std::sync::Arc;

/// The metadata cache and the queue of changes completed locally under a delegation.
pub struct Meta {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    chunks: Arc<Chunks>,
    cache: Cache,
    locals: Locals,
    bursts: Bursts,
}

impl Meta {
    pub fn new(context: Arc<Context>, kernel: Arc<KernelCache>, chunks: Arc<Chunks>) -> Meta {
        Meta {
            cache: Cache::new(context.config().dirs),
            locals: Locals::new(),
            bursts: Bursts::default(),
            context,
            kernel,
            chunks,
        }
    }

    /// The starting point for [`Self::report_refusals`] on a newly opened directory.
    pub fn refusals_seen(&self, dir: Ino) -> FailureCursor {
        self.locals.failure_cursor(dir)
    }

    /// Fails once if the server has refused a locally completed change in the directory.
    pub fn report_refusals(&self, dir: Ino, failure_cursor: &FailureCursor) -> Result<(), FsError> {
        self.locals.report(dir, failure_cursor)
    }
}
