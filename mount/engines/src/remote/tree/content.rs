//! Reads and copies the content and the attributes of files in the remote tree.

use super::{ExtentPage, Tree};
use crate::error::Result;
use crate::remote::session::{Session, SessionError};
use crate::remote::{RemoteError, files_in_flight};
use futures_util::future::OptionFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use kfs_client::content::ReadExtent;
use proto::Ino;
use proto::chunk::ValuePurpose;
use proto::message::{AclKind, Assumptions, Attr, AttrChange, FileKind, Op, StoredExtent, Upload, WriteAt, XattrHow};
use std::ffi::OsStr;
use std::ops::Range;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Starts the name of the extended attribute of a directory that is moving to another namespace. No copy gets it.
pub(crate) const MOVE_XATTR_PREFIX: &str = "user.kfs.moving-to.";
const DOWNLOADS_IN_FLIGHT: usize = 16;
/// The most extents that a copy to another namespace downloads and uploads at once, unless it has a budget.
const COPIES_PER_FILE: usize = 6;
/// The most that one reader has in flight: a page of a listing, or two chunks.
pub(super) const READER_BYTES: u64 = 1 << 20;

impl Tree {
    /// Waits for a permit to read this much, which bounds the replies that a walk has in flight. Hold only one at a time.
    pub async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        self.budget.acquire_many(bytes.min(READER_BYTES) as u32).await.expect("nothing closes the semaphore")
    }

    /// Passes the file's content to `sink` in offset order, skipping holes.
    pub async fn read_file(
        &self,
        path: &OsStr,
        attr: &Attr,
        mut sink: impl FnMut(u64, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut next = Some(0);
        let mut reader = self.session.reader(DOWNLOADS_IN_FLIGHT..=DOWNLOADS_IN_FLIGHT);
        while let Some(from) = next {
            let page = self.extents(path, attr.ino, from).await?;
            next = page.next;
            reader.read_page((&page.extents, &page.payload), |all| all, &mut sink).await?;
        }
        Ok(())
    }

    /// Visits the extents that overlap `range`, in order.
    pub async fn each_extent(
        &self,
        path: &OsStr,
        ino: Ino,
        range: Range<u64>,
        mut visit: impl FnMut(&StoredExtent),
    ) -> Result<(), RemoteError> {
        let mut next = Some(range.start);
        while let Some(from) = next.filter(|from| *from < range.end) {
            let page = self.layout(path, ino, from).await?;
            page.extents.iter().filter(|extent| extent.offset < range.end).for_each(&mut visit);
            next = page.next;
        }
        Ok(())
    }

    /// Writes a page's content to the file `ino` of the session `to`. `budget` bounds the bytes in flight of all copies
    /// that share it.
    ///
    /// Within a namespace, the copy references the source's chunks. Another namespace has another key, so the content
    /// passes through this client.
    pub(crate) async fn copy_page(
        &self,
        (page, source): (ExtentPage, &ReadExtent<SessionError>),
        (to, ino): (&Session, Ino),
        assumes: &Assumptions,
        budget: Option<&Semaphore>,
        progress: &ProgressBar,
    ) -> Result<(), SessionError> {
        if page.attr.ino.namespace() == ino.namespace() && !page.extents.is_empty() {
            progress.inc(page.extents.iter().map(|extent| u64::from(extent.len)).sum());
            let write = Upload::Write { ino, at: WriteAt::Offsets, pieces: page.into_references(), reserved: false };
            return to.request_if(Op::Upload(write), None, assumes.clone()).await.map(drop);
        }
        let window = budget.map_or(COPIES_PER_FILE, |_| files_in_flight());
        let copy = |extent: StoredExtent| {
            let read = source(extent.clone(), page.payload.clone(), false);
            async move {
                let _permit = OptionFuture::from(budget.map(|budget| budget.acquire_many(extent.len))).await;
                to.write_if(ino, extent.offset, read.await?, assumes.clone()).await?;
                progress.inc(extent.len.into());
                Ok(())
            }
        };
        stream::iter(page.extents).map(copy).buffer_unordered(window).try_collect().await
    }

    /// The changes that give `copy`, in the tree `to`, the extended attributes, ACLs, owner, mode, size and times of
    /// `source`. `is_outdated` sets the last four even if `copy` shows them already.
    pub(crate) async fn attribute_changes(
        &self,
        path: &OsStr,
        source: &Attr,
        (to, copy): (&Tree, &Attr),
        is_outdated: bool,
    ) -> Result<Vec<Upload>, RemoteError> {
        let ino = copy.ino;
        let mut wanted = self.xattrs(path, source).await?;
        wanted.retain(|name, _| !name.starts_with(MOVE_XATTR_PREFIX.as_bytes()));
        let source = &disarmed(source, ino);
        wanted.retain(|name, _| !leaves_share(source, ino) || name.starts_with(b"user."));
        let present = to.xattrs(path, copy).await?;
        let is_foreign = source.ino.namespace() != ino.namespace();
        let surplus = present.keys().filter(|name| !wanted.contains_key(*name));
        let mut changes = Vec::from_iter(surplus.map(|name| Upload::RemoveXattr { ino, name: name.clone() }));
        for (name, mut value) in wanted.into_iter().filter(|(name, value)| present.get(name) != Some(value)) {
            if is_foreign {
                let plain = self.session.decrypt_xattr(value).map_err(RemoteError::call(path))?;
                value = to.session.encrypt(ValuePurpose::Xattr, &plain);
            }
            changes.push(Upload::SetXattr { ino, name, value, how: XattrHow::Set });
        }
        for which in [AclKind::Access, AclKind::Default] {
            let [acl, old] = [source, copy].map(|attr| attr.rights.as_ref()?.acl(which).cloned());
            if acl != old {
                changes.push(Upload::SetAcl { ino, which, acl, clear_setgid: false });
            }
        }
        let summary = |attr: &Attr| (attr.mode, attr.uid, attr.gid, attr.size, attr.mtime);
        // This comes last, because an ACL changes the mode.
        if is_outdated || source.rights != copy.rights || summary(source) != summary(copy) {
            let change = AttrChange {
                mode: Some(source.mode),
                uid: Some(source.uid),
                gid: Some(source.gid),
                size: (source.kind == FileKind::File && (is_outdated || source.size != copy.size))
                    .then_some(source.size),
                atime: Some(source.atime),
                mtime: Some(source.mtime),
            };
            changes.push(Upload::Setattr { ino, change });
        }
        Ok(changes)
    }
}

/// The attributes that a copy in the namespace of `to` may have. A share hides the setuid bits and device numbers that
/// its members set, so a copy must not carry them out.
pub(crate) fn disarmed(source: &Attr, to: Ino) -> Attr {
    let allowed = if source.kind == FileKind::Dir { 0o3777 } else { 0o777 };
    match leaves_share(source, to) {
        true => Attr { mode: source.mode & allowed, rdev: 0, ..source.clone() },
        false => source.clone(),
    }
}

fn leaves_share(source: &Attr, to: Ino) -> bool {
    source.ino.namespace().is_share() && source.ino.namespace() != to.namespace()
}
