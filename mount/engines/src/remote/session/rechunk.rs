//! Replaces a partly referenced chunk with chunks that hold only the referenced bytes.

use super::{Session, SessionError};
use bytes::Bytes;
use kfs_client::content::{ChunkWriter, SealedPiece};
use kfs_client::{Request, part};
use proto::Ino;
use proto::message::{Op, SessionOp, Source, StoredExtent, Upload};

/// How many leading bytes of their chunk the extents reference without a gap.
pub fn referenced_prefix(extents: &[StoredExtent]) -> usize {
    let mut ranges = Vec::from_iter(extents.iter().map(|extent| (extent.chunk_from as usize, extent.len as usize)));
    ranges.sort_unstable();
    ranges.into_iter().fold(0, |end, (from, len)| if from <= end { end.max(from + len) } else { end })
}

impl Session {
    /// Rewrites a file's extents of one chunk, unless they cover it, and returns whether it has. `inline` is the chunk, if
    /// it came with them.
    pub(crate) async fn rechunk(
        &self,
        ino: Ino,
        extents: Vec<StoredExtent>,
        inline: Option<Bytes>,
    ) -> Result<bool, SessionError> {
        let Some(first) = extents.first() else { return Ok(false) };
        let client = self.client();
        let sealed = match inline {
            Some(sealed) => sealed,
            None => client.content().download(&first.chunk, Some(0), &client.patience()).await?,
        };
        let plain = super::decrypt(client, first, sealed).await?;
        if referenced_prefix(&extents) >= plain.len() {
            return Ok(false);
        }
        for &StoredExtent { offset, len, chunk_from, .. } in &extents {
            let kept = part(&plain, chunk_from, len).ok_or_else(SessionError::wrong_reply)?;
            let SealedPiece { piece, payload, .. } =
                ChunkWriter::default().piece(client.content(), offset, kept).await?;
            let (source, of) = (piece.source.clone(), Upload::digest([(first.chunk, chunk_from, len)].into_iter()));
            let merge = Op::Upload(Upload::Merge { ino, piece: Box::new(piece), of });
            let request = Request::new(merge).with_payload(payload);
            let mut result = client.requests().call(request, &client.patience()).await.map(drop);
            if let Source::Chunk(name) = source {
                // The client frees its copy of a chunk by itself only after a write.
                if result.is_ok() {
                    result = client.requests().call(SessionOp::Sync, &client.patience()).await.map(drop);
                }
                client.content().discard_chunk(&name);
            }
            result?;
        }
        Ok(true)
    }
}
