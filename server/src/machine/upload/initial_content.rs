//! Creates a small file together with its content (machine version 3).
//!
//! It is one change at one position, so no reader, mark or feed entry sees the file incomplete.

use crate::machine::history;
use crate::machine::rows::{InodeRow, Turn, inode_key};
use proto::chunk::{INLINE_BYTES, SEALED_OVERHEAD_BYTES};
use proto::message::{FileKind, InitialContent, NewInode, Outcome, Piece, Promise, Refusal, Resource, Source};
use proto::{Ino, Name};

impl Turn<'_> {
    pub(super) fn create_with_content(
        &mut self,
        dir: Ino,
        name: &Name,
        new: &NewInode,
        content: &InitialContent,
    ) -> Result<Outcome, Refusal> {
        self.results.reads.push(Promise::Dir(dir));
        self.dir(dir)?;
        let has_valid_time = content.mtime.is_none_or(|time| time.nanos <= 999_999_999);
        if new.kind != FileKind::File || !has_valid_time || content.key.is_none() != self.ctx.payload.is_empty() {
            return Err(Refusal::Invalid);
        }
        if content.size as usize > INLINE_BYTES || self.ctx.payload.len() > INLINE_BYTES + SEALED_OVERHEAD_BYTES {
            return Err(Refusal::TooLarge);
        }
        let source = Source::Inline { payload_from: 0, payload_len: self.ctx.payload.len() as u32 };
        let piece = content.key.clone().map(|key| Piece { offset: 0, len: content.size, source, chunk_from: 0, key });
        let (extents, allocated) = match piece.as_slice() {
            [] => (Vec::new(), 0),
            pieces => (self.checked_pieces(0, pieces)?, u64::from(content.size)),
        };
        self.find_room(Resource::Bytes, allocated, false, |_| 0)?;
        self.check_history_pressure(&extents, allocated, false)?;

        // Nothing may fail after this.
        let Outcome::Entry(mut attr) = self.create(dir, name, new)? else { unreachable!("a create returns its entry") };
        self.results.opened.retain(|ino| *ino != attr.ino);
        (attr.size, attr.allocated, attr.mtime) = (content.size.into(), allocated, content.mtime.unwrap_or(attr.mtime));
        let row = InodeRow::new(attr.clone(), self.ctx.begin(), history::first_writer(&self.ctx));
        self.place(row.content(), &extents, piece.as_slice());
        self.rows.put(&inode_key(attr.ino), &row);
        Ok(Outcome::Entry(attr))
    }
}
