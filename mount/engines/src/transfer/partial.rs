//! The local file that a download fills.
//!
//! A resumable one has a second file of receipts, one per extent, each a hash of the extent's id and checksum. Bytes are
//! kept only if they match a receipt, so neither file has to be flushed, and the remote file may change in between.

use super::extents::{checksum, extent_id, read_extent, zero};
use super::{PARTIAL_LIFETIME, ResumeKey, age_of, is_generated};
use crate::remote::TEMPORARY_PREFIX;
use proto::message::StoredExtent;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

const RECEIPTS_EXTENSION: &str = "receipts";
/// The most entries to search for expired downloads, which bounds the cost in a huge directory.
const MAX_SWEPT_ENTRIES: usize = 100_000;
/// Enough for 2 TiB. Further extents are downloaded again.
const MAX_RECEIPTS: u64 = 1 << 22;

type Receipt = [u8; 16];

pub struct Partial {
    pub path: PathBuf,
    pub file: File,
    receipts: Option<File>,
    /// The receipts of earlier downloads, sorted. An edit can shift the order of extents.
    earlier: Vec<Receipt>,
    /// The size that an earlier download left.
    resumed_bytes: u64,
}

impl Partial {
    pub fn create(path: &Path, mode: u32) -> io::Result<Partial> {
        Ok(Partial {
            path: path.to_owned(),
            file: create(path, mode)?,
            receipts: None,
            earlier: Vec::new(),
            resumed_bytes: 0,
        })
    }

    /// Opens or creates a private file that outlives the process. Fails if another download or user has it.
    pub fn resume(dir: &Path, key: ResumeKey) -> io::Result<Partial> {
        let path = dir.join(name_of(key));
        let file = claim(&path)?;
        let receipts = claim(&path.with_extension(RECEIPTS_EXTENSION))?;
        let earlier = read_receipts(&receipts)?;
        Ok(Partial { resumed_bytes: file.metadata()?.len(), path, file, receipts: Some(receipts), earlier })
    }

    /// Like [`Partial::resume`], for a directory that only this user can enter. It repairs or discards what is there.
    pub fn reclaim(dir: &Path, key: ResumeKey) -> io::Result<Partial> {
        for file in files_of(dir, key) {
            let _ = match fs::symlink_metadata(&file) {
                Ok(meta) if meta.is_file() && meta.nlink() == 1 && is_own(&meta) => {
                    fs::set_permissions(&file, fs::Permissions::from_mode(0o600))
                }
                _ => fs::remove_file(&file),
            };
        }
        Partial::resume(dir, key)
    }

    pub fn remove(self) {
        let _ = fs::remove_file(self.path.with_extension(RECEIPTS_EXTENSION));
        // After a rename, the name may be another download's.
        if is_named(&self.file, &self.path) {
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Whether an earlier download has written this extent.
    pub(super) fn has(&self, extent: &StoredExtent) -> bool {
        let has_receipt = |hashed: &[u8]| self.earlier.binary_search(&receipt(extent, hashed)).is_ok();
        // Up to version 0.1.4, a receipt hashed the whole content.
        let is_intact = |content: Vec<u8>| has_receipt(&checksum(&content)) || has_receipt(&content);
        extent.offset < self.resumed_bytes && read_extent(&self.file, extent).is_some_and(is_intact)
    }

    pub(super) fn write(&self, extent: &StoredExtent, content: &[u8]) -> io::Result<()> {
        self.file.write_all_at(content, extent.offset)?;
        let Some(mut receipts) = self.receipts.as_ref() else { return Ok(()) };
        let receipt = receipt(extent, &checksum(content));
        if self.earlier.binary_search(&receipt).is_ok() { Ok(()) } else { receipts.write_all(&receipt) }
    }

    pub(super) fn resize(&self, size: u64) -> io::Result<()> {
        if self.file.metadata()?.len() == size { Ok(()) } else { self.file.set_len(size) }
    }

    /// Zeroes a hole of the remote file, where the download of an earlier version may have left data.
    pub(super) fn clear(&self, hole: Range<u64>) -> io::Result<()> {
        zero(&self.file, hole.start..hole.end.min(self.resumed_bytes))
    }
}

/// Removes this user's downloads that nothing has written to for [`PARTIAL_LIFETIME`].
pub(super) fn remove_expired(dir: &Path) {
    remove_idle(dir, PARTIAL_LIFETIME, &[]);
}

pub fn remove_idle(dir: &Path, idle: Duration, wanted: &[ResumeKey]) {
    let is_idle = |meta: fs::Metadata| is_own(&meta) && age_of(&meta) >= idle;
    for entry in fs::read_dir(dir).into_iter().flatten().take(MAX_SWEPT_ENTRIES).flatten() {
        let name = PathBuf::from(entry.file_name());
        let name = if name.extension() == Some(RECEIPTS_EXTENSION.as_ref()) { name.with_extension("") } else { name };
        if is_generated(name.as_os_str().as_bytes())
            && wanted.iter().all(|key| name != name_of(*key))
            && entry.metadata().is_ok_and(is_idle)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Changes a download's key. If that fails, the download starts again.
pub fn hand_over(dir: &Path, from: ResumeKey, to: ResumeKey) {
    for (from, to) in files_of(dir, from).into_iter().zip(files_of(dir, to)) {
        let _ = fs::rename(from, to);
    }
}

fn files_of(dir: &Path, key: ResumeKey) -> [PathBuf; 2] {
    [dir.join(name_of(key)), dir.join(name_of(key).with_extension(RECEIPTS_EXTENSION))]
}

fn name_of(key: ResumeKey) -> PathBuf {
    format!("{TEMPORARY_PREFIX}{key}").into()
}

fn receipt(extent: &StoredExtent, content: &[u8]) -> Receipt {
    let hash = blake3::Hasher::new().update(content).update(&extent_id(extent)[..]).finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Reads and sorts the receipts. Leaves the file's position after the last whole one.
fn read_receipts(mut file: &File) -> io::Result<Vec<Receipt>> {
    let count = (file.metadata()?.len() / size_of::<Receipt>() as u64).min(MAX_RECEIPTS);
    let mut receipts = vec![Receipt::default(); count as usize];
    file.read_exact(receipts.as_flattened_mut())?;
    receipts.sort_unstable();
    Ok(receipts)
}

fn create(path: &Path, mode: u32) -> io::Result<File> {
    File::options().read(true).write(true).create_new(true).mode(mode).open(path)
}

/// Opens or creates a file, and locks it. An existing file must be private to this user, because the name is
/// predictable.
fn claim(path: &Path) -> io::Result<File> {
    let reopen = || File::options().read(true).write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let (file, is_new) = match create(path, 0o600) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => (reopen()?, false),
        created => (created?, true),
    };
    file.try_lock()?;
    let meta = file.metadata()?;
    let is_private = meta.is_file() && meta.nlink() == 1 && is_own(&meta) && meta.mode() & 0o077 == 0;
    if (is_new || is_private) && is_named(&file, path) { Ok(file) } else { Err(ErrorKind::AlreadyExists.into()) }
}

fn is_own(meta: &fs::Metadata) -> bool {
    meta.uid() == rustix::process::geteuid().as_raw()
}

/// Whether `path` still names this open file.
fn is_named(file: &File, path: &Path) -> bool {
    file.metadata().is_ok_and(|open| fs::symlink_metadata(path).is_ok_and(|named| named.ino() == open.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::chunk::{ChunkName, WrappedKey};

    fn extent(offset: u64, version: u8) -> StoredExtent {
        let position = proto::Position { epoch: proto::Epoch(0), partition: 0, offset: 0, index: 0 };
        let chunk = ChunkName::inline(position, 0, proto::SessionId::default(), [version; 32]);
        let key = WrappedKey { key_epoch: 0, wrapped: [0; WrappedKey::BYTES] };
        StoredExtent { offset, len: 4, chunk, chunk_from: 7, key, inline: None }
    }

    #[test]
    fn only_intact_bytes_of_the_same_extent_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let resume = || Partial::resume(dir.path(), ResumeKey::of(&[b"file"]));
        let first = resume().unwrap();
        (0..3).for_each(|index| first.write(&extent(4 * index, 1), b"data").unwrap());
        first.file.write_all_at(b"!", 5).unwrap();
        assert!(resume().is_err(), "it is in use");
        [&first.file, first.receipts.as_ref().unwrap()].iter().for_each(|file| file.unlock().unwrap());

        remove_expired(dir.path());
        remove_idle(dir.path(), Duration::ZERO, &[ResumeKey::of(&[b"file"])]);
        let second = resume().unwrap();
        assert!(second.has(&extent(0, 1)) && !second.has(&extent(4, 1)) && !second.has(&extent(8, 2)));
        second.clear(6..100).unwrap();
        assert_eq!(fs::read(&second.path).unwrap(), b"datad!\0\0\0\0\0\0");
        fs::write(dir.path().join(".kfs-part-of-my-own-notes-and-drafts"), "").unwrap();
        remove_idle(dir.path(), Duration::ZERO, &[]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_receipt_of_version_0_1_4_is_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let key = ResumeKey::of(&[b"file"]);
        let hash = blake3::hash(&[b"data", &extent_id(&extent(0, 1))[..]].concat());
        for (path, content) in files_of(dir.path(), key).iter().zip([&b"data"[..], &hash.as_bytes()[..16]]) {
            create(path, 0o600).unwrap().write_all(content).unwrap();
        }
        let partial = Partial::resume(dir.path(), key).unwrap();
        assert!(partial.has(&extent(0, 1)) && !partial.has(&extent(0, 2)));
    }

    #[test]
    fn a_link_under_the_name_is_not_written() {
        let dir = tempfile::tempdir().unwrap();
        let [file, soft, hard] = ["file", "soft", "hard"].map(|name| dir.path().join(name));
        create(&file, 0o600).unwrap();
        std::os::unix::fs::symlink(&file, &soft).unwrap();
        assert!(claim(&soft).is_err());
        fs::hard_link(&file, &hard).unwrap();
        assert!(claim(&hard).is_err());
    }

    #[test]
    fn seeded_damage_to_a_partial_download_is_downloaded_again() {
        const EXTENTS: usize = 300;
        let (dir, key) = (tempfile::tempdir().unwrap(), ResumeKey::of(&[b"file"]));
        let download = || {
            let partial = Partial::resume(dir.path(), key).unwrap();
            // A child process of another test may inherit the descriptors.
            [&partial.file, partial.receipts.as_ref().unwrap()].iter().for_each(|file| file.unlock().unwrap());
            let missing = (0..EXTENTS as u64).map(|index| extent(4 * index, 1)).filter(|extent| !partial.has(extent));
            missing.for_each(|extent| partial.write(&extent, b"data").unwrap());
            assert_eq!(fs::read(&partial.path).unwrap(), b"data".repeat(EXTENTS));
        };
        download();
        files_of(dir.path(), key).iter().for_each(|path| kfs_support::damage::for_each(path, 20, |_| download()));
    }
}
