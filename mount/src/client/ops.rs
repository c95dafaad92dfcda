//! Operations of [`super::Client`] that combine components and keep no state.

mod abandon;
mod bandwidth;
pub(crate) mod conflicts;
mod devices;
mod extension;
mod feed;
pub(crate) mod keyring;
mod membership;
mod outage;
mod readers;
mod withdraw;

pub(crate) use abandon::BufferedWrite;
