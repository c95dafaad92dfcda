//! Tells the server which link is a share's folder. A share that 0.1 has made needs that once.

use crate::remote::place::{is_own, link_target, may_link_to_share};
use crate::remote::session::{Cause, SessionError};
use crate::remote::{RemoteError, Tree, Visited, is_moved, new_inode, walk};
use futures_util::future::try_join_all;
use indicatif::ProgressBar;
use proto::chunk::ValuePurpose;
use proto::message::{Attr, Extension, FileKind, Folder, Listed, NewInode, Refusal, ShareInfo};
use proto::{Ino, NamespaceId};
use std::collections::BTreeMap;

/// Why a search has ended early.
enum Stop {
    FoundAll,
    Failed(SessionError),
}

impl Tree {
    /// The user's shares, including unfinished and former ones. `self` must be the live home.
    pub async fn shares(&self) -> Result<Vec<ShareInfo>, SessionError> {
        let shares = Box::pin(self.session.shares()).await?;
        let is_unknown = |share: &&ShareInfo| share.folder == Folder::Unknown && is_own(share);
        let unknown: BTreeMap<_, _> =
            shares.iter().filter(is_unknown).map(|share| (link_target(share), share.namespace)).collect();
        if unknown.is_empty() {
            return Ok(shares);
        }
        let links = Box::pin(self.find_links(&unknown)).await?;
        let root = Ino::root(self.root.namespace());
        let register = async |share: &NamespaceId| {
            match self.set_folder(*share, links.get(share).map_or(root, |link| link.ino)).await {
                // The link has changed since the search. The next listing searches again.
                Err(SessionError::Refused(Refusal::Stale | Refusal::Invalid)) => Ok(()),
                done => done,
            }
        };
        try_join_all(unknown.values().map(&register)).await?;
        Box::pin(self.session.shares()).await
    }

    /// Describes a link whose creation makes it the share's folder, if the share has none.
    pub async fn new_folder(&self, share: &ShareInfo) -> Result<NewInode, SessionError> {
        let target = Some(self.session.encrypt(ValuePurpose::SymlinkTarget, &link_target(share)));
        Ok(NewInode { rdev: share.namespace.0, target, ..new_inode(FileKind::Symlink, Folder::LINK_MODE) })
    }

    /// Makes `link` the share's folder, in place of any other.
    pub async fn set_folder(&self, share: NamespaceId, link: Ino) -> Result<(), SessionError> {
        self.session.request(Folder::registration(link), Some(Extension::Folder(share))).await.map(drop)
    }

    /// Finds each share's link by its target: the one that `kfs share` made, or else the oldest.
    async fn find_links(
        &self,
        wanted: &BTreeMap<Vec<u8>, NamespaceId>,
    ) -> Result<BTreeMap<NamespaceId, Attr>, SessionError> {
        let visit = async |(ino, link): (Ino, Option<Attr>)| {
            let visited = match link {
                Some(link) => self
                    .readlink(ino)
                    .await
                    .map(|target| Visited::leaf(wanted.get(&target[..]).map(|share| (*share, link)))),
                None => self.dirs_and_links(ino).await.map(|children| Visited { output: None, children }),
            };
            match visited {
                Err(RemoteError::Failed { why: SessionError::Failed(why), .. })
                    if !matches!(why.cause, Cause::Unreadable) =>
                {
                    Err(Stop::Failed(SessionError::Failed(why)))
                }
                // The entry was removed meanwhile, or its target cannot be decrypted.
                visited => Ok(visited.unwrap_or(Visited::leaf(None))),
            }
        };
        let mut best = BTreeMap::<NamespaceId, Attr>::new();
        let rank = |link: &Attr| (link.mode != Folder::LINK_MODE, link.version);
        let offer = |(share, link): (NamespaceId, Attr)| {
            if best.get(&share).is_none_or(|other| rank(&link) < rank(other)) {
                best.insert(share, link);
            }
            let is_complete = best.len() == wanted.len() && best.values().all(|link| link.mode == Folder::LINK_MODE);
            if is_complete { Err(Stop::FoundAll) } else { Ok(()) }
        };
        let root = (Ino::root(self.root.namespace()), None);
        match walk(vec![root], &ProgressBar::hidden(), &visit, offer).await {
            Ok(()) | Err(Stop::FoundAll) => Ok(best),
            Err(Stop::Failed(error)) => Err(error),
        }
    }

    /// A directory's subdirectories, and its symlinks that could be a folder.
    async fn dirs_and_links(&self, dir: Ino) -> Result<Vec<(Ino, Option<Attr>)>, RemoteError> {
        let mut found = Vec::new();
        let add = |Listed { name, attr, .. }: Listed| match attr.kind {
            _ if is_moved(name.as_bytes()) => {}
            FileKind::Dir => found.push((attr.ino, None)),
            _ if may_link_to_share(&attr) && attr.nlink == 1 => found.push((attr.ino, Some(attr))),
            _ => {}
        };
        self.scan(dir, add).await?;
        Ok(found)
    }
}
