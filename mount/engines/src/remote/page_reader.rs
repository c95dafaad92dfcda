//! Reads the extents of one page. Nearby extents of the same chunk, which edits leave, share one download.

use super::session::{Session, SessionError};
use super::tree::ExtentPage;
use bytes::Bytes;
use kfs_client::part;
use proto::chunk::ChunkName;
use proto::message::StoredExtent;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::OnceCell;

const MAX_KEPT_CHUNKS: usize = 8;

type Content = Arc<OnceCell<Result<Bytes, SessionError>>>;

pub struct PageReader {
    session: Session,
    payload: Bytes,
    uses: BTreeMap<ChunkName, Uses>,
    /// The chunks that later extents need, least recently used first.
    kept: VecDeque<(ChunkName, Content)>,
}

#[derive(Clone, Copy, Default)]
struct Uses {
    /// The end of the referenced bytes in the chunk.
    chunk_end: u32,
    last_offset: u64,
}

impl PageReader {
    pub fn new(session: &Session, page: &ExtentPage) -> PageReader {
        let mut all = BTreeMap::<ChunkName, Uses>::new();
        for extent in &page.extents {
            let uses = all.entry(extent.chunk).or_default();
            uses.chunk_end = uses.chunk_end.max(extent.chunk_from.saturating_add(extent.len));
            uses.last_offset = extent.offset;
        }
        PageReader { session: session.clone(), payload: page.payload.clone(), uses: all, kept: VecDeque::new() }
    }

    /// The content of one of the page's extents. Call this in the order of their offsets.
    pub fn read(&mut self, extent: &StoredExtent) -> impl Future<Output = Result<Bytes, SessionError>> + use<> {
        let (uses, &StoredExtent { chunk, chunk_from, len, .. }) = (self.uses[&extent.chunk], extent);
        let kept = self.kept.iter().position(|(name, _)| *name == chunk).and_then(|index| self.kept.remove(index));
        let content = kept.map(|(_, content)| content).unwrap_or_default();
        if extent.offset < uses.last_offset {
            if self.kept.len() == MAX_KEPT_CHUNKS {
                self.kept.pop_front();
            }
            self.kept.push_back((chunk, Arc::clone(&content)));
        }
        let span = StoredExtent { chunk_from: 0, len: uses.chunk_end, ..extent.clone() };
        let (session, payload) = (self.session.clone(), self.payload.clone());
        async move {
            let plain = content.get_or_init(|| Box::pin(session.read(span, payload))).await.clone()?;
            part(&plain, chunk_from, len).ok_or_else(SessionError::wrong_reply)
        }
    }
}
