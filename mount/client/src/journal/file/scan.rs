//! Reads an orphaned journal's records, and tells damage from the torn end that a crash leaves.
//!
//! Records are authenticated one by one, so the scan can find the intact ones that follow damage.

use super::{
    ACKNOWLEDGED, CLEANLY_CLOSED, DONE, Entry, HEADER_BYTES, JournalFile, MAGIC, MARK_BYTES, MAX_RAW_BYTES,
    MAX_SEALED_BYTES, PENDING, PREFIX_BYTES, REFUSED, STATE_AT, Span, StoredContent, id_of, split_lengths,
};
use crate::core::content::referenced_chunks;
use proto::seal::{BLOB_OVERHEAD_BYTES, Key};
use std::io;
use std::os::unix::fs::FileExt;
use tokio::time::Instant;

const SECTOR_BYTES: u64 = 512;
const SEARCH_BYTES: usize = 64 << 10;
/// The fill byte for unreadable sectors. Zero would pass for a sector that a power loss left unwritten.
const UNREADABLE: u8 = 0xff;

pub(super) struct Scanner<'a> {
    pub journal: &'a mut JournalFile,
    pub key: &'a Key,
    /// The size of the file.
    pub length: u64,
}

impl Scanner<'_> {
    /// Indexes the file's records and detects damage. Afterwards, `end` follows the last intact record.
    pub(super) fn scan(&mut self, magic: &[u8]) -> io::Result<()> {
        self.scan_records()?;
        if !self.journal.has_records() && !self.has_id_of_name() {
            // No record decrypts without the id, and the header may have lost it.
            let in_header = std::mem::replace(&mut self.journal.id, id_of(&self.journal.path));
            self.scan_records()?;
            if self.journal.has_records() {
                self.journal.is_damaged = true;
            } else {
                self.journal.id = in_header;
            }
        }
        if magic[..7] == MAGIC[..7] && ![0, MAGIC[7]].contains(&magic[7]) && !self.journal.has_records() {
            let reason = "another version of kfs wrote it; use that version, or delete the file to discard its changes";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        self.journal.has_header = magic == MAGIC && self.length >= HEADER_BYTES;
        self.journal.is_damaged |= !self.journal.has_header || self.journal.end < self.length && !self.is_torn()?;
        Ok(())
    }

    fn scan_records(&mut self) -> io::Result<()> {
        loop {
            while let Some(span) = span_at(&self.bytes_at(self.journal.end, 8)?, self.journal.end, self.length)
                && self.load(span)?
            {}
            if !self.load_next_intact()? {
                return Ok(());
            }
            self.journal.is_damaged = true;
        }
    }

    fn load_next_intact(&mut self) -> io::Result<bool> {
        let length = self.length;
        for start in (self.journal.end + 1..length).step_by(SEARCH_BYTES) {
            let bytes = self.bytes_at(start, SEARCH_BYTES + 7)?;
            for span in bytes.windows(8).zip(start..).filter_map(|(lengths, at)| span_at(lengths, at, length)) {
                if self.load(span)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Indexes the record at `span`. Returns whether it is intact.
    fn load(&mut self, span: Span) -> io::Result<bool> {
        let Some((entry, sent, _)) = self.journal.read(self.key, span)? else { return Ok(false) };
        self.journal.end = span.at + span.bytes;
        match entry {
            Entry::Session(session) => self.journal.session = Some(session),
            Entry::Content(content) => {
                self.journal
                    .contents
                    .insert(content.name, StoredContent { span, references: 0, since: Instant::now() });
            }
            Entry::Request(request) => {
                let state = self.bytes_at(span.at + STATE_AT, 1)?[0];
                let in_place = sent.iter().any(|byte| *byte != 0);
                let is_valid = match state {
                    PENDING => !in_place || self.journal.decrypt_sent(self.key, request.entry, &sent).is_some(),
                    DONE | REFUSED => sent.starts_with(&[state; MARK_BYTES - 1]) || !self.has_id_of_name(),
                    _ => false,
                };
                self.journal.is_damaged |= !is_valid;
                if state != DONE || !is_valid {
                    self.journal.index_request(request.entry, span, referenced_chunks(&request.op));
                }
                if let Some(kept) = self.journal.requests.get_mut(&request.entry) {
                    (kept.in_place, kept.is_refused) = (in_place, state == REFUSED);
                }
            }
            Entry::Sent(session, numbers) => {
                self.journal.sent_in = Some(session);
                for (entry, number) in numbers {
                    if let Some(request) = self.journal.requests.get_mut(&entry) {
                        request.sent_as(session, number);
                    } else if let Some(request) = self.journal.requests.get_mut(&(entry & !ACKNOWLEDGED)) {
                        request.acknowledged = Some(number);
                    }
                }
            }
            Entry::Done(entries) => {
                for entry in entries {
                    self.journal.forget(entry);
                }
            }
        }
        Ok(true)
    }

    /// Whether a crash explains the bytes after the last intact record.
    fn is_torn(&self) -> io::Result<bool> {
        if self.journal.boot == CLEANLY_CLOSED && self.has_id_of_name() {
            return Ok(false);
        }
        let last_sector = ((self.length - 1) / SECTOR_BYTES * SECTOR_BYTES).max(self.journal.end);
        let is_unwritten = self.bytes_at(last_sector, SECTOR_BYTES as usize)?.iter().all(|byte| *byte == 0);
        let mut tail = self.bytes_at(self.journal.end, PREFIX_BYTES + MAX_SEALED_BYTES + MAX_RAW_BYTES)?;
        if tail.len() < PREFIX_BYTES || is_unwritten && !self.journal.has_all_writes() {
            return Ok(true);
        }
        let ((sealed, raw), body) = (split_lengths(tail.first_chunk().expect("a prefix")), tail.len() - PREFIX_BYTES);
        if sealed > MAX_SEALED_BYTES || raw > MAX_RAW_BYTES {
            // Releases up to 0.1.2 append over a torn record, and leave the rest of its ciphertext.
            let is_ciphertext = sealed > MAX_SEALED_BYTES && raw > MAX_RAW_BYTES && tail[..8] != [UNREADABLE; 8];
            return Ok(is_ciphertext && self.journal.has_records() && !self.has_id_of_name());
        }
        // A complete record also looks truncated if damage has increased one of its lengths.
        let is_complete = [sealed.min(body), body.saturating_sub(raw)].into_iter().any(|sealed| {
            tail[..4].copy_from_slice(&(sealed as u32).to_le_bytes());
            tail[4..8].copy_from_slice(&((body - sealed) as u32).to_le_bytes());
            self.journal.decode(self.key, tail.clone()).is_some()
        });
        Ok(sealed + raw > body && !is_complete)
    }

    /// Whether the file's id derives from its name. False for a conflict, and for the journals of releases up to 0.1.2.
    fn has_id_of_name(&self) -> bool {
        self.journal.id == id_of(&self.journal.path)
    }

    fn bytes_at(&self, at: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length.saturating_sub(at).min(max_bytes as u64) as usize];
        read_past_bad_sectors(&self.journal.file, &mut bytes, at)?;
        Ok(bytes)
    }
}

/// Fills the sectors that the disk cannot read with [`UNREADABLE`], so that they cost only their own records.
pub(super) fn read_past_bad_sectors(file: &impl FileExt, buffer: &mut [u8], at: u64) -> io::Result<()> {
    match file.read_exact_at(buffer, at) {
        Err(error) if error.raw_os_error() == Some(libc::EIO) => {}
        result => return result,
    }
    for (index, part) in buffer.chunks_mut(SECTOR_BYTES as usize).enumerate() {
        if file.read_exact_at(part, at + index as u64 * SECTOR_BYTES).is_err() {
            part.fill(UNREADABLE);
        }
    }
    Ok(())
}

/// The span of a record that starts with `lengths`, if these are plausible.
fn span_at(lengths: &[u8], at: u64, file_bytes: u64) -> Option<Span> {
    let (sealed, raw) = split_lengths(lengths.first_chunk()?);
    let bytes = PREFIX_BYTES as u64 + sealed as u64 + raw as u64;
    let is_plausible = (BLOB_OVERHEAD_BYTES..=MAX_SEALED_BYTES).contains(&sealed) && raw <= MAX_RAW_BYTES;
    (is_plausible && at + bytes <= file_bytes).then_some(Span { at, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    struct BadSecondSector;

    impl FileExt for BadSecondSector {
        fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<usize> {
            buffer.fill(1);
            let is_bad = at < 1024 && at + buffer.len() as u64 > 512;
            if is_bad { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(buffer.len()) }
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<usize> {
            Err(io::ErrorKind::ReadOnlyFilesystem.into())
        }
    }

    #[test]
    fn a_bad_sector_does_not_hide_its_neighbours() {
        let mut buffer = [[0; 512]; 3];
        read_past_bad_sectors(&BadSecondSector, buffer.as_flattened_mut(), 0).unwrap();
        assert_eq!(buffer, [[1; 512], [UNREADABLE; 512], [1; 512]]);
    }
}
