//! The kfs storage server. It applies the Kafka request log to the state machine in `kfs_machine`, stores the result
//! and replies to clients.
//!
//! [`Server`] runs the apply loop, [`store`] holds the metadata rows, [`packs`] holds file content, and [`admin`] is
//! the administration client. `README.md` describes the architecture.
//!
//! # Invariants
//!
//! * Every server applies the same records and reaches the same state. Only the active server replies to requests.
//! * Only the apply loop changes the state. Other tasks send it queries.
//! * A checkpoint flushes the pack files before it writes the rows that reference them.
//! * A freed chunk is dropped only after a checkpoint covers the record that freed it.
//! * The log is trimmed only up to what every registered server has on disk.
//! * A server never applies a different log on top of its state.
//! * A failed checkpoint stops the server; the requests remain in Kafka.
//!
//! # Files to read first
//!
//! * `src/run/apply.rs`: the apply loop
//! * `src/store.rs`: rows and checkpoints
//! * `src/packs.rs`: file content

pub mod admin;
mod backup;
mod backup_age;
pub mod check;
pub mod cli;
mod config;
mod counters;
pub mod data;
mod data_error;
pub mod disk;
mod download;
mod error;
mod health;
mod ingest;
mod last_record;
mod live;
mod login;
mod maintenance;
mod metrics;
mod own_records;
pub mod packs;
mod partition;
mod query;
pub mod replica;
mod report;
mod restore_points;
mod routing;
mod run;
mod s3;
mod sessions;
mod stale;
pub mod state_copy;
pub mod store;
mod text;
pub mod trace;
mod traffic;
mod unreadable;

pub use config::{NewLog, ServerConfig};
pub use error::ServerError;
#[cfg(any(test, feature = "simulation"))]
pub use run::tasks::Tasks;
#[cfg(any(test, feature = "simulation"))]
pub use run::testing;
pub use run::{Server, Waiter};
