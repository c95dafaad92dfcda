//! Takes the actions out of a plan that must wait for a second scan, another action or the user.

mod checkouts;
pub mod deletions;
pub mod dependencies;
pub mod differences;
pub mod filling;
pub mod guard;
pub mod merge;
