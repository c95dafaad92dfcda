//! Refuses a change to a relative path that the user may have meant from the other starting point.

use super::{Intent, Location, Origin, from_root};
use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::consent::can_ask;
use kfs_base::escape::{quoted, shown};
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::remote::{Advised, Pattern, RemoteError, Tree};
use kfs_sys::mountinfo;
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
    if matches!(intent, Intent::Read | Intent::Mirror) || paths.peek().is_none() {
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

/// For arguments that start at the working directory: refuses one that a script may mean from the root of its own
/// login, as it was up to 0.1.5.
pub async fn refuse_rooted(home: &Tree, location: &Location) -> Result<()> {
    let (paths, intent) = (Vec::from_iter(location.relative()), location.intent);
    // Those releases refused these commands, so they come from no such script.
    for (given, _) in paths.iter().filter(|_| intent != Intent::Mirror) {
        if starts_with_dot(given) || intent != Intent::Create && is_seen_by_shell(given).await? {
            return Ok(());
        }
    }
    let has_other_login = location.has_other_login(home);
    ensure!(
        !has_other_login || intent != Intent::Mirror,
        "nothing was changed: this mount or synced folder has another login than yours; to mirror its files, add \
         --user {} with its connection flags, and start the remote path with /",
        quoted(&home.session.client().status().user)
    );
    let is_ambiguous = async |given: &Path, remote: &Path| {
        let first = given.components().find(|part| matches!(part, Component::Normal(_)));
        let is_pattern = intent != Intent::Create && Pattern::base_dir(given.as_os_str()).is_some();
        // A script's private file must not reach members.
        let is_unattended = intent == Intent::Change && !can_ask();
        anyhow::Ok(
            is_pattern
                || home.kind_at(first.map_or("/".as_ref(), Component::as_os_str)).await?.is_some()
                || is_unattended && home.enter(remote.as_os_str()).await.is_ok_and(|tree| tree.root != home.root),
        )
    };
    let check = async |&(given, remote): &(&Path, &Path)| {
        let here = if intent == Intent::Mirror { from_root(remote) } else { Path::new(".").join(given) };
        ensure!(
            !has_other_login && (given == remote || !is_ambiguous(given, remote).await?),
            "nothing was changed: {} could start here or at the root of your login; write {} or {}",
            quoted(given),
            quoted(here),
            quoted(Path::new("/").join(given))
        );
        Ok(())
    };
    stream::iter(&paths).map(&check).buffered(JOBS_IN_FLIGHT).try_collect().await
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
