//! The program `kfs-mount`: connects the kernel to the filesystem, and runs a mount from its start to its end.
//!
//! # Invariants
//!
//! * A FUSE callback never blocks on the server, and each call gets exactly one reply.
//! * A mount forks before it starts a thread or a Kafka client.
//! * A mount that stops sends its pending changes, or reports those that it could not send.
//!
//! # Read first
//!
//! 1. `program.rs`: how a mount starts.
//! 2. `fuse.rs`: how a kernel call reaches the filesystem.

pub mod fuse;
pub mod locate;
mod metrics;
pub mod mounted;
mod notify;
pub mod program;
mod recovery;
pub mod warm;
