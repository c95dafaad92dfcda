//! Deletes a source of `put --move` only if it is still the file that was uploaded.
//!
//! The kernel grants a read lease only while no process has the file open for writing, and breaks it when one tries.
//! Linux cannot unlink a name on the condition that it is a given file. So the file is first renamed to a name that no
//! other program uses, and checked there. If a kill leaves it under that name, the next run renames it back.

use super::blocks::Blocks;
use crate::error::{Context, Hint, Result, bail, ensure, message};
use crate::job::mtime_of;
use crate::report::Reporter;
use crate::transfer::dir_of;
use crate::transfer::own_files::STATE_DIR;
use crate::transfer::writers::{fcntl, take_lease};
use kfs_base::escape::shown;
use rustix::fs::{Access, AtFlags, CWD, RenameFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Followed by a random tag, a dash and the file's name.
const ASIDE_PREFIX: &str = ".kfs-moving-";
const TAG_DIGITS: usize = 8;
const MAX_NAME_BYTES: usize = 255;
/// Lets an `open` that looked up the name before the rename reach the lease.
const OPEN_GRACE: Duration = Duration::from_millis(100);
/// Leases miss writers on other machines: FUSE, NFS, CIFS, SMB2, 9P, Ceph, AFS (two), Lustre, GPFS, OCFS2 and vboxsf.
const SHARED_FILESYSTEMS: [u32; 12] = [
    0x65735546, 0x6969, 0xff534d42, 0xfe534d42, 0x01021997, 0x00c36400, 0x5346414f, 0x6b414653, 0x0bd00bd0, 0x47504653,
    0x7461636f, 0x786f4256,
];
const CHANGED: &str = "it has changed during the command";
const BUSY: &str = "it is open for writing";

pub struct Source<'a> {
    pub file: File,
    path: &'a Path,
    listed: &'a Metadata,
    /// Timestamps can miss a write, for example one through a memory map.
    digest: blake3::Hash,
}

impl<'a> Source<'a> {
    /// Fails if the file could not be deleted safely, so that it is not uploaded again by every run.
    pub async fn open(path: &'a Path, listed: &'a Metadata) -> Result<Source<'a>> {
        ensure!(fs::symlink_metadata(path)?.is_file(), "only regular files can be moved");
        check_directory(dir_of(path))?;
        let writable = rustix::fs::accessat(CWD, dir_of(path), Access::WRITE_OK, AtFlags::EACCESS);
        writable.context("its directory is not writable")?;
        let (dir, user) = (dir_of(path).metadata()?, rustix::process::geteuid().as_raw());
        ensure!(
            dir.mode() & libc::S_ISVTX == 0 || [0, dir.uid(), listed.uid()].contains(&user),
            "its directory is sticky; run the command as the owner of the file or the directory"
        );
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)?;
        ensure!(is_same(&file.metadata()?, listed), CHANGED);
        let digest = Lease::take(&file)?.digest().await?;
        Ok(Source { file, path, listed, digest })
    }

    /// A quick check, which keeps a file that was written during its upload from being published.
    pub fn check(&self, uploaded: blake3::Hash) -> Result<()> {
        ensure!(uploaded == self.digest, CHANGED);
        let _lease = Lease::take(&self.file)?;
        self.check_name(self.path)
    }

    pub async fn delete(&self, reporter: &dyn Reporter) -> Result<()> {
        let lease = Lease::take(&self.file)?;
        ensure!(lease.digest().await? == self.digest, CHANGED);
        self.check_name(self.path)?;
        let aside = tagged(self.path, ASIDE_PREFIX);
        fs::rename(self.path, &aside).context("it is uploaded, but cannot be deleted")?;
        let aside = Aside { path: aside, original: self.path, reporter };
        tokio::time::sleep(OPEN_GRACE).await;
        self.check_name(&aside.path)?;
        lease.check()?;
        Ok(fs::remove_file(&aside.path)?)
    }

    fn check_name(&self, path: &Path) -> Result<()> {
        ensure!(fs::symlink_metadata(path).is_ok_and(|meta| is_same(&meta, self.listed)), CHANGED);
        Ok(())
    }
}

/// Refuses directories where a source can be its own target, or can have unknown writers.
pub fn check_directory(dir: &Path) -> Result<()> {
    ensure!(
        !SHARED_FILESYSTEMS.contains(&(rustix::fs::statfs(dir)?.f_type as u32)),
        message!("kfs cannot tell who writes on a network or FUSE filesystem, and a kfs mount has mv")
            .with_hint(Hint::UploadWithoutMoving)
    );
    ensure!(
        !dir.canonicalize()?.ancestors().any(|above| above.join(STATE_DIR).join("pairing").exists()),
        "it is in a synced folder, whose sync would repeat the deletion on the server; use `kfs mv`"
    );
    Ok(())
}

/// Lists the directory that `listed` describes. A symlink that has replaced it would lead to files outside the source.
pub fn list(dir: &Path, listed: &Metadata, reporter: &dyn Reporter) -> Result<fs::ReadDir> {
    let open = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(dir.join("."))?;
    ensure!(open.metadata().is_ok_and(|meta| (meta.dev(), meta.ino()) == (listed.dev(), listed.ino())), CHANGED);
    recover(dir, reporter);
    Ok(fs::read_dir(format!("/proc/self/fd/{}", open.as_raw_fd()))?)
}

/// False if a part of the tree is unreadable.
pub fn has_only_directories(dir: &Path) -> bool {
    let is_empty =
        |entry: fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir()) && has_only_directories(&entry.path());
    fs::read_dir(dir).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_empty)))
}

/// Renames back the files that a killed run has left in `dir`. A live run then only fails to delete its file.
pub fn recover(dir: &Path, reporter: &dyn Reporter) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if let Some(name) = original_name(&entry.file_name()) {
            drop(Aside { path: entry.path(), original: &dir.join(name), reporter });
        }
    }
}

/// The former name of a file that is about to be deleted.
pub fn original_name(name: &OsStr) -> Option<&OsStr> {
    let (tag, rest) = name.as_bytes().strip_prefix(ASIDE_PREFIX.as_bytes())?.split_at_checked(TAG_DIGITS)?;
    let name = OsStr::from_bytes(rest.strip_prefix(b"-")?);
    Path::new(name).file_name().filter(|_| tag.iter().all(u8::is_ascii_hexdigit))
}

/// A renamed source. If it still exists at the drop, it gets its name back.
struct Aside<'a> {
    path: PathBuf,
    original: &'a Path,
    reporter: &'a dyn Reporter,
}

impl Drop for Aside<'_> {
    fn drop(&mut self) {
        let Err(error) = rename_new(&self.path, self.original) else { return };
        if error.kind() != ErrorKind::NotFound {
            let visible = tagged(self.original, "kept-");
            let now = shown(if rename_new(&self.path, &visible).is_ok() { &visible } else { &self.path });
            self.reporter
                .notice(format!("cannot restore the name {}: {error}; the file is {now}", shown(self.original)));
        }
    }
}

/// A writer's `open` waits until this is dropped.
struct Lease<'a>(&'a File);

impl<'a> Lease<'a> {
    fn take(file: &'a File) -> Result<Lease<'a>> {
        match take_lease(file) {
            Ok(()) => Ok(Lease(file)),
            Err(error) if error.kind() == ErrorKind::WouldBlock => bail!(BUSY),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                bail!("cannot tell whether {BUSY}; run the command as its owner, or with CAP_LEASE")
            }
            Err(error) => bail!(message!("cannot tell whether {BUSY}: {error}").with_hint(Hint::UploadWithoutMoving)),
        }
    }

    fn check(&self) -> Result<()> {
        ensure!(fcntl(self.0, libc::F_GETLEASE, 0)? == libc::F_RDLCK, BUSY);
        // A writer that waits for a virus scanner has not broken the lease yet, but prevents its renewal.
        fcntl(self.0, libc::F_SETLEASE, libc::F_RDLCK).context(BUSY)?;
        Ok(())
    }

    /// Hashes the content, and rewinds the file.
    async fn digest(&self) -> Result<blake3::Hash> {
        let (mut file, meta) = (self.0, self.0.metadata()?);
        file.rewind()?;
        let mut blocks = Blocks::new(file, &meta);
        while blocks.read()?.is_some() {
            tokio::task::yield_now().await;
            self.check()?;
        }
        file.rewind()?;
        Ok(blocks.digest())
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let _ = fcntl(self.0, libc::F_SETLEASE, libc::F_UNLCK);
    }
}

/// Ignores the ctime, which a rename or the deletion of another hard link changes.
fn is_same(one: &Metadata, other: &Metadata) -> bool {
    let stamp = |meta: &Metadata| (meta.dev(), meta.ino(), meta.len(), mtime_of(meta));
    stamp(one) == stamp(other)
}

/// A random sibling of `path`. A name that would be too long is cut.
fn tagged(path: &Path, prefix: &str) -> PathBuf {
    let mut name = format!("{prefix}{:0TAG_DIGITS$x}-", u32::from_le_bytes(proto::seal::random())).into_bytes();
    name.extend(path.file_name().unwrap_or_default().as_bytes());
    name.truncate(MAX_NAME_BYTES);
    path.with_file_name(OsStr::from_bytes(&name))
}

fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // Without the flag, only a hard link is sure to replace nothing.
        Err(Errno::INVAL) => fs::hard_link(from, to).and_then(|()| fs::remove_file(from)),
        renamed => Ok(renamed?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Silent;

    /// Deletes a source while `interfere` runs in the grace period. Returns the remaining contents.
    async fn delete_during(interfere: impl FnOnce(&Path, &Path)) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let (path, list) = (dir.path().join("a"), || fs::read_dir(dir.path()).unwrap().map(|it| it.unwrap().path()));
        fs::write(&path, "uploaded").unwrap();
        let listed = path.metadata().unwrap();
        let source = Source::open(&path, &listed).await.unwrap();
        let race = async {
            while path.exists() {
                tokio::time::sleep(OPEN_GRACE / 10).await;
            }
            interfere(&path, &list().next().unwrap());
        };
        let _ = tokio::join!(source.delete(&Silent), race);
        assert!(list().all(|file| original_name(file.file_name().unwrap()).is_none()));
        let mut contents = Vec::from_iter(list().map(|file| fs::read_to_string(file).unwrap()));
        contents.sort();
        contents
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_writer_or_replacer_keeps_its_file() {
        assert_eq!(delete_during(|path, _| fs::write(path, "next").unwrap()).await, ["next"]);
        let open =
            |_: &Path, aside: &Path| drop(File::options().write(true).custom_flags(libc::O_NONBLOCK).open(aside));
        assert_eq!(delete_during(open).await, ["uploaded"]);
        let replace_twice = |path: &Path, aside: &Path| {
            fs::write(path, "second").unwrap();
            fs::rename(path, aside).unwrap();
            fs::write(path, "third").unwrap();
        };
        assert_eq!(delete_during(replace_twice).await, ["second", "third"]);
    }
}
