//! Follows a path into the share that holds it. A [`Tree`] covers one namespace, but takes paths as the user typed them.

use super::{Descent, Fetch, Tree};
use crate::remote::entry::OPENS_IN_FLIGHT;
use crate::remote::place::{
    ALIAS, Exit, PRIMARY_LINK_MODE, Place, SHARED, is_link_target, is_visible, may_link_to_share,
};
use crate::remote::session::{Cause, Session, SessionError};
use crate::remote::{RemoteError, Visited, child, names, walk};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join_all, try_join};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use kfs_sys::text::shown;
use proto::message::{Attr, FileKind, Listed};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// What a tree and its clones know of the user's shares.
#[derive(Default)]
pub struct OpenShares {
    pub(super) sessions: tokio::sync::Mutex<BTreeMap<NamespaceId, Session>>,
    was_listed: AtomicBool,
}

impl OpenShares {
    /// Whether to list the shares during a lookup, which may not need them. The first listing also pins their keys.
    fn should_list_early(&self) -> bool {
        !self.was_listed.swap(true, Ordering::Relaxed) || !self.sessions.try_lock().is_ok_and(|open| open.is_empty())
    }
}

impl Tree {
    /// The tree that holds `path`. A link to a share stands for that share's root.
    pub async fn enter(&self, path: &OsStr) -> Result<Tree, RemoteError> {
        self.enter_place(path, self.place(path, &names(path)?).await?).await
    }

    /// The tree that holds the last name of `path`, even if that is a link to a share.
    pub async fn enter_parent(&self, path: &OsStr) -> Result<Tree, RemoteError> {
        let names = names(path)?;
        self.enter_place(path, self.place(path, &names[..names.len().saturating_sub(1)]).await?).await
    }

    pub async fn enter_all(&self, paths: &[OsString]) -> anyhow::Result<Tree> {
        let Some((first, others)) = paths.split_first() else { return Ok(self.clone()) };
        let tree = self.enter(first).await?;
        let mut trees = stream::iter(0..others.len()).map(|index| self.enter(&others[index])).buffered(OPENS_IN_FLIGHT);
        for path in others {
            let is_same = trees.try_next().await?.is_some_and(|other| other.entrance() == tree.entrance());
            anyhow::ensure!(
                is_same,
                "{} and {} are not in the same share; run one command for each",
                shown(first),
                shown(path)
            );
        }
        Ok(tree)
    }

    pub async fn place(&self, path: &OsStr, names: &[Name]) -> Result<Place, RemoteError> {
        Ok(self.find_place(names, Fetch::Attributes).await.map_err(RemoteError::call(path))?.0)
    }

    /// Follows `names`, which start `path`, as far as they exist. Also returns the tree in which that ends.
    pub(crate) async fn reach(
        &self,
        path: &OsStr,
        names: &[Name],
        fetch: Fetch,
    ) -> Result<(Tree, Descent), RemoteError> {
        let (place, in_home) = self.find_place(names, fetch).await.map_err(RemoteError::call(path))?;
        let tree = self.enter_place(path, place).await?;
        let found = match in_home.filter(|_| tree.entrance() == (Ino::root(self.root.namespace()), 0)) {
            Some(found) => found,
            None => {
                let below = names.get(tree.depth..).unwrap_or_default();
                tree.descend(tree.root, below, fetch).await.map_err(tree.error_at(path))?
            }
        };
        Ok((tree, found))
    }

    /// Also returns the descent from the home's root, if one was needed.
    async fn find_place(&self, names: &[Name], fetch: Fetch) -> Result<(Place, Option<Descent>), SessionError> {
        if names.is_empty() || !self.reaches_shares() {
            return Ok((Place::Home, None));
        }
        let list = || Box::pin(self.session.shares());
        let early = OptionFuture::from(self.shares.should_list_early().then(list)).map(Option::transpose);
        let (found, shares) = try_join(self.descend(Ino::root(self.root.namespace()), names, fetch), early).await?;
        let Some(exit) = Exit::of(&self.session, names, &found).await? else { return Ok((Place::Home, Some(found))) };
        let mut shares = if let Some(shares) = shares { shares } else { list().await? };
        if shares.is_empty() {
            return Ok((Place::Home, Some(found)));
        }
        shares.retain(is_visible);
        Ok((exit.place(names, &shares)?, Some(found)))
    }

    pub async fn enter_place(&self, path: &OsStr, place: Place) -> Result<Tree, RemoteError> {
        match place {
            Place::Home => Ok(self.clone()),
            Place::Directory(_) => Err(RemoteError::OutsideShares { path: shown(path) }),
            Place::Share { share, depth } => self.in_share(share.namespace, depth).await.map_err(|error| match error {
                SessionError::Failed(why) if !matches!(why.cause, Cause::Transient) => {
                    RemoteError::LockedShare { path: shown(path), why: SessionError::Failed(why) }
                }
                error => RemoteError::call(path)(error),
            }),
        }
    }

    /// A share, for paths whose first `depth` names lead to its root.
    pub async fn in_share(&self, share: NamespaceId, depth: usize) -> Result<Tree, SessionError> {
        let mut open = self.shares.sessions.lock().await;
        let session = match open.get(&share) {
            Some(session) => session.clone(),
            None => self.session.open_share(share).await?,
        };
        open.insert(share, session.clone());
        Ok(Tree { depth, has_old_servers: Arc::clone(&self.has_old_servers), ..Tree::live(session, Ino::root(share)) })
    }

    /// Logs out, so that others need not wait for the sessions to expire. A mount ends a relayed session itself.
    pub async fn close(&self) {
        self.close_shares().await;
        if let Session::Direct(client) = &self.session {
            client.clone().close().await;
        }
    }

    pub async fn close_shares(&self) {
        let open = std::mem::take(&mut *self.shares.sessions.lock().await);
        join_all(open.into_values().map(Session::close)).await;
    }

    /// The name under which the root lists the shares, if there are any.
    pub async fn shares_entry(&self) -> Result<Option<Name>, RemoteError> {
        let (shared, alias) = try_join(self.entrance_name(SHARED.as_ref()), self.entrance_name(ALIAS.as_ref())).await?;
        Ok(shared.or(alias))
    }

    async fn entrance_name(&self, path: &OsStr) -> Result<Option<Name>, RemoteError> {
        let mut names = names(path)?;
        let has_shares = matches!(self.place(path, &names).await?, Place::Directory(owners) if !owners.is_empty());
        Ok(names.pop().filter(|_| has_shares))
    }

    pub async fn is_share_link(&self, attr: &Attr) -> Result<bool, RemoteError> {
        let may_be = self.reaches_shares() && may_link_to_share(attr);
        Ok(may_be && is_link_target(&self.readlink(attr.ino).await?))
    }

    /// Searches the whole tree for the primary links and their targets.
    pub async fn primary_links(&self, progress: &ProgressBar) -> Result<Vec<(Ino, Bytes)>, RemoteError> {
        let visit = |attr: Attr| async move {
            let mut children = Vec::new();
            let add = |Listed { attr, .. }: Listed| {
                let is_primary = (attr.kind, attr.mode) == (FileKind::Symlink, PRIMARY_LINK_MODE);
                children.extend((is_primary || attr.kind == FileKind::Dir).then_some(attr));
            };
            let link = match attr.kind {
                FileKind::Dir => self.scan(attr.ino, add).await.map(|()| None),
                _ => self.readlink(attr.ino).await.map(|target| Some((attr.ino, target))),
            };
            match link {
                Err(RemoteError::NotFound { .. }) => Ok(Visited::leaf(None)),
                link => link.map(|output| Visited { output, children }),
            }
        };
        let mut found = Vec::new();
        let add = |link: (Ino, Bytes)| {
            found.push(link);
            Ok(())
        };
        walk(vec![self.resolve(OsStr::new("/")).await?], progress, visit, add).await?;
        Ok(found)
    }

    /// The root and its depth in paths. Trees for which both are equal resolve paths alike.
    pub fn entrance(&self) -> (Ino, usize) {
        (self.root, self.depth)
    }

    /// The names of `path` below this tree's root.
    pub fn names(&self, path: &OsStr) -> Result<Vec<Name>, RemoteError> {
        Ok(names(path)?.into_iter().skip(self.depth).collect())
    }

    /// The part of `path` that leads to this tree's root.
    pub fn root_path(&self, path: &OsStr) -> Result<OsString, RemoteError> {
        let step = |above: OsString, name: &Name| child(&above, name);
        Ok(names(path)?.iter().take(self.depth).fold("/".into(), step))
    }

    /// Whether paths can lead from this tree into shares. Only the live home's can: a mark belongs to one namespace,
    /// and shares do not nest.
    fn reaches_shares(&self) -> bool {
        self.mark.is_none() && !self.root.namespace().is_share()
    }
}
