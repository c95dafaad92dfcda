//! Changes an upload before it is published, for programs that fill in a header last.

use super::{Target, Uploaded, Uploader};
use crate::error::{Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::chunk::CHUNK_BYTES;

const WRITES_IN_FLIGHT: usize = 64;

/// Replaces at most one chunk of what was sent.
pub struct Patch {
    pub offset: u64,
    pub content: Bytes,
}

impl Patch {
    fn end(&self) -> u64 {
        self.offset.saturating_add(self.content.len() as u64)
    }
}

impl Uploaded {
    pub fn truncate(&mut self, size: u64) {
        match self {
            Uploaded::Buffered(plain) => plain.truncate(usize::try_from(size).unwrap_or(usize::MAX)),
            Uploaded::Stored(file) => file.size = Some(size),
        }
    }
}

impl Uploader {
    /// Applies the patches in order.
    pub async fn patch(&self, uploaded: &mut Uploaded, target: &Target, patches: &[Patch]) -> Result<()> {
        ensure!(patches.iter().all(|patch| patch.content.len() <= CHUNK_BYTES), "a patch is larger than a chunk");
        let ino = match uploaded {
            Uploaded::Buffered(plain) => return patches.iter().try_for_each(|patch| apply(patch, plain)),
            Uploaded::Stored(file) => file.attr.ino,
        };
        let session = self.session();
        let assumes = self.replacing(target).assumptions(Vec::new());
        // Concurrent writes can overtake each other, so only disjoint ones run together.
        for disjoint in patches.chunk_by(|earlier, later| earlier.end() <= later.offset) {
            let write = |patch: &Patch| session.write_if(ino, patch.offset, patch.content.clone(), assumes.clone());
            stream::iter(disjoint).map(write).buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await?;
        }
        Ok(())
    }
}

fn apply(patch: &Patch, plain: &mut [u8]) -> Result<()> {
    ensure!(patch.end() <= plain.len() as u64, "a patch lies beyond the end of the file");
    plain[patch.offset as usize..patch.end() as usize].copy_from_slice(&patch.content);
    Ok(())
}
