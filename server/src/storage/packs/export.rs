//! Lists content for a restore point, and keeps its packs until the point expires.
//!
//! During an export, no chunk leaves the index and no pack is deleted. Afterwards the index records for each pack the
//! newest point that needs it. The pack stays while that point or an older one exists.

use super::{NeededChunks, PackError, Packs};
use anyhow::Result;
use bytes::Bytes;
use proto::NamespaceId;
use proto::chunk::ChunkName;
use serde::{Deserialize, Serialize};

/// The content in a restore point: a pack's list of chunks, or one staged chunk. This type and [`ExportedChunk`] are
/// stored formats.
#[derive(Serialize, Deserialize)]
pub(crate) enum Exported {
    Pack { number: u64, chunks: Vec<ExportedChunk> },
    Unpacked { chunk: ExportedChunk, content: Bytes },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ExportedChunk {
    pub name: ChunkName,
    /// The namespace of an upload that may be unreferenced.
    pub fresh: Option<NamespaceId>,
    pub offset: u32,
    pub bytes: u32,
}

impl Exported {
    pub fn chunks(&self) -> &[ExportedChunk] {
        match self {
            Exported::Pack { chunks, .. } => chunks,
            Exported::Unpacked { chunk, .. } => std::slice::from_ref(chunk),
        }
    }
}

/// Suspends garbage collection until it is dropped. Only one may exist at a time.
pub(crate) struct Export<'a>(&'a Packs);

impl Packs {
    pub(crate) fn begin_export(&self) -> Export<'_> {
        self.shared.index.set_exporting(true);
        Export(self)
    }

    /// Whether the bucket refused the last pack. A restore point would then fail too, and delay the garbage collection
    /// that frees space.
    pub(crate) fn is_last_upload_refused(&self) -> bool {
        self.shared.uploads.is_refused()
    }

    /// Deletes the packs that only restore points before this one needed.
    pub(crate) fn unpin_before(&self, point: u64) -> Result<(), PackError> {
        self.shared.index.unpin_before(point)?;
        self.delete_unused()
    }
}

impl Export<'_> {
    /// Visits the flushed content, and pins its packs for `point`.
    pub fn finish(
        self,
        point: u64,
        needed: &NeededChunks,
        mut visit: impl FnMut(Exported) -> Result<()>,
    ) -> Result<()> {
        let (index, mut packs) = (&self.0.shared.index, Vec::new());
        index.export(needed, &mut |exported| {
            if let Exported::Pack { number, .. } = &exported {
                packs.push(*number);
            }
            visit(exported)
        })?;
        Ok(index.pin(&packs, point)?)
    }
}

impl Drop for Export<'_> {
    fn drop(&mut self) {
        self.0.shared.index.set_exporting(false);
    }
}
