//! kfs-server: stores what mounts ask for.
//!
//! [`machine`] is pure: the same records give the same state, answers and pushes.
//! Everything else is an adapter around it: [`store`] keeps its rows, [`packs`]
//! content, [`Server`] reads the log and answers, [`admin`] is what administrators'
//! programs do. Start with `README.md`.

#[doc(hidden)]
pub mod admin;
mod backup;
#[doc(hidden)]
pub mod check;
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod data;
#[doc(hidden)]
pub mod disk;
mod download;
mod error;
mod health;
mod ingest;
mod live;
mod login;
mod maintenance;
mod metrics;
#[doc(hidden)]
pub mod packs;
#[doc(hidden)]
pub mod replica;
mod restore_points;
mod routing;
mod run;
mod s3;
mod stale;
#[doc(hidden)]
pub mod state_copy;
#[doc(hidden)]
pub mod store;
#[doc(hidden)]
pub mod trace;

pub use error::ServerError;
#[doc(hidden)]
pub use kfs_machine::limits;
#[cfg(feature = "simulation")]
pub use run::tasks::Tasks;
pub use run::{NewLog, Server, ServerConfig, Waiter};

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
