//! Follows a path into the share that holds it. A [`Tree`] covers one namespace, but takes paths as the user typed them.

use super::{Descent, Fetch, Tree};
use crate::remote::entry::OPENS_IN_FLIGHT;
use crate::remote::place::{ALIAS, Exit, Place, SHARED, is_folder, is_own, is_visible, may_link_to_share};
use crate::remote::session::{Cause, Failure, Session, SessionError};
use crate::remote::{RemoteError, check_length, child, names};
use futures_util::future::{join_all, try_join, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use proto::chunk::SealedValue;
use proto::message::{Attr, Folder, ShareInfo, When};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{OnceCell, watch};

/// What a tree and its clones know of the user's shares.
#[derive(Default)]
pub struct OpenShares {
    sessions: Mutex<BTreeMap<NamespaceId, Arc<OnceCell<Session>>>>,
    has_started: AtomicBool,
    /// The visible shares of the last listing.
    listed: Mutex<Option<Arc<[ShareInfo]>>>,
    /// Fires after a change since that listing, such as a transfer, which turns a folder into a symlink.
    changes: Mutex<Option<watch::Receiver<()>>>,
    /// Makes the many links of a walk wait for one listing.
    relisting: tokio::sync::Mutex<()>,
}

impl OpenShares {
    pub(super) fn sessions(&self) -> BTreeMap<NamespaceId, Session> {
        lock(&self.sessions).iter().filter_map(|(share, cell)| Some((*share, cell.get()?.clone()))).collect()
    }
}

impl Tree {
    /// The tree that holds `path`. A link to a share stands for that share's root.
    pub async fn enter(&self, path: &OsStr) -> Result<Tree, RemoteError> {
        self.enter_by(path, &names(path)?).await
    }

    /// The tree that holds the last name of `path`, even if that is a link to a share.
    pub async fn enter_parent(&self, path: &OsStr) -> Result<Tree, RemoteError> {
        let names = names(path)?;
        self.enter_by(path, &names[..names.len().saturating_sub(1)]).await
    }

    async fn enter_by(&self, path: &OsStr, names: &[Name]) -> Result<Tree, RemoteError> {
        check_length(path)?;
        let (exit, _) = self.find_exit(names, Fetch::Attributes).await.map_err(self.error_at(path))?;
        self.enter_behind(path, exit.as_ref(), names).await
    }

    async fn enter_behind(&self, path: &OsStr, exit: Option<&Exit>, names: &[Name]) -> Result<Tree, RemoteError> {
        let place = self.place_behind(exit, names).await.map_err(RemoteError::call(path))?;
        let tree = self.enter_place(path, place).await?;
        Ok(match exit {
            Some(exit) if tree.root != self.root => self.with_exit(tree, exit, names),
            _ => tree,
        })
    }

    fn with_exit(&self, share: Tree, exit: &Exit, names: &[Name]) -> Tree {
        match exit.link {
            Some(link) => share.behind_link(self, &names[..exit.depth], link),
            None => share,
        }
    }

    /// The tree that holds all of `paths`, or else this one.
    pub async fn enter_all(&self, paths: &[OsString]) -> Result<Tree, RemoteError> {
        let mut trees = stream::iter(0..paths.len()).map(|index| self.enter(&paths[index])).buffered(OPENS_IN_FLIGHT);
        let Some(tree) = trees.try_next().await? else { return Ok(self.clone()) };
        while let Some(other) = trees.try_next().await? {
            if other.entrance() != tree.entrance() {
                return Ok(self.clone());
            }
        }
        Ok(tree)
    }

    pub async fn place(&self, path: &OsStr, names: &[Name]) -> Result<Place, RemoteError> {
        check_length(path)?;
        let (exit, _) = self.find_exit(names, Fetch::Attributes).await.map_err(self.error_at(path))?;
        self.place_behind(exit.as_ref(), names).await.map_err(RemoteError::call(path))
    }

    /// Follows the `names` of `path` as far as they exist. Also returns the tree in which that ends.
    pub(crate) async fn reach(
        &self,
        path: &OsStr,
        names: &[Name],
        fetch: Fetch,
    ) -> Result<(Tree, Descent), RemoteError> {
        self.reach_through(path, names, names, fetch).await
    }

    /// [`Tree::reach`] that enters a share only by `followed`, which are the first of `names`.
    pub(crate) async fn reach_through(
        &self,
        path: &OsStr,
        names: &[Name],
        followed: &[Name],
        fetch: Fetch,
    ) -> Result<(Tree, Descent), RemoteError> {
        check_length(path)?;
        let (exit, in_home) = self.find_exit(names, fetch).await.map_err(self.error_at(path))?;
        let exit = exit.filter(|exit| exit.depth <= followed.len());
        let descend = async |tree: Tree| {
            let found = tree.descend(tree.root, names.get(tree.depth..).unwrap_or_default(), fetch).await?;
            Ok((tree, found))
        };
        // The server refuses this attempt if the user has lost the share. Only then is a new listing needed.
        let listed = lock(&self.shares.listed).clone().filter(|_| !self.is_past());
        if let Some((exit, listed)) = exit.as_ref().zip(listed)
            && let Ok(Place::Share { share, depth }) = exit.place(followed, &listed)
            && depth < names.len()
        {
            let attempt = async {
                let share = self.in_share(share.namespace, depth).await?;
                descend(self.with_exit(share, exit, names)).await
            };
            match attempt.await {
                Err(SessionError::Failed(Failure { cause, .. })) if !matches!(cause, Cause::Transient) => {}
                Err(SessionError::Refused(_)) => {}
                reached => return reached.map_err(RemoteError::call(path)),
            }
        }
        let tree = self.enter_behind(path, exit.as_ref(), followed).await?;
        match in_home.filter(|_| tree.root == self.root) {
            Some(found) => Ok((tree, found)),
            None => descend(tree).await.map_err(self.error_at(path)),
        }
    }

    /// Also returns the descent from this tree's root, if one was needed.
    async fn find_exit(&self, names: &[Name], fetch: Fetch) -> Result<(Option<Exit>, Option<Descent>), SessionError> {
        if names.len() <= self.depth || self.root.namespace().is_share() {
            return Ok((None, None));
        }
        // The first path needs no listing unless it enters a share, but a listing also pins the shares' keys.
        let is_first = !self.shares.has_started.swap(true, Ordering::Relaxed);
        let list = async { if is_first { self.list_shares().await.map(drop) } else { Ok(()) } };
        let (found, ()) = try_join(self.descend(self.root, &names[self.depth..], fetch), list).await?;
        Ok((Exit::of(self, names, &found).await?, Some(found)))
    }

    async fn place_behind(&self, exit: Option<&Exit>, names: &[Name]) -> Result<Place, SessionError> {
        let Some(exit) = exit else { return Ok(Place::Home) };
        self.list_shares().await?.map_or(Ok(Place::Home), |shares| exit.place(names, &shares))
    }

    /// The visible shares, or `None` if there are no shares at all.
    async fn list_shares(&self) -> Result<Option<Arc<[ShareInfo]>>, SessionError> {
        self.shares.has_started.store(true, Ordering::Relaxed);
        let home = Tree::live(self.session.clone(), Ino::root(self.root.namespace()));
        let changes = Some(self.session.client().account().share_changes());
        let all = Box::pin(home.shares()).await?;
        let has_any = !all.is_empty();
        let visible: Arc<[ShareInfo]> = all.into_iter().filter(is_visible).collect();
        *lock(&self.shares.listed) = Some(Arc::clone(&visible));
        *lock(&self.shares.changes) = changes;
        Ok(has_any.then_some(visible))
    }

    /// The shares that can have a folder in this tree.
    pub async fn own_shares(&self) -> Result<Vec<ShareInfo>, SessionError> {
        let shares = if self.root.namespace().is_share() { None } else { self.list_shares().await? };
        Ok(shares.unwrap_or_default().iter().filter(|share| is_own(share)).cloned().collect())
    }

    /// The share whose folder this inode is, or was at the tree's mark. This opens no share.
    pub async fn folder_of(&self, path: &OsStr, link: &Attr) -> Result<Option<NamespaceId>, RemoteError> {
        self.identify(path, link, None).await
    }

    /// [`Tree::folder_of`] for a listed entry, which may have come with its target.
    pub(crate) async fn identify(
        &self,
        path: &OsStr,
        link: &Attr,
        target: Option<SealedValue>,
    ) -> Result<Option<NamespaceId>, RemoteError> {
        if !may_link_to_share(link) {
            return Ok(None);
        }
        let shares = Box::pin(self.shares_for(link)).await.map_err(RemoteError::call(path))?;
        // A dangling link in place of a deleted share's files would pass for a complete copy of that version.
        let unlisted = link.folder_of().filter(|id| self.is_past() && shares.iter().all(|it| it.namespace != *id));
        if let Some(id) = unlisted {
            let all = Box::pin(self.session.shares()).await.map_err(RemoteError::call(path))?;
            return Ok(all.iter().all(|share| share.namespace != id).then_some(id));
        }
        let is_marked = link.folder_of().is_some() || link.mode == Folder::LINK_MODE;
        if !is_marked && !shares.iter().any(|share| share.folder == Folder::At(link.ino)) {
            return Ok(None);
        }
        let target = match Box::pin(self.target_of(link.ino, target)).await {
            // A link that is gone or cannot be decrypted must not fail its directory.
            Err(SessionError::Refused(_)) if !self.is_past() => return Ok(None),
            Err(SessionError::Failed(Failure { cause: Cause::Unreadable, .. })) => return Ok(None),
            target => target.map_err(self.error_at(path))?,
        };
        Ok(shares.iter().find(|share| is_folder(link, &target, share, self.is_past())).map(|share| share.namespace))
    }

    /// The last listing, unless an announcement or the link shows that it is outdated.
    async fn shares_for(&self, link: &Attr) -> Result<Arc<[ShareInfo]>, SessionError> {
        let _turn = self.shares.relisting.lock().await;
        let has_changed = lock(&self.shares.changes).as_ref().is_some_and(|it| it.has_changed().unwrap_or(true));
        let listed = lock(&self.shares.listed).clone().filter(|shares| match link.folder_of() {
            _ if has_changed => false,
            Some(id) => shares.iter().any(|share| share.namespace == id),
            None => self.is_past() || !shares.iter().any(|share| share.folder == Folder::At(link.ino)),
        });
        match listed {
            Some(shares) => Ok(shares),
            None => Ok(self.list_shares().await?.unwrap_or_default()),
        }
    }

    pub async fn enter_place(&self, path: &OsStr, place: Place) -> Result<Tree, RemoteError> {
        match place {
            Place::Home => Ok(self.clone()),
            Place::Directory(_) => Err(RemoteError::OutsideShares { path: shown(path) }),
            Place::Share { share, depth } => self.enter_share(path, share.namespace, depth).await,
        }
    }

    /// Fails if this tree's past has a folder whose share was deleted since.
    pub(crate) fn check_share(&self, path: &OsStr, share: NamespaceId) -> Result<(), RemoteError> {
        let listed = lock(&self.shares.listed).clone().filter(|_| self.is_past());
        if listed.is_none_or(|shares| shares.iter().any(|it| it.namespace == share)) {
            return Ok(());
        }
        let why = SessionError::failed("its share was deleted, and with it all earlier versions; leave this path out");
        Err(RemoteError::LockedShare { path: shown(path), why })
    }

    /// [`Tree::in_share`] at this tree's time.
    pub async fn enter_share(&self, path: &OsStr, share: NamespaceId, depth: usize) -> Result<Tree, RemoteError> {
        self.check_share(path, share)?;
        let tree = self.in_share(share, depth).await.map_err(|error| match error {
            SessionError::Failed(why) if !matches!(why.cause, Cause::Transient) => {
                RemoteError::LockedShare { path: shown(path), why: SessionError::Failed(why) }
            }
            error => RemoteError::call(path)(error),
        })?;
        let Some(mark) = self.mark else { return Ok(tree) };
        let when = self.in_shares().unwrap_or(When::Time(mark.time));
        if !matches!(when, When::Snapshot(_)) {
            Box::pin(tree.session.barrier()).await.map_err(RemoteError::call(path))?;
        }
        let mark = Box::pin(tree.session.find_mark(when)).await.map_err(RemoteError::call(path))?;
        Ok(tree.at(mark.ok_or_else(|| RemoteError::Expired { path: shown(path) })?))
    }

    /// A share, for paths whose first `depth` names lead to its root.
    pub async fn in_share(&self, share: NamespaceId, depth: usize) -> Result<Tree, SessionError> {
        let cell = Arc::clone(lock(&self.shares.sessions).entry(share).or_default());
        let session = cell.get_or_try_init(|| self.session.open_share(share)).await?.clone();
        Ok(Tree { depth, ..Tree::live(session, Ino::root(share)) })
    }

    /// Logs out, so that others need not wait for the sessions to expire.
    pub async fn close(&self) {
        self.close_shares().await;
        self.session.clone().close().await;
    }

    pub async fn close_shares(&self) {
        let open = std::mem::take(&mut *lock(&self.shares.sessions));
        join_all(open.values().filter_map(|cell| cell.get().cloned()).map(Session::close)).await;
    }

    /// The name under which the root lists the shares, if there are any.
    pub async fn shares_entry(&self) -> Result<Option<Name>, RemoteError> {
        if self.is_past() || self.root.namespace().is_share() {
            return Ok(None);
        }
        let root = OsStr::new("/");
        let candidates = [names(SHARED.as_ref())?, names(ALIAS.as_ref())?];
        // One listing serves both names, and travels with their lookups.
        let exits = try_join_all(candidates.iter().map(|names| self.find_exit(names, Fetch::Attributes)));
        let (shares, exits) = try_join(self.list_shares(), exits).await.map_err(RemoteError::call(root))?;
        let Some(shares) = shares else { return Ok(None) };
        for (mut names, (exit, found)) in candidates.into_iter().zip(exits) {
            let place = exit.map(|exit| exit.place(&names, &shares)).transpose().map_err(RemoteError::call(root))?;
            if matches!(place, Some(Place::Directory(owners)) if !owners.is_empty()) {
                // A stored symlink of that name is listed already.
                return Ok(names.pop().filter(|_| found.is_some_and(|found| found.missing > 0)));
            }
        }
        Ok(None)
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
}
