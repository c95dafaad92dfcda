//! The remote namespaces of a folder: that of its root, and that of each shared directory below it.

mod keys;
mod links;
pub mod search;
mod versions;

use crate::events::{Events, follow_feed};
use crate::local::Disk;
use crate::model::{Busy, ClosedShare, Node, Reason, RelPath, is_reserved};
use crate::state::{Note, Pairing, State};
use bytes::Bytes;
use indicatif::ProgressBar;
use keys::ShareKeys;
use kfs_client::Client;
use kfs_engines::error::{Context, Error, Result, ensure};
use kfs_engines::history::renames::path_of;
use kfs_engines::history::restore::folders;
use kfs_engines::remote::git_marker;
use kfs_engines::remote::place::{Place, is_folder, is_own, is_visible, link_target, locate, share_path};
use kfs_engines::remote::session::Session;
use kfs_engines::remote::{Remote, Tree, join, names};
use kfs_engines::transfer::download::Download;
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::upload::{Overwrite, Uploader};
use links::Links;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, FileKind, Op, Role, ShareInfo, View};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::task::JoinSet;

pub struct Namespace {
    pub client: Client,
    pub tree: Tree,
    pub uploader: Uploader,
    pub is_read_only: bool,
    /// The tasks that follow remote changes. They end when the namespace is dropped.
    tasks: JoinSet<()>,
}

pub struct Namespaces {
    pub top: Namespace,
    pub links: Links,
    /// Whether the root is in a share, and obeys git's marker in a directory above that share.
    pub has_outer_git_marker: bool,
    /// Whether a link to a share has stayed a symlink. It can become the share's folder without a change in the feed.
    pub has_unfollowed_link: bool,
    keys: ShareKeys,
    shares: BTreeMap<NamespaceId, Namespace>,
    /// Each share is synced at one path only. Otherwise, deleting its second local copy would delete both.
    entrances: BTreeMap<NamespaceId, RelPath>,
    has_new_entrance: bool,
    /// The user's shares, as last requested.
    listed: Vec<ShareInfo>,
    remote_root: OsString,
    is_whole_home: bool,
    tag: String,
    /// `None` if sync follows no changes.
    events: Option<Arc<Events>>,
}

pub enum Entrance {
    Open {
        root: Box<Attr>,
        /// Changes before now have produced no events for this path.
        is_new: bool,
        is_own: bool,
    },
    /// The link is not the share's folder.
    Symlink,
    Closed(ClosedShare),
    /// The user is a member, but is suspended, or the share's key has changed or cannot be decrypted.
    Locked(Error),
}

impl Namespaces {
    /// Starts to follow the feed, so it must precede the first scan.
    pub async fn open(
        remote: &Remote,
        pairing: &Pairing,
        is_init: bool,
        state: &mut State,
        events: Option<Arc<Events>>,
    ) -> Result<Namespaces> {
        let mut keys = ShareKeys::load(state)?;
        keys.check_root(&remote.client, is_init)?;
        let mut top = Namespace::new(Tree::clone(remote), &pairing.tag);
        if let Some(events) = events.clone() {
            top.follow(remote.feed_path(&pairing.remote)?, RelPath::default(), &events).await?;
            let mut changes = remote.client.home().account().share_changes();
            top.tasks.spawn(async move {
                while changes.changed().await.is_ok() {
                    events.push(|queue| queue.scope.add_everything());
                }
            });
        }
        Ok(Namespaces {
            top,
            links: Links::load(state)?,
            has_outer_git_marker: false,
            has_unfollowed_link: false,
            keys,
            shares: BTreeMap::new(),
            entrances: state.load(Note::Entrances)?,
            has_new_entrance: false,
            listed: Vec::new(),
            remote_root: pairing.remote.clone(),
            is_whole_home: pairing.is_whole_home(),
            tag: pairing.tag.clone(),
            events,
        })
    }

    /// The namespace of an inode from the current scan.
    pub fn of(&self, ino: Ino) -> &Namespace {
        self.shares.get(&ino.namespace()).unwrap_or(&self.top)
    }

    /// Whether the path is in a share below the root that the user cannot change.
    pub fn is_in_read_only_share(&self, path: &RelPath) -> bool {
        let is_around = |id: &NamespaceId| self.entrances.get(id).is_some_and(|entrance| path.is_within(entrance));
        self.shares.iter().any(|(id, share)| share.is_read_only && is_around(id))
    }

    pub fn home(&self) -> Tree {
        let client = self.top.client.home();
        Tree::live(Session(client.clone()), client.root())
    }

    pub fn shares(&self) -> impl Iterator<Item = &Namespace> {
        self.shares.values()
    }

    pub fn all(&self) -> impl Iterator<Item = &Namespace> {
        std::iter::once(&self.top).chain(self.shares.values())
    }

    /// Updates the user's roles, and leaves the shares that are no longer accessible. No scan may be in use.
    pub async fn refresh(&mut self) -> Result<()> {
        self.listed.clear();
        if self.is_whole_home || self.all().any(|namespace| namespace.client.namespace().is_share()) {
            self.listed = self.home().shares().await?;
        }
        let role = |id| self.listed.iter().find(|share| share.namespace == id && own_suspension(share).is_none())?.role;
        self.shares.retain(|id, _| role(*id).is_some());
        for namespace in self.shares.values_mut().chain([&mut self.top]) {
            namespace.is_read_only = role(namespace.client.namespace()).is_some_and(|role| !role.can_write());
        }
        Ok(())
    }

    /// The paths of the shares that a sync of `/` does not include, although its user may expect that.
    pub fn other_shares(&self) -> Vec<RelPath> {
        if !self.is_whole_home {
            return Vec::new();
        }
        let is_included = |share: &ShareInfo| {
            self.entrances.contains_key(&share.namespace) || is_own(share) && share.folder.link().is_some()
        };
        let others = self.listed.iter().filter(|share| is_visible(share) && !is_included(share));
        others.map(|share| RelPath::new(&share_path(share))).collect()
    }

    /// Whether a directory above the folder's has git's marker.
    pub async fn find_git_marker(&mut self) -> Result<bool> {
        let found = git_marker::find_above(&self.home(), &self.top.tree, &self.remote_root).await?;
        self.has_outer_git_marker = found.is_some_and(|id| id != self.top.client.namespace());
        Ok(found.is_some())
    }

    /// Enters the share whose folder is at `path`. Another link counts only if it `has_local_dir`, or has had one.
    pub async fn enter(&mut self, path: &RelPath, link: &Attr, target: &[u8], has_local_dir: bool) -> Result<Entrance> {
        let is_target = |share: &ShareInfo| link_target(share) == target;
        if find_share(&self.listed, is_target).is_none_or(|share| own_suspension(&share).is_some()) {
            self.listed = self.home().shares().await?;
        }
        let is_followed = has_local_dir || self.links.root_behind(link.ino).is_some();
        let share = match find_share(&self.listed, is_target) {
            // A share that the user has given away keeps syncing, also through a link that has been made again.
            Some(share) if !is_own(&share) && self.entrances.contains_key(&share.namespace) => share,
            Some(share) if is_followed || is_folder(link, target, &share, false) => share,
            None if is_followed || link.folder_of().is_some() => return Ok(Entrance::Closed(ClosedShare::Lost)),
            _ => {
                self.has_unfollowed_link = true;
                return Ok(Entrance::Symlink);
            }
        };
        if let Some(reason) = own_suspension(&share) {
            return Ok(Entrance::Locked(reason.into()));
        }
        let (id, known) = (share.namespace, self.entrances.get(&share.namespace));
        if self.has_other_link(&share, path).await? {
            return Ok(Entrance::Closed(ClosedShare::Duplicate));
        }
        let is_new = known != Some(path) || !self.shares.contains_key(&id);
        if is_new {
            if let Err(error) = self.top.client.home().account().share_keys(&share) {
                return Ok(Entrance::Locked(error.into()));
            }
            let mut namespace = Namespace::new(self.top.tree.in_share(id, 0).await?, &self.tag);
            if let Err(error) = self.keys.check(&namespace.client) {
                return Ok(Entrance::Locked(error));
            }
            namespace.is_read_only = share.role.is_some_and(|role| !role.can_write());
            if let Some(events) = &self.events {
                namespace.follow(Bytes::new(), path.clone(), events).await?;
            }
            self.shares.insert(id, namespace);
            self.has_new_entrance |= self.entrances.insert(id, path.clone()).as_ref() != Some(path);
        }
        let root = Box::new(self.shares[&id].stat(path, Ino::root(id)).await?);
        Ok(Entrance::Open { root, is_new, is_own: is_own(&share) })
    }

    /// Whether the share has members now, so that its directory has to stay.
    pub async fn keeps_folder(&self, id: NamespaceId) -> Result<bool> {
        Ok(self.home().shares().await?.iter().any(|share| share.namespace == id && share.keeps_folder()))
    }

    /// Puts a share's directory back on the server at `path`, which has this remote directory and name.
    pub async fn relink(&self, id: NamespaceId, path: &RelPath, place: (Ino, Name)) -> Result<()> {
        let share = &find_share(&self.home().shares().await?, |share| share.namespace == id)
            .context(Reason::LostShare.why())?;
        let Namespace { tree, uploader, .. } = &self.top;
        let root = tree.resolve(&self.remote_root).await?.ino;
        if let Some(other) = search::path_in(self, root, self.links.link_to(Ino::root(id))).await? {
            let other = join(&self.remote_root, other.as_path().as_os_str());
            uploader.rename(tree.parent(&other).await?, place, Overwrite::Never).await?;
        } else if is_own(share) && share.folder.link().is_none() {
            folders::create(tree, &join(&self.remote_root, path.as_path().as_os_str()), share).await?;
        } else {
            uploader.create(place, FileKind::Symlink, 0o777, Some(&link_target(share))).await?;
        }
        Ok(())
    }

    /// A new path of the folder's remote directory, if only a directory above it or its share's link was renamed.
    pub async fn moved_root(&self, root: Ino) -> Result<Option<OsString>> {
        let (top, old) = (&self.top.tree, Path::new(&self.remote_root));
        if root.namespace() == top.root.namespace() {
            let new = search::path_in(self, top.root, root).await?.filter(|new| {
                new.as_path().file_name() == old.file_name() && !new.ancestry().any(|it| is_reserved(it.name()))
            });
            let start = top.root_path(old.as_os_str())?;
            return Ok(new.map(|new| join(&start, new.as_path().as_os_str())));
        }
        let shares = self.home().shares().await?;
        let Some(share) = &find_share(&shares, |share| share.namespace == root.namespace()) else { return Ok(None) };
        let tree = top.in_share(share.namespace, 0).await?;
        let Some(attr) = tree.linked_inode(old.as_os_str(), root).await? else { return Ok(None) };
        let Some(inner) = path_of(&tree, "/".as_ref(), attr).await? else { return Ok(None) };
        let inner = Path::new(&inner).strip_prefix("/")?;
        let Some(parent) = old.ancestors().nth(inner.iter().count() + 1).filter(|_| old.ends_with(inner)) else {
            return Ok(None);
        };
        // This path does not depend on any link.
        let new = PathBuf::from_iter(Path::new(OsStr::from_bytes(&share_path(share))).iter().chain(inner));
        Ok((new != old && top.find(parent.as_os_str()).await?.is_none()).then(|| new.into()))
    }

    /// Looks a path up without a scan.
    pub async fn find(&self, path: &RelPath) -> Result<Option<(Namespace, Node)>> {
        let path = join(&self.remote_root, path.as_path().as_os_str());
        let tree = match self.top.client.namespace().is_share() {
            true => self.top.tree.clone(),
            false => self.top.tree.enter(&path).await?,
        };
        let found = tree.find(&path).await?;
        Ok(found.map(|attr| (Namespace::new(tree, &self.tag), Node::remote(&attr))))
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        if self.has_new_entrance {
            state.store(Note::Entrances, &self.entrances)?;
            self.has_new_entrance = false;
        }
        self.keys.save(state)?;
        self.links.save(state)
    }

    /// Removes the temporary files of interrupted uploads.
    pub async fn clean_up(&self) {
        for namespace in self.all() {
            namespace.uploader.temporaries.clean_up().await;
        }
    }

    async fn has_other_link(&self, share: &ShareInfo, path: &RelPath) -> Result<bool> {
        let Some(other) = self.entrances.get(&share.namespace).filter(|known| *known != path) else { return Ok(false) };
        let names = names(&join(&self.remote_root, other.as_path().as_os_str()))?;
        let place = locate(&self.top.tree.session, &names, std::slice::from_ref(share)).await?;
        Ok(matches!(place, Place::Share { depth, .. } if depth == names.len()))
    }

    /// The directory that a share was made from. `None` if the last list of shares lacks it.
    pub fn origin_of(&self, id: NamespaceId) -> Option<Ino> {
        self.listed.iter().find(|share| share.namespace == id).map(|share| share.origin)
    }
}

impl Namespace {
    fn new(tree: Tree, tag: &str) -> Namespace {
        let client = tree.session.client().clone();
        let (uploader, is_read_only) = (Uploader::tagged(client.clone(), tag), !client.role().can_write());
        Namespace { client, tree, uploader, is_read_only, tasks: JoinSet::new() }
    }

    pub async fn stat(&self, path: &RelPath, ino: Ino) -> Result<Attr> {
        Ok(self.tree.entry(path.as_path().as_os_str(), Op::View(View::Getattr { ino })).await?)
    }

    /// Passes a scanned file's chunk-sized blocks, or a symlink's target, to `sink`.
    pub async fn read_blocks(&self, path: &RelPath, node: Node, mut sink: impl FnMut(&[u8])) -> Result<()> {
        if node.kind == FileKind::Symlink {
            sink(&self.tree.readlink(node.ino()).await?);
            return Ok(());
        }
        let (mut buffer, mut start) = (Vec::new(), 0);
        let mut append = |offset: u64, bytes: &[u8]| {
            ensure!(offset >= start && offset + bytes.len() as u64 <= node.size, Busy::Changed);
            while offset - start >= CHUNK_BYTES as u64 {
                buffer.resize(buffer.len().max(CHUNK_BYTES), 0);
                sink(buffer.drain(..CHUNK_BYTES).as_slice());
                start += CHUNK_BYTES as u64;
            }
            buffer.resize((offset - start) as usize, 0);
            buffer.extend_from_slice(bytes);
            Ok(())
        };
        self.tree.read_file(path.as_path().as_os_str(), &self.stat(path, node.ino()).await?, &mut append).await?;
        append(node.size, &[])?;
        buffer.chunks(CHUNK_BYTES).for_each(sink);
        Ok(())
    }

    /// Whether two files have the same content. It usually needs no download.
    pub async fn equals_local(&self, path: &RelPath, local: Node, remote: Node, disk: &Disk) -> Result<bool> {
        let file = disk.open(path, local)?;
        let flow = Flow::new(Rate::default());
        let allowance = &flow.admit(remote.size).await;
        let progress = &ProgressBar::hidden();
        let download =
            Download { tree: &self.tree, path: path.as_path().as_os_str(), ino: remote.ino(), allowance, progress };
        let attr = download.compare(&file, |_| ()).await?;
        disk.ensure_idle(path, local)?;
        Ok(attr.is_some_and(|attr| Node::remote(&attr).stamp == remote.stamp))
    }

    async fn follow(&mut self, root: Bytes, local: RelPath, events: &Arc<Events>) -> Result<()> {
        let (cursor, _) = self.client.requests().feed_head().await?;
        // The feed announces whatever a mount has not sent yet, so scans need not interrupt it.
        self.client.requests().skip_recalls();
        self.tasks.spawn(follow_feed(self.client.clone(), root, local, cursor, Arc::clone(events)));
        Ok(())
    }
}

/// Why the user has to wait for the share's owner, after a restore of the server.
pub fn own_suspension(share: &ShareInfo) -> Option<String> {
    kfs_client::suspension(share).filter(|_| share.role != Some(Role::Owner))
}

fn find_share(shares: &[ShareInfo], is_wanted: impl Fn(&ShareInfo) -> bool) -> Option<ShareInfo> {
    shares.iter().find(|share| is_wanted(share) && is_visible(share)).cloned()
}
