//! Creates shares and manages their members.

mod fill;
pub mod folder;
mod inventory;
pub mod members;
mod pins;
mod privacy;
mod relocate;
mod resets;
mod space;
mod writers;

pub use crate::remote::place::is_own;
pub use resets::Resets;
