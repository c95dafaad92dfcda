//! Content of whole files without a mount: encrypted and uploaded a
//! chunk at a time, a few under way, in order.

use super::remote::{Remote, RemoteError};
use crate::client::Client;
use anyhow::Context;
use bytes::Bytes;
use proto::chunk::{CHUNK_BYTES, INLINE_BYTES, SEALED_OVERHEAD_BYTES};
use proto::message::{AttrChange, Delete, FileKind, Op, Piece, RenameHow, Source, Upload, View, WriteAt};
use proto::{Ino, Name};
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::io::Read;
use std::sync::PoisonError;
use tokio::task::JoinHandle;

/// Chunks encrypted or uploaded at once.
const CHUNKS_UNDER_WAY: usize = 16;

impl Remote {
    /// Puts what `next_chunk` gives, as long as that is full chunks, into a new file that then takes the name: whoever
    /// reads meanwhile sees the old content or the new, and an upload that stops half-way changes nothing. What is there already
    /// keeps its mode; `mode` is for what is new.
    pub(super) async fn write_file(
        &self,
        path: &OsStr,
        mut next_chunk: impl AsyncFnMut() -> std::io::Result<Vec<u8>>,
        mode: u32,
        mut progress: impl FnMut(u64),
    ) -> anyhow::Result<()> {
        let (dir, name) = self.parent(path).await?;
        let there = Op::View(View::Lookup { dir, name: name.clone() });
        let mode = match self.entry(path, there).await {
            Ok(attr) if attr.kind == FileKind::File => attr.mode & 0o777,
            Ok(_) | Err(RemoteError::NotFound { .. }) => mode,
            Err(error) => return Err(error.into()),
        };
        let partial = partial_name(&name)?;
        let unfinished = |of| *self.partial.lock().unwrap_or_else(PoisonError::into_inner) = of;
        unfinished(Some((dir, partial.clone())));
        let file = self.create(path, (dir, partial.clone()), FileKind::File, mode, None).await?;
        let done = async {
            self.fill(path, file.ino, &mut next_chunk, &mut progress).await?;
            let how = RenameHow::Replace;
            let rename = Upload::Rename { from_dir: dir, from: partial.clone(), to_dir: dir, to: name, how };
            self.call(path, Op::Upload(rename)).await?;
            self.client.sync(&self.client.patience()).await.map_err(RemoteError::call(path))?;
            Ok(())
        };
        let done = done.await;
        if done.is_err() {
            // The failure is what is told; the partial file has a name that says what it is.
            let _ = self.call(path, Op::Delete(Delete::Unlink { dir, name: partial })).await;
        }
        unfinished(None);
        done
    }

    async fn fill(
        &self,
        path: &OsStr,
        ino: Ino,
        next_chunk: &mut impl AsyncFnMut() -> std::io::Result<Vec<u8>>,
        progress: &mut impl FnMut(u64),
    ) -> anyhow::Result<()> {
        // Uploads under way and uploads that no request quotes yet stay within half of
        // what the server lets be unquoted, so none ever waits for one behind it.
        let quarter = (self.client.window_bytes() / 4 / CHUNK_BYTES as u64).max(1);
        let at_once = usize::try_from(quarter).unwrap_or(CHUNKS_UNDER_WAY).min(CHUNKS_UNDER_WAY);
        let (mut offset, mut written) = (0, 0);
        let mut uploads: VecDeque<JoinHandle<anyhow::Result<(Piece, Bytes)>>> = VecDeque::new();
        let mut pieces = Vec::new();
        let mut ended = false;
        while !ended || !uploads.is_empty() || !pieces.is_empty() {
            while !ended && uploads.len() < at_once {
                let plain = next_chunk().await.context("cannot read the data to upload")?;
                ended = plain.len() < CHUNK_BYTES;
                if plain.is_empty() {
                    break;
                }
                let at = offset;
                offset += plain.len() as u64;
                if plain.iter().all(|byte| *byte == 0) {
                    // A hole, as `cp --sparse=always` makes it.
                    progress(plain.len() as u64);
                    // So that an interrupt is heard.
                    tokio::task::yield_now().await;
                    continue;
                }
                written = offset;
                uploads.push_back(tokio::spawn(seal_and_upload(self.client.clone(), at, plain)));
            }
            if let Some(upload) = uploads.pop_front() {
                let (piece, payload) = upload.await??;
                progress(u64::from(piece.len));
                pieces.push(piece);
                if payload.is_empty() && pieces.len() < at_once && !(ended && uploads.is_empty()) {
                    continue;
                }
                let write =
                    Upload::Write { ino, at: WriteAt::Offsets, pieces: std::mem::take(&mut pieces), reserved: false };
                let sent = self.client.call(Op::Upload(write), payload, &self.client.patience()).await;
                sent.map_err(RemoteError::call(path))?;
            }
        }
        if written < offset {
            let change = AttrChange { size: Some(offset), ..AttrChange::default() };
            self.call(path, Op::Upload(Upload::Setattr { ino, change })).await?;
        }
        Ok(())
    }
}

/// Seals on a thread for such work; what fits travels in the write request itself.
async fn seal_and_upload(client: Client, offset: u64, plain: Vec<u8>) -> anyhow::Result<(Piece, Bytes)> {
    let len = plain.len() as u32;
    let sealing = client.clone();
    let sealed = tokio::task::spawn_blocking(move || sealing.keys().seal_content(&plain)).await??;
    let (source, payload) = if sealed.sealed.len() <= INLINE_BYTES + SEALED_OVERHEAD_BYTES {
        (Source::Inline { payload_from: 0, payload_len: sealed.sealed.len() as u32 }, sealed.sealed)
    } else {
        (Source::Chunk(client.upload_chunk(&sealed, &client.patience()).await?), Bytes::new())
    };
    Ok((Piece { offset, len, source, chunk_from: 0, key: sealed.key }, payload))
}

/// Up to one chunk; shorter only at the end.
pub(super) fn read_chunk(local: &mut impl Read) -> std::io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    local.take(CHUNK_BYTES as u64).read_to_end(&mut plain)?;
    Ok(plain)
}

/// A name beside the wanted one that no other upload has.
fn partial_name(name: &Name) -> anyhow::Result<Name> {
    const SUFFIX_BYTES: usize = ".kfs-part-".len() + 8;
    let kept = &name.as_bytes()[..name.as_bytes().len().min(Name::MAX_BYTES - SUFFIX_BYTES)];
    let tag = u32::from_le_bytes(proto::SessionId::random().0[..4].try_into().expect("an id has 16 bytes"));
    let mut partial = kept.to_vec();
    partial.extend_from_slice(format!(".kfs-part-{tag:08x}").as_bytes());
    Ok(Name::new(&partial)?)
}
