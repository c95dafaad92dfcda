//! Follows a path into the share that holds it. A [`Tree`] covers one namespace, but takes paths as the user typed them.

use super::{Descent, Fetch, Tree};
use crate::remote::entry::OPENS_IN_FLIGHT;
use crate::remote::place::{
    ALIAS, Exit, PRIMARY_LINK_MODE, Place, SHARED, is_link_target, is_visible, may_link_to_share,
};
use crate::remote::session::{Cause, Failure, Session, SessionError};
use crate::remote::{RemoteError, Visited, child, names, walk};
use bytes::Bytes;
use futures_util::future::{join_all, try_join, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use kfs_sys::text::shown;
use proto::message::{Attr, FileKind, Listed, ShareInfo};
use proto::mutex::lock;
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// What a tree and its clones know of the user's shares.
#[derive(Default)]
pub struct OpenShares {
    pub(super) sessions: tokio::sync::Mutex<BTreeMap<NamespaceId, Session>>,
    has_started: AtomicBool,
    /// The visible shares of the last listing.
    listed: Mutex<Option<Arc<[ShareInfo]>>>,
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
        let (exit, _) = self.find_exit(names, Fetch::Attributes).await.map_err(RemoteError::call(path))?;
        self.place_behind(exit, names).await.map_err(RemoteError::call(path))
    }

    /// Follows the `names` of `path` as far as they exist. Also returns the tree in which that ends.
    pub(crate) async fn reach(
        &self,
        path: &OsStr,
        names: &[Name],
        fetch: Fetch,
    ) -> Result<(Tree, Descent), RemoteError> {
        let (exit, in_home) = self.find_exit(names, fetch).await.map_err(RemoteError::call(path))?;
        let descend = async |tree: Tree| {
            let found = tree.descend(tree.root, names.get(tree.depth..).unwrap_or_default(), fetch).await?;
            Ok((tree, found))
        };
        // The server refuses this attempt if the user has lost the share. Only then is a new listing needed.
        let listed = lock(&self.shares.listed).clone();
        if let Some((exit, listed)) = exit.as_ref().zip(listed)
            && let Ok(Place::Share { share, depth }) = exit.place(names, &listed)
            && depth < names.len()
        {
            match async { descend(self.in_share(share.namespace, depth).await?).await }.await {
                Err(SessionError::Failed(Failure { cause, .. })) if !matches!(cause, Cause::Transient) => {}
                Err(SessionError::Refused(_)) => {}
                reached => return reached.map_err(RemoteError::call(path)),
            }
        }
        let place = self.place_behind(exit, names).await.map_err(RemoteError::call(path))?;
        let tree = self.enter_place(path, place).await?;
        match in_home.filter(|_| tree.entrance() == (Ino::root(self.root.namespace()), 0)) {
            Some(found) => Ok((tree, found)),
            None => descend(tree).await.map_err(self.error_at(path)),
        }
    }

    /// Also returns the descent from the home's root, if one was needed.
    async fn find_exit(&self, names: &[Name], fetch: Fetch) -> Result<(Option<Exit>, Option<Descent>), SessionError> {
        if names.is_empty() || !self.reaches_shares() {
            return Ok((None, None));
        }
        // The first path needs no listing unless it enters a share, but a listing also pins the shares' keys.
        let is_first = !self.shares.has_started.swap(true, Ordering::Relaxed);
        let list = async { if is_first { self.list_shares().await.map(drop) } else { Ok(()) } };
        let (found, ()) = try_join(self.descend(Ino::root(self.root.namespace()), names, fetch), list).await?;
        Ok((Exit::of(&self.session, names, &found).await?, Some(found)))
    }

    async fn place_behind(&self, exit: Option<Exit>, names: &[Name]) -> Result<Place, SessionError> {
        let Some(exit) = exit else { return Ok(Place::Home) };
        self.list_shares().await?.map_or(Ok(Place::Home), |shares| exit.place(names, &shares))
    }

    /// The visible shares, or `None` if there are no shares at all.
    async fn list_shares(&self) -> Result<Option<Arc<[ShareInfo]>>, SessionError> {
        self.shares.has_started.store(true, Ordering::Relaxed);
        let all = Box::pin(self.session.shares()).await?;
        let visible = (!all.is_empty()).then(|| all.into_iter().filter(is_visible).collect());
        lock(&self.shares.listed).clone_from(&visible);
        Ok(visible)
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
        if !self.reaches_shares() {
            return Ok(None);
        }
        let root = OsStr::new("/");
        let candidates = [names(SHARED.as_ref())?, names(ALIAS.as_ref())?];
        // One listing serves both names, and travels with their lookups.
        let exits = try_join_all(candidates.iter().map(|names| self.find_exit(names, Fetch::Attributes)));
        let (shares, exits) = try_join(self.list_shares(), exits).await.map_err(RemoteError::call(root))?;
        let Some(shares) = shares else { return Ok(None) };
        for (mut names, (exit, _)) in candidates.into_iter().zip(exits) {
            let place = exit.map(|exit| exit.place(&names, &shares)).transpose().map_err(RemoteError::call(root))?;
            if matches!(place, Some(Place::Directory(owners)) if !owners.is_empty()) {
                return Ok(names.pop());
            }
        }
        Ok(None)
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
