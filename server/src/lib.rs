//! The kfs storage server. It applies the Kafka request log to the state machine in `kfs_machine`, stores the result
//! and replies to clients.
//!
//! [`Server`] runs the apply loop, [`storage::store`] holds the metadata rows, [`storage::packs`] holds file content, and [`admin`] is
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
//! * `src/storage/store.rs`: rows and checkpoints
//! * `src/storage/packs.rs`: file content

pub mod admin;
mod backup;
pub mod cli;
mod config;
mod error;
mod restore_points;
mod run;
pub mod services;
pub mod state;
pub mod storage;
mod text;

pub use config::{NewLog, ServerConfig};
pub use error::ServerError;
#[cfg(any(test, feature = "simulation"))]
pub use run::tasks::Tasks;
#[cfg(any(test, feature = "simulation"))]
pub use run::testing;
pub use run::{Server, Waiter};
