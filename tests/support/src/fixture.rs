//! Fixtures that the unit tests of several modules share.

use proto::message::{Attr, FileKind, Owner};
use proto::{Ino, Position, Time};

/// An empty file, inode 7, in the directory of inode 1; last touched then.
pub fn file(time: Time) -> Attr {
    Attr {
        ino: Ino(7),
        kind: FileKind::File,
        mode: 0o644,
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        nlink: 1,
        size: 0,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        rdev: 0,
        version: Position::default(),
        parent: Some(Ino(1)),
        has_xattrs: false,
        rights: None,
    }
}
