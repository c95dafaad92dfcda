//! Detects damage to the three files that identify a server. A changed digit is still a valid id or key.
//!
//! The checksums are the first line of `server.toml`, so that copies carry them and a truncation leaves them. They
//! cover values instead of text, and leave out the bucket's address, so the files can still be edited.

use super::{DataError, Identity, ServerFile, damaged_identity, io};
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

/// The checksums of `server.toml`, `cluster.key` and `recovery.pub`, in that order.
pub(super) type Checksums = [String; 3];

/// Stands in for the key's checksum while the key file is replaced.
const SUSPENDED: &str = "suspended";

pub(super) fn compute(identity: &Identity, has_bucket: bool) -> Checksums {
    let server = [&identity.server.0[..], &[u8::from(has_bucket)]].concat();
    let values = [&server[..], &identity.cluster_key.checksum()[..], &identity.recovery.0[..]];
    values.map(|value| blake3::hash(value).to_hex()[..16].to_owned())
}

pub(super) fn verify(dir: &Path, key_file: &Path, stored: &ServerFile, identity: &Identity) -> Result<(), DataError> {
    let Some(expected) = &stored.checksums else { return Ok(()) };
    let found = compute(identity, stored.objects.is_some());
    let files = [dir.join("server.toml"), key_file.to_owned(), dir.join("recovery.pub")];
    match found.iter().zip(expected).position(|(found, expected)| found != expected && expected != SUSPENDED) {
        Some(1) if identity.cluster_key.generation() > 0 => Err(damaged_identity(
            key_file,
            &"it does not match its checksum in server.toml. If another server has made it, use `kfs-server rekey --join`",
        )),
        Some(at) => Err(damaged_identity(&files[at], &"it does not match its checksum in server.toml")),
        None => Ok(()),
    }
}

/// Adds the checksums to a `server.toml` from before release 0.1.3, which ignores them, or ends a suspension.
pub(super) fn add_if_missing(dir: &Path, identity: &Identity) -> Result<(), DataError> {
    let stored = ServerFile::read(dir)?;
    let checksums = compute(identity, stored.objects.is_some());
    match stored.checksums {
        Some([_, key, _]) if key == SUSPENDED => rewrite(dir, |text| text.replacen(SUSPENDED, &checksums[1], 1)),
        Some(_) => Ok(()),
        None => rewrite(dir, |text| format!("checksums = {checksums:?}\n{text}")),
    }
}

/// Accepts any key of the cluster until [`add_if_missing`], because two files cannot be replaced in one step.
pub(super) fn suspend_for_key(dir: &Path) -> Result<(), DataError> {
    let Some([_, key, _]) = ServerFile::read(dir)?.checksums else { return Ok(()) };
    rewrite(dir, |text| text.replacen(&key, SUSPENDED, 1))
}

fn rewrite(dir: &Path, change: impl FnOnce(&str) -> String) -> Result<(), DataError> {
    let (path, new) = (dir.join("server.toml"), dir.join("server.toml.new"));
    let replace = || -> std::io::Result<()> {
        let (text, old) = (kfs_base::text::decode(&fs::read(&path)?)?, fs::metadata(&path)?);
        small_file::commit(File::create(&new)?, &new, &path, Survives::New, |file| {
            file.set_permissions(old.permissions())?;
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
            file.write_all(change(&text).as_bytes())
        })
    };
    replace().map_err(|error| io("add checksums to", &path, &error))
}
