//! Formats the author of a change.

use kfs_base::escape::shown;
use proto::message::Author;
use serde_json::json;

/// One word: `USER/DEVICE`, `USER` for a password login, or `-`.
pub fn label(author: Option<&Author>) -> String {
    match author {
        Some(Author { user, device: Some(device), .. }) => format!("{user}/{}", shown(device)),
        Some(Author { user, .. }) => user.to_string(),
        None => "-".to_owned(),
    }
}

pub fn to_json(author: Option<&Author>) -> serde_json::Value {
    author.map(|author| json!({ "user": author.user, "device": author.device })).into()
}
