//! Serves `.kfs-history`, the unlisted directory that shows its parent's past.
//!
//! A *view* is the tree below one entry of `.kfs-history`. The filesystem of its mark serves it, under other inode
//! numbers. The attributes of its top come from the live session, so listing the entries opens no filesystem.

mod names;
mod original;
mod trees;
mod views;

pub use names::pin_share;
pub(crate) use trees::Trees;
pub use views::is_past;

use super::folders::{Folders, hide_link_count};
use super::router::Entry;
use super::volumes::{SETID_BITS, Volumes};
use bytes::Bytes;
use foldhash::HashMap;
use futures_util::future::try_join_all;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::{CallError, WaitLimit};
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Fs, OpenHow, ROOT, Seek, Stat, acl_kind};
use names::{Names, Sources};
use original::Original;
use proto::message::{Attr, Cursor, FileKind, Mark, Refusal, Rights};
use proto::{Ino, Name, NamespaceId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use trees::Watch;
use views::{SharePart, View, Views};

pub const HISTORY_DIR: &[u8] = b".kfs-history";

/// How long the kernel caches names in a view.
const PAST_TTL: Duration = Duration::from_secs(1);
const TOPS_BYTES: usize = 4 << 20;
/// Names that a listing resolves at once.
const RESOLVE_BATCH: usize = 64;
/// The lowest `st_ino` of a past file. They use the upper half of the numbers that JavaScript represents exactly.
const FIRST_VERSION_NUMBER: u64 = 1 << 52;

pub struct HistoryDirs {
    volumes: Arc<Volumes>,
    folders: Arc<Folders>,
    views: Mutex<Views>,
    names: Names,
    trees: Arc<Trees>,
    /// The attributes of the views' tops, by inode number.
    tops: Mutex<BytesLru<u64, (Attr, Watch)>>,
    handles: Mutex<HashMap<u64, (Arc<View>, Handle)>>,
    next_handle: AtomicU64,
}

#[derive(Clone)]
enum Handle {
    File(Fs, u64),
    Dir(Fs, u64),
    /// `.kfs-history` itself, with its entries once they are listed.
    States(Option<Arc<[DirEntry]>>),
}

/// An inode in `.kfs-history`, resolved for one call.
struct Node<'a> {
    view: Arc<View>,
    ino: Ino,
    live: Fs,
    /// The live filesystem whose history has the inode, and its mark. `None` for `.kfs-history` itself.
    source: Option<(Fs, Mark, Watch)>,
    timeout: &'a WaitLimit,
}

impl HistoryDirs {
    pub fn new(volumes: Arc<Volumes>, folders: Arc<Folders>) -> HistoryDirs {
        HistoryDirs {
            trees: Trees::new(volumes.clone()),
            volumes,
            folders,
            views: Mutex::default(),
            names: Names::default(),
            tops: Mutex::new(BytesLru::new(TOPS_BYTES)),
            handles: Mutex::default(),
            next_handle: AtomicU64::new(1),
        }
    }

    /// The `.kfs-history` of a live directory. The kernel does not cache it, so a real entry can take its place.
    pub async fn history_dir(
        &self,
        namespace: NamespaceId,
        live_dir: u64,
        timeout: &WaitLimit,
    ) -> Result<Entry, FsError> {
        let number = self.number(&View { namespace, live_dir, state: None, share: None }, Ino::default())?;
        Ok(Entry { stat: Some(self.getattr(number, timeout).await?.0), ..Entry::default() })
    }

    pub async fn lookup(&self, dir: u64, name: &[u8], tid: u32, timeout: &WaitLimit) -> Result<Entry, FsError> {
        let dir = self.node(dir, timeout).await?;
        if dir.source.is_none() {
            return Ok(Entry {
                stat: self.enter(&dir, &String::from_utf8_lossy(name), Some(tid)).await?,
                ..Entry::default()
            });
        }
        let past = self.tree(&dir).await?;
        let stat = self.child(&dir, &past, name, past.names().lookup(dir.ino.0, name, timeout).await?).await?;
        Ok(Entry { attr_ttl: past_attr_ttl(&stat, PAST_TTL), stat: Some(stat), name_ttl: PAST_TTL })
    }

    /// The `st_ino` of a file. It is the same in every view and mount until the file changes, so backup programs skip
    /// unchanged files, while `diff` and `tar` never take two versions for one.
    pub async fn version_number(&self, number: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let attr = self.attr(&self.node(number, timeout).await?, number).await?;
        let version = rmp_serde::to_vec(&(attr.ino, attr.version, attr.ctime)).expect("numbers have an encoding");
        let hash = u64::from_le_bytes(*blake3::hash(&version).as_bytes().first_chunk().expect("a hash has 32 bytes"));
        Ok(FIRST_VERSION_NUMBER + hash % FIRST_VERSION_NUMBER)
    }

    /// A past inode's attributes, and how long the kernel may cache them. Old modes may be wider than today's, and
    /// those of former parents are not on the path. So the kernel is told modes that admit only root and one user, who
    /// must own the directory both now and then.
    pub async fn getattr(&self, number: u64, timeout: &WaitLimit) -> Result<(Stat, Duration), FsError> {
        let node = self.node(number, timeout).await?;
        let owners = node.live.config().owners;
        let Some(state) = &node.view.state else {
            let live = node.live.attributes().getattr(node.view.live_dir, timeout).await?;
            // An unprivileged mount shows only what its user may read anyway.
            let uid = if owners.keep_numbers { live.uid } else { owners.uid };
            return Ok((Stat { ino: number, mode: 0o500, uid, nlink: 1, covering: None, ..live }, Duration::ZERO));
        };
        let mut stat = node.shown(number, node.source()?.0.attributes().shown(&self.attr(&node, number).await?));
        if node.ino != state.root {
            return Ok((stat, PAST_TTL));
        }
        if owners.keep_numbers && stat.uid != node.live.attributes().getattr(node.view.live_dir, timeout).await?.uid {
            stat.mode &= 0o700;
        }
        Ok((stat, Duration::ZERO))
    }

    pub async fn readlink(&self, number: u64, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let node = self.node(number, timeout).await?;
        self.tree(&node).await?.names().readlink(node.ino.0, timeout).await
    }

    /// Files have no capabilities here; see [`Node::shown`].
    pub async fn getxattr(&self, number: u64, name: &[u8], timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let node = self.node(number, timeout).await?;
        let Some((source, ..)) = &node.source else { return Err(FsError::NoAttribute) };
        let attr = self.attr(&node, number).await?;
        match acl_kind(name) {
            Some(which) => source.attributes().shown_acl(&attr, which),
            None if !attr.has_xattrs || name == Rights::CAPABILITY => Err(FsError::NoAttribute),
            None => self.tree(&node).await?.attributes().getxattr(node.ino.0, name, timeout).await,
        }
    }

    pub async fn listxattr(&self, number: u64, trusted: bool, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let node = self.node(number, timeout).await?;
        let has_any = |attr: Attr| attr.has_xattrs || attr.rights.is_some();
        if node.source.is_none() || !has_any(self.attr(&node, number).await?) {
            return Ok(Bytes::new());
        }
        let names = self.tree(&node).await?.attributes().listxattr(node.ino.0, trusted, timeout).await?;
        let shown =
            names.split_inclusive(|byte| *byte == 0).filter(|name| name[..name.len() - 1] != *Rights::CAPABILITY);
        Ok(shown.flatten().copied().collect())
    }

    pub async fn open(&self, number: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let node = self.node(number, timeout).await?;
        let past = self.tree(&node).await?;
        let opened = past.files().open_as(node.ino.0, OpenHow { append: false, reads: true }, timeout).await?;
        Ok(self.add_handle(node.view, Handle::File(past, opened.handle)))
    }

    pub async fn opendir(&self, number: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let node = self.node(number, timeout).await?;
        if node.source.is_none() {
            return Ok(self.add_handle(node.view, Handle::States(None)));
        }
        let past = self.tree(&node).await?;
        let handle = past.directories().opendir(node.ino.0);
        Ok(self.add_handle(node.view, Handle::Dir(past, handle)))
    }

    pub fn release(&self, handle: u64) {
        let released = lock(&self.handles).remove(&handle);
        // Closing a handle that has only read cannot fail.
        let _ = match released {
            Some((_, Handle::File(past, handle))) => past.files().release(handle),
            Some((_, Handle::Dir(past, handle))) => past.directories().releasedir(handle),
            _ => Ok(()),
        };
    }

    pub async fn read(&self, file: (u64, u64), offset: u64, len: u32, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let (past, handle) = self.file(file, timeout).await?;
        past.files().read(handle, offset, len, timeout).await
    }

    pub async fn seek(
        &self,
        file: (u64, u64),
        at: u64,
        what: Seek,
        timeout: &WaitLimit,
    ) -> Result<Option<u64>, FsError> {
        let (past, handle) = self.file(file, timeout).await?;
        past.files().seek(handle, at, what, timeout).await
    }

    pub async fn readdir(
        &self,
        (number, handle): (u64, u64),
        offset: u64,
        timeout: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        let dir = self.node(number, timeout).await?;
        let states = match self.handle(handle)? {
            Handle::Dir(_, handle) => return self.list_past(&dir, (number, handle), offset).await,
            Handle::States(Some(states)) if offset > 0 => states,
            _ => self.list_states(&dir).await?.into(),
        };
        lock(&self.handles).entry(handle).and_modify(|(_, open)| *open = Handle::States(Some(states.clone())));
        let dot = |(name, offset): (&str, u64)| DirEntry {
            name: name.into(),
            ino: number,
            kind: FileKind::Dir,
            offset,
            stat: None,
        };
        let dots = [(".", 1), ("..", 2)].map(dot);
        Ok(dots.iter().chain(&*states).filter(|entry| entry.offset > offset).cloned().collect())
    }

    /// How long the kernel may cache the entries of a listing.
    pub fn listing_ttl(&self, dir: u64) -> Duration {
        let has_state = lock(&self.views).find(dir).is_some_and(|(view, _)| view.state.is_some());
        if has_state { PAST_TTL } else { Duration::ZERO }
    }

    async fn list_past(&self, dir: &Node<'_>, (number, handle): (u64, u64), at: u64) -> Result<Vec<DirEntry>, FsError> {
        let past = self.tree(dir).await?;
        let mut entries = past.directories().readdir(handle, at, true, dir.timeout).await?;
        for entry in &mut entries {
            entry.ino = number;
            if let Some(stat) = entry.stat.take() {
                let stat = self.child(dir, &past, &entry.name, stat).await?;
                (entry.ino, entry.kind, entry.stat) = (stat.ino, stat.kind, Some(stat));
            }
        }
        Ok(entries)
    }

    async fn list_states(&self, dir: &Node<'_>) -> Result<Vec<DirEntry>, FsError> {
        let entry = |name: &String, stat: Option<Stat>| {
            let (offset, stat) = (Cursor::of(&Name::new(name.as_bytes()).ok()?).hash, stat?);
            Some(DirEntry { name: name.clone().into(), ino: stat.ino, kind: stat.kind, offset, stat: Some(stat) })
        };
        let names = Vec::from_iter(self.sources(dir).await?.list(dir.timeout).await?);
        let mut entries = Vec::new();
        for batch in names.chunks(RESOLVE_BATCH) {
            let stats = try_join_all(batch.iter().map(|name| self.enter(dir, name, None))).await?;
            entries.extend(batch.iter().zip(stats).filter_map(|(name, stat)| entry(name, stat)));
            dir.timeout.renew();
        }
        entries.sort_by_key(|entry| entry.offset);
        Ok(entries)
    }

    /// The root of the past tree that a name in `.kfs-history` selects.
    async fn enter(&self, history_dir: &Node<'_>, name: &str, tid: Option<u32>) -> Result<Option<Stat>, FsError> {
        let View { namespace, live_dir, .. } = *history_dir.view;
        let sources = self.sources(history_dir).await?;
        // Try again if the name's remembered mark has expired from history.
        for _ in 0..2 {
            let attempt = async {
                let state = self.names.resolve(&sources, live_dir, name, tid, history_dir.timeout).await?;
                let root = state.root;
                self.getattr(
                    self.number(&View { namespace, live_dir, state: Some(state), share: None }, root)?,
                    history_dir.timeout,
                )
                .await
            };
            match attempt.await {
                Err(error) if error.is(Refusal::Stale) => self.names.release(live_dir, name),
                Err(error) if error.is(Refusal::NotFound) => break,
                result => return Ok(Some(result?.0)),
            }
        }
        Ok(None)
    }

    async fn sources<'a>(&self, history_dir: &'a Node<'_>) -> Result<Sources<'a>, FsError> {
        let namespace = history_dir.view.namespace;
        let original = Original::of(&self.volumes, namespace, history_dir.timeout).await?;
        let has_folders = !namespace.is_share() && self.folders.may_exist();
        let (live, timeout) = (&history_dir.live, history_dir.timeout);
        let home = original.as_ref().map_or(live, |original| &original.home);
        let watches = [Watch::of(live, timeout).await?, Watch::of(home, timeout).await?];
        Ok(Sources { live, original, has_folders, watches })
    }

    /// The attributes of an entry of a past directory. A folder stays a symlink if its share lacks that version.
    async fn child(&self, dir: &Node<'_>, past: &Fs, name: &[u8], stat: Stat) -> Result<Stat, FsError> {
        let timeout = dir.timeout;
        if stat.kind == FileKind::Symlink
            && let Some(when) = dir.view.when_in_shares()
            && let attr = past.attributes().stored(stat.ino, timeout).await?
            && let Some(state) = &dir.view.state
            && let Some(namespace) = self.folders.share_in_past(past, &attr, timeout).await?
            && let Some(mark) =
                names::find_mark(self.volumes.open(namespace, timeout).await?.client(), &state.name, when, timeout)
                    .await?
        {
            timeout.renew();
            let share = Some(SharePart { link: (dir.ino, Name::new(name)?), namespace, mark });
            let number = self.number(&View { share, ..View::clone(&dir.view) }, Ino::root(namespace))?;
            return Ok(self.getattr(number, timeout).await?.0);
        }
        let ino = if stat.ino == ROOT { self.volumes.root().mounted_dir() } else { Ino(stat.ino) };
        Ok(dir.shown(self.number(&dir.view, ino)?, stat))
    }

    async fn node<'a>(&self, number: u64, timeout: &'a WaitLimit) -> Result<Node<'a>, FsError> {
        let (view, ino) = lock(&self.views).find(number).ok_or(FsError::refused(Refusal::Stale))?;
        self.names.hold(&view);
        let live = self.volumes.open(view.namespace, timeout).await?;
        if live.client().health().is_login_refused() {
            return Err(CallError::ShutOut.into());
        }
        let Some((namespace, mark)) = view.source() else { return Ok(Node { view, ino, live, source: None, timeout }) };
        let source = match namespace.is_share() {
            true => self.volumes.open(namespace, timeout).await?,
            false => self.volumes.home_fs(timeout).await?,
        };
        let watch = Watch::of(&source, timeout).await?;
        Ok(Node { view, ino, live, source: Some((source, mark, watch)), timeout })
    }

    async fn tree(&self, node: &Node<'_>) -> Result<Fs, FsError> {
        let (source, mark, watch) = node.source()?;
        self.trees.at(source, *mark, *watch, node.timeout).await
    }

    async fn attr(&self, node: &Node<'_>, number: u64) -> Result<Attr, FsError> {
        if node.view.top() != Some(node.ino) {
            return self.tree(node).await?.attributes().stored(node.ino.0, node.timeout).await;
        }
        let (source, mark, watch) = node.source()?;
        if let Some((attr, _)) = lock(&self.tops).get(&number).filter(|(_, earlier)| watch.continues(*earlier)) {
            return Ok(attr.clone());
        }
        let attr = source.clone().at(*mark, node.timeout).getattr(node.ino).await?;
        // An ACL takes up to a page.
        let bytes = 2 * size_of::<Attr>() + attr.rights.as_ref().map_or(0, |_| 4096);
        lock(&self.tops).insert(number, (attr.clone(), *watch), bytes);
        Ok(attr)
    }

    fn number(&self, view: &View, ino: Ino) -> Result<u64, FsError> {
        lock(&self.views).number(view, ino).ok_or(FsError::Call(CallError::Overloaded))
    }

    fn add_handle(&self, view: Arc<View>, open: Handle) -> u64 {
        let handle = self.next_handle.fetch_add(1, Ordering::Relaxed);
        lock(&self.handles).insert(handle, (view, open));
        handle
    }

    fn handle(&self, handle: u64) -> Result<Handle, FsError> {
        lock(&self.handles).get(&handle).map(|(_, open)| open.clone()).ok_or(FsError::BadHandle(handle))
    }

    /// An open file's filesystem and its handle there. A purge since the open shows in the next read.
    async fn file(&self, (number, handle): (u64, u64), timeout: &WaitLimit) -> Result<(Fs, u64), FsError> {
        let Handle::File(_, handle) = self.handle(handle)? else { return Err(FsError::BadHandle(handle)) };
        Ok((self.tree(&self.node(number, timeout).await?).await?, handle))
    }
}

/// The kernel's TTL for past attributes: zero except for directories. Only a reply to `getattr` can carry
/// [`HistoryDirs::version_number`], so the kernel must send one for each `stat`.
pub fn past_attr_ttl(stat: &Stat, ttl: Duration) -> Duration {
    if stat.kind == FileKind::Dir { ttl } else { Duration::ZERO }
}

impl Node<'_> {
    fn source(&self) -> Result<&(Fs, Mark, Watch), FsError> {
        self.source.as_ref().ok_or(FsError::refused(Refusal::IsDirectory))
    }

    /// The attributes of an inode of this view, without a file's setuid, setgid and device number. A program or device
    /// that was removed for safety must not keep its privileges here.
    fn shown(&self, number: u64, stat: Stat) -> Stat {
        let mode = if stat.kind == FileKind::Dir { stat.mode } else { stat.mode & !SETID_BITS };
        let mut stat = Stat { ino: number, mode, rdev: 0, covering: None, ..stat };
        if stat.kind == FileKind::Dir && self.view.when_in_shares().is_some() {
            hide_link_count(&mut stat);
        }
        stat
    }
}
