//! Checks the places of shares for the `uid=` account of a root mount, whose `kfs flush` may not use the login.

use super::relay::MountHost;
use crate::location::borrow_login;
use kfs_engines::remote::relay;
use kfs_engines::shares::places::{self, Place};
use kfs_routing::Volumes;
use kfs_sys::control::server::RELAYED_MACHINE_VERSION;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Less than the time that `kfs flush` waits beyond its timeout.
const MIN_CHECK_TIME: Duration = Duration::from_secs(2);

/// Fails if a private directory at or below `root` has displaced a share. All changes are stored, so an outage is no
/// failure.
pub(super) async fn refuse(volumes: Arc<Volumes>, root: PathBuf, deadline: Instant) -> Result<(), String> {
    let limit = deadline.saturating_duration_since(Instant::now()).max(MIN_CHECK_TIME);
    // The search is not `Send`.
    let search = move || Handle::current().block_on(async { tokio::time::timeout(limit, search(volumes)).await? });
    let found = tokio::task::spawn_blocking(search).await.unwrap_or_else(|error| Err(error.into()));
    let found = found.inspect_err(|error| tracing::warn!("cannot check the folders of shares: {error:#}"));
    found.unwrap_or_default().iter().find(|place| place.overlaps(&root)).map_or(Ok(()), |place| Err(place.to_string()))
}

/// Reads as a command does, so that the mount's caches see a change of the records.
async fn search(volumes: Arc<Volumes>) -> anyhow::Result<Vec<Place>> {
    let (near, far) = UnixStream::pair()?;
    far.set_nonblocking(true)?;
    tokio::spawn(relay::serve(MountHost(volumes), tokio::net::UnixStream::from_std(far)?));
    let home = borrow_login(near, RELAYED_MACHINE_VERSION).await?;
    let displaced = Box::pin(places::displaced(&home)).await;
    home.close().await;
    displaced
}
