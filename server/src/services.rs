//! The tasks that run beside the apply loop.

pub(crate) mod download;
pub(crate) mod ingest;
pub(crate) mod login;
pub(crate) mod maintenance;
pub(crate) mod metrics;
pub(crate) mod placement;
pub(crate) mod stale;
pub mod state_copy;
