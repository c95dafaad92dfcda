//! Finds the mount or synced folder that holds a local path.

use super::from_root;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::remote::Tree;
use kfs_engines::remote::place::{ALIAS, SHARED};
use kfs_sync::status::SOCKET_FILE;
use kfs_sync::{Pairing, STATE_DIR};
use kfs_sys::control;
use kfs_sys::mountinfo::{self, MountEntry};
use kfs_sys::options::Source;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub enum Origin {
    Mount(MountEntry),
    Folder { dir: PathBuf, pairing: Box<Pairing> },
}

impl Origin {
    /// Also returns the remote path. The local path need not exist.
    pub fn of_path(mounts: &[MountEntry], path: &Path) -> Result<Option<(Origin, PathBuf)>> {
        // A deleted working directory may have been in a synced folder.
        let path = std::path::absolute(path)
            .context("cannot find the working directory, which was moved or deleted; give an absolute path")?;
        // A symlink inside has versions of its own; one outside may lead inside.
        for skip in path.file_name().map(|_| 1).into_iter().chain([0]) {
            let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
            if let Some(real) = path.ancestors().skip(skip).filter(is_short).find_map(resolve)
                && let Some((origin, remote)) = Origin::of_real_path(mounts, &real)?
            {
                // A mount's `Shared` is a symlink, which was resolved above.
                let is_linked = || origin.dir().join(SHARED).read_link().is_ok_and(|target| target == Path::new(ALIAS));
                let below = remote.strip_prefix(from_root(ALIAS)).ok().filter(|_| is_linked());
                let remote = below.map(|below| from_root(Path::new(SHARED).join(below))).unwrap_or(remote);
                return Ok(Some((origin, remote)));
            }
        }
        Ok(None)
    }

    pub fn of_working_dir(mounts: &[MountEntry]) -> Result<Option<Origin>> {
        let Ok(dir) = std::env::current_dir() else { return Ok(None) };
        Ok(Origin::of_real_path(mounts, &dir)?.map(|(origin, _)| origin))
    }

    /// The mount or synced folder that an existing path is in. For a mountpoint or `.`, it does not touch the mount,
    /// which may hang.
    pub fn containing(path: &Path) -> Result<Option<Origin>> {
        let mounts = mountinfo::read().context("cannot read the mount table")?;
        if path == Path::new(".") {
            return Origin::of_working_dir(&mounts);
        }
        let (real, _) = mountinfo::resolve(path, &mounts).with_context(|| format!("cannot find {}", shown(path)))?;
        Ok(Origin::of_real_path(&mounts, &real)?.map(|(origin, _)| origin))
    }

    /// The mountpoint, or the top of the synced folder.
    pub fn dir(&self) -> &Path {
        match self {
            Origin::Mount(mount) => &mount.mountpoint,
            Origin::Folder { dir, .. } => dir,
        }
    }

    pub fn is_same(&self, other: &Origin) -> bool {
        match (self, other) {
            (Origin::Mount(one), Origin::Mount(other)) => one.device == other.device,
            (Origin::Folder { dir, .. }, Origin::Folder { dir: other, .. }) => dir == other,
            _ => false,
        }
    }

    /// Fails unless `home` is this mount's or folder's. A saved login may lead to another cluster's user of that name.
    pub fn check_account(&self, home: &Tree, timeout: Duration) -> Result<()> {
        let (fingerprint, advice) = match self {
            Origin::Mount(mount) => (Some(control::connect_within(mount, timeout)?.user()?.fingerprint), ""),
            Origin::Folder { pairing, .. } => {
                (pairing.fingerprint.clone(), ", or restart its sync if your password was reset")
            }
        };
        ensure!(
            fingerprint.is_none_or(|known| known == home.session.own_key().fingerprint()),
            "{} belongs to another account or cluster than your login; log in to that one{advice}",
            shown(self.dir())
        );
        Ok(())
    }

    fn of_real_path(mounts: &[MountEntry], real: &Path) -> Result<Option<(Origin, PathBuf)>> {
        let nearest = real.ancestors().find_map(|above| mountinfo::at(mounts, above));
        if let Some(mount) = nearest.filter(|mount| mount.is_kfs()) {
            return Ok(path_in_mount(mount, real).map(|remote| (Origin::Mount(mount.clone()), remote)));
        }
        let is_in_kfs = |dir: &Path| {
            dir.ancestors().find_map(|above| mountinfo::at(mounts, above)).is_some_and(|mount| mount.is_kfs())
        };
        // Below the nearest mountpoint, no directory is in a mount of kfs.
        let top_bytes = nearest.map_or(0, |mount| mount.mountpoint.as_os_str().len());
        let dirs = real.ancestors().take_while(|dir| dir.as_os_str().len() >= top_bytes || !is_in_kfs(dir));
        for dir in dirs.filter(is_short).filter(|dir| !dir.is_symlink()) {
            if let Some(pairing) = trusted_pairing(dir)? {
                let remote = from_root(Path::new(&pairing.remote).join(real.strip_prefix(dir)?));
                return Ok(Some((Origin::Folder { dir: dir.to_owned(), pairing: Box::new(pairing) }, remote)));
            }
        }
        Ok(None)
    }
}

/// Whether a system call accepts the path.
fn is_short(path: &&Path) -> bool {
    path.as_os_str().len() < libc::PATH_MAX as usize
}

fn path_in_mount(mount: &MountEntry, real: &Path) -> Option<PathBuf> {
    let mut remote = PathBuf::from(Source::parse(&mount.source).ok()?.path);
    // A bind mount shows a subdirectory.
    remote.extend(mount.root.strip_prefix("/").ok()?);
    remote.extend(real.strip_prefix(&mount.mountpoint).ok()?);
    Some(remote)
}

/// A pairing names brokers and secret files, so it counts only after this user has run `kfs sync` on it. Sync's socket
/// shows that: no download or archive contains one.
fn trusted_pairing(dir: &Path) -> Result<Option<Pairing>> {
    let Ok(state) = dir.join(STATE_DIR).symlink_metadata() else { return Ok(None) };
    let advice = "start a remote path with kfs:///";
    let Some(pairing) = Pairing::load(dir).with_context(|| format!("cannot use the synced folder ({advice})"))? else {
        return Ok(None);
    };
    let has_socket =
        dir.join(STATE_DIR).join(SOCKET_FILE).symlink_metadata().is_ok_and(|meta| meta.file_type().is_socket());
    ensure!(
        state.is_dir() && state.uid() == rustix::process::geteuid().as_raw() && has_socket,
        "{} is another user's synced folder, or a copy; if it is yours, run `kfs sync` on it first, or {advice}",
        shown(dir)
    );
    Ok(Some(pairing))
}
