//! The content with which a small file is created (machine version 3).

use crate::chunk::WrappedKey;
use crate::ids::Time;
use serde::{Deserialize, Serialize};

/// Describes the request's payload, which is the whole file as one encrypted chunk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialContent {
    /// At most [`INLINE_BYTES`](crate::chunk::INLINE_BYTES).
    pub size: u32,
    /// `None` if there is no payload, and the file is a hole.
    pub key: Option<WrappedKey>,
    /// `None` for the time of the request.
    pub mtime: Option<Time>,
}

impl InitialContent {
    pub const MACHINE_VERSION: u32 = 3;

    pub fn new(size: u32, key: Option<WrappedKey>, mtime: Option<Time>) -> InitialContent {
        InitialContent { size, key, mtime }
    }
}
