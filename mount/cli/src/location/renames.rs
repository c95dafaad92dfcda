//! Refuses to change a local path that a rename has separated from the remote path of the same name.

use super::{Origin, from_root};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::{quoted, shown};
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::remote::Tree;
use kfs_sync::Counterpart;
use kfs_sys::mountinfo;
use proto::Ino;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

pub async fn check(home: &Tree, paths: impl IntoIterator<Item = &Path>) -> Result<()> {
    let mut paths = paths.into_iter().peekable();
    if paths.peek().is_none() {
        return Ok(());
    }
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    // Read first: resolving an outdated path makes the kernel drop it.
    let working_dir = std::env::current_dir().ok();
    let check_one = async |path: &Path| {
        let Some((origin, remote)) = Origin::of_path(&mounts, path)? else { return Ok(()) };
        let (is_same, cause) = match &origin {
            // The kernel keeps the old path of a working directory that another client has renamed.
            Origin::Mount(_) => (
                path.is_absolute() || working_dir.as_deref().is_some_and(is_working_dir),
                "your working directory was moved, replaced or mounted over; enter it again by its full path"
                    .to_owned(),
            ),
            Origin::Folder { dir, pairing } => (
                is_synced(home, dir, &from_root(&pairing.remote), &remote).await?,
                format!("sync is behind there; run `kfs flush {}`, or give the remote path", quoted(dir)),
            ),
        };
        ensure!(
            is_same,
            "nothing was changed: {} may not be the remote path {}, because {cause}",
            shown(path),
            shown(remote)
        );
        Ok(())
    };
    stream::iter(paths).map(&check_one).buffered(JOBS_IN_FLIGHT).try_collect().await
}

fn is_working_dir(path: &Path) -> bool {
    let id = |path: &Path| fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()));
    id(path).is_some_and(|found| Some(found) == id(Path::new(".")))
}

/// Checks the deepest directory on the path that exists locally. A file gets a new identity with each save.
async fn is_synced(home: &Tree, folder: &Path, root: &Path, remote: &Path) -> Result<bool> {
    let is_dir = |dir: &&Path| folder.join(dir).symlink_metadata().is_ok_and(|meta| meta.is_dir());
    let deepest = remote.strip_prefix(root)?.ancestors().find(is_dir);
    let Some(dir) = deepest.filter(|dir| dir.file_name().is_some()) else { return Ok(true) };
    match Counterpart::of(folder, dir).await? {
        Counterpart::SamePath => Ok(true),
        Counterpart::Recorded(ino) => Ok(!is_displaced(home, &root.join(dir), ino).await?),
        Counterpart::Unknown => Ok(false),
    }
}

/// Whether `ino` still exists, while another inode has its path.
async fn is_displaced(home: &Tree, path: &Path, ino: Ino) -> Result<bool> {
    // The command itself reports a share that it cannot enter.
    let Ok(tree) = home.enter(path.as_os_str()).await else { return Ok(false) };
    Ok(tree.root.namespace() == ino.namespace()
        && tree.find(path.as_os_str()).await?.is_some_and(|attr| attr.ino != ino)
        && tree.linked_inode(path.as_os_str(), ino).await?.is_some())
}
