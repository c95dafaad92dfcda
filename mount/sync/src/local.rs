//! The local folder: reading and changing it, and the ignore rules in it.

pub mod conflict;
pub mod disk;
pub mod git;
pub mod modes;
pub mod rules;
pub mod trash;

pub use disk::{Disk, is_mountpoint, stat};
