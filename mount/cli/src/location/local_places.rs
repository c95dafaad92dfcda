//! Keeps a command from building a copy of a local path on the server, as `kfs put FILE ~/files/` would while nothing is
//! mounted there.

use super::argument::url;
use super::{Intent, Location, from_root};
use kfs_base::escape::{quoted, shown};
use kfs_engines::error::{Result, bail, ensure};
use kfs_engines::remote::Tree;
use kfs_sys::dir_list::DirList;
use kfs_sys::mountinfo;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// For paths that start at the root: refuses one in the home directory, a mountpoint or a synced folder, unless the
/// server has a directory of that name.
pub async fn refuse_copy(location: &Location, home: &Tree) -> Result<()> {
    let mut paths = location.rooted().peekable();
    if paths.peek().is_none() {
        return Ok(());
    }
    // A removal creates nothing, but `rm -f` must not report success for a mount that is down.
    let is_removal = location.intent == Intent::Change;
    let mut places = if is_removal { idle_mountpoints() } else { of_kfs() };
    if !is_removal && !location.mirrors_home {
        places.extend(std::env::home_dir());
    }
    let mut named = BTreeMap::new();
    for path in paths {
        let Some((place, name)) = holding(&places, path) else { continue };
        // A short name may well be meant for the server, once the local directory is gone.
        if path.is_absolute() || place.symlink_metadata().is_ok() {
            named.entry(from_root(name)).or_insert((place, path));
        }
    }
    for (remote, (place, path)) in named {
        ensure!(
            home.kind_at(remote.as_os_str()).await?.is_some(),
            "nothing was changed: {} is in the local directory {}, and the server has no {}; for a mount or synced \
             folder, start it and omit connection flags, and for a remote path, write {}",
            quoted(path),
            shown(place),
            shown(&remote),
            url(path)
        );
    }
    Ok(())
}

/// Refuses a relative path in the directory of a mount that is down. It would start at the root, and not at the mount's
/// remote directory.
pub fn refuse_idle_working_dir(location: &Location) -> Result<()> {
    if let Some(path) = location.rooted().find(|path| path.is_relative())
        && let Some(dir) = idle_mountpoint_here()
    {
        bail!(
            "nothing was changed: the working directory is in the mountpoint {}, where nothing is mounted; mount it, \
             change directory, or for a remote path, write {}",
            shown(&dir),
            url(path)
        );
    }
    Ok(())
}

/// The present and earlier mountpoints and synced folders. It touches none of them.
pub fn of_kfs() -> Vec<PathBuf> {
    let mut places = [live_mountpoints(), known_mountpoints()].concat();
    places.extend(kfs_client::state_dir().iter().flat_map(|state| DirList::synced_folders(state).dirs()));
    places
}

/// The mountpoint at or above the working directory, if its mount is down.
pub fn idle_mountpoint_here() -> Option<PathBuf> {
    let here = std::env::current_dir().ok()?;
    idle_mountpoints().into_iter().find(|dir| here.starts_with(dir))
}

fn idle_mountpoints() -> Vec<PathBuf> {
    let live = live_mountpoints();
    known_mountpoints().into_iter().filter(|dir| !live.contains(dir)).collect()
}

fn live_mountpoints() -> Vec<PathBuf> {
    let mounts = mountinfo::read().unwrap_or_default();
    mounts.into_iter().filter(|mount| mount.is_kfs()).map(|mount| mount.mountpoint).collect()
}

fn known_mountpoints() -> Vec<PathBuf> {
    let mut dirs = crate::autostart::fstab::mountpoints();
    dirs.extend(kfs_client::state_dir().iter().flat_map(|state| DirList::mountpoints(state).dirs()));
    dirs
}

/// The innermost of `places` that `path` enters from outside, and the start of `path` that names it.
pub fn holding<'a, 'p>(places: &'a [PathBuf], path: &'p Path) -> Option<(&'a Path, &'p Path)> {
    let find = |start: &'p Path| {
        let absolute = std::path::absolute(start).ok()?;
        Some((places.iter().find(|place| **place == absolute)?.as_path(), start))
    };
    path.ancestors().filter(|start| start.file_name().is_some()).find_map(find)
}
