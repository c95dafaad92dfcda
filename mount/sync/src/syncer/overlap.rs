//! Refuses a pairing that would sync files into themselves through a folder around or inside it.

use crate::local::{Disk, Walk};
use crate::model::{RelPath, STATE_DIR};
use crate::state::Pairing;
use kfs_base::escape::shown;
use kfs_engines::error::{Result, ensure};
use kfs_engines::remote::{Remote, RemoteError, join};
use proto::{Ino, Name};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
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
            Err(error) if is_new && !error.kind().is_local() => return Err(error),
            _ => continue,
        };
        let mut folders = [(dir, pairing), (other_dir, &other)];
        folders.sort_by_key(|(dir, _)| *dir);
        let [(outer_dir, outer), (inner_dir, inner)] = folders;
        let between = inner_dir.strip_prefix(outer_dir)?.as_os_str();
        if !outer.reaches(&Disk::new(outer_dir), &RelPath::new(between.as_bytes()), true) {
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

fn folders_inside(root: &Path) -> Vec<PathBuf> {
    let (disk, mut found) = (Disk::new(root), Vec::new());
    let mut walk = Walk::new(&disk, [(RelPath::default(), ())]);
    while let Some((dir, (), entries)) = walk.next() {
        entries.iter().for_each(|listed| walk.enter(listed, ()));
        let is_paired = !dir.is_root() && entries.iter().any(|listed| listed.path.name() == STATE_DIR.as_bytes());
        found.extend(is_paired.then(|| disk.join(&dir)));
    }
    found
}
