//! The errors that decide whether sync tries again.

pub use kfs_engines::error::Busy;

use kfs_engines::error::{Error, Kind};
use std::fmt::Display;

/// An error that retrying cannot fix.
pub fn fatal(message: impl Display) -> Error {
    Error::new(Kind::Fatal, message)
}
