//! Reads and changes the local folder while other programs use it.
//!
//! No file is unlinked or overwritten. It is moved to the trash and checked there; if it has changed since the scan, it
//! returns as a conflict copy. Symlinks are never followed.

use super::conflict;
use super::modes::{self, with_write_access};
use super::trash::Trash;
use crate::model::{
    Busy, Hash, LOCK_FILE, Node, RelPath, SAMPLED_BYTES, STAGING_DIR, STATE_DIR, Sketch, Stamp, fatal, hash,
};
use kfs_base::escape::shown;
use kfs_engines::error::{Result, ensure};
use kfs_engines::transfer::extents::skip_hole;
use kfs_engines::transfer::own_files::Exclusions;
use kfs_engines::transfer::{read_chunk, writers};
use kfs_sys::mountinfo;
use proto::chunk::CHUNK_BYTES;
use proto::message::FileKind;
use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, ResolveFlags, StatxAttributes, StatxFlags, openat, openat2, renameat_with,
};
use rustix::io::Errno;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// Downloads leave this much, so that the state can still be written.
const RESERVE_BYTES: u64 = 4 << 20;
/// The most paths to flush one by one. For more, flushing the whole filesystem is faster.
const MAX_FSYNCS: usize = 16;
/// Opens a directory only to look up names in it.
const DIR_HANDLE: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// The libc crate lacks it.
const NFS_MAGIC: u32 = 0x6969;
const CIFS_MAGIC: u32 = 0xff534d42;
const SMB2_MAGIC: u32 = 0xfe534d42;

#[derive(Default)]
pub struct Disk {
    pub root: PathBuf,
    pub trash: Trash,
    pub own_files: Exclusions,
    pub is_dry_run: bool,
    /// The device and inode of the lock file; `None` in a dry run before pairing.
    identity: Option<(u64, u64)>,
    staged: Cell<u64>,
    displaced: RefCell<Vec<(PathBuf, RelPath, Node)>>,
    conflict_copies: RefCell<Vec<RelPath>>,
}

/// A download, which is removed unless it gets installed. One outside the staging directory stays for resuming.
pub struct Staged(pub PathBuf);

impl Drop for Staged {
    fn drop(&mut self) {
        if self.0.parent().is_some_and(|dir| dir.ends_with(STAGING_DIR)) {
            let _ = fs::remove_file(&self.0);
        }
    }
}

impl Disk {
    pub fn new(root: &Path) -> Disk {
        let trash = Trash::new(&root.join(STATE_DIR));
        Disk { root: root.to_owned(), trash, identity: identity(root), ..Disk::default() }
    }

    pub fn check_root(&self) -> Result<()> {
        let advice = "mount its disk or put it back, then start sync again";
        let gone = || {
            fatal(format!("{} or its {STATE_DIR} directory is missing or was replaced; {advice}", shown(&self.root)))
        };
        ensure!(identity(&self.root) == self.identity, gone());
        Ok(())
    }

    pub fn join(&self, path: &RelPath) -> PathBuf {
        self.root.join(path.as_path())
    }

    /// [`Disk::join`], after checking that no symlink leads there.
    pub fn locate(&self, path: &RelPath) -> Result<PathBuf> {
        let dir = path.parent();
        if !dir.is_root() {
            let root = rustix::fs::open(&self.root, DIR_HANDLE, Mode::empty()).map_err(io::Error::from)?;
            // The walk finds the cause of a failure, and also works before Linux 5.6, which added openat2.
            if openat2(&root, dir.as_path(), DIR_HANDLE, Mode::empty(), ResolveFlags::NO_SYMLINKS).is_err() {
                descend(root, dir.as_path())?;
            }
        }
        Ok(self.join(path))
    }

    /// Opens a file or directory that is still as it was scanned.
    pub fn open(&self, path: &RelPath, scanned: Node) -> Result<File> {
        let file = open(&self.locate(path)?)?;
        ensure!(scanned.matches(Node::local(&file.metadata()?)), Busy::Changed);
        Ok(file)
    }

    pub fn stage(&self) -> Staged {
        self.staged.set(self.staged.get() + 1);
        Staged(self.root.join(STATE_DIR).join(STAGING_DIR).join(self.staged.get().to_string()))
    }

    pub fn ensure_space(&self, bytes: u64) -> io::Result<()> {
        let disk = rustix::fs::statvfs(&self.root)?;
        let fits = disk.f_blocks == 0 || disk.f_bavail.saturating_mul(disk.f_frsize) >= bytes + RESERVE_BYTES;
        if fits { Ok(()) } else { Err(Errno::NOSPC.into()) }
    }

    /// Fails unless the file is certainly as it was scanned, and no program is writing it.
    pub fn ensure_idle(&self, path: &RelPath, scanned: Node) -> Result<PathBuf> {
        let file = self.locate(path)?;
        ensure!(!is_open_for_writing(&file), Busy::Open);
        ensure!(!scanned.is_recent() && scanned.matches(stat(&file)?), Busy::Changed);
        Ok(file)
    }

    pub fn install(&self, staged: &Staged, path: &RelPath, replaced: Option<Node>) -> Result<()> {
        modes::adapt(&staged.0, &self.locate(path)?, replaced)?;
        self.put_in_place(staged, path, replaced)
    }

    /// Like [`Disk::install`], but the local file stays as a conflict copy.
    pub fn install_beside(&self, staged: &Staged, path: &RelPath, local: Option<Node>) -> Result<()> {
        modes::adapt(&staged.0, &self.locate(path)?, local)?;
        self.move_aside(path)?;
        self.put_in_place(staged, path, None)
    }

    /// Creates a small file, unless its name is taken.
    pub fn create(&self, path: &RelPath, content: &[u8]) -> Result<()> {
        let staged = self.stage();
        fs::write(&staged.0, content)?;
        self.flush(&BTreeSet::from([staged.0.clone()]))?;
        match rename_new(&staged.0, &self.locate(path)?) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            renamed => Ok(renamed?),
        }
    }

    pub fn mkdir(&self, path: &RelPath, mode: u32) -> Result<Node> {
        let dir = self.locate(path)?;
        with_write_access(&[&dir], || rustix::fs::mkdir(&dir, mode.into())).map_err(io::Error::from)?;
        modes::set_new_directory(&open(&dir)?, mode)?;
        Ok(stat(&dir)?)
    }

    fn put_in_place(&self, staged: &Staged, path: &RelPath, replaced: Option<Node>) -> Result<()> {
        let Some(old) = replaced else { return Ok(rename_new(&staged.0, &self.locate(path)?)?) };
        let file = self.ensure_idle(path, old)?;
        // The exchange happens in the trash, because the staging directory is emptied after a crash.
        let trashed = self.trash.place(path, old.size)?;
        rename_new(&staged.0, &trashed)?;
        match with_write_access(&[&file], || renameat_with(CWD, &trashed, CWD, &file, RenameFlags::EXCHANGE)) {
            Ok(()) => self.watch_displaced(trashed, path, old),
            Err(error) => {
                fs::rename(&trashed, &staged.0)?;
                ensure!(error == Errno::INVAL, io::Error::from(error));
                self.remove(path, old)?;
                self.put_in_place(staged, path, None)
            }
        }
    }

    pub fn remove(&self, path: &RelPath, old: Node) -> Result<()> {
        if old.is_dir() {
            let dir = self.locate(path)?;
            return Ok(with_write_access(&[&dir], || rustix::fs::rmdir(&dir)).map_err(io::Error::from)?);
        }
        let (file, trashed) = (self.ensure_idle(path, old)?, self.trash.place(path, old.size)?);
        rename_new(&file, &trashed)?;
        self.watch_displaced(trashed, path, old)
    }

    pub fn rename(&self, from: &RelPath, to: &RelPath) -> Result<()> {
        Ok(rename_new(&self.locate(from)?, &self.locate(to)?)?)
    }

    pub fn move_aside(&self, path: &RelPath) -> Result<()> {
        self.keep_as_conflict(&self.locate(path)?, path)
    }

    /// Checks the displaced files once more, for a program that was just opening one. Returns all new conflict copies.
    pub fn take_conflict_copies(&self) -> Result<Vec<RelPath>> {
        for (trashed, path, old) in self.displaced.take() {
            self.rescue(&trashed, &path, old)?;
        }
        Ok(self.conflict_copies.take())
    }

    /// Makes these files and directories durable.
    pub fn flush(&self, paths: &BTreeSet<PathBuf>) -> io::Result<()> {
        let files = (paths.len() <= MAX_FSYNCS).then(|| {
            let files = paths.iter().map(|path| open(path));
            files
                .filter(|file| !file.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound))
                .collect::<io::Result<Vec<_>>>()
        });
        match files {
            Some(Ok(files)) => files.iter().try_for_each(File::sync_all),
            _ => Ok(rustix::fs::syncfs(File::open(&self.root)?)?),
        }
    }

    fn watch_displaced(&self, trashed: PathBuf, path: &RelPath, old: Node) -> Result<()> {
        if !self.rescue(&trashed, path, old)? {
            self.displaced.borrow_mut().push((trashed, path.clone(), old));
        }
        Ok(())
    }

    fn rescue(&self, trashed: &Path, path: &RelPath, old: Node) -> Result<bool> {
        // The move has changed its ctime.
        let unstamped = |node| Node { stamp: Stamp::None, ..node };
        let has_changed =
            is_open_for_writing(trashed) || stat(trashed).is_ok_and(|now| !unstamped(old).matches(unstamped(now)));
        if has_changed {
            // Its directory may be gone by now.
            self.keep_as_conflict(trashed, path)
                .or_else(|_| self.keep_as_conflict(trashed, &RelPath::new(path.name())))?;
        }
        Ok(has_changed)
    }

    fn keep_as_conflict(&self, file: &Path, path: &RelPath) -> Result<()> {
        for copy in conflict::candidates(&self.root, path, &conflict::host_name()) {
            match rename_new(file, &self.locate(&copy)?) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
                renamed => renamed?,
            }
            self.conflict_copies.borrow_mut().push(copy);
            return Ok(());
        }
        Err(Busy::Changed.into())
    }
}

impl Sketch {
    /// Empty if the file is unreadable.
    pub fn read(file: &Path) -> Sketch {
        let mut start = Vec::with_capacity(SAMPLED_BYTES);
        let read = open(file).and_then(|file| file.take(SAMPLED_BYTES as u64).read_to_end(&mut start));
        read.map(|_| Sketch::of(&start)).unwrap_or_default()
    }
}

/// Does not touch the absolute path `dir`, whose mount may hang.
pub fn is_in_mount(dir: &Path) -> bool {
    let mounts = mountinfo::read().unwrap_or_default();
    dir.ancestors().find_map(|above| mountinfo::at(&mounts, above)).is_some_and(|mount| mount.is_kfs())
}

pub fn stat(file: &Path) -> io::Result<Node> {
    Ok(Node::local(&fs::symlink_metadata(file)?))
}

/// Hashes a file block by block, or a symlink's target.
pub fn hash_blocks(file: &Path, node: Node) -> io::Result<Vec<Hash>> {
    if node.kind == FileKind::Symlink {
        return Ok(vec![hash(fs::read_link(file)?.as_os_str().as_bytes())]);
    }
    let file = open(file)?;
    let mut blocks = Vec::new();
    loop {
        hash_hole(&file, node.size, &mut blocks)?;
        let Some(block) = read_chunk(&file, node.size)? else { return Ok(blocks) };
        blocks.push(hash(&block));
    }
}

/// [`skip_hole`] that adds the hashes of the skipped blocks.
pub fn hash_hole(file: &File, size: u64, blocks: &mut Vec<Hash>) -> io::Result<u64> {
    static ZEROS: LazyLock<Hash> = LazyLock::new(|| hash(&vec![0; CHUNK_BYTES]));
    let bytes = skip_hole(file, size)?;
    blocks.resize_with(blocks.len() + (bytes / CHUNK_BYTES as u64) as usize, || *ZEROS);
    Ok(bytes)
}

/// Whether a filesystem is mounted here, including bind mounts, which keep the device number.
pub fn is_mountpoint(dir: &Path) -> bool {
    let stat = rustix::fs::statx(CWD, dir, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    stat.is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

pub fn open(file: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(file)
}

/// Fails unless each name of `path` is a directory, and no symlink to one.
fn descend(mut dir: OwnedFd, path: &Path) -> Result<()> {
    for name in path {
        dir = match openat(&dir, name, DIR_HANDLE | OFlags::NOFOLLOW, Mode::empty()) {
            Err(Errno::NOTDIR | Errno::LOOP) => return Err(Busy::Changed.into()),
            opened => opened.map_err(io::Error::from)?,
        };
    }
    Ok(())
}

fn identity(root: &Path) -> Option<(u64, u64)> {
    fs::metadata(root.join(STATE_DIR).join(LOCK_FILE)).ok().map(|meta| (meta.dev(), meta.ino()))
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    let rename = || match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // The filesystem lacks the flag, but the kernel has just found the name free.
        Err(Errno::INVAL) => rustix::fs::rename(from, to),
        renamed => renamed,
    };
    Ok(with_write_access(&[from, to], rename)?)
}

/// The kernel refuses a read lease on such a file.
pub fn is_open_for_writing(file: &Path) -> bool {
    has_writer(file, lease_refused_by)
}

/// NFS refuses most leases, so it gives no answer. SMB refuses all if its server grants no oplocks, which shows on a
/// file that nobody writes.
fn has_writer(file: &Path, refused_by: impl Fn(&Path) -> Option<u32>) -> bool {
    match refused_by(file) {
        None | Some(NFS_MAGIC) => false,
        Some(CIFS_MAGIC | SMB2_MAGIC) => {
            file.ancestors().skip(1).all(|dir| refused_by(&dir.join(STATE_DIR).join("pairing")).is_none())
        }
        Some(_) => true,
    }
}

/// The type of the file's filesystem, if that refuses a read lease as busy.
fn lease_refused_by(file: &Path) -> Option<u32> {
    let file = open(file).ok()?;
    if !writers::has_writer(&file).ok()? {
        return None;
    }
    rustix::fs::fstatfs(&file).ok().map(|disk| disk.f_type as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_lease_shows_a_writer_only_where_idle_files_get_one() {
        let file = Path::new("/folder/dir/file");
        let pairing = Path::new("/folder").join(STATE_DIR).join("pairing");
        for (filesystem, grants_leases, expected) in
            [(SMB2_MAGIC, true, true), (SMB2_MAGIC, false, false), (CIFS_MAGIC, false, false), (NFS_MAGIC, true, false)]
        {
            let refused_by = |path: &Path| (path == file || !grants_leases && path == pairing).then_some(filesystem);
            assert_eq!(has_writer(file, refused_by), expected, "{filesystem:x} {grants_leases}");
        }
    }

    #[test]
    fn only_the_root_and_the_last_name_may_be_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("real/a/b/c")).unwrap();
        fs::write(dir.path().join("real/file"), "").unwrap();
        std::os::unix::fs::symlink("real", dir.path().join("root")).unwrap();
        std::os::unix::fs::symlink("b", dir.path().join("real/a/link")).unwrap();
        let disk = Disk::new(&dir.path().join("root"));
        for path in ["new", "a/link", "a/b/c/new"] {
            assert_eq!(disk.locate(&path.into()).unwrap(), disk.root.join(path));
        }
        descend(File::open(&disk.root).unwrap().into(), "a/b/c".as_ref()).unwrap();
        for path in ["a/link/new", "a/link/c/new", "file/new"] {
            assert_eq!(
                disk.locate(&path.into()).unwrap_err().kind(),
                kfs_engines::error::Kind::Busy(Busy::Changed),
                "{path}"
            );
        }
        let missing = disk.locate(&"a/absent/new".into()).unwrap_err();
        assert_eq!(missing.kind(), kfs_engines::error::Kind::Local(ErrorKind::NotFound));
    }

    #[test]
    fn holes_hash_like_zeros() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::FileExt::write_all_at(file.as_file(), b"data", 1_200_000).unwrap();
        file.as_file().set_len(3_000_000).unwrap();
        let expected = Vec::from_iter(fs::read(file.path()).unwrap().chunks(CHUNK_BYTES).map(hash));
        assert_eq!(hash_blocks(file.path(), stat(file.path()).unwrap()).unwrap(), expected);
    }

    #[test]
    fn a_write_that_races_with_a_deletion_survives() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, path) = (Disk::new(dir.path()), RelPath::new(b"file"));
        let (file, link) = (disk.join(&path), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::hard_link(&file, &link).unwrap();
        let scanned = std::iter::repeat_with(|| stat(&file).unwrap()).find(|node| !node.is_recent()).unwrap();
        assert!(disk.remove(&path, scanned.unverified()).is_err(), "a recent ctime proves nothing");
        disk.remove(&path, scanned).unwrap();
        fs::write(&link, "edited").unwrap();
        let copies = disk.take_conflict_copies().unwrap();
        assert_eq!(fs::read(disk.join(&copies[0])).unwrap(), b"edited");
    }
}
