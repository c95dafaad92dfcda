//! Reads: what was written here over what the content map says, from blocks in
//! memory or on the server. Nothing is read whole; holes are zeros.

use super::Fs;
use super::context::Part;
use super::write::File;
use crate::client::{CallError, Patience, part};
use crate::error::FsError;
use bytes::Bytes;
use proto::Ino;
use proto::message::View;
use proto::planted::{Bug, planted};
use std::sync::Arc;
use std::time::Duration;

/// After these times a file is looked at anew whose content was not there.
const LOOK_AGAIN: [Duration; 3] = [Duration::from_millis(20), Duration::from_millis(200), Duration::from_millis(1000)];

/// So many cuts and copies, each made while the one before was waited for, hold a read up.
const CUTS_AWAITED: u32 = 64;

/// So often a read looks anew at what was written here, if that has moved on while the map was waited for.
const WRITTEN_AGAIN: u32 = 2;

/// What was written here in a range, and is not answered for.
#[derive(Default)]
struct Written {
    /// The oldest first.
    overlay: Vec<(u64, Bytes)>,
    /// Where everything written ends.
    end: u64,
    /// The file's last packs that had been sent and answered by then.
    as_of: (u64, u64),
}

impl Fs {
    /// Up to `len` bytes from `offset` on; fewer only at the file's end.
    pub async fn read(&self, handle: u64, offset: u64, len: u32, patience: &Patience) -> Result<Bytes, FsError> {
        for wait in LOOK_AGAIN {
            match self.read_once(handle, offset, len, patience).await {
                // Another mount has just replaced it, or it was merged with others, which nobody is told.
                Err(FsError::Call(CallError::ChunkMissing { .. })) => {
                    self.inner.meta.forget_extents(self.inner.handles.file(handle)?.ino());
                    patience.wait(tokio::time::sleep(wait)).await?;
                }
                done => return self.still_locked(handle, done?, patience).await,
            }
        }
        let data = self.read_once(handle, offset, len, patience).await?;
        self.still_locked(handle, data, patience).await
    }

    /// What was read under a lock is given to the program only while that is sure to be held: an answer that comes late
    /// may be older than the session's end, which the next one tells; or it may be of the next session.
    async fn still_locked(&self, handle: u64, data: Bytes, patience: &Patience) -> Result<Bytes, FsError> {
        let handle = self.inner.handles.file(handle)?;
        loop {
            self.inner.locks.check_locks(&handle)?;
            if handle.file().locks().session().is_none()
                || self.inner.context.promises().count(proto::clock::monotonic_ms())
            {
                return Ok(data);
            }
            self.inner.context.view(View::Getattr { ino: handle.ino() }, patience).await?;
        }
    }

    async fn read_once(&self, number: u64, offset: u64, len: u32, patience: &Patience) -> Result<Bytes, FsError> {
        let (handle, pattern) = self.inner.handles.file_to_read(number)?;
        self.inner.locks.check_locks(&handle)?;
        let ino = handle.ino();
        if !handle.keeps_atime() {
            self.accessed(ino);
        }
        // First what was written here: what leaves it meanwhile is in the map by then.
        let written = self.written(handle.file(), offset, len, patience).await?;
        if let Some(data) = covering(&written.overlay, offset, len, || self.known_size(ino)) {
            return Ok(data);
        }
        let (Written { overlay, end, .. }, size, parts) =
            self.below(written, handle.file(), offset, len, patience).await?;
        let size = size.max(end);
        let len = size.saturating_sub(offset).min(u64::from(len)) as usize;
        if len == 0 {
            return Ok(Bytes::new());
        }
        self.inner.chunks.load_all(&parts, Some(number));
        self.inner.lookahead.read_ahead(ino, &pattern, offset, len as u64, size);
        if let ([Part::Data(extent)], true) = (&parts[..], overlay.is_empty())
            && extent.len as usize == len
        {
            let block = self.inner.chunks.block(extent, Some(number), patience).await?;
            return slice(&block, extent.chunk_from, extent.len);
        }
        let mut out = Vec::with_capacity(len);
        for part in &parts {
            match part {
                Part::Hole { len } => out.resize(out.len() + *len as usize, 0),
                Part::Data(extent) => {
                    let block = self.inner.chunks.block(extent, Some(number), patience).await?;
                    out.extend_from_slice(&slice(&block, extent.chunk_from, extent.len)?);
                }
            }
        }
        out.resize(len, 0);
        for (place, data) in overlay {
            let at = (place - offset) as usize;
            let keep = data.len().min(len.saturating_sub(at));
            out[at..at + keep].copy_from_slice(&data[..keep]);
        }
        Ok(Bytes::from(out))
    }

    /// The file's size on the server and what makes up a range there, with what was written here and belongs over just that.
    async fn below(
        &self,
        mut written: Written,
        file: &Arc<File>,
        offset: u64,
        len: u32,
        patience: &Patience,
    ) -> Result<(Written, u64, Vec<Part>), FsError> {
        let mut again = 0;
        loop {
            // It may be cut again meanwhile, and what is written behind that belongs over no earlier map.
            for _ in 0..if planted(Bug::ReadWaitsOnce) { 1 } else { CUTS_AWAITED } {
                if !self.inner.meta.reshaped(file.ino(), patience).await? {
                    break;
                }
                written = self.written(file, offset, len, patience).await?;
            }
            let (size, parts) =
                self.inner.meta.content(file.ino(), offset, offset.saturating_add(len.into()), patience).await?;
            // The map may have what came behind it (later writes, also of others, or a cut), or another end to append at.
            let is_as_it_was = || !self.inner.writer.is_in_doubt(file) && written.as_of == file.as_of();
            let is_elsewhere = written.overlay.is_empty() && offset.saturating_add(len.into()) <= size;
            let adds_nothing = written.end == 0 || is_elsewhere;
            if adds_nothing || is_as_it_was() || planted(Bug::ReadWaitsOnce) || planted(Bug::ReadOverOthers) {
                return Ok((written, size, parts));
            }
            if again == WRITTEN_AGAIN {
                return Ok((Written::default(), size, parts));
            }
            again += 1;
            if again == WRITTEN_AGAIN {
                // It is written to all the time. What comes after this wait is younger than the read, and need not be in it.
                self.inner.writer.all_answered(file, patience).await?;
            }
            written = self.written(file, offset, len, patience).await?;
        }
    }

    async fn written(&self, file: &Arc<File>, offset: u64, len: u32, patience: &Patience) -> Result<Written, FsError> {
        let overlay = || {
            let (as_of, life) = (file.as_of(), || self.inner.meta.content_life(file.ino()));
            file.overlay(offset, u64::from(len), life).map(|(overlay, end)| Written { overlay, end, as_of })
        };
        let (mut round, mut is_young) = (0, false);
        loop {
            match overlay() {
                Some(written) => return Ok(written),
                None if is_young => return Ok(Written::default()),
                None => round += 1,
            }
            is_young = self.inner.writer.clear_doubt(file, round, patience).await?;
        }
    }

    /// Where a file ends, with all that was done to it here.
    fn known_size(&self, ino: Ino) -> Option<u64> {
        Some(self.stat(&self.inner.meta.cached_attr(ino)?).size)
    }
}

/// The range, or what there is of it before the file's end, as one piece of what was written here, if one piece has all of it
/// and nothing lies over it. So a small file that was written anew is read back whatever is known of what it was before.
fn covering(overlay: &[(u64, Bytes)], offset: u64, len: u32, size: impl FnOnce() -> Option<u64>) -> Option<Bytes> {
    match overlay {
        [(at, data)] if *at == offset && (data.len() == len as usize || size() == Some(offset + data.len() as u64)) => {
            Some(data.clone())
        }
        _ => None,
    }
}

fn slice(block: &Bytes, from: u32, len: u32) -> Result<Bytes, FsError> {
    part(block, from, len).ok_or_else(|| {
        let reason = format!("{} bytes where {} are quoted", block.len(), u64::from(from) + u64::from(len));
        FsError::Sealed { what: "content", reason }
    })
}
