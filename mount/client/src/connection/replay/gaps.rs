//! Decides which adopted changes must not be replayed onto a restored backup. No I/O.
//!
//! A journal drops a change once a server has it on disk, and a backup can be older than that. The file then lacks
//! content that the journal's later changes build on, and they would leave zeros in its place.

use proto::message::{Delete, Op, Upload, WriteAt};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};

/// The files whose size on the server decides whether `ops` leave a gap.
pub fn files_to_measure<'a>(ops: impl Iterator<Item = &'a Op>) -> BTreeSet<Ino> {
    let (mut files, mut created) = (BTreeSet::new(), BTreeSet::new());
    for op in ops {
        match op {
            Op::Upload(Upload::Create { new, .. }) => created.extend(new.ino),
            Op::Upload(Upload::Setattr { change, .. }) if change.size.is_none() => {}
            Op::Upload(
                Upload::Write { .. } | Upload::Setattr { .. } | Upload::Fallocate { .. } | Upload::Clone { .. },
            ) => {
                files.extend(op.named());
            }
            _ => {}
        }
    }
    &files - &created
}

/// Finds the files that lack earlier content. It must see all changes, in order.
pub struct GapFinder {
    /// The sizes that the measured files would have by now.
    sizes: BTreeMap<Ino, u64>,
    /// The files that the replay has emptied, so that the journal has all their content.
    emptied: BTreeSet<Ino>,
    incomplete: BTreeSet<Ino>,
}

impl GapFinder {
    pub fn new(sizes: BTreeMap<Ino, u64>) -> GapFinder {
        GapFinder { sizes, emptied: BTreeSet::new(), incomplete: BTreeSet::new() }
    }

    /// The server is known to lack an earlier write to this file.
    pub fn lacks_write(&mut self, ino: Ino) {
        if !self.emptied.contains(&ino) {
            self.incomplete.insert(ino);
        }
    }

    pub fn add(&mut self, op: &Op) {
        let Op::Upload(upload) = op else { return };
        match upload {
            Upload::Write { ino, at, pieces, .. } => {
                let base = if *at == WriteAt::End { self.sizes.get(ino).copied().unwrap_or(0) } else { 0 };
                pieces.iter().for_each(|piece| self.fill(*ino, base + piece.offset, piece.len.into()));
            }
            Upload::Setattr { ino, change } => change.size.into_iter().for_each(|size| self.resize(*ino, size)),
            Upload::Fallocate { ino, offset, len, how } if how.extends() => self.fill(*ino, *offset, *len),
            Upload::Clone { from, to, to_offset } => {
                if self.incomplete.contains(&from.ino) {
                    self.incomplete.insert(*to);
                }
                let available = self.sizes.get(&from.ino).map_or(u64::MAX, |size| size.saturating_sub(from.offset));
                if available < from.len {
                    // The copy may be shorter than it was, so even a new file can get a gap.
                    self.sizes.entry(*to).or_insert(*to_offset);
                }
                self.fill(*to, *to_offset, available.min(from.len));
            }
            _ => {}
        }
    }

    pub fn finish(self) -> Withheld {
        Withheld { files: self.incomplete, new_names: BTreeSet::new(), has_begun: false }
    }

    fn fill(&mut self, ino: Ino, offset: u64, len: u64) {
        let Some(size) = self.sizes.get_mut(&ino) else { return };
        if offset > *size {
            self.incomplete.insert(ino);
        }
        *size = offset.saturating_add(len).max(*size);
    }

    fn resize(&mut self, ino: Ino, new_size: u64) {
        self.fill(ino, new_size, 0);
        if new_size == 0 {
            self.sizes.remove(&ino);
            self.emptied.insert(ino);
        } else if let Some(size) = self.sizes.get_mut(&ino) {
            *size = new_size;
        }
    }
}

/// Selects all changes to the incomplete files, and the later changes that may rely on them.
pub struct Withheld {
    files: BTreeSet<Ino>,
    /// The names of what the replay has created.
    new_names: BTreeSet<(Ino, Name)>,
    has_begun: bool,
}

impl Withheld {
    /// Whether the next change is to be saved as a conflict.
    pub fn takes(&mut self, op: &Op) -> bool {
        if op.named().any(|ino| self.files.contains(&ino)) {
            self.has_begun = true;
            return true;
        }
        match op {
            Op::Upload(Upload::Create { dir, name, .. }) => {
                self.new_names.insert((*dir, name.clone()));
                false
            }
            // An incomplete file must not replace a whole one.
            Op::Upload(Upload::Rename { from_dir, from, .. }) => {
                let is_new = self.new_names.remove(&(*from_dir, from.clone()));
                self.has_begun && !is_new
            }
            // The withheld changes may have copied this file.
            Op::Delete(Delete::Unlink { .. }) => self.has_begun,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::chunk::WrappedKey;
    use proto::message::{AttrChange, FileKind, NewInode, Owner, Piece, Range, RenameHow, Source};

    const DIR: Ino = Ino(1);
    /// Has 10 bytes on the server.
    const OLD: Ino = Ino(2);
    const NEW: Ino = Ino(3);

    fn name(name: &str) -> Name {
        Name::new(name.as_bytes()).expect("valid")
    }

    fn write(ino: Ino, offset: Option<u64>) -> Op {
        let key = WrappedKey { key_epoch: 1, wrapped: [0; WrappedKey::BYTES] };
        let source = Source::Inline { payload_from: 0, payload_len: 0 };
        let pieces = vec![Piece { offset: offset.unwrap_or(0), len: 5, source, chunk_from: 0, key }];
        Op::Upload(Upload::Write { ino, at: offset.map_or(WriteAt::End, |_| WriteAt::Offsets), pieces, reserved: true })
    }

    fn resize(size: u64) -> Op {
        Op::Upload(Upload::Setattr { ino: OLD, change: AttrChange { size: Some(size), ..AttrChange::default() } })
    }

    fn create() -> Op {
        let (kind, uid, gid, ino) = (FileKind::File, Owner::Namespace, Owner::Namespace, Some(NEW));
        let new = NewInode { kind, mode: 0o600, umask: 0, uid, gid, rdev: 0, target: None, ino, reserved: false };
        Op::Upload(Upload::Create { dir: DIR, name: name("new"), new })
    }

    fn copy(len: u64) -> Op {
        Op::Upload(Upload::Clone { from: Range { ino: OLD, offset: 0, len }, to: NEW, to_offset: 0 })
    }

    fn rename(from: &str) -> Op {
        let (from, to) = (name(from), name("target"));
        Op::Upload(Upload::Rename { from_dir: DIR, from, to_dir: DIR, to, how: RenameHow::Replace })
    }

    fn unlink() -> Op {
        Op::Delete(Delete::Unlink { dir: DIR, name: name("source") })
    }

    /// The indices of the withheld changes.
    fn withheld(ops: &[Op]) -> Vec<usize> {
        let mut finder = GapFinder::new(files_to_measure(ops.iter()).into_iter().map(|ino| (ino, 10)).collect());
        ops.iter().for_each(|op| finder.add(op));
        let mut withheld = finder.finish();
        (0..ops.len()).filter(|index| withheld.takes(&ops[*index])).collect()
    }

    #[test]
    fn a_gap_withholds_every_change_to_its_file() {
        assert_eq!(withheld(&[write(OLD, Some(0)), write(OLD, Some(11)), write(OLD, None)]), [0, 1, 2]);
        assert_eq!(withheld(&[resize(11)]), [0]);
        assert_eq!(withheld(&[create(), copy(20), write(NEW, Some(20))]), [0, 1, 2]);
        assert_eq!(withheld(&[write(OLD, Some(11)), create(), copy(5)]), [0, 1, 2]);
    }

    #[test]
    fn changes_without_a_gap_and_holes_in_new_content_are_replayed() {
        assert!(withheld(&[write(OLD, Some(10)), write(OLD, None), write(OLD, Some(20)), resize(25)]).is_empty());
        assert!(withheld(&[resize(0), write(OLD, Some(99)), create(), write(NEW, Some(99))]).is_empty());
        assert!(withheld(&[create(), copy(99), write(NEW, Some(10)), rename("old"), unlink()]).is_empty());
    }

    #[test]
    fn nothing_is_removed_or_replaced_in_favour_of_an_incomplete_file() {
        let ops = [unlink(), write(OLD, Some(11)), rename("old"), unlink(), create(), rename("new")];
        assert_eq!(withheld(&ops), [1, 2, 3]);
    }
}
