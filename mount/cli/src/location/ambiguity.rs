//! Refuses a change to a relative path that the user may have meant from the other starting point.

use super::{Intent, Origin, from_root};
use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::{quoted, shown};
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::remote::{Advised, Pattern, RemoteError, Tree};
use kfs_sys::mountinfo;
use std::cell::LazyCell;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Component, Path};
use std::time::Duration;

pub const HISTORY_DIR: &str = ".kfs-history";
/// A stalled mount must not block a command that has its own login.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// For paths that start at the root: refuses one under which the shell sees another file of a mount or synced folder.
pub async fn refuse_local(paths: impl Iterator<Item = &Path>, intent: Intent) -> Result<()> {
    let mut paths = paths.peekable();
    if !intent.is_change() || paths.peek().is_none() {
        return Ok(());
    }
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    if std::env::current_dir().is_ok() && matches!(Origin::of_working_dir(&mounts), Ok(None)) {
        return Ok(());
    }
    for path in paths {
        if !starts_with_dot(path) && (intent == Intent::Create || !is_seen_by_shell(path).await?) {
            continue;
        }
        let local = Origin::of_path(&mounts, path).ok().flatten().map(|(_, remote)| from_root(remote));
        ensure!(
            local == Some(from_root(path)),
            "nothing was changed: with a connection flag, {} starts at the root, but your shell sees {}; omit the \
             flag, or start the remote path with /",
            quoted(path),
            local.map_or("another file".to_owned(), quoted)
        );
    }
    Ok(())
}

/// For paths that start at the working directory: refuses one that a script may mean from the root, as it was up to
/// 0.1.5. Those releases refused a change to what the shell sees, so no script names that.
pub async fn refuse_rooted(
    home: &Tree,
    paths: impl Iterator<Item = (&Path, &Path)>,
    intent: Intent,
    has_other_user: impl FnOnce() -> bool,
) -> Result<()> {
    let has_other_user = LazyCell::new(has_other_user);
    let check = async |(given, remote): (&Path, &Path)| {
        if starts_with_dot(given) || intent != Intent::Mirror && is_seen_by_shell(given).await? {
            return Ok(());
        }
        let first = from_root(given.iter().next().unwrap_or_default());
        let is_pattern = Pattern::base_dir(given.as_os_str()).is_some();
        if *has_other_user || given != remote && (is_pattern || home.kind_at(first.as_os_str()).await?.is_some()) {
            bail!(
                "nothing was changed: {} could start here or at the root of your login; write {} or {}",
                quoted(given),
                quoted(Path::new(".").join(given)),
                quoted(Path::new("/").join(given))
            );
        }
        Ok(())
    };
    stream::iter(paths).map(&check).buffered(JOBS_IN_FLIGHT).try_collect().await
}

/// Adds the remote spelling to the error for a missing remote path, if that path is in a mount or synced folder.
pub fn explain_missing(error: anyhow::Error, paths: &[OsString]) -> anyhow::Error {
    let Some(RemoteError::NotFound { path: missing } | RemoteError::NoDirectory { path: missing }) =
        error.downcast_ref()
    else {
        return error;
    };
    if missing.split('/').any(|name| name == HISTORY_DIR) {
        return Advised::wrap(
            error,
            "only a mount has .kfs-history: name the current path, and add --at WHEN".to_owned(),
        );
    }
    if let Some(path) = paths.iter().map(Path::new).find(|path| shown(path) == *missing)
        && let Ok(mounts) = mountinfo::read()
        && let Ok(Some((_, remote))) = Origin::of_path(&mounts, path)
        && remote != from_root(path)
    {
        return Advised::wrap(error, format!("this command needs a remote path: write {}", quoted(from_root(remote))));
    }
    error
}

/// Whether the working directory has this path.
async fn is_seen_by_shell(path: &Path) -> Result<bool> {
    let owned = path.to_owned();
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::task::spawn_blocking(move || owned.symlink_metadata()));
    let found = match lookup.await {
        Ok(found) => found?,
        Err(_) => Err(ErrorKind::TimedOut.into()),
    };
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        found => found.map(|_| true).with_context(|| {
            format!("nothing was changed: cannot look up {} here; start the remote path with /", quoted(path))
        }),
    }
}

fn starts_with_dot(path: &Path) -> bool {
    matches!(path.components().next(), Some(Component::CurDir | Component::ParentDir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bare_without_a_leading_dot_component() {
        for path in [".", "./", ".//a", "..", "../a"] {
            assert!(starts_with_dot(Path::new(path)), "{path}");
        }
        for path in ["", "a", ".a", "...", "a/.", "/./a"] {
            assert!(!starts_with_dot(Path::new(path)), "{path}");
        }
    }
}
