//! Reads the content of files in the remote tree.

use super::{ExtentPage, Tree};
use crate::remote::PageReader;
use crate::remote::session::SessionError;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use proto::message::{Attr, StoredExtent};
use std::ffi::OsStr;
use tokio::sync::SemaphorePermit;

const DOWNLOADS_IN_FLIGHT: usize = 16;
const DOWNLOADS_PER_FILE: usize = 2;
/// The most that one reader has in flight: a page of a listing, or [`DOWNLOADS_PER_FILE`] chunks.
pub(super) const READER_BYTES: u64 = 1 << 20;

impl Tree {
    /// Waits for a permit to read this much, which bounds the replies that a walk has in flight. Hold only one at a time.
    pub async fn reserve(&self, bytes: u64) -> SemaphorePermit<'_> {
        self.budget.acquire_many(bytes.min(READER_BYTES) as u32).await.expect("nothing closes the semaphore")
    }

    /// Passes the file's content to `sink` in offset order, skipping holes.
    pub async fn read_file(
        &self,
        path: &OsStr,
        attr: &Attr,
        mut sink: impl FnMut(u64, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut next = Some(0);
        while let Some(from) = next {
            let page = self.extents(path, attr.ino, from).await?;
            self.read_page(&page, &mut sink).await?;
            next = page.next;
        }
        Ok(())
    }

    /// [`Tree::read_file`] for the extents of one page.
    pub async fn read_page(
        &self,
        page: &ExtentPage,
        mut sink: impl FnMut(u64, &[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut reader = PageReader::new(&self.session, page);
        // Tasks keep downloading while `sink` blocks.
        let download = |extent: StoredExtent| {
            let (offset, read) = (extent.offset, reader.read(&extent));
            tokio::spawn(async move { (offset, read.await) })
        };
        let mut downloads = stream::iter(page.extents.iter().cloned()).map(download).buffered(DOWNLOADS_IN_FLIGHT);
        while let Some((offset, content)) = downloads.next().await.transpose()? {
            sink(offset, &content?)?;
        }
        Ok(())
    }

    /// The offset and content of each extent, in order. Reads little ahead, for callers that read many files at once.
    pub fn contents(&self, page: ExtentPage) -> impl Stream<Item = Result<(u64, Bytes), SessionError>> {
        let mut reader = PageReader::new(&self.session, &page);
        let download = move |extent: StoredExtent| {
            let (offset, read) = (extent.offset, reader.read(&extent));
            async move { read.await.map(|content| (offset, content)) }
        };
        stream::iter(page.extents).map(download).buffered(DOWNLOADS_PER_FILE)
    }
}
