//! Adds an upload to the end of a file. The file's old content is not transferred.
//!
//! The file keeps its inode, because a mount that has it open would go on appending to a replaced one. So an upload
//! with more extents than one write takes is appended in parts.

use super::{Inherit, Overwrite, Target, TemporaryFile, Uploaded, Uploader};
use crate::error::{Context, Kind, Result, ensure};
use crate::remote::ExtentPage;
use crate::remote::session::SessionError;
use crate::transfer::extents::end_of;
use bytes::Bytes;
use kfs_client::Request;
use kfs_client::content::inline_piece;
use kfs_client::reply::Extents;
use proto::Ino;
use proto::message::{Attr, Expected, FallocateHow, FileKind, Guard, Op, Piece, Refusal, Upload, View, WriteAt};

/// Leaves one piece of a write for a final zero.
const MAX_PART_EXTENTS: u32 = Upload::MAX_PIECES as u32 - 1;

impl Target {
    /// The target to send an append with, so that it is no delta against the old content.
    pub fn for_append(&self) -> Target {
        Target { inherit: Inherit::Nothing, ..self.clone() }
    }
}

impl Uploader {
    /// Appends what was sent to [`Target::for_append`], or publishes it if the file is missing. A small upload goes to the
    /// file that `target` expects, while that has a name.
    pub async fn append(&self, uploaded: Uploaded, target: &Target) -> Result<Attr> {
        if let (Uploaded::Buffered(plain), Overwrite::Only(Expected::Inode { ino, .. })) = (&uploaded, target.overwrite)
        {
            match self.append_small(plain, ino, Vec::new()).await {
                Err(error) if matches!(error.kind(), Kind::Refused(Refusal::Conflict | Refusal::Stale)) => {}
                appended => return appended,
            }
        }
        let Some(old) = self.lookup(target.dir, target.name.clone()).await? else {
            return self.publish(uploaded, &Target { overwrite: Overwrite::Never, ..target.clone() }).await;
        };
        match uploaded {
            Uploaded::Buffered(_) if old.kind != FileKind::File => Err(SessionError::Refused(Refusal::Conflict).into()),
            Uploaded::Buffered(plain) => self.append_small(&plain, old.ino, Vec::new()).await,
            Uploaded::Stored(tail) => {
                let appended = self.append_file(&tail, &old).await;
                tail.temporary.discard().await;
                appended
            }
        }
    }

    /// Appends with one request, which the server refuses unless the guards hold.
    pub async fn append_small(&self, plain: &[u8], ino: Ino, guards: Vec<Guard>) -> Result<Attr> {
        if plain.is_empty() {
            return self.write_at_end(ino, Vec::new(), Bytes::new(), guards).await;
        }
        let content = self.client.content().encrypt_now(plain)?;
        self.write_at_end(ino, vec![inline_piece(&content, 0, plain.len() as u32, 0)], content.sealed, guards).await
    }

    async fn append_file(&self, tail: &TemporaryFile, old: &Attr) -> Result<Attr> {
        ensure!(old.kind == FileKind::File, SessionError::Refused(Refusal::Conflict));
        let mut part = self.append_part(tail, 0, old.ino).await?;
        let start = part.file.size - part.end;
        while !part.is_last {
            let from = part.end;
            let next = async {
                // Frees the quota for the next part, so that a full quota stops only the first one.
                let how = FallocateHow::Clear;
                self.change(Upload::Fallocate { ino: tail.attr.ino, offset: 0, len: from, how }).await?;
                self.append_part(tail, from, old.ino).await
            };
            part = next.await.with_context(|| format!("the append is incomplete; it began at byte {start}"))?;
        }
        ensure!(
            part.file.size == start + part.end,
            "another writer's content lies between the parts of this append, which began at byte {start}; check the file"
        );
        Ok(part.file)
    }

    async fn append_part(&self, tail: &TemporaryFile, from: u64, ino: Ino) -> Result<Part> {
        let view = View::Extents { ino: tail.attr.ino, from, limit: MAX_PART_EXTENTS };
        let Extents { attr, extents, end: is_last } = self.view(view).await?;
        // A cleanup empties the temporary file of a writer that has been idle for too long.
        ensure!(attr.nlink > 0, SessionError::Refused(Refusal::Stale));
        let content_end = extents.last().map_or(from, end_of);
        ensure!(is_last || content_end > from, SessionError::wrong_reply());
        let end = if is_last { tail.size.unwrap_or(attr.size) } else { content_end };
        let mut pieces = ExtentPage { attr, extents, payload: Bytes::new(), next: None }.into_references();
        let mut payload = Bytes::new();
        if content_end < end {
            let zero = self.client.content().encrypt_now(&[0])?;
            pieces.push(inline_piece(&zero, end - 1, 1, 0));
            payload = zero.sealed;
        }
        for piece in &mut pieces {
            piece.offset -= from;
        }
        Ok(Part { file: self.write_at_end(ino, pieces, payload, Vec::new()).await?, end, is_last })
    }

    /// One write, so concurrent appends do not overwrite each other.
    async fn write_at_end(&self, ino: Ino, pieces: Vec<Piece>, payload: Bytes, guards: Vec<Guard>) -> Result<Attr> {
        let file = if pieces.is_empty() {
            self.attributes(ino).await?
        } else {
            let write = Upload::Write { ino, at: WriteAt::End, pieces, reserved: false };
            self.ask(Request::new(Op::Upload(write)).with_payload(payload).assuming(guards)).await?
        };
        // The file was replaced or removed since the lookup.
        ensure!(file.nlink > 0, SessionError::Refused(Refusal::Conflict));
        Ok(file)
    }
}

/// A part that has been appended.
struct Part {
    /// The attributes that the part has given the file.
    file: Attr,
    /// Its end in the upload.
    end: u64,
    is_last: bool,
}
