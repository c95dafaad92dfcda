//! The remote tree as the command line sees it: paths, walked from the root of
//! the namespace over the client library. Only links to shares are followed:
//! other targets mean something only inside a mount.

use super::list::printable;
use super::transfer::upload::Uploader;
use super::tree::Tree;
use crate::client::{Client, ClientConfig, ConnectError};
use crate::history::session::{Session, SessionError};
use bytes::Bytes;
use proto::message::{Attr, Delete, FileKind, Op, Refusal, RenameHow, Upload, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Mutex, PoisonError};

/// What goes wrong with a remote path.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    #[error("{path}: no such file or directory")]
    NotFound { path: String },
    #[error("{path}: no such directory")]
    NoDirectory { path: String },
    #[error("{path}: permission denied")]
    NotPermitted { path: String },
    #[error("{path}: {refusal}")]
    Refused { path: String, refusal: Refusal },
    #[error("{path}: is a directory; -r removes directories and their contents")]
    IsDirectory { path: String },
    #[error("{path}: cannot be moved into itself")]
    IntoItself { path: String },
    #[error("{path}: invalid name ({reason})")]
    BadName { path: String, reason: &'static str },
    #[error("{path}: {why}")]
    Failed { path: String, why: SessionError },
    #[error("{path}: this version has expired or is incomplete; `kfs history` shows the available range")]
    Expired { path: String },
    #[error("{path}: not inside a share; `kfs shares` lists them")]
    OutsideShares { path: String },
    #[error("{path}: cannot be moved into or out of a share; use `kfs get` and `kfs put`, or mv in a mount")]
    CrossShare { path: String },
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

impl RemoteError {
    pub(super) fn call<E: Into<SessionError>>(path: &OsStr) -> impl Fn(E) -> RemoteError {
        let path = printable(path.as_bytes());
        move |error| {
            let path = path.clone();
            match error.into() {
                SessionError::Refused(Refusal::NotFound | Refusal::Stale) => RemoteError::NotFound { path },
                SessionError::Refused(Refusal::NotPermitted) => RemoteError::NotPermitted { path },
                SessionError::Refused(refusal) => RemoteError::Refused { path, refusal },
                why => RemoteError::Failed { path, why },
            }
        }
    }
}

/// One login's view of the tree.
pub(crate) struct Remote {
    pub(super) client: Client,
    tree: Tree,
    pub(super) uploader: Uploader,
    /// By [`Tree::entrance`].
    entered: Mutex<BTreeMap<(Ino, usize), Arc<Remote>>>,
}

impl std::ops::Deref for Remote {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        &self.tree
    }
}

impl Remote {
    pub async fn connect(config: ClientConfig) -> Result<Remote, RemoteError> {
        let client = Client::connect(config).await.map_err(crate::kafka::root_cause)?;
        let tree = Tree::live(Session::Direct(client.clone()), client.root());
        Ok(Remote::new(client, tree))
    }

    fn new(client: Client, tree: Tree) -> Remote {
        Remote { uploader: Uploader::new(client.clone()), client, tree, entered: Mutex::default() }
    }

    /// See [`Tree::enter`]. The result is closed with `self`.
    pub async fn enter(&self, path: &OsStr) -> Result<Arc<Remote>, RemoteError> {
        Ok(self.of_tree(self.tree.enter(path).await?))
    }

    pub async fn enter_parent(&self, path: &OsStr) -> Result<Arc<Remote>, RemoteError> {
        Ok(self.of_tree(self.tree.enter_parent(path).await?))
    }

    fn of_tree(&self, tree: Tree) -> Arc<Remote> {
        let Session::Direct(client) = tree.session.clone() else { unreachable!("a login opens its shares itself") };
        let mut entered = self.entered.lock().unwrap_or_else(PoisonError::into_inner);
        entered.entry(tree.entrance()).or_insert_with(|| Arc::new(Remote::new(client, tree))).clone()
    }

    /// Takes back what was broken off, and logs out, so that nothing of the session stays behind.
    pub async fn close(self) {
        self.uploader.clean_up().await;
        for entered in self.entered.into_inner().unwrap_or_else(PoisonError::into_inner).into_values() {
            entered.uploader.clean_up().await;
        }
        self.tree.close_shares().await;
        self.client.close().await;
    }

    /// The directory that the path's last name stands in, and that name.
    pub(super) async fn parent(&self, path: &OsStr) -> Result<(Ino, Name), RemoteError> {
        let mut names = self.names(path)?;
        let Some(last) = names.pop() else {
            return Err(RemoteError::BadName { path: printable(path.as_bytes()), reason: "it is the root" });
        };
        let mut dir = self.client.root();
        for name in names {
            dir = self.entry(path, Op::View(View::Lookup { dir, name })).await?.ino;
        }
        Ok((dir, last))
    }

    /// A new inode of this kind, owned by whoever owns the namespace.
    pub(super) async fn create(
        &self,
        path: &OsStr,
        place: (Ino, Name),
        kind: FileKind,
        mode: u32,
        target: Option<&[u8]>,
    ) -> Result<Attr, RemoteError> {
        self.uploader.create(place, kind, mode, target).await.map_err(RemoteError::call(path))
    }

    /// `mode` is the new directory's; those above it that are missing are open to all, as far as `umask` lets them be.
    pub async fn mkdir(&self, path: &OsStr, parents: bool, mode: u32) -> Result<(), RemoteError> {
        if !parents {
            let place = self.parent(path).await?;
            return self.create(path, place, FileKind::Dir, mode, None).await.map(|_| ());
        }
        let mut dir = self.client.root();
        let names = self.names(path)?;
        let last = names.len().saturating_sub(1);
        for (number, name) in names.into_iter().enumerate() {
            let place = (dir, name.clone());
            let mode = if number == last { mode } else { 0o777 & !umask() };
            let made = match self.create(path, place, FileKind::Dir, mode, None).await {
                Err(RemoteError::Refused { refusal: Refusal::Exists, .. }) => {
                    self.entry(path, Op::View(View::Lookup { dir, name })).await?
                }
                other => other?,
            };
            if made.kind != FileKind::Dir {
                return Err(RemoteError::Refused { path: printable(path.as_bytes()), refusal: Refusal::NotDirectory });
            }
            dir = made.ino;
        }
        Ok(())
    }

    /// The path as the change feed spells it.
    pub(super) fn feed_path(&self, path: &OsStr) -> Result<Bytes, RemoteError> {
        Ok(Vec::from_iter(self.names(path)?.iter().map(Name::as_bytes)).join(&b'/').into())
    }

    /// `mv`: into a directory if the new name is one.
    pub async fn rename(&self, from: &OsStr, to: &OsStr) -> Result<(), RemoteError> {
        let (source, target) = tokio::try_join!(self.enter_parent(from), self.enter(to))?;
        if source.root != target.root {
            return Err(RemoteError::CrossShare { path: printable(from.as_bytes()) });
        }
        let (from_dir, from_name) = source.parent(from).await?;
        let (to_dir, to_name) = match target.resolve(to).await {
            Ok(attr) if attr.kind == FileKind::Dir => (attr.ino, from_name.clone()),
            Ok(_) | Err(RemoteError::NotFound { .. })
                if means_directory(to) && source.resolve(from).await?.kind != FileKind::Dir =>
            {
                return Err(no_directory(to));
            }
            Ok(_) | Err(RemoteError::NotFound { .. }) => target.parent(to).await?,
            Err(error) => return Err(error),
        };
        let how = RenameHow::Replace;
        let rename = Upload::Rename { from_dir, from: from_name, to_dir, to: to_name, how };
        match source.call(from, Op::Upload(rename)).await {
            Err(RemoteError::Refused { path, refusal: Refusal::Invalid }) => Err(RemoteError::IntoItself { path }),
            // What is wrong is at the other end.
            Err(RemoteError::Refused { refusal: refusal @ (Refusal::NotDirectory | Refusal::NotEmpty), .. }) => {
                Err(RemoteError::Refused { path: printable(to.as_bytes()), refusal })
            }
            done => done.map(drop),
        }
    }

    /// `rm`: with `recursive` directories too, deepest first.
    pub async fn remove(&self, path: &OsStr, recursive: bool) -> Result<(), RemoteError> {
        if path.as_bytes().split(|b| *b == b'/').rfind(|part| !part.is_empty()) == Some(b".") {
            let reason = "`.` cannot be removed; give the directory's name";
            return Err(RemoteError::BadName { path: printable(path.as_bytes()), reason });
        }
        let (dir, name) = self.parent(path).await?;
        let attr = self.entry(path, Op::View(View::Lookup { dir, name: name.clone() })).await?;
        if attr.kind != FileKind::Dir {
            self.call(path, Op::Delete(Delete::Unlink { dir, name })).await?;
            return Ok(());
        }
        if !recursive {
            return Err(RemoteError::IsDirectory { path: printable(path.as_bytes()) });
        }
        // A directory stays on the stack, marked, until what was in it is gone.
        let mut left = vec![(dir, name, attr.ino, false)];
        while let Some((dir, name, ino, emptied)) = left.pop() {
            if emptied {
                self.call(path, Op::Delete(Delete::Rmdir { dir, name })).await?;
                continue;
            }
            left.push((dir, name, ino, true));
            let mut files = Vec::new();
            self.each_entry(ino, |entry| {
                match entry.attr.kind {
                    FileKind::Dir => left.push((ino, entry.name, entry.attr.ino, false)),
                    _ => files.push(entry.name),
                }
                Ok::<_, RemoteError>(())
            })
            .await?;
            // Names do not depend on each other, so they need not wait for each other.
            let deletes: Vec<_> = files
                .into_iter()
                .map(|name| self.client.submit(Op::Delete(Delete::Unlink { dir: ino, name }), Bytes::new()))
                .collect();
            for delete in deletes {
                self.client.patience().wait(delete).await.and_then(|done| done).map_err(RemoteError::call(path))?;
            }
        }
        Ok(())
    }
}

pub(super) fn wrong(path: &OsStr) -> RemoteError {
    RemoteError::Failed { path: printable(path.as_bytes()), why: SessionError::wrong_reply() }
}

/// A path that ends in a slash is no file's.
pub(super) fn means_directory(path: &OsStr) -> bool {
    path.as_bytes().ends_with(b"/")
}

pub(super) fn no_directory(path: &OsStr) -> RemoteError {
    RemoteError::NoDirectory { path: printable(path.as_bytes()) }
}

/// The names in a path from the root; `.` and empty ones count for nothing.
pub(super) fn names(path: &OsStr) -> Result<Vec<Name>, RemoteError> {
    let mut names = Vec::new();
    for part in path.as_bytes().split(|b| *b == b'/').filter(|part| !part.is_empty() && *part != b".") {
        let bad = |reason| RemoteError::BadName { path: printable(path.as_bytes()), reason };
        if part == b".." {
            return Err(bad("`..` is not supported"));
        }
        names.push(Name::new(part).map_err(|_| bad("a name has at most 255 bytes and no NUL"))?);
    }
    Ok(names)
}

/// What the caller lets no new file have.
pub(super) fn umask() -> u32 {
    let umask = rustix::process::umask(rustix::fs::Mode::empty());
    rustix::process::umask(umask);
    umask.bits()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_walked_by_their_names() {
        let parts = |path: &str| names(OsStr::new(path)).map(|names| names.len());
        assert_eq!(parts("/").expect("the root"), 0);
        assert_eq!(parts("a//./b/").expect("a path"), 2);
        assert!(parts("a/../b").is_err());
    }
}
