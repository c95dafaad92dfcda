//! Refuses an argument that can mean both a remote path and another file in a mount or synced folder.

use super::argument::{Argument, HISTORY_DIR, Start, url};
use super::{Intent, Location, Origin, from_root, local_places};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::{quoted, shown};
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::error::{Context, Error, Kind, Result, bail, ensure};
use kfs_engines::remote::{Pattern, Tree};
use kfs_sys::mountinfo;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// A stalled mount must not block a command that has its own login.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// For arguments that enter a mount or synced folder from outside: refuses one that the user's own login also has.
///
/// A plain read needs its whole path there. For other commands, the entrance is enough: a backup to a directory that is
/// spelled like a mountpoint must not change the files of that mount.
pub async fn refuse_remote(location: &Location, home: &Tree) -> Result<()> {
    let entering = location.arguments.iter().filter_map(|argument| match &argument.start {
        Start::Entrance(entrance) => Some((argument, entrance)),
        _ => None,
    });
    let mut entering = entering.filter(|(_, entrance)| !has_parent_name(entrance)).peekable();
    if entering.peek().is_none() {
        return Ok(());
    }
    if location.has_other_login(home) {
        // A read must not depend on another cluster.
        if location.intent == Intent::Read {
            return Ok(());
        }
        let own = location.connect_own().await?;
        let checked = refuse_existing(&own, entering.map(|(argument, entrance)| (entrance.clone(), argument))).await;
        own.close().await;
        return checked;
    }
    let probe = |(argument, entrance): (_, &PathBuf)| (probe_for(argument, entrance, location.intent), argument);
    refuse_existing(home, entering.filter(|(argument, _)| argument.is_translated()).map(probe)).await
}

/// Refuses to delete in a whole mount or synced folder that is named from outside, or behind a local symlink. A backup's
/// first run finds no remote directory of that name, and rm(1) would remove only the link.
pub fn refuse_whole_entrance(location: &Location, home: &Tree) -> Result<()> {
    for argument in &location.arguments[location.removed.clone()] {
        let is_entrance = matches!(&argument.start, Start::Entrance(entrance) if *entrance == argument.given);
        ensure!(
            !is_entrance || !argument.is_translated() && !location.has_other_login(home),
            "nothing was changed: {} is a mountpoint, a synced folder or a symlink into one; to delete or move the files \
             behind it, write {}{}",
            shown(&argument.given),
            url(&argument.remote),
            if location.has_other_login(home) { " and give the login of that mount or folder" } else { "" }
        );
    }
    Ok(())
}

/// Refuses a remote path beside a local one of another login, because it could be meant for either.
pub fn refuse_two_logins(location: &Location, home: &Tree) -> Result<()> {
    let Some(local) = location.arguments.iter().find(|it| it.is_local()) else { return Ok(()) };
    let Some(remote) = location.arguments.iter().find(|it| !it.is_local()) else { return Ok(()) };
    ensure!(
        !location.has_other_login(home),
        "nothing was changed: {} has another login than the remote path {}; give only local or only remote paths",
        shown(&local.given),
        shown(&remote.given)
    );
    Ok(())
}

/// Refuses `kfs mv files/x .`. Where one path means what the shell means, another that the shell can resolve does not
/// start at the root.
pub fn refuse_local_beside_entrance(location: &Location) -> Result<()> {
    let is_entering = |it: &&Argument| matches!(it.start, Start::Entrance(_)) && it.is_translated();
    let is_local = |path: &&Path| path.is_relative() || path.parent().is_some() && path.symlink_metadata().is_ok();
    if let Some(entering) = location.arguments.iter().find(is_entering)
        && let Some(outside) = location.rooted().find(is_local)
    {
        bail!(
            "nothing was changed: {} is in a mount or synced folder, but {} is not; use `kfs get` or `kfs put` for a \
             local path, or for a remote path, write {}",
            quoted(&entering.given),
            quoted(outside),
            url(outside)
        );
    }
    Ok(())
}

/// For a command with a connection flag: refuses a path under which the shell sees another file of a mount or synced
/// folder.
pub async fn refuse_local(paths: impl Iterator<Item = &Path>, intent: Intent) -> Result<()> {
    let mut paths = paths.peekable();
    if intent == Intent::Read || paths.peek().is_none() {
        return Ok(());
    }
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    let is_outside = std::env::current_dir().is_ok() && matches!(Origin::of_working_dir(&mounts), Ok(None));
    let places = local_places::of_kfs();
    for path in paths {
        let starts_inside = path.is_relative() && !is_outside;
        if !starts_inside && local_places::holding(&places, path).is_none() {
            continue;
        }
        let is_local =
            starts_inside && starts_with_dot(path) || intent != Intent::Create && is_seen_by_shell(path).await?;
        if !is_local {
            continue;
        }
        let local = Origin::of_path(&mounts, path).ok().flatten().map(|(_, remote)| from_root(remote));
        ensure!(
            local.as_ref().map_or(!starts_inside, |local| *local == from_root(path)),
            "nothing was changed: with a connection flag, {} starts at the root, but your shell sees {}; omit the \
             flag, or write {}",
            quoted(path),
            local.map_or("another file".to_owned(), quoted),
            url(path)
        );
    }
    Ok(())
}

/// Adds advice to the error for a missing remote path that the user may have meant in a mount or synced folder.
pub fn explain_missing<'a>(error: Error, mut from_root: impl Iterator<Item = &'a Path>) -> Error {
    let is_missing = matches!(error.kind(), Kind::NotFound | Kind::NoDirectory) && !error.has_advice();
    let (true, Some(missing)) = (is_missing, error.path()) else { return error };
    if missing.split('/').any(|name| name == HISTORY_DIR) {
        return error.with_advice("only a mount has .kfs-history: name the current path, and add --at WHEN");
    }
    if let Some(path) = from_root.find(|path| shown(path) == *missing)
        && local_places::holding(&local_places::of_kfs(), path).is_some()
        && let Ok(mounts) = mountinfo::read()
        && let Ok(Some((_, remote))) = Origin::of_path(&mounts, path)
        && remote != super::from_root(path)
    {
        let advice = format!("with a connection flag, paths start at the root: write {}", url(remote));
        return error.with_advice(advice);
    }
    error
}

/// The remote path whose existence gives the argument a second meaning.
fn probe_for(argument: &Argument, entrance: &Path, intent: Intent) -> PathBuf {
    if intent != Intent::Read || has_parent_name(&argument.given) {
        return entrance.to_owned();
    }
    let base =
        Pattern::base_dir(argument.given.as_os_str()).filter(|base| Path::new(base).starts_with(from_root(entrance)));
    base.map_or_else(|| argument.given.clone(), PathBuf::from)
}

async fn refuse_existing(own: &Tree, probes: impl Iterator<Item = (PathBuf, &Argument)>) -> Result<()> {
    let check = async |(probe, argument): (PathBuf, &Argument)| {
        if own.kind_at(probe.as_os_str()).await?.is_none() {
            return Ok(());
        }
        bail!(
            "nothing was changed: {} has two meanings, because {} is also a remote path; write {} for that, or for the \
             local file {}, with the login of its mount or synced folder",
            quoted(&argument.given),
            quoted(from_root(probe)),
            url(&argument.given),
            url(&argument.remote)
        )
    };
    stream::iter(BTreeMap::from_iter(probes)).map(&check).buffered(JOBS_IN_FLIGHT).try_collect().await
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
            format!("nothing was changed: cannot look up {} here; for a remote path, write {}", quoted(path), url(path))
        }),
    }
}

fn starts_with_dot(path: &Path) -> bool {
    matches!(path.components().next(), Some(Component::CurDir | Component::ParentDir))
}

/// No remote path has `..`.
fn has_parent_name(path: &Path) -> bool {
    path.components().any(|part| part == Component::ParentDir)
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
