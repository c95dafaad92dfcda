//! The allowed differences between results on a mount and on a local disk. `mount/docs/spec/filesystem.md` lists
//! them, and those that the generator avoids.

use super::op::Op;
use super::world::{Errno, Outcome};

/// Whether this pair of differing results is acceptable for `op`.
type Rule = fn(op: &Op, local: &Outcome, mount: &Outcome) -> bool;

const ALLOWED: [Rule; 2] = [
    // setxattr(2) does not define XATTR_CREATE together with XATTR_REPLACE. ext4 checks them one after the other.
    |op, local, mount| matches!(op, Op::Setxattr { flags: 3, .. }) && local.is_err() && mount.is_err(),
    // After a full listing, an ext4 directory's offset is so large that any read overflows it.
    |op, local, mount| {
        let read = matches!(op, Op::Read { at: None, .. });
        read && *local == Err(Errno(libc::EINVAL)) && *mount == Err(Errno(libc::EISDIR))
    },
];

pub fn allowed(op: &Op, local: &Outcome, mount: &Outcome) -> bool {
    ALLOWED.iter().any(|rule| rule(op, local, mount))
}
