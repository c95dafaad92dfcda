//! The message and the typed cause of a failed call.

pub use crate::error::Cause;

/// A call's failure.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub(super) message: String,
    pub cause: Cause,
}
