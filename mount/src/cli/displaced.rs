//! Tells the user of private directories that have taken the place of a share.
//!
//! The check adds to a command's own work, so its failure does not fail the command.

use super::connection::with_connection;
use crate::location::{Location, Origin, borrow_login, from_root};
use anyhow::{Result, bail};
use kfs_engines::remote::Tree;
use kfs_engines::shares::places::{self, Place};
use kfs_sys::control::Connection;
use kfs_sys::options::Source;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Runs `work`, which returns the trees that it has written. Also returns the directories there that displace a share.
///
/// The shares are checked during the work, so that a command without a finding takes no longer.
pub(super) async fn during(home: &Tree, work: impl Future<Output = Result<Vec<PathBuf>>>) -> Result<Vec<Place>> {
    let vacated = async { Ok(Box::pin(places::vacated(home)).await.unwrap_or_default()) };
    let (targets, mut vacated) = tokio::try_join!(work, vacated)?;
    vacated.retain(|place| targets.iter().any(|target| place.overlaps(target)));
    places::taken(home, vacated).await
}

/// Fails if there are any, because their members lack what the job has written.
pub(super) fn refuse(displaced: &[Place]) -> Result<()> {
    let Some((last, others)) = displaced.split_last() else { return Ok(()) };
    warn(others);
    bail!("{last}")
}

pub(super) fn warn(displaced: &[Place]) {
    displaced.iter().for_each(|place| proto::errln!("kfs: warning: {place}"));
}

/// Those in a mount, through the mount's login. `None` if this user may not use that.
pub(super) fn in_mount(mount: Connection, timeout: Duration) -> Option<Vec<Place>> {
    let root = Source::parse(mount.hello().source.as_ref()).ok()?.path;
    let (stream, version) = mount.into_relay().ok()?;
    Some(search(borrow_login(stream, version), root.as_ref(), timeout))
}

/// Those in a synced folder, through the login of its sync. `None` if that is not running.
pub(super) fn in_folder(dir: &Path, timeout: Duration) -> Option<Vec<Place>> {
    let root = kfs_sync::Pairing::load(dir).ok()??.remote;
    let (stream, version) = kfs_sync::status::relay::connect(dir)?;
    Some(search(borrow_login(stream, version), root.as_ref(), timeout))
}

/// Those in a mount or synced folder, through a saved login.
pub(super) fn with_own_login(dir: &Path, timeout: Duration) -> Option<Vec<Place>> {
    let (origin, root) = Origin::of_path(&kfs_sys::mountinfo::read().ok()?, dir).ok()??;
    let location = Location::find(&Default::default(), &[dir.into()]).ok()?;
    if let Origin::Folder { .. } = origin {
        // Never ask for a password.
        location.config().ok().filter(|config| config.credential.is_some() || config.password_file.is_some())?;
    }
    Some(search(location.connect().ok()?, &root, timeout))
}

fn search(connect: impl Future<Output = Result<Tree>>, root: &Path, timeout: Duration) -> Vec<Place> {
    let mut found = Vec::new();
    let work = async |home: &Tree| {
        found = tokio::time::timeout(timeout, Box::pin(places::displaced(home))).await??;
        Ok(())
    };
    let connect = async { tokio::time::timeout(timeout, connect).await? };
    let close = async |home: Tree| _ = tokio::time::timeout(timeout, home.close()).await;
    if let Err(error) = with_connection(connect, work, close) {
        proto::errln!(
            "kfs: warning: cannot check whether each share still has its folder ({error:#}); run `kfs shares`"
        );
    }
    found.retain(|place| place.overlaps(&from_root(root)));
    found
}
