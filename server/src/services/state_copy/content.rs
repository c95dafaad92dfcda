//! Fetches the chunks of a state copy, except those that are intact locally. This lets an interrupted transfer resume.
//!
//! Each request lists fingerprints of the next local chunks in its payload, and the source omits their content. A
//! source of version 1 ignores the payload and sends everything.

use super::PARALLEL_READS;
use super::receive::{CopyStats, PullClient, StateCopyError};
use crate::storage::packs::{NeededChunks, PackError, Packs, SpareUploads};
use futures_util::future::join_all;
use proto::Epoch;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::{StateCopyPart, StateCopyReply, Stored};
use std::collections::{BTreeMap, BTreeSet};

/// Bounds on the local chunks that are verified between two requests, because the source waits meanwhile.
const WINDOW_BYTES: usize = 32 << 20;
const WINDOW_CHUNKS: usize = 1024;

/// Looking for sparse packs scans the list of all packs, so it happens once in this many requests.
const REWRITE_INTERVAL: u32 = 64;

/// For each partition, the position from which this server will read the log itself.
pub(super) type LogStarts = BTreeMap<(Topic, u32), (Epoch, u64)>;

pub(super) async fn copy(
    packs: &Packs,
    verified: &BTreeSet<u64>,
    mut spare: SpareUploads,
    pulls: &mut PullClient,
    log_starts: &LogStarts,
    stats: &mut CopyStats,
    report: &mut impl FnMut(&CopyStats),
) -> Result<(), StateCopyError> {
    let mut after: Option<ChunkName> = None;
    let mut local = Window::default();
    let mut until_rewrite = 0;
    loop {
        local.advance(packs, verified, after).await?;
        let fingerprints: Vec<u8> = local.intact.iter().flat_map(NeededChunks::fingerprint).collect();
        let StateCopyReply::Content { chunks, end } =
            pulls.pull_ahead(StateCopyPart::Content { after }, &fingerprints).await?
        else {
            return Err(pulls.unusable("it did not send content"));
        };
        if chunks.last().map(|stored| stored.name) <= after && !end {
            return Err(pulls.unusable("its content is out of order"));
        }
        for Stored { name, fresh, content } in chunks {
            after = Some(skip_logged(name, log_starts));
            spare.confirm(packs, (name, fresh))?;
            match content {
                Some(content) if *blake3::hash(&content).as_bytes() == name.hash => {
                    stats.chunks += 1;
                    stats.bytes += content.len() as u64;
                    packs.adopt(name, fresh, content).await?;
                }
                Some(_) => return Err(pulls.unusable(&format!("the chunk {name} does not match its hash"))),
                None if local.intact.contains(&name) || is_intact(packs, verified, &name).await => stats.chunks += 1,
                None => stats.left_out += 1,
            }
        }
        if end {
            spare.drop_unconfirmed(packs)?;
        }
        // Reclaim the space of unneeded local chunks step by step.
        if until_rewrite > 0 && !end {
            until_rewrite -= 1;
        } else if let Some(sparse) = packs.sparse().await? {
            packs.rewrite(sparse)?;
        } else {
            until_rewrite = REWRITE_INTERVAL;
        }
        report(stats);
        if end {
            return Ok(());
        }
    }
}

/// Moves the cursor past chunks that the log will deliver. Otherwise a fast writer could keep the copy from ending.
fn skip_logged(name: ChunkName, log_starts: &LogStarts) -> ChunkName {
    match log_starts.get(&(name.topic, name.partition)) {
        Some(&(epoch, offset)) if name.epoch == epoch && name.offset >= offset => {
            ChunkName { offset: u64::MAX, ..name }
        }
        _ => name,
    }
}

/// The local chunks that follow the cursor.
#[derive(Default)]
struct Window {
    intact: BTreeSet<ChunkName>,
    last_verified: Option<ChunkName>,
}

impl Window {
    async fn advance(
        &mut self,
        packs: &Packs,
        verified: &BTreeSet<u64>,
        after: Option<ChunkName>,
    ) -> Result<(), PackError> {
        self.intact.retain(|name| Some(*name) > after);
        if after < self.last_verified {
            return Ok(());
        }
        let (listed, _) = packs.list(after, WINDOW_BYTES)?;
        let names: Vec<ChunkName> = listed.into_iter().take(WINDOW_CHUNKS).map(|(name, _)| name).collect();
        self.last_verified = names.last().copied();
        for batch in names.chunks(PARALLEL_READS) {
            let results = join_all(batch.iter().map(|name| is_intact(packs, verified, name))).await;
            self.intact.extend(batch.iter().zip(results).filter_map(|(name, intact)| intact.then_some(*name)));
        }
        Ok(())
    }
}

async fn is_intact(packs: &Packs, verified: &BTreeSet<u64>, name: &ChunkName) -> bool {
    packs.pack_of(name).is_some_and(|pack| verified.contains(&pack)) || matches!(packs.read(name).await, Ok(Some(_)))
}
