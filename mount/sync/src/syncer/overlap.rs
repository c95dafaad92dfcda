//! Refuses a pairing that would sync files into themselves through a folder around or inside it.

use crate::local::rules::Rules;
use crate::local::{Disk, is_mountpoint};
use crate::model::{RelPath, STATE_DIR};
use crate::state::Pairing;
use anyhow::{Result, ensure};
use kfs_engines::remote::{Remote, RemoteError, join};
use kfs_sys::text::shown;
use proto::{Ino, Name};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A remote directory that need not exist: a namespace's root, and the names below it.
#[derive(PartialEq, Eq)]
struct Place(Ino, Vec<Name>);

/// A folder that is already paired is refused only if its copies would nest without end.
pub async fn check(home: &Remote, dir: &Path, pairing: &Pairing, is_new: bool) -> Result<()> {
    let inside = if is_new { folders_inside(dir) } else { Vec::new() };
    for other_dir in dir.ancestors().skip(1).chain(inside.iter().map(PathBuf::as_path)) {
        let other = match Pairing::load(other_dir) {
            Ok(Some(other)) => other,
            // The pairing of another user's folder is never readable.
            Err(error) if is_new && !error.is::<std::io::Error>() => return Err(error),
            _ => continue,
        };
        let mut folders = [(dir, pairing), (other_dir, &other)];
        folders.sort_by_key(|(dir, _)| *dir);
        let [(outer_dir, outer), (inner_dir, inner)] = folders;
        let between = inner_dir.strip_prefix(outer_dir)?.as_os_str();
        if !is_synced(outer_dir, outer, &RelPath::new(between.as_bytes())) {
            continue;
        }
        let image = join(&outer.remote, between);
        let (Some(whole), Some(image), Some(part)) =
            (place(home, &outer.remote).await?, place(home, &image).await?, place(home, &inner.remote).await?)
        else {
            continue;
        };
        // Different users can reach the same share, but not the same home.
        let is_same_tree =
            part.0.namespace().is_share() || other.user().is_none_or(|user| Some(user) == pairing.user());
        let overlaps = match image == part {
            // The outer folder skips a share that is paired separately.
            true => is_new && !part.1.is_empty(),
            false => part.contains(&image) || image.contains(&part) || is_new && whole.contains(&part),
        };
        ensure!(
            !(overlaps && is_same_tree && other.may_share_cluster(pairing)),
            "{} is inside {}, and their remote directories {} and {} overlap; choose another folder, or list the inner \
             one in a .kfsignore",
            shown(inner_dir),
            shown(outer_dir),
            shown(&inner.remote),
            shown(&outer.remote)
        );
    }
    Ok(())
}

impl Place {
    fn contains(&self, other: &Place) -> bool {
        self.0 == other.0 && other.1.starts_with(&self.1)
    }
}

async fn place(home: &Remote, path: &OsStr) -> Result<Option<Place>> {
    let tree = match home.enter(path).await {
        Err(RemoteError::NotFound { .. } | RemoteError::OutsideShares { .. }) => return Ok(None),
        tree => tree?,
    };
    Ok(Some(Place(tree.root, tree.names(path)?)))
}

/// Whether a folder's scans reach this directory.
fn is_synced(root: &Path, pairing: &Pairing, dir: &RelPath) -> bool {
    let (disk, mut rules) = (Disk::new(root), Rules::new(pairing.syntax));
    let device = |path: &RelPath| fs::metadata(disk.join(path)).ok().map(|meta| meta.dev());
    Vec::from_iter(dir.ancestry()).iter().rev().all(|path| {
        // Invalid rules only pause the directory.
        let _ = rules.enter(&disk, &path.parent());
        let is_foreign =
            is_mountpoint(&disk.join(path)) || device(path).is_some() && device(path) != device(&path.parent());
        !is_foreign && !rules.excludes(path, true) && pairing.choices.only.includes(path, true)
    })
}

fn folders_inside(root: &Path) -> Vec<PathBuf> {
    let (mut left, mut found) = (vec![root.to_owned()], Vec::new());
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_name() == STATE_DIR {
                found.extend((dir != root).then(|| dir.clone()));
            } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) && !is_mountpoint(&entry.path()) {
                left.push(entry.path());
            }
        }
    }
    found
}
