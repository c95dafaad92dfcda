//! Maps between stored owners and the ids that programs see.

use super::Stats;
use crate::error::FsError;
use proto::message::{Attr, FileKind, Owner};

/// The calling process's identity, which determines the owner of new inodes.
#[derive(Clone, Copy, Debug)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// Permission bits to clear on new inodes.
    pub umask: u32,
}

impl Stats {
    /// The owner to store for `uid`. An unprivileged mount stores no user but its own.
    pub fn stored_uid(&self, uid: u32) -> Result<Owner, FsError> {
        let owners = &self.context.config().owners;
        match owners.keep_numbers {
            true => Ok(Owner::Number(uid)),
            false if uid == owners.uid => Ok(Owner::Namespace),
            false => Err(FsError::Owner),
        }
    }

    /// The group to store for `gid`. The kernel has checked that the caller may choose this group.
    pub fn stored_gid(&self, gid: u32) -> Owner {
        let owners = &self.context.config().owners;
        if !owners.keep_numbers && gid == owners.gid { Owner::Namespace } else { Owner::Number(gid) }
    }

    pub fn shown_uid(&self, owner: Owner) -> u32 {
        let owners = &self.context.config().owners;
        match owner {
            Owner::Number(uid) if !owners.every_uid => uid,
            _ => owners.uid,
        }
    }

    pub(super) fn shown_gid(&self, owner: Owner) -> u32 {
        let owners = &self.context.config().owners;
        match owner {
            Owner::Number(gid) if !owners.every_gid || self.context.config().own_groups.contains(&gid) => gid,
            _ => owners.gid,
        }
    }

    /// The mode bits to hide: those of `umask=`, and those that would pass a secondary group's rights to the group
    /// shown in its place.
    pub(super) fn hidden_mode_bits(&self, attr: &Attr) -> u32 {
        let umask = self.context.config().owners.umask;
        match (attr.uid, attr.gid) {
            (Owner::Namespace, Owner::Number(gid)) if gid != self.shown_gid(attr.gid) => {
                let common = attr.mode & (attr.mode >> 3) & 0o7;
                let setgid = if attr.kind == FileKind::Dir { 0 } else { libc::S_ISGID };
                umask | setgid | (0o77 ^ (common << 3 | common))
            }
            _ => umask,
        }
    }

    /// The stored user and group of an inode that `who` creates.
    pub fn new_owner(&self, who: Caller) -> (Owner, Owner) {
        match self.context.config().owners.keep_numbers {
            true => (Owner::Number(who.uid), Owner::Number(who.gid)),
            false => (Owner::Namespace, Owner::Namespace),
        }
    }
}
