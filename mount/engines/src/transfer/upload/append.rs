//! Adds an upload to the end of a file, whole or not at all. The file's old content is not transferred.

use super::requests::entry;
use super::{Overwrite, PRIVATE_MODE, Target, TemporaryFile, Uploaded, Uploader};
use crate::remote::ExtentPage;
use crate::remote::session::SessionError;
use crate::transfer::extents::end_of;
use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use proto::Ino;
use proto::message::{
    Attr, Expected, FileKind, Op, Outcome, Piece, Range, Refusal, Source, StoredExtent, Upload, View, WriteAt,
};

/// Leaves one piece of a write for a final zero.
const MAX_EXTENTS_IN_PLACE: u32 = Upload::MAX_PIECES as u32 - 1;

impl Target {
    /// The target to send an append with. It gets a private temporary file, and is no delta against the old content.
    pub fn for_append(&self) -> Target {
        let overwrite = Overwrite::Only(Expected::Absent);
        Target { mode: PRIVATE_MODE, inherit: super::Inherit::Nothing, overwrite, ..self.clone() }
    }
}

impl Uploader {
    /// Appends what was sent to [`Target::for_append`], or publishes it if the file is missing.
    pub async fn append(&self, uploaded: Uploaded, target: &Target) -> Result<Attr> {
        let Uploaded::Stored(tail) = uploaded else { bail!("an append needs a temporary file") };
        let Some(old) = self.lookup(target.dir, target.name.clone()).await? else {
            let target = Target { overwrite: Overwrite::Never, ..target.clone() };
            return self.install(TemporaryFile { is_private: true, ..*tail }, &target).await;
        };
        let appended = self.append_file(&tail, &old, target).await;
        tail.temporary.discard().await;
        appended
    }

    async fn append_file(&self, tail: &TemporaryFile, old: &Attr, target: &Target) -> Result<Attr> {
        ensure!(old.kind == FileKind::File, SessionError::Refused(Refusal::Conflict));
        let view = View::Extents { ino: tail.attr.ino, from: 0, limit: MAX_EXTENTS_IN_PLACE };
        let Outcome::Extents { attr, extents, end } = self.view(view).await? else {
            bail!(SessionError::wrong_reply());
        };
        // A cleanup empties the temporary file of a writer that has been idle for too long.
        ensure!(attr.nlink > 0, SessionError::Refused(Refusal::Stale));
        let size = tail.size.unwrap_or(attr.size);
        match size {
            0 => Ok(old.clone()),
            _ if end => self.append_in_place(attr, extents, size, old.ino).await,
            _ => self.replace_with_both(old, &attr, size, target).await,
        }
    }

    /// One write, so concurrent appends all arrive, also those of a mount that keeps the file open.
    async fn append_in_place(&self, attr: Attr, extents: Vec<StoredExtent>, size: u64, ino: Ino) -> Result<Attr> {
        let ends_with_hole = extents.last().map_or(0, end_of) < size;
        let mut pieces = ExtentPage { attr, extents, payload: Bytes::new(), next: None }.into_references();
        let mut payload = Bytes::new();
        if ends_with_hole {
            let zero = self.client.keys().seal_content(&[0])?;
            let source = Source::Inline { payload_from: 0, payload_len: zero.sealed.len() as u32 };
            pieces.push(Piece { offset: size - 1, len: 1, source, chunk_from: 0, key: zero.key });
            payload = zero.sealed;
        }
        let write = Upload::Write { ino, at: WriteAt::End, pieces, reserved: false };
        let written = entry(self.call(Op::Upload(write), payload).await?)?;
        // The file was replaced or removed since the lookup.
        ensure!(written.nlink > 0, SessionError::Refused(Refusal::Conflict));
        Ok(written)
    }

    /// For more extents than one write takes. Fails with `Conflict` if the file changes meanwhile.
    async fn replace_with_both(&self, old: &Attr, tail: &Attr, tail_size: u64, target: &Target) -> Result<Attr> {
        let temporary = self.temporaries.reserve(target.dir, None);
        let fill = async {
            let attr = self.create(temporary.place(), FileKind::File, PRIVATE_MODE, None).await?;
            self.clone_range(Range { ino: old.ino, offset: 0, len: old.size }, attr.ino).await?;
            let mut offset = 0;
            while offset < tail.size {
                let from = Range { ino: tail.ino, offset, len: tail.size - offset };
                let clone = Upload::Clone { from, to: attr.ino, to_offset: old.size + offset };
                let Outcome::Cloned { len: len @ 1.., .. } = self.change(clone).await? else {
                    return Err(SessionError::Refused(Refusal::Conflict));
                };
                offset += len;
            }
            Ok(attr)
        };
        match fill.await {
            Ok(attr) => {
                let size = Some(old.size + tail_size);
                let file = TemporaryFile { temporary, attr, size, is_private: true, extents: Vec::new() };
                let overwrite = Overwrite::Only(Expected::of(Some(old)));
                self.install(file, &Target { overwrite, ..target.clone() }).await
            }
            Err(error) => {
                temporary.discard().await;
                Err(error.into())
            }
        }
    }
}
