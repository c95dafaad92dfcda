//! Looks up, creates, renames and removes names.
//!
//! Each change normally takes one request, whose reply has the attributes of the affected inodes. The parent
//! directories' times and link counts are predictable, so the cache updates them without another request.

mod modifiers;

use crate::cached::CachedView;
use crate::context::Context;
use crate::error::FsError;
use crate::kernel::KernelCache;
use crate::lookahead::Lookahead;
use crate::meta::{Bursts, Changes, Found, InodeReservation, Meta};
use crate::quota::Quota;
use crate::saves::{OldFile, Saves};
use crate::stats::{Caller, Stat, Stats};
use crate::volume::Volume;
use crate::write::Writer;
use bytes::Bytes;
use kfs_client::{OpenInode, StaleEntries, WaitLimit};
use proto::message::{Attr, Delete, FileKind, NewInode, Refusal, RenameHow};
use proto::{Ino, Name};
use std::pin::pin;
use std::sync::Arc;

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

/// The calls on names.
pub struct Names {
    context: Arc<Context>,
    kernel: Arc<KernelCache>,
    meta: Arc<Meta>,
    changes: Arc<Changes>,
    bursts: Arc<Bursts>,
    writer: Arc<Writer>,
    lookahead: Arc<Lookahead>,
    stats: Arc<Stats>,
    saves: Arc<Saves>,
    quota: Arc<Quota>,
    cached: Arc<CachedView>,
}

impl Names {
    pub(crate) fn new(volume: &Volume, cached: Arc<CachedView>) -> Names {
        let Volume { context, kernel, meta, changes, bursts, writer, lookahead, stats, saves, quota, .. } =
            volume.clone();
        Names { context, kernel, meta, changes, bursts, writer, lookahead, stats, saves, quota, cached }
    }

    pub async fn lookup(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (dir, name) = (self.kernel.ino(dir), Name::new(name)?);
        let start = tokio::time::Instant::now();
        let request = pin!(self.stats.resolve_stat(|| self.lookahead.lookup_attr(dir, &name, timeout), timeout));
        let stat = self.context.or_stale(request, || self.stale_lookup(dir, &name)).await;
        // The kernel looks a name up before it creates it.
        let stat = stat.inspect_err(|error| {
            self.saves.create_failed(self.saves.removed_before(dir, name.as_bytes(), start), error)
        })?;
        self.context.client().names().note(dir, name.as_bytes(), self.kernel.ino(stat.ino), stat.kind);
        Ok(stat)
    }

    /// [`Self::lookup`] for a component of a path. While the client is offline, a directory resolves to its last known
    /// attributes, so a path walk waits only for its final component.
    pub async fn lookup_on_the_way(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let request = self.lookup(dir, name, timeout);
        tokio::pin!(request);
        tokio::select! {
            biased;
            found = &mut request => return found,
            () = self.context.until_offline() => {}
        }
        match self.cached.last_known(dir, name).filter(Stat::appears_as_dir) {
            Some(known) => Ok(known),
            None => request.await,
        }
    }

    /// Creates a file, FIFO, socket or device. [`crate::Files::create`] also opens the file.
    pub async fn mknod(
        &self,
        who: Caller,
        dir: u64,
        name: &[u8],
        node: NewNode,
        timeout: &WaitLimit,
    ) -> Result<Stat, FsError> {
        let _writing = self.writer.files().path_write();
        let attr = self.create_inode(who, self.kernel.ino(dir), name, node, None, timeout).await?;
        Ok(self.stats.stat(&attr))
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
        let attr = self.create_inode(who, self.kernel.ino(dir), name, node, None, timeout).await?;
        Ok(self.stats.stat(&attr))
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
        let attr = self.create_inode(who, self.kernel.ino(dir), name, node, Some(target), timeout).await?;
        self.meta.cache().set_target(attr.ino, Bytes::copy_from_slice(target));
        Ok(self.stats.stat(&attr))
    }

    pub(crate) async fn create_inode(
        &self,
        who: Caller,
        dir: Ino,
        name: &[u8],
        node: NewNode,
        target: Option<&[u8]>,
        timeout: &WaitLimit,
    ) -> Result<Attr, FsError> {
        let old = self.saves.just_removed(dir, name);
        let created = self.create_named(who, (dir, Name::new(name)?), node, target, old.is_some(), timeout).await;
        created.inspect_err(|error| self.saves.create_failed(old, error))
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
        let (uid, gid) = self.stats.new_owner(who);
        let new = NewInode {
            kind: node.kind,
            mode: node.mode & 0o7777,
            umask: who.umask,
            uid,
            gid,
            rdev: node.rdev,
            target: target.map(|target| self.context.seal_target(target)),
            ino: None,
            reserved: false,
        };
        self.bursts.before_create(dir, replaces, timeout).await?;
        self.changes.wait_for_slot(timeout).await?;
        let note_name = |attr: &Attr| self.context.client().names().note(dir, name.as_bytes(), attr.ino, attr.kind);
        let (mut reservation, mut has_requested) = (InodeReservation::NotRequested, false);
        if let Some(done) = self.changes.create_locally(dir, &name, &new, &mut reservation) {
            return done.inspect(note_name);
        }
        if matches!(reservation, InodeReservation::Missing) {
            (reservation, has_requested) = (self.quota.reserve_inode(dir, timeout).await?, true);
            if let Some(done) = self.changes.create_locally(dir, &name, &new, &mut reservation) {
                return done.inspect(note_name);
            }
        }
        self.create_on_server(dir, &name, new, (reservation, has_requested), timeout).await.inspect(note_name)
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
        loop {
            let has_reservation = reservation.try_reserve(self.context.client());
            let new = NewInode { reserved: has_reservation, ..new.clone() };
            match self.changes.create_remotely(dir, name, new, reservation.take(), timeout).await {
                // Other sessions may hold unused reservations. Request them only now, because an existing name needs no
                // quota.
                Err(error) if error.is(Refusal::QuotaExceeded) && !has_reservation && !has_requested => {
                    (reservation, has_requested) = (self.quota.reserve_inode(dir, timeout).await?, true);
                }
                made => return made,
            }
        }
    }

    pub async fn readlink(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        self.stats.record_access(self.kernel.ino(ino));
        self.link_target(ino, timeout).await
    }

    /// [`Self::readlink`] without a new access time.
    pub(crate) async fn link_target(&self, ino: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let ino = self.kernel.ino(ino);
        if let Some(target) = self.meta.cache().target(ino) {
            return Ok(target);
        }
        // The lookup of the symlink may have started a listing, which includes the target.
        if let Some(dir) = self.meta.cache().parent(ino) {
            self.lookahead.wait_for_listing(dir, timeout).await?;
        }
        if let Some(target) = self.meta.cache().target(ino) {
            return Ok(target);
        }
        self.meta.fetch_target(ino, timeout).await
    }

    pub async fn unlink(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        let (dir, name) = (self.kernel.ino(dir), Name::new(name)?);
        self.remove(dir, &name, Delete::Unlink { dir, name: name.clone() }, timeout).await
    }

    pub async fn rmdir(&self, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<(), FsError> {
        let (dir, name) = (self.kernel.ino(dir), Name::new(name)?);
        self.remove(dir, &name, Delete::Rmdir { dir, name: name.clone() }, timeout).await
    }

    pub(crate) async fn remove(
        &self,
        dir: Ino,
        name: &Name,
        delete: Delete,
        timeout: &WaitLimit,
    ) -> Result<(), FsError> {
        self.writer.before_publishing_name(dir, name, timeout).await?;
        let is_guarded = self.context.config().guard_saves && matches!(delete, Delete::Unlink { .. });
        let old = is_guarded.then(|| self.saves.old_file_at(dir, name));
        let locally = || self.changes.remove_locally(&delete, self.writer.pending_mtime_by_name(dir, name));
        if self.saves.change_locally(old, locally, timeout).await?.is_none() {
            self.changes.remove_remotely(dir, name, delete, timeout).await?;
        }
        old.inspect(|old| self.saves.note_removal(dir, name, *old));
        Ok(())
    }

    pub async fn link(&self, ino: u64, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (ino, dir, name) = (self.kernel.ino(ino), self.kernel.ino(dir), Name::new(name)?);
        if let Some(file) = self.writer.files().get(ino).filter(|file| file.is_tmpfile()) {
            return self.link_tmpfile(&file, dir, &name, timeout).await;
        }
        self.writer.before_publishing(ino, timeout).await?;
        self.writer.files().check_complete(ino)?;
        self.bursts.before_link(ino, dir, timeout).await?;
        self.changes.wait_for_slot(timeout).await?;
        if let Some(done) = self.changes.link_locally(ino, dir, &name, self.writer.files().pending_mtime(ino)) {
            let attr = done?;
            return Ok(self.stats.stat(&attr));
        }
        let old = self.saves.just_removed(dir, name.as_bytes());
        let linked = self.changes.link_remotely(ino, dir, &name, false, timeout).await;
        let (attr, _changing) = linked.inspect_err(|error| self.saves.create_failed(old, error))?;
        Ok(self.stats.stat(&attr))
    }

    /// Sends both files' writes before a rename: the new name must show the whole file, and the replaced file may be
    /// open.
    async fn before_rename(&self, from: (Ino, &Name), to: (Ino, &Name), timeout: &WaitLimit) -> Result<(), FsError> {
        for (dir, name) in [from, to] {
            self.writer.before_publishing_name(dir, name, timeout).await?;
        }
        if self.writer.files().has_incomplete_file() {
            self.writer.files().check_complete(self.lookahead.lookup_attr(from.0, from.1, timeout).await?.ino)?;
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
        let (from_dir, from) = (self.kernel.ino(from.0), Name::new(from.1)?);
        let (to_dir, to) = (self.kernel.ino(to.0), Name::new(to.1)?);
        self.before_rename((from_dir, &from), (to_dir, &to), timeout).await?;
        let old = self.replaced_by_rename((from_dir, &from), (to_dir, &to));
        let locally = || {
            let written =
                [self.writer.pending_mtime_by_name(from_dir, &from), self.writer.pending_mtime_by_name(to_dir, &to)];
            self.changes.rename_locally((from_dir, &from), (to_dir, &to), how, written)
        };
        let _changing = match self.saves.change_locally(old, locally, timeout).await? {
            Some(()) => None,
            None => Some(self.changes.rename_remotely((from_dir, &from), (to_dir, &to), how, timeout).await?),
        };
        self.after_rename((from_dir, &from), (to_dir, &to), how);
        self.writer.files().rename_failed_writes();
        old.inspect(|old| self.saves.note_removal(from_dir, &from, *old));
        Ok(())
    }

    /// The file whose new content may still have to be written after a rename. A finished file replaces its target
    /// atomically, which leaves the target of a file that is still open, and a file that gets a backup's name.
    fn replaced_by_rename(&self, from: (Ino, &Name), to: (Ino, &Name)) -> Option<OldFile> {
        let moved = self.context.config().guard_saves.then(|| self.meta.cache().last_inode(from.0, from.1))??;
        if to.1.as_bytes().starts_with(from.1.as_bytes()) && from.0 == to.0 {
            return self
                .meta
                .cache()
                .last_attr(moved)
                .filter(|attr| attr.kind == FileKind::File)
                .map(|_| self.saves.old_file(moved));
        }
        let target = self.meta.cache().last_inode(to.0, to.1)?;
        self.writer.files().get(moved).filter(|file| file.has_writers()).map(|_| self.saves.old_file(target))
    }

    /// Updates the record of the kernel's caches. The kernel keeps a renamed entry for its old TTL, but another
    /// directory's delegation now covers it.
    fn after_rename(&self, from: (Ino, &Name), to: (Ino, &Name), how: RenameHow) {
        let names = if how == RenameHow::Exchange { vec![to, from] } else { vec![to] };
        for (dir, name) in &names {
            if let Some(attr) =
                self.meta.cache().last_inode(*dir, name).and_then(|ino| self.meta.cache().last_attr(ino))
            {
                self.context.client().names().note(*dir, name.as_bytes(), attr.ino, attr.kind);
            }
        }
        let inodes = names.iter().filter_map(|(dir, name)| self.meta.cache().last_inode(*dir, name)).collect();
        let is_kept = |(dir, name): &(Ino, &Name)| {
            let since = self.context.client().shown().since();
            !self.cached.name_ttl(since, self.kernel.kernel_ino(*dir), name.as_bytes()).is_zero()
        };
        let names = names.into_iter().filter(|name| !is_kept(name)).map(|(dir, name)| (dir, name.clone())).collect();
        self.kernel.invalidate(StaleEntries { inodes, names, until_ms: 0 }, Box::new(|| ()));
    }

    fn stale_lookup(&self, dir: Ino, name: &Name) -> Option<Result<Stat, FsError>> {
        match self.meta.cache().last_name(dir, name)? {
            Found::Entry(attr) => Some(Ok(self.stats.stat(&attr))),
            Found::Absent => Some(Err(FsError::refused(Refusal::NotFound))),
            Found::Inode(_) => None,
        }
    }

    /// A lookup whose inode stays usable until the guard is dropped, unless it is a directory.
    /// Returns `None` where an ordinary lookup has to do.
    pub async fn lookup_and_open(
        &self,
        dir: u64,
        name: &[u8],
        timeout: &WaitLimit,
    ) -> Result<Option<(Stat, OpenInode)>, FsError> {
        let (dir, name) = (self.kernel.ino(dir), Name::new(name)?);
        let client = self.context.client();
        let is_needless = match self.meta.cached_name(dir, &name) {
            Some(Found::Entry(attr)) => attr.kind == FileKind::Dir,
            found => matches!(found, Some(Found::Absent)),
        };
        if is_needless || client.requests().pinned().is_some() || client.health().is_stalled() {
            return Ok(None);
        }
        let expected = client.handles().expect_open_inode();
        let stat = match self.stats.resolve_stat(|| self.meta.open_name(dir, &name, timeout), timeout).await {
            Err(error) if error.is_silence() => return Ok(None),
            stat => stat?,
        };
        let ino = self.kernel.ino(stat.ino);
        client.names().note(dir, name.as_bytes(), ino, stat.kind);
        Ok(Some((stat, expected.found(ino))))
    }

    /// Links a file from [`Self::lookup_and_open`] that has lost its last name since.
    pub async fn relink(&self, ino: u64, dir: u64, name: &[u8], timeout: &WaitLimit) -> Result<Stat, FsError> {
        let (ino, dir, name) = (self.kernel.ino(ino), self.kernel.ino(dir), Name::new(name)?);
        let (attr, _changing) = self.changes.link_remotely(ino, dir, &name, true, timeout).await?;
        Ok(self.stats.stat(&attr))
    }
}
