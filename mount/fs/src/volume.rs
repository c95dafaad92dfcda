//! Builds and groups the components that serve one namespace.

use super::chunks::Chunks;
use super::context::Context;
use super::kernel::KernelCache;
use super::locks::Locks;
use super::locktable::LockTable;
use super::lookahead::Lookahead;
use super::meta::Meta;
use super::read::FileReader;
use super::write::Writer;
use kfs_client::Client;
use std::sync::Arc;

/// One namespace, reached through one client.
pub struct Volume {
    context: Arc<Context>,
    chunks: Arc<Chunks>,
    meta: Arc<Meta>,
    writer: Arc<Writer>,
    lookahead: Arc<Lookahead>,
    locks: Arc<Locks>,
    reader: FileReader,
}

impl Volume {
    /// Builds a volume, which shares the chunk cache and the write buffer limit of `beside`, if given.
    pub fn new(context: Arc<Context>, kernel: &Arc<KernelCache>, beside: Option<&Volume>) -> Volume {
        let chunks = Arc::new(Chunks::new(context.clone(), beside.map(|volume| &*volume.chunks)));
        let locktable = Arc::new(LockTable::default());
        let meta = Arc::new(Meta::new(context.clone(), kernel.clone(), chunks.clone()));
        let sibling = beside.map(|volume| &*volume.writer);
        let writer =
            Arc::new(Writer::new(context.clone(), kernel.clone(), chunks.clone(), locktable, meta.clone(), sibling));
        let lookahead = Arc::new(Lookahead::new(context.clone(), chunks.clone(), meta.clone()));
        let locks = Arc::new(Locks::new(context.clone(), kernel.clone(), meta.clone(), writer.clone()));
        let reader = FileReader::new(context.clone(), chunks.clone(), meta.clone(), writer.clone(), lookahead.clone());
        Volume { context, chunks, meta, writer, lookahead, locks, reader }
    }

    pub fn client(&self) -> &Client {
        self.context.client()
    }

    pub fn context(&self) -> &Context {
        &self.context
    }

    pub fn chunks(&self) -> &Arc<Chunks> {
        &self.chunks
    }

    pub fn meta(&self) -> &Arc<Meta> {
        &self.meta
    }

    pub fn writer(&self) -> &Arc<Writer> {
        &self.writer
    }

    pub fn lookahead(&self) -> &Arc<Lookahead> {
        &self.lookahead
    }

    pub fn locks(&self) -> &Arc<Locks> {
        &self.locks
    }

    pub fn reader(&self) -> &FileReader {
        &self.reader
    }
}
