//! Keeps new secret files out of the places from which others would get them.

use crate::backup::nesting::resolve;
use anyhow::{Result, bail, ensure};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Marks the top of a synced folder.
const PAIRING_FILE: &str = ".kfs/pairing";

/// Fails unless `file` is a safe place for the recovery key of the data directory `data`. Neither need exist.
pub(super) fn check_recovery_key(file: &Path, data: &Path) -> Result<()> {
    ensure!(
        !resolve(file)?.starts_with(resolve(data)?),
        "the recovery key {file:?} would be in the data directory, so every copy of that directory could decrypt all \
         files; choose another place with --recovery"
    );
    ensure_outside_kfs(file, "recovery key", "--recovery")
}

/// Fails if the new `file` would be in a mount of kfs or in a synced folder. `flag` chooses another path.
pub(super) fn ensure_outside_kfs(file: &Path, secret: &str, flag: &str) -> Result<()> {
    let resolved = resolve(file)?;
    let place = if is_in_mount(&resolved) {
        "a mount of kfs"
    } else if resolved.ancestors().any(|dir| dir.join(PAIRING_FILE).exists()) {
        "a synced folder"
    } else {
        return Ok(());
    };
    bail!("the {secret} {resolved:?} would be in {place}, which others may read; choose a local place with {flag}")
}

fn is_in_mount(path: &Path) -> bool {
    let Some(nearest) = path.ancestors().find_map(|dir| dir.metadata().ok()) else { return false };
    let device = format!("{}:{}", rustix::fs::major(nearest.dev()), rustix::fs::minor(nearest.dev()));
    // A server may run without /proc, which mounts need.
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table)
        .lines()
        .any(|line| line.split(' ').nth(2) == Some(device.as_str()) && line.contains(" - fuse.kfs "))
}
