//! Recognises a newly created file without resolving its path, which takes a round trip for each name.

use crate::remote::{RemoteError, Tree};
use futures_util::future::{try_join, try_join3};
use proto::Ino;
use proto::message::{Attr, Op, View};
use std::ffi::OsStr;

/// `true` only if no rename between the two trees has brought `attr`, or a predecessor of the same name, to `path`.
///
/// That holds if the inode is new, and the nearest directory above it that is not new lacked the next name of the path.
pub async fn is_new(before: &Tree, after: &Tree, path: &OsStr, attr: &Attr) -> Result<bool, RemoteError> {
    let (old, has_new_name) =
        try_join(before.linked_inode(path, attr.ino), has_new_name(before, after, path, attr.parent)).await?;
    Ok(old.is_none() && has_new_name)
}

async fn has_new_name(before: &Tree, after: &Tree, path: &OsStr, mut parent: Option<Ino>) -> Result<bool, RemoteError> {
    for name in after.names(path)?.into_iter().rev() {
        let Some(dir) = parent else { break };
        let lookup = async { Ok(before.entry(path, Op::View(View::Lookup { dir, name })).await) };
        let (old, new, entry) =
            try_join3(before.linked_inode(path, dir), after.linked_inode(path, dir), lookup).await?;
        if old.is_some() {
            return Ok(matches!(entry, Err(RemoteError::NotFound { .. })));
        }
        parent = new.and_then(|dir| dir.parent);
    }
    Ok(false)
}
