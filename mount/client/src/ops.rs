//! Operations of [`super::Client`] that combine components and keep no state.

mod abandon;
mod bandwidth;
pub mod conflicts;
pub mod content;
mod devices;
mod extension;
mod feed;
pub mod keyring;
mod membership;
mod outage;
mod readers;
mod spare;
pub mod speed;
mod withdraw;

pub use abandon::BufferedWrite;
