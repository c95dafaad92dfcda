//! Carries `kfs sync --gitignore` into a share, whose members cannot see the marker above it.

use super::place::{ALIAS, SHARED};
use super::{RemoteError, Tree, join, names, path_of};
use futures_util::future::try_join_all;
use kfs_base::escape::shown;
use proto::NamespaceId;
use std::ffi::OsStr;

/// Makes sync obey git's ignore rules in and below its directory. It is synced, so every machine follows.
pub const GIT_MARKER: &str = ".kfsignore-git";

/// The namespace of the nearest marker in a directory above `path`. `tree` is the one that holds `path`.
pub async fn find_above(home: &Tree, tree: &Tree, path: &OsStr) -> Result<Option<NamespaceId>, RemoteError> {
    let names = names(path)?;
    let (_, entrance) = tree.entrance();
    // The list of shares is no part of a synced home.
    let is_listed = entrance == 3 && [SHARED, ALIAS].iter().any(|name| name.as_bytes() == names[0].as_bytes());
    let mut lookups = Vec::new();
    for depth in if is_listed { entrance } else { 0 }..names.len() {
        let tree = if depth < entrance { home } else { tree };
        let dir = path_of(&names[..depth]);
        // After `git clean`, a repository has only the marker in its `.git`.
        for marker in [join(&dir, ".git".as_ref()), dir].map(|dir| join(&dir, GIT_MARKER.as_ref())) {
            lookups.push(async move { tree.find(&marker).await });
        }
    }
    Ok(try_join_all(lookups).await?.into_iter().flatten().last().map(|marker| marker.ino.namespace()))
}

/// Whether a directory above `path` has the marker.
pub(crate) async fn is_below_marker(home: &Tree, path: &OsStr) -> Result<bool, RemoteError> {
    Ok(find_above(home, &home.enter(path).await?, path).await?.is_some())
}

/// Gives `to`, a directory in a share, the marker that is above its origin `from`, unless the members already see one.
/// Returns whether it has.
pub(crate) async fn carry(home: &Tree, from: &OsStr, to: &OsStr) -> Result<bool, RemoteError> {
    if !is_below_marker(home, from).await? {
        return Ok(false);
    }
    let tree = home.enter(to).await?;
    let marker = join(to, GIT_MARKER.as_ref());
    if find_above(home, &tree, &marker).await? == Some(tree.root.namespace()) {
        return Ok(false);
    }
    tree.create_dir(&marker, tree.parent(&marker).await?, 0o755).await?;
    Ok(true)
}

/// Tells the user that [`carry`] has created a marker.
pub(crate) fn notice(dir: &OsStr) -> String {
    format!("created {GIT_MARKER} in {}, so the members' sync obeys git's ignore rules too", shown(dir))
}
