//! Coordinates the steps that span a session's leases, queued requests, files, locks and reservations.
//!
//! It owns those components and has no further state. Every session ends through [`Clients::end_session`], so each
//! component releases its part, always in the same order.

use super::files::{OpenFiles, Uploads};
use super::locks::Locks;
use super::queue::{Bursts, Flushes, Queue};
use super::quota::Quotas;
use super::sessions::Sessions;

/// The components that hold something for a session.
pub struct Clients {
    pub sessions: Sessions,
    pub queue: Queue,
    pub open_files: OpenFiles,
    pub uploads: Uploads,
    pub locks: Locks,
    pub quotas: Quotas,
    pub bursts: Bursts,
    pub flushes: Flushes,
}
