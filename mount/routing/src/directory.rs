//! The inodes that exist only in a mount: the directory of all shares, one per owner, and the links that lead there.
//!
//! That directory is the unlisted `/.kfs-shared`. `/Shared` is a symlink to it, so people find it and walks stay out.

use kfs_base::mutex::lock;
use kfs_engines::remote::place::ALIAS;
use kfs_fs::{DirEntry, Owners, ROOT, Stat};
use proto::message::{Attr, Cursor, FileKind, ShareInfo, UserName};
use proto::{Ino, Name, Time};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The directory of all shares. Virtual inodes have numbers in namespace 0, which no user has.
pub const SHARED_DIR: u64 = 2;
/// The first inode number of the symlinks to `/Shared`. A link's number encodes its target, because the kernel caches
/// targets by inode.
const FIRST_LINK: u64 = 4;
const FIRST_OWNER: u64 = 4096;
/// The greatest depth of a symlink to `/Shared`. The target of a deeper link would exceed `PATH_MAX`.
pub const MAX_LINK_DEPTH: u64 = 1360;

/// Whether the inode exists only in this mount, like those of `/Shared` and `.kfs-history`.
pub fn is_virtual(ino: u64) -> bool {
    ino != ROOT && Ino(ino).namespace().0 == 0
}

/// The link to [`SHARED_DIR`] from `depth` directories below the root.
pub fn link(depth: u64) -> u64 {
    FIRST_LINK + depth
}

/// Whether the inode is `/Shared`, or another symlink to the directory of all shares.
pub fn is_shared_link(ino: u64) -> bool {
    (FIRST_LINK..FIRST_OWNER).contains(&ino)
}

pub fn target(ino: u64) -> Option<String> {
    is_shared_link(ino).then(|| "../".repeat((ino - FIRST_LINK) as usize) + ALIAS)
}

pub struct Directories {
    shown_owner: Owners,
    mounted_at: Time,
    owner_dirs: Mutex<BTreeMap<UserName, u64>>,
}

impl Directories {
    pub fn new(shown_owner: Owners, mounted_at: Time) -> Directories {
        Directories { shown_owner, mounted_at, owner_dirs: Mutex::default() }
    }

    pub fn stat(&self, ino: u64) -> Stat {
        self.stat_with_target(ino, target(ino).as_deref().map(str::as_bytes))
    }

    /// The attributes of a virtual symlink or, without `target`, of a virtual directory.
    pub fn stat_with_target(&self, ino: u64, target: Option<&[u8]>) -> Stat {
        let (kind, mode, size) = match target {
            Some(target) => (FileKind::Symlink, 0o777, target.len() as u64),
            None => (FileKind::Dir, 0o755 & !self.shown_owner.umask, Attr::DIR_BYTES),
        };
        let (Owners { uid, gid, .. }, time) = (self.shown_owner, self.mounted_at);
        Stat {
            ino,
            kind,
            mode,
            uid,
            gid,
            nlink: 1,
            size,
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
            rdev: 0,
            covering: None,
        }
    }

    /// The entries of a virtual directory: owners' directories, or the roots of one owner's shares.
    pub fn children(&self, dir: u64, shares: &[ShareInfo]) -> BTreeMap<Name, u64> {
        let mut owner_dirs = lock(&self.owner_dirs);
        let child = |share: &ShareInfo| {
            let unused = FIRST_OWNER + owner_dirs.len() as u64;
            let owner_dir = *owner_dirs.entry(share.owner.clone()).or_insert(unused);
            match dir {
                SHARED_DIR => Some((Name::new(share.owner.as_str().as_bytes()).ok()?, owner_dir)),
                _ => (dir == owner_dir).then(|| (share.name.clone(), Ino::root(share.namespace).0)),
            }
        };
        shares.iter().filter_map(child).collect()
    }

    /// Lists a virtual directory. This opens no share: the kernel looks each entry up again before it uses the
    /// attributes.
    pub fn list(&self, dir: u64, after: u64, shares: &[ShareInfo]) -> Vec<DirEntry> {
        let mut entries =
            vec![self.entry(b".", dir, 1), self.entry(b"..", if dir == SHARED_DIR { ROOT } else { SHARED_DIR }, 2)];
        let children = self.children(dir, shares);
        entries.extend(children.iter().map(|(name, ino)| self.entry(name.as_bytes(), *ino, Cursor::of(name).hash)));
        entries.retain(|entry| entry.offset > after);
        entries.sort_by_key(|entry| entry.offset);
        entries
    }

    pub fn entry(&self, name: &[u8], ino: u64, offset: u64) -> DirEntry {
        let stat = self.stat(ino);
        DirEntry { name: name.to_vec(), ino, kind: stat.kind, offset, stat: Some(stat) }
    }
}
