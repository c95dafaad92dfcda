//! Plumbing that clients and servers share: text, printing, consent, metrics, small files and the allocator.
//!
//! The crate knows nothing of the protocol or of Kafka.

pub mod bytes_lru;
pub mod consent;
pub mod escape;
pub mod exit;
pub mod fair_queue;
pub mod memory;
pub mod metrics;
pub mod mutex;
pub mod print;
pub mod small_file;
pub mod text;
