//! The protocol between kfs clients and servers: messages, frames, encryption, logins and access to the Kafka log.
//!
//! # Invariants
//!
//! * Released formats stay readable. The names of serialised fields and variants, and the contexts of derived keys,
//!   never change. The files in `samples/` pin the formats.
//! * A record is untrusted until it is authenticated. Its sizes are checked before anything is allocated for it.
//! * Clients encrypt file content, and the cluster key cannot decrypt it.
//! * A session numbers its requests without gaps, and resends a request as the same bytes.
//! * Randomness, wall-clock time and tasks come from [`random`], [`clock`] and [`task`], so that a simulation can
//!   replace them.
//!
//! # Read first
//!
//! 1. `message.rs`: requests and their operations.
//! 2. `seal.rs`: how a message becomes an encrypted frame.
//! 3. `log.rs`: the log interface that carries the frames.

pub mod chunk;
pub mod clock;
mod credential;
pub mod durability;
pub mod frame;
pub mod ids;
pub mod inline;
pub mod keys;
pub mod locks;
pub mod log;
pub mod login;
pub mod message;
pub mod msgpack;
mod numbered;
pub mod planted;
pub mod random;
pub mod seal;
#[cfg(feature = "simulation")]
pub mod simulation;
pub mod task;
#[cfg(feature = "simulation")]
mod virtual_world;

pub use ids::{
    Epoch, Ino, LogTime, Name, NameError, NamespaceId, NotificationNo, Position, RequestNo, RunId, ServerId, SessionId,
    Time,
};
