//! Clears setuid, setgid and capabilities when a file's content or owner changes.
//!
//! The kernel leaves this to the mount (`FUSE_HANDLE_KILLPRIV_V2`). Otherwise it would request `security.capability`
//! before every write, and the attributes before every chown.

use super::{Attributes, SetAttr, SetTime};
use crate::error::FsError;
use kfs_client::WaitLimit;
use proto::message::{Attr, FileKind, Refusal, Rights};

const SETUID: u32 = 0o4000;
/// Setgid and group execute. Without the latter, setgid has no effect on execution.
const SETGID_EXECUTABLE: u32 = 0o2010;
const SETGID: u32 = 0o2000;

/// Clears the mode bits that give an executable privileges.
fn without_setid(mode: u32) -> u32 {
    let setgid = if mode & SETGID_EXECUTABLE == SETGID_EXECUTABLE { SETGID } else { 0 };
    mode & !(SETUID | setgid)
}

pub(super) fn has_capability(attr: &Attr) -> bool {
    attr.rights.as_ref().is_some_and(|rights| rights.capability)
}

impl SetAttr {
    /// Whether only the inode's owner may make this change. Write access suffices to set the times to now.
    pub fn is_owners(&self) -> bool {
        let is_explicit = |time: Option<SetTime>| matches!(time, Some(SetTime::At(_)));
        let is_owner = self.mode.is_some() || self.uid.is_some() || self.gid.is_some();
        is_owner || is_explicit(self.atime) || is_explicit(self.mtime)
    }
}

impl Attributes {
    /// Fails unless `uid` owns the inode or `acts_as_owner` returns true. The kernel has checked attributes from the
    /// time of the open, and another mount may have changed the owner since.
    pub async fn is_owner(
        &self,
        ino: u64,
        uid: u32,
        set: &SetAttr,
        acts_as_owner: impl FnOnce() -> bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let ino = self.kernel.ino(ino);
        if uid == 0 {
            return Ok(());
        }
        let attr = self.meta.attr(ino, timeout).await?;
        // Before Linux 5.11, the kernel clears these bits with a setattr on behalf of the writer.
        let clears_setid =
            set.mode.is_some_and(|mode| mode != attr.mode && mode | attr.mode & (SETUID | SETGID) == attr.mode);
        if self.stats.shown_uid(attr.uid) == uid || clears_setid || acts_as_owner() {
            return Ok(());
        }
        Err(FsError::refused(Refusal::NotPermitted))
    }

    /// Whether an open file may have setuid, setgid or capabilities, so that a write needs [`Self::disarm`] first.
    pub fn is_armed(&self, ino: u64) -> bool {
        let ino = self.kernel.ino(ino);
        let known = self.meta.cache().last_attr(ino);
        known.is_none_or(|attr| attr.mode & (SETUID | SETGID) != 0 || has_capability(&attr))
    }

    /// Clears a file's privileges before its content changes. `keeps_setid` returns whether the caller may keep setuid
    /// and setgid. Capabilities are always removed.
    pub async fn disarm(
        &self,
        ino: u64,
        keeps_setid: impl FnOnce() -> bool,
        is_in_group: impl FnOnce(u32) -> bool,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let attr = self.meta.last_or_fetch_attr(self.kernel.ino(ino), timeout).await?;
        if has_capability(&attr) {
            self.removexattr(ino, Rights::CAPABILITY, timeout).await?;
        }
        let mode = self.mode_without_setid(&attr, is_in_group);
        if mode == attr.mode || keeps_setid() {
            return Ok(());
        }
        self.setattr(ino, SetAttr { mode: Some(mode), ..SetAttr::default() }, timeout).await?;
        // The reply to a write carries no attributes, so the kernel would keep the old mode.
        self.kernel.attributes_changed(self.kernel.ino(ino));
        Ok(())
    }

    /// Extends a setattr to clear setuid and setgid. A chown always clears them, and an empty `set` is `chown(-1, -1)`.
    /// A truncation clears them as a write does. The kernel removes capabilities itself.
    pub async fn disarming(
        &self,
        ino: u64,
        set: SetAttr,
        keeps_setid: impl FnOnce() -> bool,
        is_in_group: impl FnOnce(u32) -> bool,
        timeout: &WaitLimit,
    ) -> Result<SetAttr, FsError> {
        let ino = self.kernel.ino(ino);
        let changes_owner = set.uid.is_some() || set.gid.is_some() || set == SetAttr::default();
        if set.mode.is_some() || !(changes_owner || set.size.is_some()) {
            return Ok(set);
        }
        let attr = self.meta.last_or_fetch_attr(ino, timeout).await?;
        let mode = self.mode_without_setid(&attr, is_in_group);
        if attr.kind == FileKind::Dir || mode == attr.mode || (!changes_owner && keeps_setid()) {
            return Ok(set);
        }
        Ok(SetAttr { mode: Some(mode), ..set })
    }

    /// The mode with setuid and setgid cleared. A caller outside the file's group clears setgid even if the group may
    /// not execute the file.
    fn mode_without_setid(&self, attr: &Attr, is_in_group: impl FnOnce(u32) -> bool) -> u32 {
        let mode = without_setid(attr.mode);
        if mode & SETGID == 0 || is_in_group(self.stats.stat(attr).gid) { mode } else { mode & !SETGID }
    }
}

#[cfg(test)]
mod tests {
    use super::without_setid;

    #[test]
    fn setgid_without_group_execute_stays() {
        let without_setid = [0o4777, 0o2777, 0o6755, 0o2767, 0o4666, 0o1777, 0o644].map(without_setid);
        assert_eq!(without_setid, [0o777, 0o777, 0o755, 0o2767, 0o666, 0o1777, 0o644]);
    }
}
