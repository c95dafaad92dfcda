//! Works on the remote tree by path, for the commands, the library and sync.
//!
//! # Invariants
//!
//! * Engines name no flags and print nothing: they report through [`report::Reporter`] and [`error::Error`].
//! * A transferred file gets its name only when it is complete, so readers see the old content or the new.
//! * Paths start at the user's root. Only links to shares are followed.
//!
//! # Read first
//!
//! 1. `remote.rs`: resolves paths, now or at a mark.
//! 2. `remote/walk.rs`: walks a tree with many requests in flight.
//! 3. `job.rs`: plans and runs an operation on a tree.
//! 4. `transfer/upload.rs`: uploads and publishes a file.

pub mod arguments;
pub mod concatenate;
pub mod error;
pub mod history;
pub mod job;
pub mod moves;
pub mod remote;
pub mod report;
pub mod shares;
pub mod transfer;
pub mod watch;
