//! Keeps a command from building a copy of a local path on the server, as `kfs put FILE ~/files/` would while nothing is
//! mounted there.

use super::argument::url;
use super::from_root;
use anyhow::{Result, ensure};
use kfs_base::escape::{quoted, shown};
use kfs_engines::remote::Tree;
use kfs_sys::dir_list::DirList;
use kfs_sys::mountinfo;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// For paths that start at the root: refuses one in the home directory, a mountpoint or a synced folder, unless the
/// server has a directory of that name.
pub async fn refuse_copy(home: &Tree, paths: impl Iterator<Item = &Path>, may_mirror_home: bool) -> Result<()> {
    let mut paths = paths.peekable();
    if paths.peek().is_none() {
        return Ok(());
    }
    let mut places = of_kfs();
    if !may_mirror_home {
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

/// The present and earlier mountpoints and synced folders. It touches none of them.
pub fn of_kfs() -> Vec<PathBuf> {
    let mounts = mountinfo::read().unwrap_or_default();
    let mut places = Vec::from_iter(mounts.into_iter().filter(|mount| mount.is_kfs()).map(|mount| mount.mountpoint));
    places.extend(crate::autostart::fstab::mountpoints());
    if let Some(state) = kfs_client::state_dir() {
        places.extend(DirList::mountpoints(&state).dirs());
        places.extend(DirList::synced_folders(&state).dirs());
    }
    places
}

/// The innermost of `places` that `path` enters from outside, and the start of `path` that names it.
pub fn holding<'a, 'p>(places: &'a [PathBuf], path: &'p Path) -> Option<(&'a Path, &'p Path)> {
    let find = |start: &'p Path| {
        let absolute = std::path::absolute(start).ok()?;
        Some((places.iter().find(|place| **place == absolute)?.as_path(), start))
    };
    path.ancestors().filter(|start| start.file_name().is_some()).find_map(find)
}
