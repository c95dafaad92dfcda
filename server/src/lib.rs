//! kfs-server: stores what mounts ask for.
//!
//! [`machine`] is pure: the same records give the same state, answers and pushes.
//! Everything else is an adapter around it: [`store`] keeps its rows, [`packs`]
//! content, [`Server`] reads the log and answers, [`admin`] is what administrators'
//! programs do. Start with `README.md`.

pub mod admin;
mod backup;
pub mod check;
pub mod cli;
pub mod data;
pub mod disk;
mod download;
mod error;
mod health;
mod ingest;
mod keeper;
pub mod limits;
mod live;
mod login;
pub mod machine;
mod metrics;
pub mod packs;
pub mod replica;
mod restore_points;
mod routing;
mod run;
mod s3;
pub mod snapshot;
mod stale;
pub mod store;
pub mod trace;

pub use error::ServerError;
#[cfg(feature = "simulation")]
pub use run::tasks::Tasks;
pub use run::{NewLog, Server, ServerConfig, Waiter};
