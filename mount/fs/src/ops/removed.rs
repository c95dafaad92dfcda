//! Operations on an inode that another client removes or replaces between a program's lookup and its call.

use super::{OpenHow, Opened, SetAttr, SetTime, Stat};
use crate::Fs;
use crate::error::FsError;
use crate::meta::Found;
use kfs_client::{OpenInode, WaitLimit};
use proto::message::{FileKind, Refusal};
use proto::{Ino, Name};

/// Bounds the walk to the root, because outdated parents can form a cycle.
const MAX_DEPTH: usize = 4096;

impl Fs {
    /// Like [`Fs::getattr`], but a removed inode shows its last cached attributes.
    pub async fn getattr_in_use(&self, ino: u64, timeout: &WaitLimit) -> Result<Stat, FsError> {
        match self.getattr(ino, timeout).await {
            Err(error) if error.is(Refusal::Stale) && !self.is_open_file(ino) => self.removed_stat(ino),
            result => result,
        }
    }

    /// The last cached attributes of a removed inode.
    pub fn removed_stat(&self, ino: u64) -> Result<Stat, FsError> {
        let ino = self.ino(ino);
        let attr = self.volume().meta().last_attr(ino).ok_or(FsError::refused(Refusal::Stale))?;
        // A file was just found by its name, while a directory may be someone's working directory.
        let nlink = if attr.kind == FileKind::Dir { 0 } else { attr.nlink };
        Ok(Stat { nlink, covering: None, ..self.stat(&attr) })
    }

    /// Fails with `NotFound` if a removed inode had extended attributes, which are gone with it.
    pub fn check_no_removed_xattrs(&self, ino: u64) -> Result<(), FsError> {
        let ino = self.ino(ino);
        let attr = self.volume().meta().last_attr(ino).filter(|attr| !attr.has_xattrs);
        attr.map(drop).ok_or(FsError::refused(Refusal::NotFound))
    }

    pub fn is_open_file(&self, ino: u64) -> bool {
        self.inner.handles.has_file(self.ino(ino))
    }

    pub fn is_open_dir(&self, ino: u64) -> bool {
        !self.inner.handles.of_dir(self.ino(ino)).is_empty()
    }

    /// The inode and the directories above it, as last cached.
    pub fn last_ancestors(&self, ino: u64) -> impl Iterator<Item = Ino> {
        let parent = |ino: &Ino| self.volume().meta().parent(*ino).filter(|parent| parent != ino);
        std::iter::successors(Some(self.ino(ino)), parent).take(MAX_DEPTH)
    }

    /// A lookup whose inode stays usable until the guard is dropped, unless it is a directory.
    /// Returns `None` where an ordinary lookup has to do.
    pub async fn lookup_and_open(
        &self,
        dir: u64,
        name: &[u8],
        timeout: &WaitLimit,
    ) -> Result<Option<(Stat, OpenInode)>, FsError> {
        let (dir, name) = (self.ino(dir), Name::new(name)?);
        let (meta, client) = (self.volume().meta(), self.volume().client());
        let is_needless = match meta.cached_name(dir, &name) {
            Some(Found::Entry(attr)) => attr.kind == FileKind::Dir,
            found => matches!(found, Some(Found::Absent)),
        };
        if is_needless || client.pinned().is_some() || client.is_stalled() {
            return Ok(None);
        }
        let expected = client.expect_open_inode();
        let stat = match self.resolve_stat(|| meta.open_name(dir, &name, timeout), timeout).await {
            Err(error) if error.is(Refusal::NotUnderstood) || error.is_silence() => return Ok(None),
            stat => stat?,
        };
        let ino = self.ino(stat.ino);
        client.names().note(dir, name.as_bytes(), ino, stat.kind);
        Ok(Some((stat, expected.found(ino))))
    }

    /// Links a file from [`Fs::lookup_and_open`] that has lost its last name since.
    pub async fn relink(&self, ino: u64, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (ino, dir, name) = (self.ino(ino), self.ino(dir), Name::new(name)?);
        let (attr, _changing) = self.volume().meta().link_remotely(ino, dir, &name, true, timeout).await?;
        Ok(self.stat(&attr))
    }

    /// Opens a file that exists although the kernel asked to create it. The kernel then checks no permissions, so this
    /// fails with `Stale` unless the file is an ordinary one of the caller's own.
    pub async fn open_instead_of_create(
        &self,
        uid: u32,
        (dir, name): (u64, &[u8]),
        flags: i32,
        timeout: &WaitLimit,
    ) -> Result<(Stat, Opened), FsError> {
        let is_ordinary = |stat: &Stat| stat.kind == FileKind::File && !self.is_armed(stat.ino);
        let found = self.lookup_and_open(dir, name, timeout).await?;
        let own = found.filter(|(stat, _)| is_ordinary(stat) && stat.uid == uid && stat.mode & 0o600 == 0o600);
        let (mut stat, _open) = own.ok_or(FsError::refused(Refusal::Stale))?;
        let _writing = self.volume().writer().path_write();
        let opened = self.open_as(stat.ino, OpenHow::of_flags(flags), timeout).await?;
        if flags & libc::O_TRUNC != 0 {
            let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
            let truncated = self.truncate_on_open(stat.ino, set, timeout).await;
            stat = truncated.inspect_err(|_| drop(self.release(opened.handle)))?;
        }
        Ok((stat, opened))
    }
}
