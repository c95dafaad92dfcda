//! Creates shares and manages their members.

mod inventory;
pub mod members;
mod mirror;
mod pins;
pub mod places;
mod primary;
mod privacy;
mod relocate;
mod resets;
mod space;
mod writers;

pub use primary::{is_own, make_primary};
pub use resets::Resets;
