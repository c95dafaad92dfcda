//! Builds the lower components that serve one namespace. Each higher one keeps only those that it uses.

use crate::chunks::Chunks;
use crate::context::{Context, FsConfig};
use crate::kernel::KernelCache;
use crate::locks::Locks;
use crate::lookahead::Lookahead;
use crate::meta::{Bursts, Changes, Meta};
use crate::quota::Quota;
use crate::read::FileReader;
use crate::saves::Saves;
use crate::stats::Stats;
use crate::write::Writer;
use kfs_client::{Client, Invalidation};
use proto::message::{Attr, Lease};
use std::sync::Arc;

/// One namespace, reached through one client. Clones share the components.
#[derive(Clone)]
pub struct Volume {
    pub context: Arc<Context>,
    pub kernel: Arc<KernelCache>,
    pub chunks: Arc<Chunks>,
    pub meta: Arc<Meta>,
    pub changes: Arc<Changes>,
    pub bursts: Arc<Bursts>,
    pub writer: Arc<Writer>,
    pub lookahead: Arc<Lookahead>,
    pub locks: Arc<Locks>,
    pub reader: Arc<FileReader>,
    pub stats: Arc<Stats>,
    pub saves: Arc<Saves>,
    pub quota: Arc<Quota>,
}

impl Volume {
    /// Builds a volume, which shares the chunk cache and the write buffer limit of `beside`, if given.
    pub fn new(client: Client, config: FsConfig, root: Attr, beside: Option<&Volume>) -> Volume {
        let context = Arc::new(Context::new(client, config, root.ino));
        let mount_root = beside.map_or(root.ino, |volume| volume.context.root());
        let kernel = Arc::new(KernelCache::new(mount_root, context.runtime().clone()));
        let chunks = Arc::new(Chunks::new(context.clone(), beside.map(|volume| &*volume.chunks)));
        let meta = Arc::new(Meta::new(context.clone(), kernel.clone(), chunks.clone()));
        let changes = Arc::new(Changes::new(context.clone(), kernel.clone(), meta.clone()));
        let bursts = Arc::new(Bursts::new(context.clone(), meta.clone()));
        let sibling = beside.map(|volume| &*volume.writer);
        let writer = Arc::new(Writer::new(
            context.clone(),
            kernel.clone(),
            chunks.clone(),
            meta.clone(),
            changes.clone(),
            sibling,
        ));
        let lookahead = Arc::new(Lookahead::new(context.clone(), chunks.clone(), meta.clone()));
        let locks = Arc::new(Locks::new(context.clone(), kernel.clone(), changes.clone(), writer.clone()));
        let reader = Arc::new(FileReader::new(
            context.clone(),
            chunks.clone(),
            meta.clone(),
            changes.clone(),
            writer.clone(),
            lookahead.clone(),
        ));
        let stats = Arc::new(Stats::new(context.clone(), kernel.clone(), meta.clone(), writer.clone(), root));
        let saves = Arc::new(Saves::new(context.clone(), meta.clone(), changes.clone(), writer.clone(), stats.clone()));
        let quota = Arc::new(Quota::new(context.clone(), meta.clone(), writer.clone(), locks.clone(), reader.clone()));
        Volume { context, kernel, chunks, meta, changes, bursts, writer, lookahead, locks, reader, stats, saves, quota }
    }

    /// Sends the first requests that the settings call for.
    pub fn start(&self) {
        let (client, config) = (self.context.client(), self.context.config());
        if config.close_reports {
            self.writer.files().start_close_reports();
        }
        if config.guard_saves && client.role().can_write() {
            client.spares().keep_spare(config.dirty_bytes);
        }
    }

    /// Invalidates the kernel's pages when other clients change files. The mount's own caches need no action, because
    /// their entries end with the lease.
    pub fn invalidate(&self, invalidation: Invalidation) {
        match invalidation {
            Invalidation::Promises(leases) => {
                for lease in leases {
                    if let Lease::Content(ino) = lease {
                        self.kernel.content_invalidated(ino);
                    }
                }
            }
            Invalidation::All => {
                self.kernel.forget_all_pages_versions();
                for file in self.writer.files().all() {
                    self.locks.find_lost_locks(&file);
                    self.kernel.inval_pages(file.ino());
                }
            }
            Invalidation::Accessed { at, inodes } => self.meta.cache().accessed(at, &inodes),
            Invalidation::LastNameGone(_) => {}
        }
    }
}
