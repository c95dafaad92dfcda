//! A directory of signatures. It is a cache: every failure counts as a miss, and nothing is flushed.
//!
//! A file holds a signature's entries, a [`Trailer`], the trailer's offset and a MAC of all that and the file's name.

use super::layout::Layout;
use super::signature::{Chunking, Signature};
use crate::error::Result;
use crate::remote::session::Session;
use crate::transfer::extents::ExtentId;
use proto::chunk::{SealedValue, ValuePurpose};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const DIR: &str = "signatures";
/// The extension for the signature of a replaced version. A copy or a restore may still need it.
const SUPERSEDED: &str = "old";
const MAX_CURRENT_BYTES: u64 = 256 << 20;
const MAX_SUPERSEDED_BYTES: u64 = 16 << 20;
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The directory is trimmed once per this many saved bytes, on average, so that processes need no shared counter.
const TRIM_INTERVAL_BYTES: u64 = 4 << 20;
const DISK_BLOCK_BYTES: u64 = 4096;

/// The default index stores nothing.
#[derive(Clone, Default)]
pub struct Index {
    dir: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct Trailer {
    /// Encrypted under the namespace's key, so the file is useless without a login and in any other namespace.
    key: SealedValue,
    average_bytes: u32,
    layout: Layout,
}

impl Index {
    /// The index in this user's state directory.
    pub fn of_user() -> Index {
        Index { dir: kfs_client::state_dir().map(|state| state.join(DIR)) }
    }

    /// The index in an existing directory that kfs never uploads.
    pub fn inside(state: &Path) -> Index {
        Index { dir: Some(state.join(DIR)) }
    }

    /// The signature of the file that has these sorted extents.
    pub async fn load(&self, session: &Session, ids: &[ExtentId]) -> Option<(Layout, Signature)> {
        let path = self.path(ids)?;
        let is_plausible = |path: &PathBuf| path.metadata().is_ok_and(|it| it.is_file() && it.len() <= MAX_FILE_BYTES);
        let mut bytes =
            fs::read([path.clone(), path.with_extension(SUPERSEDED)].into_iter().find(is_plausible)?).ok()?;
        let (body, stored_mac) = bytes.split_last_chunk::<32>()?;
        let entry_bytes = u32::from_le_bytes(*body.last_chunk()?) as usize;
        let Trailer { key, average_bytes, layout } = proto::msgpack::decode(body.get(entry_bytes..)?).ok()?;
        let key = session.decrypt_xattr(key).ok()?[..].try_into().ok()?;
        if mac(&key, ids, body) != *stored_mac {
            return None;
        }
        bytes.truncate(entry_bytes);
        Some((layout, Signature { chunking: Chunking { key, average_bytes }, entries: bytes }))
    }

    /// `signature` must be that of exactly the content that `layout` references.
    pub async fn save(&self, session: &Session, layout: Layout, signature: Signature) {
        let _ = self.try_save(session, layout, signature).await;
    }

    /// Lets the signature of a replaced version expire early.
    pub fn supersede(&self, ids: &[ExtentId]) {
        if let Some(path) = self.path(ids) {
            let _ = fs::rename(&path, path.with_extension(SUPERSEDED));
        }
    }

    async fn try_save(&self, session: &Session, layout: Layout, signature: Signature) -> Result<()> {
        let ids = layout.ids();
        let Some((dir, path)) = self.dir.as_ref().zip(self.path(&ids)) else { return Ok(()) };
        let Signature { chunking: Chunking { key, average_bytes }, entries: mut bytes } = signature;
        let sealed_key = session.encrypt(ValuePurpose::Xattr, &key);
        let entry_bytes = bytes.len() as u32;
        rmp_serde::encode::write(&mut bytes, &Trailer { key: sealed_key, average_bytes, layout })?;
        bytes.extend(entry_bytes.to_le_bytes());
        bytes.extend(*mac(&key, &ids, &bytes).as_bytes());
        // Not recursive, so that a synced folder that is gone is not created again.
        match DirBuilder::new().mode(0o700).create(dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => drop(fs::remove_file(&path)),
            created => created?,
        }
        make_room(dir, bytes.len() as u64);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(file.write_all(&bytes).or_else(|_| fs::remove_file(&path))?)
    }

    fn path(&self, ids: &[ExtentId]) -> Option<PathBuf> {
        Some(self.dir.as_ref().filter(|_| !ids.is_empty())?.join(&digest(ids).to_hex()[..32]))
    }
}

fn digest(ids: &[ExtentId]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    ids.iter().for_each(|id| _ = hasher.update(&id[..]));
    hasher.finalize()
}

fn mac(key: &[u8; 32], ids: &[ExtentId], body: &[u8]) -> blake3::Hash {
    let key = blake3::derive_key("kfs 2027-01 signature file v1", key);
    blake3::Hasher::new_keyed(&key).update(digest(ids).as_bytes()).update(body).finalize()
}

fn disk_bytes(len: u64) -> u64 {
    len.max(1).next_multiple_of(DISK_BLOCK_BYTES)
}

/// Call this before a file of this size is added to a directory of cached files.
pub fn make_room(dir: &Path, bytes: u64) {
    if u64::from_le_bytes(proto::seal::random()) % TRIM_INTERVAL_BYTES < disk_bytes(bytes) {
        trim(dir);
    }
}

/// Removes the oldest files beyond the limits.
fn trim(dir: &Path) {
    let describe = |entry: fs::DirEntry| {
        let meta = entry.metadata().ok()?;
        Some((Reverse(meta.modified().ok()?), disk_bytes(meta.len()), entry.path()))
    };
    let mut files = Vec::from_iter(fs::read_dir(dir).into_iter().flatten().flatten().filter_map(describe));
    files.sort_unstable();
    let (mut current, mut superseded) = (MAX_CURRENT_BYTES, MAX_SUPERSEDED_BYTES);
    for (_, bytes, path) in files {
        let free = if path.extension().is_some() { &mut superseded } else { &mut current };
        match free.checked_sub(bytes) {
            Some(left) => *free = left,
            None => drop(fs::remove_file(path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn replaced_versions_do_not_displace_current_ones() {
        let dir = tempfile::tempdir().unwrap();
        let files = [("a", 100), ("b", 100), ("c", 150), ("d.old", 10), ("e.old", 10)];
        for (seconds, (name, mib)) in (0..).zip(files) {
            let file = File::create(dir.path().join(name)).unwrap();
            file.set_len(mib << 20).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(seconds)).unwrap();
        }
        trim(dir.path());
        assert_eq!(files.map(|(name, _)| dir.path().join(name).exists()), [false, true, true, false, true]);
    }
}
