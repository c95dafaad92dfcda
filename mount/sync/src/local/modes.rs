//! Changes permissions without opening a file to more users than anybody asked for.
//!
//! A node's mode is the part of the real mode that is safe without the file's ACL.

use super::disk;
use crate::model::Node;
use kfs_engines::transfer::attributes::{MAX_XATTR_BYTES, inherit};
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, lgetxattr};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

pub const GROUP: u32 = 0o070;
pub const OTHERS: u32 = 0o007;
const OWNER: u32 = 0o700;
const OWNER_WRITE: u32 = 0o200;
const SETGID: u32 = 0o2000;
const ACCESS_ACL: &str = "system.posix_acl_access";
const DEFAULT_ACL: &str = "system.posix_acl_default";

/// Makes a read-only directory writable for its owner until it is dropped.
struct Writable(File);

impl Writable {
    /// `None` if that is needless or impossible.
    fn new(dir: &Path) -> Option<Writable> {
        let meta = fs::symlink_metadata(dir).ok().filter(|meta| meta.is_dir() && meta.mode() & OWNER_WRITE == 0)?;
        let dir = disk::open(dir).ok()?;
        chmod(&dir, meta.mode() | OWNER_WRITE).ok().map(|()| Writable(dir))
    }
}

impl Drop for Writable {
    fn drop(&mut self) {
        let _ = self.0.metadata().and_then(|meta| chmod(&self.0, meta.mode() & !OWNER_WRITE));
    }
}

/// Creates, moves or removes `entries`, also in read-only directories. Moving a directory writes to it too.
pub fn with_write_access(entries: &[&Path], change: impl Fn() -> Result<(), Errno>) -> Result<(), Errno> {
    match change() {
        Err(Errno::ACCESS) => {
            let dirs = entries.iter().flat_map(|entry| entry.ancestors().take(2));
            let _writable = Vec::from_iter(dirs.filter_map(Writable::new));
            change()
        }
        result => result,
    }
}

/// A scanned node's mode. Classes that are as in the base stay, or an ACL here would undo a `chmod` elsewhere.
pub fn scanned(real: u32, safe: u32, before: Option<Node>) -> u32 {
    let is_synced = |class: &u32| before.is_some_and(|before| (before.mode ^ real) & class == 0);
    safe | (real & [GROUP, OTHERS].into_iter().filter(is_synced).sum::<u32>())
}

/// The real mode after a node's mode has changed. Untouched classes keep their bits, which may be an ACL's mask. A
/// directory keeps its sticky and setgid bits.
pub fn changed(real: u32, node: Node, new: u32) -> u32 {
    let touched: u32 = [OWNER, GROUP, OTHERS].iter().filter(|class| (node.mode ^ new) & **class != 0).sum();
    (real & !touched & if node.is_dir() { 0o7777 } else { 0o777 }) | (new & touched)
}

pub fn set(file: &File, node: Node, new: u32) -> io::Result<()> {
    chmod(file, changed(file.metadata()?.mode(), node, new))
}

/// Gives a download the group, ACL and extended attributes of the file at `target`, or those of a new file there.
pub fn adapt(download: &Path, target: &Path, old: Option<Node>) -> io::Result<()> {
    let meta = fs::symlink_metadata(download)?;
    let dir = target.parent().unwrap_or(target);
    if !meta.is_file() || old.is_none() && is_like_new_file(download, &meta, dir)? {
        return Ok(());
    }
    // Its mode may not let the owner open it.
    fs::set_permissions(download, Permissions::from_mode(0o600))?;
    let (file, mode) = (disk::open(download)?, meta.mode() & 0o777);
    match old.filter(|old| old.kind == proto::message::FileKind::File) {
        Some(old) => inherit(target, &file).and_then(|()| set(&file, old, mode)),
        None => inherit_from_directory(dir, &file, mode),
    }
}

/// Undoes the umask, and keeps an inherited setgid bit.
pub fn set_new_directory(dir: &File, mode: u32) -> io::Result<()> {
    chmod(dir, mode | (dir.metadata()?.mode() & SETGID))
}

/// Whether [`inherit_from_directory`] would change nothing, as in most directories.
fn is_like_new_file(download: &Path, meta: &fs::Metadata, dir: &Path) -> io::Result<bool> {
    let lacks =
        |path: &Path, acl: &str| matches!(lgetxattr(path, acl, &mut [0_u8; 1][..]), Err(Errno::NODATA | Errno::NOTSUP));
    Ok(meta.gid() == inherited_group(&fs::metadata(dir)?) && lacks(dir, DEFAULT_ACL) && lacks(download, ACCESS_ACL))
}

fn inherited_group(dir: &fs::Metadata) -> u32 {
    if dir.mode() & SETGID != 0 { dir.gid() } else { rustix::process::getegid().as_raw() }
}

/// Replaces the group and the ACL that a download got from the staging directory.
fn inherit_from_directory(dir: &Path, file: &File, mut mode: u32) -> io::Result<()> {
    let meta = fs::metadata(dir)?;
    let is_setgid = meta.mode() & SETGID != 0;
    let group = inherited_group(&meta);
    if file.metadata()?.gid() != group && fchown(file, None, Some(group)).is_err() && is_setgid {
        // The file's group gets no more than other users.
        mode &= !GROUP | ((mode & OTHERS) << 3);
    }
    let mut acl = vec![0; MAX_XATTR_BYTES];
    let inherited = match lgetxattr(dir, DEFAULT_ACL, &mut acl[..]) {
        Err(Errno::NODATA) => fremovexattr(file, ACCESS_ACL),
        size => size.and_then(|size| fsetxattr(file, ACCESS_ACL, &acl[..size], XattrFlags::empty())),
    };
    match inherited {
        Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => chmod(file, mode),
        Err(error) => Err(error.into()),
    }
}

pub fn chmod(file: &File, mode: u32) -> io::Result<()> {
    file.set_permissions(Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::narrower;
    use proto::message::FileKind::{self, Dir, File};

    fn node(kind: FileKind, mode: u32) -> Node {
        Node { kind, mode, ..disk::stat(Path::new(".")).unwrap() }
    }

    #[test]
    fn merging_gives_other_users_nothing_new() {
        for (kind, local, remote, merged) in [
            (File, 0o600, 0o644, 0o600),
            (File, 0o664, 0o606, 0o604),
            (File, 0o640, 0o755, 0o750),
            (Dir, 0o744, 0o755, 0o744),
        ] {
            assert_eq!(narrower(node(kind, local), node(kind, remote)), merged);
        }
    }

    #[test]
    fn a_change_keeps_the_bits_that_are_not_synced() {
        assert_eq!(changed(0o4660, node(File, 0o600), 0o700), 0o760);
        assert_eq!(changed(0o3577, node(Dir, 0o777), 0o770), 0o3570);
    }

    #[test]
    fn an_acl_neither_widens_a_mode_nor_undoes_a_synced_one() {
        assert_eq!(scanned(0o660, 0o600, None), 0o600);
        assert_eq!(scanned(0o660, 0o600, Some(node(File, 0o600))), 0o600);
        assert_eq!(scanned(0o644, 0o604, Some(node(File, 0o644))), 0o644);
    }

    #[test]
    fn a_read_only_directory_is_writable_only_meanwhile() {
        let dir = tempfile::tempdir().unwrap();
        let mode = || fs::metadata(&dir).unwrap().mode() & 0o777;
        fs::set_permissions(&dir, Permissions::from_mode(0o550)).unwrap();
        assert_eq!(Writable::new(dir.path()).map(|_writable| mode()), Some(0o750));
        assert_eq!(mode(), 0o550);
    }
}
