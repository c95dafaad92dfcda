//! Reads ranges of one version of a file.
//!
//! Chunks never change, so a page of extents stays valid for its version. A page of any other version is refused.

use super::download::overwritten;
use super::extents::{ZEROS, end_of};
use super::flow::Flow;
use crate::error::{Error, Kind, Result, ensure};
use crate::remote::session::SessionError;
use crate::remote::{Entry, ExtentPage, RemoteError};
use kfs_base::mutex::lock;
use kfs_client::OpenInode;
use kfs_client::content::{ChunkCache, ExtentReader, MAX_WINDOW, ReadExtent};
use proto::chunk::CHUNK_BYTES;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};

/// A page describes up to 128 MiB of content, and takes up to a third of a megabyte.
const MAX_KEPT_PAGES: usize = 8;
/// The least memory that a range is charged, since even one byte can need a whole chunk.
const MIN_CHARGED_BYTES: u64 = 32 << 10;

/// The version that a file had when it was opened.
pub struct PinnedFile {
    entry: Entry,
    _open: Option<OpenInode>,
    source: ReadExtent<SessionError>,
    /// Pages with the offsets that they describe, oldest first.
    pages: Mutex<VecDeque<(Range<u64>, Arc<ExtentPage>)>>,
}

impl PinnedFile {
    pub async fn open(entry: Entry, cache: &Arc<ChunkCache>) -> Result<PinnedFile> {
        let _open = entry.tree.keep_open(entry.attr.ino);
        let page = load_page(&entry, 0).await?;
        let entry = Entry { attr: page.attr.clone(), ..entry };
        let source = entry.tree.session.file_source_with(Arc::clone(cache));
        let file = PinnedFile { source, entry, _open, pages: Mutex::default() };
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
            let overlapping = page.extents.iter().filter(|it| it.offset < wanted.end && end_of(it) > wanted.start);
            let extents = &Vec::from_iter(overlapping.cloned());
            let mut reader = ExtentReader::new(self.source.clone(), MAX_WINDOW..=MAX_WINDOW).within(wanted.clone());
            let deliver = |start: u64, content: &[u8]| {
                fill_hole(std::mem::replace(&mut offset, start + content.len() as u64)..start, &mut sink)?;
                sink(content)
            };
            if let Err(error) = reader.read_page((extents, &page.payload), |all| allowance.window(all), deliver).await {
                return Err(self.explain(error).await);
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
        ensure!((page.attr.version, page.attr.size) == (attr.version, attr.size), overwritten(path, "download"));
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

    /// The server may drop the chunks of an overwritten version, which must not pass for damage.
    async fn explain(&self, error: Error) -> Error {
        let is_of_server = matches!(error.kind(), Kind::Refused(_) | Kind::Call(_));
        let error = super::with_path(&self.entry.path, error);
        if !is_of_server || error.kind().is_connection_failure() {
            return error;
        }
        self.load_same_version(0).await.err().filter(|reason| reason.kind() == Kind::Overwritten).unwrap_or(error)
    }
}

async fn load_page(Entry { tree, path, attr }: &Entry, from: u64) -> Result<ExtentPage> {
    match tree.extents(path, attr.ino, from).await {
        // The inode is gone, but another file may have its name.
        Err(RemoteError::NotFound { .. }) => Err(overwritten(path, "download")),
        page => Ok(page?),
    }
}

fn fill_hole(hole: Range<u64>, sink: &mut impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let end = hole.end;
    hole.step_by(CHUNK_BYTES).try_for_each(|start| sink(&ZEROS[..(end - start).min(CHUNK_BYTES as u64) as usize]))
}
