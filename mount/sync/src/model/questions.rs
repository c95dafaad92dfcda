//! The answers that a user can give.

use super::RelPath;
use serde::{Deserialize, Serialize};

/// The user's answer to a question.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Decision {
    Allow,
    Undo,
    /// Publishes withheld files, and lets a directory join a share.
    Upload,
}

/// Fills in the path of the commands that a reason advises.
pub fn with_path(reason: &str, path: &RelPath) -> String {
    let separator = if path.bytes().starts_with(b"-") { '=' } else { ' ' };
    reason.replace("--hold PATH", &format!("--hold{separator}{}", kfs_sys::text::quoted(path.as_path())))
}
