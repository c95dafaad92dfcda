//! Copies a remote file. The server does that alone within a namespace, unless the file has many extents. Otherwise a
//! temporary file is filled, and published like an upload.

use super::requests::Requests;
use super::{Target, TemporaryFile, Uploader};
use crate::error::{self, Result, ensure};
use crate::remote::Entry;
use crate::remote::session::{Session, SessionError};
use crate::transfer::download::overwritten;
use bytes::Bytes;
use indicatif::ProgressBar;
use proto::message::{Attr, AttrChange, Guard, NewContent, Range, Refusal, Unchanged};
use proto::{Ino, Position};

impl Uploader {
    /// Publishes one whole version of `source`, or leaves the target as it is.
    pub async fn copy(&self, source: &Entry, target: &Target, progress: &ProgressBar) -> Result<Attr> {
        if source.attr.ino.namespace() == target.dir.namespace() {
            let content = NewContent::Copy { ino: source.attr.ino, mark: source.tree.mark() };
            match self.create_within_quota(target, content, Bytes::new(), source.attr.allocated).await {
                // After `Stale`, separate requests tell a missing source from a missing directory.
                Err(SessionError::Refused(Refusal::TooLarge | Refusal::Stale)) => {}
                copied => return Ok(copied.inspect(|attr| progress.inc(attr.allocated))?),
            }
        }
        Box::pin(self.copy_in_parts(source, target, progress)).await
    }

    /// Publishes the content that the file `ino` has at `version`. `None` if the server refuses that for any reason.
    pub async fn copy_version(&self, ino: Ino, version: Position, target: &Target) -> Result<Option<Attr>> {
        let mut target = target.clone();
        let unchanged = Some(Unchanged { version, mtime: None });
        target.guards.push(Guard { dir: ino, names: Vec::new(), ino, unchanged });
        match self.replacing(&target).create_whole(&target, NewContent::Copy { ino, mark: None }, Bytes::new()).await {
            Err(SessionError::Refused(_)) => Ok(None),
            copied => Ok(Some(copied?)),
        }
    }

    async fn copy_in_parts(&self, source: &Entry, target: &Target, progress: &ProgressBar) -> Result<Attr> {
        let _open = source.tree.keep_open(source.attr.ino);
        let can_clone = !source.tree.is_past() && source.attr.ino.namespace() == target.dir.namespace();
        let _reservation = source.tree.reserve(source.attr.allocated).await;
        let requests = &self.replacing(target);
        self.quota.check_small(requests, source.attr.allocated).await?;
        let temporary = self.temporaries.reserve(target.dir, None);
        let fill = async {
            let attr = requests.create_temporary(temporary.place(), target, None).await?;
            if can_clone && requests.clone_file(&source.attr, attr.ino).await? {
                progress.inc(source.attr.allocated);
                return Ok((attr, None));
            }
            let size = Box::pin(requests.copy_extents(source, attr.ino, progress)).await?;
            error::ok((attr, Some(size)))
        };
        match fill.await {
            Ok((attr, size)) => {
                self.install(TemporaryFile { temporary, attr, size, extents: Vec::new() }, target).await
            }
            Err(error) => {
                temporary.discard().await;
                Err(error)
            }
        }
    }
}

impl Requests {
    /// After `false`, the source has changed since it was listed, and `to` is empty again.
    async fn clone_file(&self, source: &Attr, to: Ino) -> Result<bool, SessionError> {
        match self.clone_range(Range { ino: source.ino, offset: 0, len: source.size }, to).await {
            Ok(()) if self.attributes(source.ino).await.is_ok_and(|now| now.version == source.version) => {
                return Ok(true);
            }
            Ok(()) | Err(SessionError::Refused(Refusal::Conflict | Refusal::Stale)) => {}
            Err(error) => return Err(error),
        }
        self.set_attributes(to, AttrChange { size: Some(0), ..AttrChange::default() }).await.map(|()| false)
    }

    /// Returns the size of the version that it has copied.
    async fn copy_extents(&self, Entry { tree, path, attr }: &Entry, ino: Ino, progress: &ProgressBar) -> Result<u64> {
        let (mut from, mut version) = (0, None);
        let content = tree.session.file_source();
        let session = Session(self.client.clone());
        let assumes = self.assumptions(Vec::new());
        loop {
            let page = tree.extents(path, attr.ino, from).await?;
            ensure!(*version.get_or_insert(page.attr.version) == page.attr.version, overwritten(path, "copy"));
            let (size, next) = (page.attr.size, page.next);
            tree.copy_page((page, &content), (&session, ino), &assumes, None, progress).await?;
            let Some(next) = next else { return Ok(size) };
            from = next;
        }
    }
}
