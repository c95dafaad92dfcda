//! Keeps a copy from being open to more users than its source, or than the local file that it replaces.
//!
//! ACLs are not transferred. With an ACL, the mode shows the mask as the group's bits, and hides entries that deny access.

use proto::message::Attr;
use proto::message::outlives_content;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, lgetxattr, llistxattr};
use rustix::io::Errno;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// Linux stores a version, then entries of a tag, permissions and an id.
const ACL_HEADER_BYTES: usize = 4;
const ACL_ENTRY_BYTES: usize = 8;
const NAMED_USER: u8 = 0x02;
const OWNING_GROUP: u8 = 0x04;
const NAMED_GROUP: u8 = 0x08;
const USUAL_XATTR_BYTES: usize = 256;
pub const MAX_XATTR_BYTES: usize = 64 << 10;

/// The part of a local file's `mode` that is safe without its ACL.
pub fn local_mode(file: &Path, mode: u32) -> io::Result<u32> {
    let acl = read(|buffer| lgetxattr(file, ACCESS_ACL, buffer))?;
    let (entries, _) = acl.get(ACL_HEADER_BYTES..).unwrap_or_default().as_chunks::<ACL_ENTRY_BYTES>();
    Ok(without_acl(mode, entries.iter().map(|entry| (entry[0], entry[2]))))
}

/// The part of a remote file's mode that is safe without its ACL.
pub fn remote_mode(attr: &Attr) -> u32 {
    let entries = attr.rights.iter().flat_map(|rights| &rights.access).flat_map(|acl| {
        let users = acl.users.iter().map(|(_, bits)| (NAMED_USER, *bits));
        users.chain(acl.groups.iter().map(|(_, bits)| (NAMED_GROUP, *bits))).chain([(OWNING_GROUP, acl.group)])
    });
    without_acl(attr.mode, entries)
}

/// Gives `new` the owner, group, extended attributes, ACL and mode of `old`, as far as this user may.
pub fn inherit(old: &Path, new: &File) -> io::Result<()> {
    let meta = fs::symlink_metadata(old)?;
    // A filesystem without modes or owners may refuse these.
    let _ = new.set_permissions(Permissions::from_mode(0o600));
    let _ = fchown(new, Some(meta.uid()), Some(meta.gid())).or_else(|_| fchown(new, None, Some(meta.gid())));
    let names = read(|buffer| llistxattr(old, buffer))?;
    for name in names.split(|byte| *byte == 0).filter(|name| *name != ACCESS_ACL && outlives_content(name)) {
        let value = read(|buffer| lgetxattr(old, name, buffer));
        match value.and_then(|value| fsetxattr(new, name, &value, XattrFlags::empty())) {
            // Skip attributes that need a privilege, except those in `system.`, which are other filesystems' ACLs.
            Err(Errno::PERM | Errno::ACCESS | Errno::NOTSUP) if !name.starts_with(b"system.") => {}
            copied => copied?,
        }
    }
    let (owners, acl) = (new.metadata()?, read(|buffer| lgetxattr(old, ACCESS_ACL, buffer))?);
    let mut mode = meta.mode() & if owners.uid() == meta.uid() { 0o7777 } else { 0o777 };
    if owners.gid() != meta.gid() {
        // Users move between the group and the others, so each class gets what both had.
        let plain = local_mode(old, mode)?;
        mode = (plain & 0o700) | ((plain & (plain >> 3) & 0o7) * 0o11);
    }
    if acl.is_empty() || owners.gid() != meta.gid() {
        // Remove any ACL that the new file has inherited from its directory.
        match fremovexattr(new, ACCESS_ACL) {
            Err(Errno::NODATA | Errno::NOTSUP) => {}
            removed => removed?,
        }
    } else {
        fsetxattr(new, ACCESS_ACL, &acl, XattrFlags::empty())?;
    }
    new.set_permissions(Permissions::from_mode(mode))
}

/// Removes the bits of `mode` that an ACL entry denies. Without the ACL, a named user would fall into the group or the
/// others, and a named group into the others.
fn without_acl(mode: u32, entries: impl Iterator<Item = (u8, u8)>) -> u32 {
    entries.fold(mode & 0o777, |safe, (tag, bits)| {
        let denied = !(u32::from(bits) & (mode >> 3)) & 0o7;
        let classes = match tag {
            NAMED_USER => 0o11,
            OWNING_GROUP => 0o10,
            NAMED_GROUP => 0o01,
            _ => 0,
        };
        safe & !(denied * classes)
    })
}

/// Empty if the attribute is missing, or if the filesystem has none.
fn read(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    // rustix does not return the size for an empty buffer.
    for capacity in [USUAL_XATTR_BYTES, MAX_XATTR_BYTES] {
        let mut value = vec![0; capacity];
        match call(&mut value) {
            Err(Errno::RANGE) => continue,
            Err(Errno::NODATA | Errno::NOTSUP) => value.clear(),
            size => value.truncate(size?),
        }
        return Ok(value);
    }
    Err(Errno::RANGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_an_acl_gives_nobody_more() {
        let safe = |mode, entries: &[(u8, u8)]| without_acl(mode, entries.iter().copied());
        assert_eq!(safe(0o100604, &[]), 0o604);
        assert_eq!(safe(0o660, &[(NAMED_USER, 6), (OWNING_GROUP, 0)]), 0o600);
        assert_eq!(safe(0o664, &[(NAMED_USER, 6), (OWNING_GROUP, 4)]), 0o644);
        assert_eq!(safe(0o644, &[(NAMED_USER, 0), (OWNING_GROUP, 4)]), 0o600);
        assert_eq!(safe(0o644, &[(OWNING_GROUP, 4), (NAMED_GROUP, 0)]), 0o640);
    }
}
