//! Keeps ignored files and secrets on this machine, also after their rules have changed.

mod copies;
pub mod exposed;
mod ignored;
pub mod lookout;
pub mod memory;
pub mod pauses;
pub mod secrets;
pub mod sources;
pub mod withheld;
