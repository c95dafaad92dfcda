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

#[doc(hidden)]
pub mod admin;
mod backup;
mod backup_age;
#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod cli;
mod config;
mod counters;
#[doc(hidden)]
pub mod data;
mod data_error;
#[doc(hidden)]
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
#[doc(hidden)]
pub mod packs;
mod partition;
mod query;
#[doc(hidden)]
pub mod replica;
mod report;
mod restore_points;
mod routing;
mod run;
mod s3;
mod sessions;
mod stale;
#[doc(hidden)]
pub mod state_copy;
#[doc(hidden)]
pub mod store;
mod text;
#[doc(hidden)]
pub mod trace;
mod traffic;
mod unreadable;

pub use config::{NewLog, ServerConfig};
pub use error::ServerError;
#[doc(hidden)]
pub use kfs_machine::limits;
#[cfg(any(test, feature = "simulation"))]
pub use run::tasks::Tasks;
#[cfg(any(test, feature = "simulation"))]
#[doc(hidden)]
pub use run::testing;
pub use run::{Server, Waiter};

#[doc(hidden)]
pub use state_copy as snapshot;

/// Released paths of items that `kfs_machine` defines. Add nothing here.
#[doc(hidden)]
pub mod machine {
    pub use kfs_machine::{
        DumpError, Image, MACHINE_VERSION, Machine, OF_NO_INCARNATION, Registered, STATE_CONTENT_BYTES, StoredUser,
        check, content, counted_chunk, effect, is_referenced, kv, open_ticket, quotes_over, seal_ticket, user,
    };
}
