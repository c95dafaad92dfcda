//! What crosses Kafka between `kfs-mount` and `kfs-server`, and the log it travels on.

pub mod bytes_lru;
pub mod chunk;
pub mod clock;
pub mod config;
mod credential;
pub mod durability;
#[doc(hidden)]
pub mod exit;
pub mod fair_queue;
pub mod frame;
pub mod ids;
pub mod inline;
pub mod keys;
pub mod locks;
pub mod log;
pub mod login;
pub mod memory;
pub mod message;
#[doc(hidden)]
pub mod metrics;
mod numbered;
pub mod planted;
pub mod print;
pub mod random;
pub mod seal;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod task;
pub mod text;
#[cfg(feature = "simulation")]
mod virtual_world;

pub use ids::{
    Epoch, Ino, LogTime, Name, NameError, NamespaceId, NotificationNo, Position, RequestNo, RunId, ServerId, SessionId,
    Time,
};
#[doc(hidden)]
pub use kfs_codec::msgpack;

// Released names.
#[doc(hidden)]
pub use fair_queue as turns;
#[doc(hidden)]
pub use ids::{NotificationNo as PushNo, RunId as IncarnationId};
