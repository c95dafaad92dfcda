//! Setuid and setgid bits and capabilities: whoever changes what a file holds, or whose it is, takes them away.
//!
//! The kernel leaves this to us (`FUSE_HANDLE_KILLPRIV_V2`). If it saw to it itself it would ask for `security.capability`
//! before every single write, and for the attributes before every change of an owner.

use super::attrs::{SetAttr, SetTime};
use crate::Fs;
use crate::error::FsError;
use kfs_client::Patience;
use proto::message::{Attr, FileKind, Refusal, Rights};

const SETUID: u32 = 0o4000;
/// Together they are a setgid bit; without the second one the first means nothing to whoever runs the file.
const SETGID_EXECUTABLE: u32 = 0o2010;
const SETGID: u32 = 0o2000;

/// The mode without what makes its file more than what it holds.
fn without_setid(mode: u32) -> u32 {
    let setgid = if mode & SETGID_EXECUTABLE == SETGID_EXECUTABLE { SETGID } else { 0 };
    mode & !(SETUID | setgid)
}

pub(super) fn has_capability(attr: &Attr) -> bool {
    attr.rights.as_ref().is_some_and(|rights| rights.capability)
}

impl SetAttr {
    /// Whether only an inode's owner may do this. Times of now may be set by whoever may write.
    pub fn is_owners(&self) -> bool {
        let is_explicit = |time: Option<SetTime>| matches!(time, Some(SetTime::At(_)));
        let is_owner = self.mode.is_some() || self.uid.is_some() || self.gid.is_some();
        is_owner || is_explicit(self.atime) || is_explicit(self.mtime)
    }
}

impl Fs {
    /// Fails unless this user owns the inode, or `acts_as_owner`. The kernel has judged by what it knew when the file was opened, and
    /// another mount may have taken it from them since.
    pub async fn is_owner(
        &self,
        ino: u64,
        uid: u32,
        set: &SetAttr,
        acts_as_owner: impl FnOnce() -> bool,
        timeout: &Patience,
    ) -> Result<(), FsError> {
        let ino = self.ino(ino);
        if uid == 0 {
            return Ok(());
        }
        let attr = self.volume(ino).meta().attr(ino, timeout).await?;
        // Kernels before Linux 5.11 take these bits away themselves, in the name of who writes.
        let clears_setid =
            set.mode.is_some_and(|mode| mode != attr.mode && mode | attr.mode & (SETUID | SETGID) == attr.mode);
        if self.shown_uid(attr.uid) == uid || clears_setid || acts_as_owner() {
            return Ok(());
        }
        Err(FsError::refused(Refusal::NotPermitted))
    }

    /// Whether a write to this file, which is open, may have to take something from it first: [`Fs::disarm`].
    pub fn is_armed(&self, ino: u64) -> bool {
        let ino = self.ino(ino);
        let known = self.volume(ino).meta().last_attr(ino);
        known.is_none_or(|attr| attr.mode & (SETUID | SETGID) != 0 || has_capability(&attr))
    }

    /// Takes from a file what a change of its content takes. `keeps_setid` says whether whoever changes it may keep
    /// setuid and setgid bits; a capability always goes.
    pub async fn disarm(
        &self,
        ino: u64,
        keeps_setid: impl FnOnce() -> bool,
        timeout: &Patience,
    ) -> Result<(), FsError> {
        self.disarm_as(ino, keeps_setid, |_| true, timeout).await
    }

    /// [`Fs::disarm`] for a caller that may be outside the file's group.
    pub async fn disarm_as(
        &self,
        ino: u64,
        keeps_setid: impl FnOnce() -> bool,
        is_in_group: impl FnOnce(u32) -> bool,
        timeout: &Patience,
    ) -> Result<(), FsError> {
        let attr = self.volume(self.ino(ino)).meta().last_or_fetch_attr(self.ino(ino), timeout).await?;
        if has_capability(&attr) {
            self.removexattr(ino, Rights::CAPABILITY, timeout).await?;
        }
        let mode = self.mode_without_setid(&attr, is_in_group);
        if mode == attr.mode || keeps_setid() {
            return Ok(());
        }
        self.setattr(ino, SetAttr { mode: Some(mode), ..SetAttr::default() }, timeout).await?;
        // The kernel learns nothing from the answer to a write.
        self.inner.kernel.attributes_changed(self.ino(ino));
        Ok(())
    }

    /// A change of attributes with what it takes along: one of the owners always, and one that changes nothing is
    /// one that keeps both; one of the size as writing does. The kernel takes capabilities itself.
    pub async fn disarming(
        &self,
        ino: u64,
        set: SetAttr,
        keeps_setid: impl FnOnce() -> bool,
        timeout: &Patience,
    ) -> Result<SetAttr, FsError> {
        self.disarming_as(ino, set, keeps_setid, |_| true, timeout).await
    }

    /// [`Fs::disarming`] for a caller that may be outside the file's group.
    pub async fn disarming_as(
        &self,
        ino: u64,
        set: SetAttr,
        keeps_setid: impl FnOnce() -> bool,
        is_in_group: impl FnOnce(u32) -> bool,
        timeout: &Patience,
    ) -> Result<SetAttr, FsError> {
        let ino = self.ino(ino);
        let changes_owner = set.uid.is_some() || set.gid.is_some() || set == SetAttr::default();
        if set.mode.is_some() || !(changes_owner || set.size.is_some()) {
            return Ok(set);
        }
        let attr = self.volume(ino).meta().last_or_fetch_attr(ino, timeout).await?;
        let mode = self.mode_without_setid(&attr, is_in_group);
        if attr.kind == FileKind::Dir || mode == attr.mode || (!changes_owner && keeps_setid()) {
            return Ok(set);
        }
        Ok(SetAttr { mode: Some(mode), ..set })
    }

    /// A caller outside the file's group clears setgid even if the group may not execute the file.
    fn mode_without_setid(&self, attr: &Attr, is_in_group: impl FnOnce(u32) -> bool) -> u32 {
        let mode = without_setid(attr.mode);
        if mode & SETGID == 0 || is_in_group(self.stat(attr).gid) { mode } else { mode & !SETGID }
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
