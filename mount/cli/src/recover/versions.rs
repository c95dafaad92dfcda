//! Groups a file's conflicts into versions. Each truncation to size 0 starts a new version.

use super::Change;
use kfs_client::ContentKeys;
use kfs_engines::error::Result;
use proto::Ino;
use proto::message::{AttrChange, FileKind, NewInode, Op, Upload, WriteAt};
use rustix::fs::{FallocateFlags, fallocate};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// How much of a file's content the conflicts hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    /// All changes since the file was created or emptied.
    Whole,
    Ranges,
    /// Only appended data, whose offset is unknown.
    Appended,
}

/// The changes that are recovered into one local file.
pub(super) struct Version<'a> {
    coverage: Coverage,
    /// The first change creates the file.
    pub starts_with_create: bool,
    /// The file was emptied afterwards.
    is_earlier: bool,
    changes: Vec<&'a Change>,
}

/// The versions of each file, oldest first. A version without content is omitted, unless the file ended up empty.
pub(super) fn by_file(changes: &[Change]) -> BTreeMap<Ino, Vec<Version<'_>>> {
    let mut files: BTreeMap<Ino, Vec<Version>> = BTreeMap::new();
    for change in changes {
        let Op::Upload(upload) = &change.op else { continue };
        let (ino, coverage) = match upload {
            Upload::Create { new: NewInode { kind: FileKind::File, ino: Some(ino), .. }, .. }
            | Upload::Setattr { ino, change: AttrChange { size: Some(0), .. } } => (ino, Coverage::Whole),
            Upload::Write { ino, at: WriteAt::End, .. } => (ino, Coverage::Appended),
            Upload::Write { ino, .. }
            | Upload::Setattr { ino, change: AttrChange { size: Some(_), .. } }
            | Upload::Fallocate { ino, .. }
            | Upload::Clone { to: ino, .. } => (ino, Coverage::Ranges),
            _ => continue,
        };
        let versions = files.entry(*ino).or_default();
        if coverage == Coverage::Whole {
            versions.iter_mut().for_each(|version| version.is_earlier = true);
        }
        let continues =
            |version: &&mut Version| !version.is_earlier && [Coverage::Whole, coverage].contains(&version.coverage);
        match versions.iter_mut().rfind(continues) {
            Some(version) => version.changes.push(change),
            None => {
                let starts_with_create = matches!(upload, Upload::Create { .. });
                versions.push(Version { coverage, starts_with_create, is_earlier: false, changes: vec![change] });
            }
        }
    }
    for versions in files.values_mut() {
        versions
            .retain(|version| version.has_content() || (version.coverage == Coverage::Whole && !version.is_earlier));
    }
    files
}

impl Version<'_> {
    pub fn has_content(&self) -> bool {
        self.changes.iter().any(|change| matches!(change.op, Op::Upload(Upload::Write { .. } | Upload::Clone { .. })))
    }

    /// The note after the file's name, which warns that it is partial or outdated.
    pub fn remark(&self) -> &'static str {
        match (self.coverage, self.is_earlier) {
            (Coverage::Whole, false) => "",
            (Coverage::Whole, true) => ": an earlier version",
            (Coverage::Ranges, false) => ": only the ranges that were changed, with zeros for the rest",
            (Coverage::Ranges, true) => {
                ": only the ranges that were changed in an earlier version, with zeros for the rest"
            }
            (Coverage::Appended, false) => ": only the appended data",
            (Coverage::Appended, true) => ": only the data appended to an earlier version",
        }
    }

    /// Writes the version to the empty file at `path`. Reports each missing piece on stderr, and returns their number.
    pub fn write(&self, path: &Path, keys: &ContentKeys) -> Result<usize> {
        let (file, mut missing) = (OpenOptions::new().write(true).open(path)?, 0);
        let mut report_missing = |what: std::fmt::Arguments| {
            missing += 1;
            kfs_base::errln!("kfs: {} lacks {what}", path.display());
        };
        for change in &self.changes {
            match &change.op {
                Op::Upload(Upload::Write { at, pieces, .. }) => {
                    let mut conflict = change.open(keys)?;
                    let from = if *at == WriteAt::End { file.metadata()?.len() } else { 0 };
                    for piece in pieces {
                        let offset = from + piece.offset;
                        match conflict.content(piece, keys) {
                            Ok(content) => file.write_all_at(&content, offset)?,
                            Err(error) => report_missing(format_args!("{} bytes at {offset}: {error}", piece.len)),
                        }
                    }
                }
                Op::Upload(Upload::Setattr { change: AttrChange { size: Some(size), .. }, .. }) => {
                    file.set_len(*size)?;
                }
                Op::Upload(Upload::Fallocate { offset, len, how, .. }) => {
                    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    if how.clears()
                        && let Err(error) = fallocate(&file, hole, *offset, *len)
                    {
                        report_missing(format_args!("a hole of {len} bytes at {offset}: {error}"));
                    }
                    if how.extends() {
                        file.set_len(file.metadata()?.len().max(offset.saturating_add(*len)))?;
                    }
                }
                Op::Upload(Upload::Clone { from, to_offset, .. }) => {
                    report_missing(format_args!(
                        "up to {} bytes at {to_offset}, copied from inode {}",
                        from.len, from.ino.0
                    ));
                }
                _ => {}
            }
        }
        file.sync_all()?;
        Ok(missing)
    }
}
