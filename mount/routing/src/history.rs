//! Serves `.kfs-history`, the unlisted directory that shows its parent's past.
//!
//! A *view* is the tree below one entry of `.kfs-history`. It has no session and no lease, so the server checks the
//! mark and the user's access for every open, and for other calls after [`PAST_TTL`].

mod names;
mod original;
mod views;

pub use names::pin_share;
pub use views::is_past;

use super::folders::{Folders, hide_link_count};
use super::router::Entry;
use super::volumes::Volumes;
use bytes::Bytes;
use foldhash::HashMap;
use futures_util::future::try_join_all;
use kfs_base::bytes_lru::BytesLru;
use kfs_base::mutex::lock;
use kfs_client::{CallError, WaitLimit};
use kfs_fs::error::FsError;
use kfs_fs::{DirEntry, Fs, PAST_TTL, Past, PastFile, Seek, Stat};
use names::{Names, Sources};
use original::Original;
use proto::message::{Attr, Cursor, FileKind, Refusal};
use proto::{Ino, Name, NamespaceId};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;
use views::{SharePart, View, Views};

pub const HISTORY_DIR: &[u8] = b".kfs-history";

const ATTRS_BYTES: usize = 4 << 20;
/// Names that a listing resolves at once.
const RESOLVE_BATCH: usize = 32;
/// The first handle number for history. Downloads tell readers apart by handle, so these must not collide with the
/// handles of live files.
const FIRST_HANDLE: u64 = 1 << 62;
/// The lowest `st_ino` of a past file. They use the upper half of the numbers that JavaScript represents exactly.
const FIRST_VERSION_NUMBER: u64 = 1 << 52;

pub struct HistoryDirs {
    volumes: Arc<Volumes>,
    folders: Arc<Folders>,
    views: Mutex<Views>,
    names: Names,
    /// Cached attributes by inode number, with the time of the reply.
    attrs: Mutex<BytesLru<u64, (Attr, Instant)>>,
    handles: Mutex<HashMap<u64, (Arc<View>, Handle)>>,
    next_handle: AtomicU64,
}

#[derive(Clone)]
enum Handle {
    File(Arc<tokio::sync::Mutex<PastFile>>),
    Dir(Option<Arc<Page>>),
}

struct Page {
    after: u64,
    entries: Vec<DirEntry>,
    is_last: bool,
    fetched: Instant,
}

/// An inode in `.kfs-history`, resolved for one call.
struct Node<'a> {
    view: Arc<View>,
    ino: Ino,
    live: Fs,
    /// The tree at the inode's mark; `None` for `.kfs-history` itself.
    past: Option<Past<'a>>,
    timeout: &'a WaitLimit,
}

impl HistoryDirs {
    pub fn new(volumes: Arc<Volumes>, folders: Arc<Folders>) -> HistoryDirs {
        HistoryDirs {
            volumes,
            folders,
            views: Mutex::default(),
            names: Names::default(),
            attrs: Mutex::new(BytesLru::new(ATTRS_BYTES)),
            handles: Mutex::default(),
            next_handle: AtomicU64::new(FIRST_HANDLE),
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
        let Some(past) = &dir.past else {
            return Ok(Entry {
                stat: self.enter(&dir, &String::from_utf8_lossy(name), Some(tid)).await?,
                ..Entry::default()
            });
        };
        let name = Name::new(name)?;
        let attr = past.lookup(dir.ino, name.clone()).await?;
        let stat = self.child(&dir, &name, attr).await?;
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
        let mut stat = self.stat(&node, number, &self.attr(&node, number).await?)?;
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
        node.past()?.readlink(node.ino).await
    }

    pub async fn getxattr(&self, number: u64, name: &[u8], timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let node = self.node(number, timeout).await?;
        node.past.as_ref().ok_or(FsError::NoAttribute)?.getxattr(&self.attr(&node, number).await?, name).await
    }

    pub async fn listxattr(&self, number: u64, trusted: bool, timeout: &WaitLimit) -> Result<Bytes, FsError> {
        let node = self.node(number, timeout).await?;
        let Some(past) = &node.past else { return Ok(Bytes::new()) };
        past.listxattr(&self.attr(&node, number).await?, trusted).await
    }

    pub async fn open(&self, number: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        let node = self.node(number, timeout).await?;
        let file = node.past()?.open(node.ino, 0).await?;
        Ok(self.add_handle(node.view, Handle::File(Arc::new(file.into()))))
    }

    pub async fn opendir(&self, number: u64, timeout: &WaitLimit) -> Result<u64, FsError> {
        Ok(self.add_handle(self.node(number, timeout).await?.view, Handle::Dir(None)))
    }

    pub fn release(&self, handle: u64) {
        lock(&self.handles).remove(&handle);
    }

    pub async fn read(
        &self,
        (number, handle): (u64, u64),
        offset: u64,
        len: u32,
        timeout: &WaitLimit,
    ) -> Result<Bytes, FsError> {
        let mut file = self.file(handle, timeout).await?;
        self.node(number, timeout).await?.past()?.read(&mut file, handle, offset, len).await
    }

    pub async fn seek(
        &self,
        (number, handle): (u64, u64),
        offset: u64,
        what: Seek,
        timeout: &WaitLimit,
    ) -> Result<Option<u64>, FsError> {
        let mut file = self.file(handle, timeout).await?;
        self.node(number, timeout).await?.past()?.seek(&mut file, offset, what).await
    }

    pub async fn readdir(
        &self,
        (number, handle): (u64, u64),
        offset: u64,
        timeout: &WaitLimit,
    ) -> Result<Vec<DirEntry>, FsError> {
        let dir = self.node(number, timeout).await?;
        let after = if offset < Cursor::FIRST { 0 } else { offset };
        let page = match self.handle(handle)? {
            Handle::Dir(Some(page)) if offset > 0 && page.continues(after) => page,
            _ => Arc::new(self.fetch_page(&dir, after).await?),
        };
        lock(&self.handles).entry(handle).and_modify(|(_, open)| *open = Handle::Dir(Some(page.clone())));
        let dot = |(name, offset): (&str, u64)| DirEntry {
            name: name.into(),
            ino: number,
            kind: FileKind::Dir,
            offset,
            stat: None,
        };
        let dots = [(".", 1), ("..", 2)].map(dot);
        Ok(dots.iter().chain(&page.entries).filter(|entry| entry.offset > offset).cloned().collect())
    }

    /// How long the kernel may cache the entries of a listing.
    pub fn listing_ttl(&self, dir: u64) -> Duration {
        let has_state = lock(&self.views).find(dir).is_some_and(|(view, _)| view.state.is_some());
        if has_state { PAST_TTL } else { Duration::ZERO }
    }

    async fn fetch_page(&self, dir: &Node<'_>, after: u64) -> Result<Page, FsError> {
        let entry = |name: &Name, stat: Stat| DirEntry {
            name: name.as_bytes().to_vec(),
            ino: stat.ino,
            kind: stat.kind,
            offset: Cursor::of(name).hash,
            stat: Some(stat),
        };
        let (mut entries, mut is_last) = (Vec::new(), true);
        if let Some(past) = &dir.past {
            let listing = past.list(dir.ino, after).await?;
            is_last = listing.end;
            for listed in listing.entries {
                entries.push(entry(&listed.name, self.child(dir, &listed.name, listed.attr).await?));
            }
        } else {
            let mut names = Vec::new();
            for text in self.sources(dir).await?.list(dir.timeout).await? {
                let name = Name::new(text.as_bytes()).ok().filter(|name| Cursor::of(name).hash > after);
                names.extend(name.map(|name| (name, text)));
            }
            for batch in names.chunks(RESOLVE_BATCH) {
                let stats = try_join_all(batch.iter().map(|(_, text)| self.enter(dir, text, None))).await?;
                entries.extend(batch.iter().zip(stats).filter_map(|((name, _), stat)| Some(entry(name, stat?))));
                dir.timeout.renew();
            }
            entries.sort_by_key(|entry| entry.offset);
        }
        Ok(Page { after, entries, is_last, fetched: Instant::now() })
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
        Ok(Sources { live: &history_dir.live, original, has_folders })
    }

    /// The attributes of an entry of a past directory. A folder stays a symlink if its share lacks that version.
    async fn child(&self, dir: &Node<'_>, name: &Name, attr: Attr) -> Result<Stat, FsError> {
        let timeout = dir.timeout;
        if let Some(when) = dir.view.when_in_shares()
            && let Some(state) = &dir.view.state
            && let Some(namespace) = self.folders.share_in_past(dir.past()?, &attr, timeout).await?
            && let Some(mark) =
                names::find_mark(self.volumes.open(namespace, timeout).await?.client(), &state.name, when, timeout)
                    .await?
        {
            timeout.renew();
            let share = Some(SharePart { link: (dir.ino, name.clone()), namespace, mark });
            let number = self.number(&View { share, ..View::clone(&dir.view) }, Ino::root(namespace))?;
            return Ok(self.getattr(number, timeout).await?.0);
        }
        self.cache_attr(dir, attr)
    }

    fn stat(&self, beside: &Node<'_>, number: u64, attr: &Attr) -> Result<Stat, FsError> {
        let mut stat = Stat { ino: number, ..beside.past()?.stat(attr) };
        if stat.kind == FileKind::Dir && beside.view.when_in_shares().is_some() {
            hide_link_count(&mut stat);
        }
        Ok(stat)
    }

    async fn node<'a>(&self, number: u64, timeout: &'a WaitLimit) -> Result<Node<'a>, FsError> {
        let (view, ino) = lock(&self.views).find(number).ok_or(FsError::refused(Refusal::Stale))?;
        self.names.hold(&view);
        let live = self.volumes.open(view.namespace, timeout).await?;
        if live.client().health().is_login_refused() {
            return Err(CallError::ShutOut.into());
        }
        let past = match view.source() {
            Some((source, mark)) if source.is_share() => {
                Some(self.volumes.open(source, timeout).await?.at(mark, timeout))
            }
            Some((_, mark)) => Some(self.volumes.home_fs(timeout).await?.at(mark, timeout)),
            None => None,
        };
        Ok(Node { view, ino, live, past, timeout })
    }

    async fn attr(&self, node: &Node<'_>, number: u64) -> Result<Attr, FsError> {
        let cached = lock(&self.attrs).get(&number).filter(|(_, fetched)| fetched.elapsed() < PAST_TTL).cloned();
        if let Some((attr, _)) = cached {
            return Ok(attr);
        }
        let attr = node.past()?.getattr(node.ino).await?;
        self.cache_attr(node, attr.clone()).map(|_| attr)
    }

    /// Numbers and caches an inode of the same view as `beside`.
    fn cache_attr(&self, beside: &Node<'_>, attr: Attr) -> Result<Stat, FsError> {
        let stat = self.stat(beside, self.number(&beside.view, attr.ino)?, &attr)?;
        // An ACL takes up to a page.
        let bytes = 2 * size_of::<Attr>() + attr.rights.as_ref().map_or(0, |_| 4096);
        lock(&self.attrs).insert(stat.ino, (attr, Instant::now()), bytes);
        Ok(stat)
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

    async fn file(&self, handle: u64, timeout: &WaitLimit) -> Result<tokio::sync::OwnedMutexGuard<PastFile>, FsError> {
        let Handle::File(file) = self.handle(handle)? else { return Err(FsError::BadHandle(handle)) };
        // The holder's own timeout bounds this wait, and a slow download is no failure.
        let file = timeout.clone().without_timeout().wait(file.lock_owned()).await?;
        timeout.renew();
        Ok(file)
    }
}

/// The kernel's TTL for past attributes: zero except for directories. Only a reply to `getattr` can carry
/// [`HistoryDirs::version_number`], so the kernel must send one for each `stat`.
pub fn past_attr_ttl(stat: &Stat, ttl: Duration) -> Duration {
    if stat.kind == FileKind::Dir { ttl } else { Duration::ZERO }
}

impl Page {
    fn continues(&self, offset: u64) -> bool {
        let has_more = self.is_last || self.entries.last().is_some_and(|last| last.offset > offset);
        self.after <= offset && has_more && self.fetched.elapsed() < PAST_TTL
    }
}

impl<'a> Node<'a> {
    fn past(&self) -> Result<&Past<'a>, FsError> {
        self.past.as_ref().ok_or(FsError::refused(Refusal::IsDirectory))
    }
}
