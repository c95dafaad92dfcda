//! Restores one directory entry.
//!
//! A file is rebuilt from references to its old chunks, so no content moves. The server does that in one step where it can.
//! Unless that step fills a free name, the file starts under a temporary one. A checked rename then replaces the current
//! file atomically, unless that has changed.
//!
//! Each namespace has its own chunks and keys, so a source in another one is copied.

use super::{Leftovers, Mode};
use crate::history::compare::{SMALL_BYTES, children, same_content};
use crate::history::is_internal;
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, child, disarmed, wrong};
use indicatif::ProgressBar;
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Attr, Delete, Expected, Extension, FileKind, Mark, NewInode, Op, Refusal, RenameHow, Upload, View,
};
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};

pub struct Entry {
    pub path: OsString,
    /// Directory and name in the live tree; `None` for the root.
    pub place: Option<(Ino, Name)>,
    /// The mark that shows `old`.
    pub mark: Mark,
    pub old: Attr,
    pub current: Option<Attr>,
}

pub struct Restorer<'a> {
    pub live: &'a Tree,
    pub leftovers: &'a Leftovers,
    pub mode: Mode,
    /// The tree before the restore.
    pub undo: Mark,
    /// See [`super::Source::original`].
    pub original: Option<Tree>,
}

impl Restorer<'_> {
    /// The source's tree.
    pub fn past(&self, mark: Mark) -> Tree {
        self.original.as_ref().unwrap_or(self.live).at(mark)
    }

    /// Whether the path is a shared folder in the source or now. It is then a part of its own; see [`super::folders`].
    pub async fn is_folder(
        &self,
        path: &OsStr,
        mark: Mark,
        old: Option<&Attr>,
        current: Option<&Attr>,
    ) -> Result<bool, RemoteError> {
        if let Some(old) = old
            && self.past(mark).folder_of(path, old).await?.is_some()
        {
            return Ok(true);
        }
        let Some(current) = current else { return Ok(false) };
        Ok(self.live.folder_of(path, current).await?.is_some())
    }

    /// Restores one entry. Returns its live inode and, for a directory, the children that are still to be restored.
    pub async fn restore(&self, entry: &Entry) -> Result<(Ino, Vec<Entry>), RemoteError> {
        if entry.old.kind != FileKind::Dir {
            return Ok((self.file(entry).await?, Vec::new()));
        }
        let past = self.past(entry.mark);
        let (dir, old, mut current) = tokio::try_join!(
            self.directory(entry),
            past.entries(entry.old.ino),
            children(self.live, entry.current.as_ref())
        )?;
        self.leftovers.discard(&self.live.session, dir, current.keys()).await;
        let children = old.into_iter().filter(|(name, _)| !is_internal(name)).map(|(name, old)| Entry {
            path: child(&entry.path, &name),
            current: current.remove(&name),
            place: Some((dir, name)),
            mark: entry.mark,
            old,
        });
        Ok((dir, children.collect()))
    }

    pub async fn directory(&self, entry: &Entry) -> Result<Ino, RemoteError> {
        if let Some(current) = entry.current.as_ref().filter(|current| current.kind == FileKind::Dir) {
            return Ok(current.ino);
        }
        let (dir, name) = self.replaceable(entry)?;
        if entry.current.is_some() {
            self.checked(&entry.path, entry.current.as_ref(), Op::Delete(Delete::Unlink { dir, name: name.clone() }))
                .await?;
        }
        Ok(self.create(entry, dir, name).await?.ino)
    }

    pub async fn finish_directory(&self, entry: &Entry, ino: Ino) -> Result<(), RemoteError> {
        let current = self.live.entry(&entry.path, Op::View(View::Getattr { ino })).await?;
        self.copy_attributes(entry, &current, false).await
    }

    /// Restores a further name of a hard-linked file. `copy` is the restored inode, unless its entry was skipped.
    pub async fn link(&self, entry: &Entry, copy: Option<Ino>) -> Result<(), RemoteError> {
        let Some(ino) = copy else { return self.file(entry).await.map(drop) };
        if entry.current.as_ref().is_some_and(|current| current.ino == ino) {
            return Ok(());
        }
        self.replace(entry, async |dir, name| self.change(entry, Upload::Link { ino, dir, name }).await).await.map(drop)
    }

    pub async fn file(&self, entry: &Entry) -> Result<Ino, RemoteError> {
        if let Some(current) = &entry.current
            && same_content(&entry.path, (&self.past(entry.mark), &entry.old), (self.live, current)).await?
        {
            self.copy_attributes(entry, current, false).await?;
            return Ok(current.ino);
        }
        if entry.current.is_none()
            && let Some(copy) = self.copy_on_server(entry, self.replaceable(entry)?).await?
        {
            return Ok(copy.ino);
        }
        let build = async |dir, name: Name| {
            if entry.current.is_some()
                && let Some(copy) = self.copy_on_server(entry, (dir, name.clone())).await?
            {
                return Ok(copy);
            }
            let downloaded = if self.original.is_some() { u64::MAX } else { SMALL_BYTES };
            let _reservation = self.live.reserve(entry.old.allocated.min(downloaded)).await;
            let copy = self.create(entry, dir, name).await?;
            let past = self.past(entry.mark);
            let mut next = (entry.old.allocated > 0).then_some(0);
            while let Some(from) = next {
                let page = past.extents(&entry.path, entry.old.ino, from).await?;
                next = page.next;
                let copied = past.copy_page(page, (&self.live.session, copy.ino), None, &ProgressBar::hidden()).await;
                copied.map_err(RemoteError::call(&entry.path))?;
            }
            self.copy_attributes(entry, &copy, entry.old.allocated > 0).await?;
            Ok(copy)
        };
        self.replace(entry, build).await
    }

    /// Creates the complete file with one request. `None` if the server cannot, and has created nothing.
    async fn copy_on_server(&self, entry: &Entry, (dir, name): (Ino, Name)) -> Result<Option<Attr>, RemoteError> {
        let old = &entry.old;
        if old.kind != FileKind::File || old.has_xattrs || self.original.is_some() {
            return Ok(None);
        }
        let create = Op::Upload(Upload::Create { dir, name, new: new_inode(old, None) });
        match self.live.session.restore_file(create, entry.mark, old.ino).await {
            // Fall back to separate requests, which also tell an expired mark from a deleted directory.
            Err(SessionError::Refused(Refusal::TooLarge | Refusal::Stale)) => Ok(None),
            copy => copy.map(Some).map_err(RemoteError::call(&entry.path)),
        }
    }

    /// Lets `build` make an inode under a temporary name, and renames that to the entry's name.
    async fn replace(
        &self,
        entry: &Entry,
        build: impl AsyncFnOnce(Ino, Name) -> Result<Attr, RemoteError>,
    ) -> Result<Ino, RemoteError> {
        let (dir, to) = self.replaceable(entry)?;
        let from = self.leftovers.temporary_name(&self.live.session, dir, &to);
        let replaced = async {
            let built = build(dir, from.clone()).await?;
            let rename = Upload::Rename { from_dir: dir, from: from.clone(), to_dir: dir, to, how: RenameHow::Replace };
            self.checked(&entry.path, entry.current.as_ref(), Op::Upload(rename)).await?;
            Ok(built.ino)
        };
        let replaced = replaced.await;
        match &replaced {
            Ok(_) => self.leftovers.renamed(&from),
            Err(RemoteError::Failed { .. }) => {}
            // Delete the temporary file now, because the next file may need its quota.
            Err(_) => self.leftovers.discard(&self.live.session, dir, [&from]).await,
        }
        replaced
    }

    /// The entry's directory and name. Fails if the restore must not replace what is there now.
    fn replaceable(&self, entry: &Entry) -> Result<(Ino, Name), RemoteError> {
        let refusal = match &entry.current {
            Some(current) if current.kind == FileKind::Dir => Refusal::IsDirectory,
            Some(current) if self.mode == Mode::Keep || current.version >= self.undo.at => Refusal::Conflict,
            _ => return entry.place.clone().ok_or_else(|| wrong(&entry.path)),
        };
        Err(RemoteError::call(&entry.path)(SessionError::Refused(refusal)))
    }

    async fn create(&self, entry: &Entry, dir: Ino, name: Name) -> Result<Attr, RemoteError> {
        let Attr { ino, kind, .. } = entry.old;
        let target = match kind {
            FileKind::Symlink => {
                // The share has another key than a source from before sharing.
                let target = self.past(entry.mark).readlink(ino).await?;
                let encrypted = self.live.session.encrypt(ValuePurpose::SymlinkTarget, target).await;
                Some(encrypted.map_err(RemoteError::call(&entry.path))?)
            }
            _ => None,
        };
        let create = Upload::Create { dir, name, new: new_inode(&disarmed(&entry.old, dir), target) };
        if kind == FileKind::Dir || self.original.is_some() {
            return self.change(entry, create).await;
        }
        let created = self.live.session.continue_file(Op::Upload(create), entry.mark, ino).await;
        created.map_err(RemoteError::call(&entry.path))
    }

    /// Gives `to` the old extended attributes, ACLs, owner, mode, size and times. `is_outdated` says that writes have
    /// changed `to`.
    async fn copy_attributes(&self, entry: &Entry, to: &Attr, is_outdated: bool) -> Result<(), RemoteError> {
        // Do not widen access to the share's top directory: it enforces the restrictions of the folder's former
        // parents.
        let opens_share = self.original.is_some()
            && to.ino == self.live.root
            && (entry.old.mode & !to.mode & 0o077 != 0 || entry.old.uid != to.uid);
        let Attr { mode, uid, gid, rights, .. } = if opens_share { to } else { &entry.old }.clone();
        let old = &Attr { mode, uid, gid, rights, ..entry.old.clone() };
        for change in self.past(entry.mark).attribute_changes(&entry.path, old, (self.live, to), is_outdated).await? {
            self.change(entry, change).await?;
        }
        Ok(())
    }

    async fn change(&self, entry: &Entry, upload: Upload) -> Result<Attr, RemoteError> {
        self.live.entry(&entry.path, Op::Upload(upload)).await
    }

    /// Runs a rename or a deletion only if its target still is `current`.
    pub async fn checked(&self, path: &OsStr, current: Option<&Attr>, op: Op) -> Result<(), RemoteError> {
        let unchanged = Extension::Checked(Expected::of(current));
        self.live.session.request(op, Some(unchanged)).await.map(drop).map_err(RemoteError::call(path))
    }
}

fn new_inode(&Attr { kind, mode, uid, gid, rdev, .. }: &Attr, target: Option<SealedValue>) -> NewInode {
    NewInode { kind, mode, umask: 0, uid, gid, rdev, target, ino: None, reserved: false }
}
