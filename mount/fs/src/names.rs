//! Looks up, creates, renames and removes names.
//!
//! Each change normally takes one request, whose reply has the attributes of the affected inodes. The parent
//! directories' times and link counts are predictable, so the cache updates them without another request.

use super::attrs::Stat;
use super::replace::OldFile;
use crate::error::FsError;
use crate::meta::{Found, InodeReservation};
use crate::{Caller, Fs};
use bytes::Bytes;
use kfs_client::{StaleEntries, WaitLimit};
use proto::message::{Attr, Delete, FileKind, NewInode, Owner, Refusal, RenameHow};
use proto::{Ino, Name};
use std::pin::pin;

/// Linux's limit on the length of a symlink target.
const MAX_TARGET_BYTES: usize = 4095;

/// The type, mode and device number of a new inode.
#[derive(Clone, Copy, Debug)]
pub struct NewNode {
    pub kind: FileKind,
    /// The requested mode, before [`Caller::umask`] is applied.
    pub mode: u32,
    pub rdev: u32,
}

impl Fs {
    pub async fn lookup(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (dir, name) = (self.ino(dir), Name::new(name)?);
        let (volume, start) = (self.volume(), tokio::time::Instant::now());
        let request = pin!(self.resolve_stat(|| volume.lookahead().lookup_attr(dir, &name, timeout), timeout));
        let stat = volume.context().or_stale(request, || self.stale_lookup(dir, &name)).await;
        // The kernel looks a name up before it creates it.
        let stat =
            stat.inspect_err(|error| self.create_failed(self.removed_before(dir, name.as_bytes(), start), error))?;
        volume.client().names().note(dir, name.as_bytes(), self.ino(stat.ino), stat.kind);
        Ok(stat)
    }

    /// [`Fs::lookup`] for a component of a path. While the client is offline, a directory resolves to its last known
    /// attributes, so a path walk waits only for its final component.
    pub async fn lookup_on_the_way(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let request = self.lookup(dir, name, timeout);
        tokio::pin!(request);
        tokio::select! {
            biased;
            found = &mut request => return found,
            () = self.volume().context().until_offline() => {}
        }
        match self.last_known(dir, name).filter(|known| known.kind == FileKind::Dir) {
            Some(known) => Ok(known),
            None => request.await,
        }
    }

    /// The last known attributes for a name, for use when the server is unreachable. The result must not be cached.
    pub fn last_known(&self, dir: u64, name: &[u8]) -> Option<Stat> {
        let dir = self.ino(dir);
        let volume = self.volume();
        let ino = volume.meta().last_inode(dir, &Name::new(name).ok()?)?;
        Some(Stat { covering: None, ..self.stat(&volume.meta().last_attr(ino)?) })
    }

    /// A name's cached attributes, if a valid lease covers them.
    pub fn cached_entry(&self, dir: Ino, name: &Name) -> Option<Attr> {
        let Found::Entry(attr) = self.volume().meta().cached_name(dir, name)? else { return None };
        Some(attr)
    }

    /// Lets creates in quick succession keep or take a directory's delegation although other clients use it.
    pub fn enable_bursts(&self) {
        self.volume().meta().enable_bursts();
    }

    /// Creates a file, FIFO, socket or device. [`Fs::create`] also opens the file.
    pub async fn mknod(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        node: NewNode,
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let _writing = self.volume().writer().path_write();
        let attr = self.create_inode(who, self.ino(dir), name, node, None, timeout).await?;
        Ok(self.stat(&attr))
    }

    pub async fn mkdir(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        mode: u32,
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let node = NewNode { kind: FileKind::Dir, mode, rdev: 0 };
        let attr = self.create_inode(who, self.ino(dir), name, node, None, timeout).await?;
        Ok(self.stat(&attr))
    }

    pub async fn symlink(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        target: &[u8],
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        if target.len() > MAX_TARGET_BYTES {
            return Err(FsError::TargetTooLong);
        }
        let node = NewNode { kind: FileKind::Symlink, mode: 0o777, rdev: 0 };
        let attr = self.create_inode(who, self.ino(dir), name, node, Some(target), timeout).await?;
        self.volume().meta().set_symlink_target(attr.ino, Bytes::copy_from_slice(target));
        Ok(self.stat(&attr))
    }

    pub(super) async fn create_inode(
        &self,
        who: Caller,
        dir: Ino,
        name: &[u8],
        node: NewNode,
        target: Option<&[u8]>,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let old = self.just_removed(dir, name);
        let created = self.create_named(who, (dir, Name::new(name)?), node, target, old.is_some(), timeout).await;
        created.inspect_err(|error| self.create_failed(old, error))
    }

    async fn create_named(
        &self,
        who: Caller,
        (dir, name): (Ino, Name),
        node: NewNode,
        target: Option<&[u8]>,
        replaces: bool,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let (uid, gid) = self.new_owner(who);
        let volume = self.volume();
        let new = NewInode {
            kind: node.kind,
            mode: node.mode & 0o7777,
            umask: who.umask,
            uid,
            gid,
            rdev: node.rdev,
            target: target.map(|target| volume.context().seal_target(target)),
            ino: None,
            reserved: false,
        };
        volume.meta().before_create(dir, replaces, timeout).await?;
        volume.meta().wait_for_slot(timeout).await?;
        let note_name = |attr: &Attr| volume.client().names().note(dir, name.as_bytes(), attr.ino, attr.kind);
        let (mut reservation, mut has_requested) = (InodeReservation::NotRequested, false);
        if let Some(done) = volume.meta().create_locally(dir, &name, &new, &mut reservation) {
            return done.inspect(note_name);
        }
        if matches!(reservation, InodeReservation::Missing) {
            (reservation, has_requested) = (self.reserve_inode(dir, timeout).await?, true);
            if let Some(done) = volume.meta().create_locally(dir, &name, &new, &mut reservation) {
                return done.inspect(note_name);
            }
        }
        self.create_on_server(dir, &name, new, (reservation, has_requested), timeout).await.inspect(note_name)
    }

    /// The stored user and group of an inode that `who` creates.
    pub(super) fn new_owner(&self, who: Caller) -> (Owner, Owner) {
        match self.config().owners.keep_numbers {
            true => (Owner::Number(who.uid), Owner::Number(who.gid)),
            false => (Owner::Namespace, Owner::Namespace),
        }
    }

    /// Creates an inode and waits for the reply. Uses a quota reservation if one is available.
    async fn create_on_server(
        &self,
        dir: Ino,
        name: &Name,
        new: NewInode,
        (mut reservation, mut has_requested): (InodeReservation, bool),
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let volume = self.volume();
        loop {
            let has_reservation = reservation.try_reserve(volume.client());
            let new = NewInode { reserved: has_reservation, ..new.clone() };
            match volume.meta().create_remotely(dir, name, new, reservation.take(), timeout).await {
                // Other sessions may hold unused reservations. Request them only now, because an existing name needs no
                // quota.
                Err(error) if error.is(Refusal::QuotaExceeded) && !has_reservation && !has_requested => {
                    (reservation, has_requested) = (self.reserve_inode(dir, timeout).await?, true);
                }
                made => return made,
            }
        }
    }

    pub async fn readlink(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        self.record_access(self.ino(ino));
        self.link_target(ino, timeout).await
    }

    /// [`Fs::readlink`] without a new access time.
    pub(super) async fn link_target(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let ino = self.ino(ino);
        let volume = self.volume();
        if let Some(target) = volume.meta().symlink_target(ino) {
            return Ok(target);
        }
        // The lookup of the symlink may have started a listing, which includes the target.
        if let Some(dir) = volume.meta().parent(ino) {
            volume.lookahead().wait_for_listing(dir, timeout).await?;
        }
        if let Some(target) = volume.meta().symlink_target(ino) {
            return Ok(target);
        }
        volume.meta().fetch_target(ino, timeout).await
    }

    pub async fn unlink(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        let (dir, name) = (self.ino(dir), Name::new(name)?);
        self.remove(dir, &name, Delete::Unlink { dir, name: name.clone() }, timeout).await
    }

    pub async fn rmdir(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        let (dir, name) = (self.ino(dir), Name::new(name)?);
        self.remove(dir, &name, Delete::Rmdir { dir, name: name.clone() }, timeout).await
    }

    async fn remove(&self, dir: Ino, name: &Name, delete: Delete, timeout: &WaitLimit) -> Result<(), FsError> {
        let volume = self.volume();
        volume.writer().before_publishing_name(dir, name, timeout).await?;
        let is_guarded = self.guards_saves() && matches!(delete, Delete::Unlink { .. });
        let old = is_guarded.then(|| self.old_file_at(dir, name));
        let locally = || volume.meta().remove_locally(&delete, volume.writer().pending_mtime_by_name(dir, name));
        if self.change_locally(old, locally, timeout).await?.is_none() {
            volume.meta().remove_remotely(dir, name, delete, timeout).await?;
        }
        old.inspect(|old| self.note_removal(dir, name, *old));
        Ok(())
    }

    pub async fn link(&self, ino: u64, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (ino, dir, name) = (self.ino(ino), self.ino(dir), Name::new(name)?);
        let volume = self.volume();
        if let Some(file) = volume.writer().file(ino).filter(|file| file.is_tmpfile()) {
            return self.link_tmpfile(&file, dir, &name, timeout).await;
        }
        volume.writer().before_publishing(ino, timeout).await?;
        volume.writer().check_complete(ino)?;
        volume.meta().before_link(ino, dir, timeout).await?;
        volume.meta().wait_for_slot(timeout).await?;
        if let Some(done) = volume.meta().link_locally(ino, dir, &name, volume.writer().pending_mtime(ino)) {
            let attr = done?;
            return Ok(self.stat(&attr));
        }
        let old = self.just_removed(dir, name.as_bytes());
        let linked = volume.meta().link_remotely(ino, dir, &name, false, timeout).await;
        let (attr, _changing) = linked.inspect_err(|error| self.create_failed(old, error))?;
        Ok(self.stat(&attr))
    }

    /// Sends both files' writes before a rename: the new name must show the whole file, and the replaced file may be
    /// open.
    pub(super) async fn before_rename(
        &self,
        from: (Ino, &Name),
        to: (Ino, &Name),
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let volume = self.volume();
        for (dir, name) in [from, to] {
            volume.writer().before_publishing_name(dir, name, timeout).await?;
        }
        if volume.writer().has_incomplete_file() {
            volume.writer().check_complete(volume.lookahead().lookup_attr(from.0, from.1, timeout).await?.ino)?;
        }
        Ok(())
    }

    pub async fn rename(
        &self,
        from: (u64, &[u8]),
        to: (u64, &[u8]),
        how: RenameHow,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        let (from_dir, from) = (self.ino(from.0), Name::new(from.1)?);
        let (to_dir, to) = (self.ino(to.0), Name::new(to.1)?);
        let volume = self.volume();
        self.before_rename((from_dir, &from), (to_dir, &to), timeout).await?;
        let old = self.replaced_by_rename((from_dir, &from), (to_dir, &to));
        let locally = || {
            let written = [
                volume.writer().pending_mtime_by_name(from_dir, &from),
                volume.writer().pending_mtime_by_name(to_dir, &to),
            ];
            volume.meta().rename_locally((from_dir, &from), (to_dir, &to), how, written)
        };
        let _changing = match self.change_locally(old, locally, timeout).await? {
            Some(()) => None,
            None => Some(volume.meta().rename_remotely((from_dir, &from), (to_dir, &to), how, timeout).await?),
        };
        self.after_rename((from_dir, &from), (to_dir, &to), how);
        volume.writer().rename_failed_writes();
        old.inspect(|old| self.note_removal(from_dir, &from, *old));
        Ok(())
    }

    /// The file whose new content may still have to be written after a rename. A finished file replaces its target
    /// atomically, which leaves the target of a file that is still open, and a file that gets a backup's name.
    fn replaced_by_rename(&self, from: (Ino, &Name), to: (Ino, &Name)) -> Option<OldFile> {
        let volume = self.volume();
        let moved = self.guards_saves().then(|| volume.meta().last_inode(from.0, from.1))??;
        if to.1.as_bytes().starts_with(from.1.as_bytes()) && from.0 == to.0 {
            return volume
                .meta()
                .last_attr(moved)
                .filter(|attr| attr.kind == FileKind::File)
                .map(|_| self.old_file(moved));
        }
        let target = volume.meta().last_inode(to.0, to.1)?;
        volume.writer().file(moved).filter(|file| file.has_writers()).map(|_| self.old_file(target))
    }

    /// Updates the record of the kernel's caches. The kernel keeps a renamed entry for its old TTL, but another
    /// directory's delegation now covers it.
    fn after_rename(&self, from: (Ino, &Name), to: (Ino, &Name), how: RenameHow) {
        let names = if how == RenameHow::Exchange { vec![to, from] } else { vec![to] };
        for (dir, name) in &names {
            let volume = self.volume();
            if let Some(attr) = volume.meta().last_inode(*dir, name).and_then(|ino| volume.meta().last_attr(ino)) {
                volume.client().names().note(*dir, name.as_bytes(), attr.ino, attr.kind);
            }
        }
        let inodes = names.iter().filter_map(|(dir, name)| self.volume().meta().last_inode(*dir, name)).collect();
        let is_kept = |(dir, name): &(Ino, &Name)| {
            !self.showing().name(self.inner.kernel.kernel_ino(*dir), name.as_bytes()).is_zero()
        };
        let names = names.into_iter().filter(|name| !is_kept(name)).map(|(dir, name)| (dir, name.clone())).collect();
        self.inner.kernel.invalidate(StaleEntries { inodes, names, until_ms: 0 }, Box::new(|| ()));
    }
}
