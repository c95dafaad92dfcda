//! Reads ranges of one version of a file.
//!
//! Chunks never change, so a page of extents stays valid for its version. A page of any other version is refused.

use super::download::{MAX_WINDOW, Overwritten};
use super::extents::{ZEROS, end_of};
use super::flow::Flow;
use crate::remote::session::{Session, SessionError};
use crate::remote::{Entry, ExtentPage, PageReader, RemoteError};
use anyhow::{Result, ensure};
use bytes::Bytes;
use kfs_client::Partial;
use kfs_sys::text::shown;
use proto::chunk::{BlockSet, CHUNK_BYTES, Encoding};
use proto::message::StoredExtent;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A page describes up to 128 MiB of content, and takes up to a third of a megabyte.
const MAX_KEPT_PAGES: usize = 8;
/// A range that needs more of a chunk downloads all of it, because partial downloads bypass the client's window.
const MAX_PARTIAL_BYTES: u32 = CHUNK_BYTES as u32 / 2;
/// The least memory that a range is charged, since even one byte can need a whole chunk.
const MIN_CHARGED_BYTES: u64 = 32 << 10;

/// The version that a file had when it was opened.
pub struct PinnedFile {
    entry: Entry,
    /// Pages with the offsets that they describe, oldest first.
    pages: Mutex<VecDeque<(Range<u64>, Arc<ExtentPage>)>>,
    /// The encoding of the last chunk read in part. A file's chunks compress alike, so it predicts the next one's.
    encoding: Arc<Mutex<Encoding>>,
}

impl PinnedFile {
    pub async fn open(entry: Entry) -> Result<PinnedFile> {
        let page = load_page(&entry, 0).await?;
        let entry = Entry { attr: page.attr.clone(), ..entry };
        let file = PinnedFile { entry, pages: Mutex::default(), encoding: Arc::new(Mutex::new(Encoding::Raw)) };
        file.keep(0, page);
        Ok(file)
    }

    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Passes the bytes that the file has in `range` to `sink`, in order and with zeros for holes.
    pub async fn read(&self, range: Range<u64>, flow: &Flow, mut sink: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let (mut offset, end) = (range.start, range.end.min(self.entry.attr.size));
        let allowance = flow.admit(end.saturating_sub(offset).max(MIN_CHARGED_BYTES)).await;
        while offset < end {
            let page = self.page_at(offset).await?;
            let wanted = offset..page.next.unwrap_or(end).min(end);
            let mut reader = PageReader::new(&self.entry.tree.session, &page);
            let mut extents = page.extents.iter().filter(|it| it.offset < wanted.end && end_of(it) > wanted.start);
            let mut running = VecDeque::new();
            loop {
                while running.len() < allowance.window(MAX_WINDOW)
                    && let Some(extent) = extents.next()
                {
                    // Tasks keep downloading while `sink` blocks.
                    let download = tokio::spawn(self.download(&mut reader, extent, &wanted));
                    running.push_back((extent.offset.max(wanted.start), download));
                }
                let Some((start, download)) = running.pop_front() else { break };
                let content = match download.await? {
                    Ok(content) => content,
                    Err(error) => return Err(self.explain(error).await),
                };
                fill_hole(offset..start, &mut sink)?;
                sink(&content)?;
                offset = start + content.len() as u64;
            }
            fill_hole(offset..wanted.end, &mut sink)?;
            offset = wanted.end;
        }
        Ok(())
    }

    async fn page_at(&self, offset: u64) -> Result<Arc<ExtentPage>> {
        let kept = lock(&self.pages).iter().find(|(span, _)| span.contains(&offset)).map(|(_, page)| Arc::clone(page));
        match kept {
            Some(page) => Ok(page),
            None => Ok(self.keep(offset, self.load_same_version(offset).await?)),
        }
    }

    async fn load_same_version(&self, from: u64) -> Result<ExtentPage> {
        let (page, Entry { attr, path, .. }) = (load_page(&self.entry, from).await?, &self.entry);
        ensure!((page.attr.version, page.attr.size) == (attr.version, attr.size), Overwritten(shown(path)));
        Ok(page)
    }

    fn keep(&self, from: u64, page: ExtentPage) -> Arc<ExtentPage> {
        let (mut pages, page) = (lock(&self.pages), Arc::new(page));
        if pages.len() == MAX_KEPT_PAGES {
            pages.pop_front();
        }
        pages.push_back((from..page.next.unwrap_or(u64::MAX), Arc::clone(&page)));
        page
    }

    /// The extent's bytes in `wanted`.
    fn download(
        &self,
        reader: &mut PageReader,
        extent: &StoredExtent,
        wanted: &Range<u64>,
    ) -> impl Future<Output = Result<Bytes, SessionError>> + use<> {
        let (offset, end) = (extent.offset.max(wanted.start), end_of(extent).min(wanted.end));
        let chunk_from = extent.chunk_from.saturating_add((offset - extent.offset) as u32);
        let part = StoredExtent { offset, len: (end - offset) as u32, chunk_from, ..extent.clone() };
        let is_partial = part.inline.is_none() && part.len < extent.len && part.len <= MAX_PARTIAL_BYTES;
        let (whole, session, guess) = (reader.read(&part), self.entry.tree.session.clone(), Arc::clone(&self.encoding));
        async move {
            if is_partial && let Some(content) = Box::pin(download_blocks(session, part, &guess)).await? {
                return Ok(content);
            }
            whole.await
        }
    }

    /// The server may drop the chunks of an overwritten version, which must not pass for damage.
    async fn explain(&self, error: SessionError) -> anyhow::Error {
        let error = RemoteError::call(&self.entry.path)(error).into();
        if crate::remote::is_connection_failure(&error) {
            return error;
        }
        self.load_same_version(0).await.err().filter(|reason| reason.is::<Overwritten>()).unwrap_or(error)
    }
}

async fn load_page(Entry { tree, path, attr }: &Entry, from: u64) -> Result<ExtentPage> {
    match tree.extents(path, attr.ino, from).await {
        // The inode is gone, but another file may have its name.
        Err(RemoteError::NotFound { .. }) => Err(Overwritten(shown(path)).into()),
        page => Ok(page?),
    }
}

/// Downloads only the blocks that hold `part`. `None` if that needs the whole chunk.
async fn download_blocks(
    session: Session,
    part: StoredExtent,
    guess: &Mutex<Encoding>,
) -> Result<Option<Bytes>, SessionError> {
    let Session::Direct(client) = &session else { return Ok(None) };
    let Ok(key) = client.keys().unwrap(&part.chunk.hash, &part.key) else { return Ok(None) };
    let range = part.chunk_from as usize..part.chunk_from as usize + part.len as usize;
    let guessed = lock(guess).blocks(&range).map(BlockSet::widened);
    let mut blocks = guessed.or_else(|| Encoding::Raw.blocks(&range));
    // The first reply tells the encoding, so a wrong guess costs one more request.
    for _ in 0..2 {
        let Some(wanted) = blocks else { break };
        let wait_limit = client.patience();
        let excerpt = match client.download_blocks(&part.chunk, wanted.union(BlockSet::FIRST), &wait_limit).await? {
            Some(Partial::Blocks(excerpt)) => excerpt,
            Some(Partial::Whole(sealed)) => {
                let inline = Some((0, sealed.len() as u32));
                return session.clone().read(StoredExtent { inline, ..part }, sealed).await.map(Some);
            }
            None => break,
        };
        let Some(encoding) = excerpt.encoding(&key) else { break };
        lock(guess).clone_from(&encoding);
        if let Some(content) = excerpt.open(&key, &encoding, &range) {
            return Ok(Some(content));
        }
        blocks = encoding.blocks(&range);
    }
    Ok(None)
}

fn fill_hole(hole: Range<u64>, sink: &mut impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let end = hole.end;
    hole.step_by(CHUNK_BYTES).try_for_each(|start| sink(&ZEROS[..(end - start).min(CHUNK_BYTES as u64) as usize]))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
