//! Finds directories at a mark through the live session, without a cache.
//!
//! [`Fs::open_past`] serves the tree below such a directory.

use crate::Fs;
use crate::cached::MAX_PATH_DIRS;
use crate::error::FsError;
use kfs_client::{Request, WaitLimit};
use proto::message::{Attr, Extension, FileKind, Mark, Refusal, View};
use proto::{Ino, Name};

/// A filesystem at a mark, for one call. The filesystem is not idle while this exists.
pub struct Past<'a> {
    fs: Fs,
    mark: Mark,
    timeout: &'a WaitLimit,
}

impl Past<'_> {
    pub(crate) fn new(fs: Fs, mark: Mark, timeout: &WaitLimit) -> Past<'_> {
        Past { fs, mark, timeout }
    }

    /// Finds a live directory at the mark or, if it did not exist yet, the directory that had its name. The result is
    /// never outside the mount.
    pub async fn find_dir(&self, live: u64) -> Result<Attr, FsError> {
        let (mut dir, mut names) = (self.fs.inner.volume.kernel.ino(live), Vec::new());
        let found = loop {
            match self.getattr(dir).await {
                Ok(attr) if self.was_in_mount(&attr).await? => break attr,
                Err(error) if !error.is(Refusal::Stale) && !error.is(Refusal::NotFound) => return Err(error),
                _ => {}
            }
            let above = self
                .fs
                .client()
                .names()
                .get(dir)
                .filter(|_| dir != self.fs.mounted_dir() && names.len() < MAX_PATH_DIRS);
            let (parent, name) = above.ok_or(FsError::refused(Refusal::NotFound))?;
            names.push(name);
            dir = parent;
        };
        self.descend(found, names).await
    }

    /// The directory below `found` that `names` lead to, from the last name to the first.
    pub async fn descend(&self, mut found: Attr, mut names: Vec<Name>) -> Result<Attr, FsError> {
        while let Some(name) = names.pop() {
            found = self.lookup(found.ino, name).await?;
            if found.kind != FileKind::Dir {
                return Err(FsError::refused(Refusal::NotFound));
            }
        }
        Ok(found)
    }

    pub async fn lookup(&self, dir: Ino, name: Name) -> Result<Attr, FsError> {
        self.view(View::Lookup { dir, name }).await
    }

    pub async fn getattr(&self, ino: Ino) -> Result<Attr, FsError> {
        self.view(View::Getattr { ino }).await
    }

    pub async fn was_in_mount(&self, dir: &Attr) -> Result<bool, FsError> {
        let (mut ino, mut parent) = (dir.ino, dir.parent);
        for _ in 0..MAX_PATH_DIRS {
            if ino == self.fs.mounted_dir() || self.fs.is_whole_namespace() {
                return Ok(true);
            }
            let Some(above) = parent.filter(|above| *above != ino) else { break };
            (ino, parent) = (above, self.getattr(above).await?.parent);
        }
        Ok(false)
    }

    async fn view(&self, view: View) -> Result<Attr, FsError> {
        let request = Request::from(view).with_modifier(Extension::At { mark: self.mark, cache: false });
        Ok(self.fs.client().requests().ask(request, self.timeout).await?)
    }
}
