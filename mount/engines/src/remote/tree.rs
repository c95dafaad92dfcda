//! Reads the remote tree by path, as it is now or as it was at a mark.

mod content;
mod descent;
mod folders;
mod guards;
mod listing;
mod refusals;
mod shares;

pub(crate) use content::{MOVE_XATTR_PREFIX, disarmed};
pub(crate) use descent::{Descent, Fetch};

use crate::remote::session::{Session, SessionError};
use crate::remote::{Entry, RemoteError};
use bytes::Bytes;
use content::READER_BYTES;
use kfs_base::escape::printable;
use kfs_client::OpenInode;
use kfs_client::reply::{Extents, ReplyType, Xattrs};
use proto::chunk::SealedValue;
use proto::message::{
    Attr, Extension, Guard, HistoryRequest, Mark, Op, Outcome, Piece, Refusal, Source, StoredExtent, Upload, Version,
    View, When,
};
use proto::{Ino, Position};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, Mutex};
use tokio::sync::Semaphore;

/// The extents per page: as many as a restore can write with one request.
const PAGE_EXTENTS: u32 = Upload::MAX_PIECES as u32;
/// The most full pages of listings to request at once. Each can take half a megabyte.
pub const LISTINGS_IN_FLIGHT: usize = 8;

#[derive(Clone)]
pub struct Tree {
    pub session: Session,
    pub root: Ino,
    mark: Option<Mark>,
    /// Selects the state of the shares that paths lead into. Without it, a past tree uses its mark's time.
    in_shares: Option<Arc<When>>,
    /// How many names of a path lead to `root`.
    depth: usize,
    /// In a share that a path has entered through a symlink: the guard for that symlink.
    link: Option<Arc<Guard>>,
    shares: Arc<shares::OpenShares>,
    /// The extents that came with [`Tree::open_file`] or a prefetch. Only the file's first read takes them.
    first_page: Option<Arc<FirstPage>>,
    /// Keeps the file of `first_page` readable, even if another client replaces it.
    _open: Option<Arc<OpenInode>>,
    /// The bytes that readers may have in flight. See [`Tree::reserve`].
    budget: Arc<Semaphore>,
}

pub struct ExtentPage {
    pub attr: Attr,
    pub extents: Vec<StoredExtent>,
    pub payload: Bytes,
    /// The offset of the next page.
    pub next: Option<u64>,
}

struct FirstPage {
    page: Mutex<Option<ExtentPage>>,
    has_content: bool,
}

impl FirstPage {
    fn new(page: ExtentPage, has_content: bool) -> Arc<FirstPage> {
        Arc::new(FirstPage { page: Mutex::new(Some(page)), has_content })
    }
}

impl ExtentPage {
    fn new(attr: Attr, extents: Vec<StoredExtent>, end: bool, payload: Bytes) -> ExtentPage {
        let next = extents.last().filter(|_| !end).map(|last| last.offset + u64::from(last.len));
        ExtentPage { attr, extents, payload, next }
    }

    /// The pieces that give another file of the namespace this content, without transferring it.
    pub fn into_references(self) -> Vec<Piece> {
        let reference = |StoredExtent { offset, len, chunk, chunk_from, key, .. }| Piece {
            offset,
            len,
            source: Source::Chunk(chunk),
            chunk_from,
            key,
        };
        self.extents.into_iter().map(reference).collect()
    }
}

impl Tree {
    pub fn live(session: Session, root: Ino) -> Tree {
        let budget = Arc::new(Semaphore::new(LISTINGS_IN_FLIGHT * READER_BYTES as usize));
        Tree {
            session,
            root,
            mark: None,
            in_shares: None,
            depth: 0,
            link: None,
            shares: Arc::default(),
            first_page: None,
            _open: None,
            budget,
        }
    }

    pub fn at(&self, mark: Mark) -> Tree {
        self.at_with_shares(mark, None)
    }

    /// [`Tree::at`] for a mark whose time is not the one that is meant, because each share has its own marks.
    pub fn at_with_shares(&self, mark: Mark, in_shares: Option<When>) -> Tree {
        Tree { mark: Some(mark), in_shares: in_shares.map(Arc::new), first_page: None, ..self.clone() }
    }

    /// This tree as it is now.
    pub fn now(&self) -> Tree {
        Tree { mark: None, in_shares: None, first_page: None, ..self.clone() }
    }

    pub fn mark(&self) -> Option<Mark> {
        self.mark
    }

    pub fn in_shares(&self) -> Option<When> {
        self.in_shares.as_deref().cloned()
    }

    pub fn is_past(&self) -> bool {
        self.mark.is_some()
    }

    /// A tree in which `path` leads to `ino`. It resolves only that path and those below it.
    pub fn rooted_at(&self, path: &OsStr, ino: Ino) -> Result<Tree, RemoteError> {
        Ok(Tree { root: ino, depth: super::names(path)?.len(), ..self.clone() })
    }

    /// Sends a request. `path` is only for error messages, as in the other methods that take an inode or an `Op`.
    pub async fn call(&self, path: &OsStr, op: Op) -> Result<Outcome, RemoteError> {
        Ok(self.send(op).await.map_err(self.error_at(path))?.0)
    }

    /// [`Tree::call`] for a request that returns a `T`.
    pub async fn ask<T: ReplyType>(&self, path: &OsStr, op: Op) -> Result<T, RemoteError> {
        self.session.ask(op, self.modifier()).await.map_err(self.error_at(path))
    }

    pub async fn entry(&self, path: &OsStr, op: Op) -> Result<Attr, RemoteError> {
        self.ask(path, op).await
    }

    /// Returns the attributes of the inode at `path`.
    pub async fn resolve(&self, path: &OsStr) -> Result<Attr, RemoteError> {
        let found = self.descend(self.root, &self.names(path)?, Fetch::Attributes).await;
        Ok(self.conclude(path, found.map_err(self.error_at(path))?).await?.attr)
    }

    /// The entry at the end of a descent along `path`.
    pub(super) async fn conclude(&self, path: &OsStr, found: Descent) -> Result<Entry, RemoteError> {
        found.ensure_found(0).map_err(self.error_at(path))?;
        let attr = match found.last {
            Some(attr) => attr,
            None => self.entry(path, Op::View(View::Getattr { ino: self.root })).await?,
        };
        let first_page = found.page.map(|page| FirstPage::new(page, true));
        Ok(Entry {
            tree: Tree { first_page, _open: found.open.map(Arc::new), ..self.clone() },
            path: path.to_owned(),
            attr,
        })
    }

    /// Like [`Self::resolve`], but returns `None` if the path does not exist.
    pub async fn find(&self, path: &OsStr) -> Result<Option<Attr>, RemoteError> {
        match self.resolve(path).await {
            Err(RemoteError::NotFound { .. } | RemoteError::Refused { refusal: Refusal::NotDirectory, .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// The inode, if it has a name in this tree.
    pub async fn linked_inode(&self, path: &OsStr, ino: Ino) -> Result<Option<Attr>, RemoteError> {
        match self.entry(path, Op::View(View::Getattr { ino })).await {
            Err(RemoteError::NotFound { .. } | RemoteError::Expired { .. }) => Ok(None),
            found => Ok(Some(found?).filter(|attr| attr.nlink > 0)),
        }
    }

    /// One page of the path's versions, and the start of the next.
    pub async fn versions(
        &self,
        path: &OsStr,
        from: Position,
    ) -> Result<(Vec<Version>, Option<Position>), RemoteError> {
        let page = self.session.history(HistoryRequest::Versions { path: self.names(path)?, from }).await;
        page.map_err(RemoteError::call(path))
    }

    pub async fn readlink(&self, ino: Ino) -> Result<Bytes, RemoteError> {
        self.target_of(ino, None).await.map_err(self.error_at(OsStr::new("(symlink)")))
    }

    /// A symlink's target. `sealed` saves the request, if an earlier reply had it.
    pub(super) async fn target_of(&self, ino: Ino, sealed: Option<SealedValue>) -> Result<Bytes, SessionError> {
        let sealed = match sealed {
            Some(sealed) => sealed,
            None => self.session.ask(Op::View(View::Readlink { ino }), self.modifier()).await?,
        };
        self.session.decrypt_link(sealed)
    }

    pub async fn xattrs(&self, path: &OsStr, attr: &Attr) -> Result<BTreeMap<Vec<u8>, SealedValue>, RemoteError> {
        if !attr.has_xattrs {
            return Ok(BTreeMap::new());
        }
        let all: Xattrs = self.ask(path, Op::View(View::Xattrs { ino: attr.ino })).await?;
        Ok(all.into_iter().map(|(name, value)| (name.into_vec(), value)).collect())
    }

    /// Call this before reading a file. Until the result is dropped, the file outlives its last name, as on a disk.
    pub fn keep_open(&self, ino: Ino) -> Option<OpenInode> {
        Some(self.expect_open()?.found(ino))
    }

    /// `None` in the past, where nothing is replaced.
    fn expect_open(&self) -> Option<OpenInode> {
        if self.is_past() { None } else { Some(self.session.client().handles().expect_open_inode()) }
    }

    /// One page of a file's extents, with the content of the small ones.
    pub async fn extents(&self, path: &OsStr, ino: Ino, from: u64) -> Result<ExtentPage, RemoteError> {
        if let Some(page) = self.take_first_page(ino, from, true) {
            return Ok(page);
        }
        self.extent_page(path, View::Extents { ino, from, limit: PAGE_EXTENTS }).await
    }

    /// [`Tree::extents`] without content, for callers that expect to read none.
    pub async fn layout(&self, path: &OsStr, ino: Ino, from: u64) -> Result<ExtentPage, RemoteError> {
        if let Some(page) = self.take_first_page(ino, from, false) {
            return Ok(page);
        }
        self.extent_page(path, View::Layout { ino, from, limit: PAGE_EXTENTS }).await
    }

    /// A tree that has the file's first [`Tree::extents`] at hand. The caller needs no local file during the request.
    pub async fn prefetch_extents(&self, path: &OsStr, ino: Ino) -> Result<Tree, RemoteError> {
        let _open = self.keep_open(ino).map(Arc::new);
        let page = self.extents(path, ino, 0).await?;
        Ok(Tree { first_page: Some(FirstPage::new(page, true)), _open, ..self.clone() })
    }

    /// [`Tree::prefetch_extents`] for [`Tree::layout`].
    pub async fn prefetch_layout(&self, path: &OsStr, ino: Ino) -> Result<Tree, RemoteError> {
        let page = self.layout(path, ino, 0).await?;
        Ok(Tree { first_page: Some(FirstPage::new(page, false)), ..self.clone() })
    }

    fn take_first_page(&self, ino: Ino, from: u64, has_content: bool) -> Option<ExtentPage> {
        let first = self.first_page.as_ref().filter(|first| first.has_content == has_content)?;
        first.page.lock().ok()?.take_if(|page| page.attr.ino == ino).filter(|_| from == 0)
    }

    async fn extent_page(&self, path: &OsStr, view: View) -> Result<ExtentPage, RemoteError> {
        let (outcome, payload) = self.send(Op::View(view)).await.map_err(self.error_at(path))?;
        let Extents { attr, extents, end } = Extents::from_wire(outcome, &payload).map_err(RemoteError::call(path))?;
        Ok(ExtentPage::new(attr, extents, end, payload))
    }

    async fn send(&self, op: Op) -> Result<(Outcome, Bytes), SessionError> {
        self.session.request(op, self.modifier()).await
    }

    fn modifier(&self) -> Option<Extension> {
        self.mark.map(|mark| Extension::At { mark, cache: false })
    }

    /// Returns a function that adds `path` to the error of a request in this tree.
    pub(super) fn error_at(&self, path: &OsStr) -> impl Fn(SessionError) -> RemoteError {
        move |error| match error {
            SessionError::Refused(Refusal::Stale) if self.mark.is_some() => {
                RemoteError::Expired { path: printable(path.as_bytes()) }
            }
            error => RemoteError::call(path)(error),
        }
    }
}
