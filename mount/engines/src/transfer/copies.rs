//! Remembers the copies that transfers have made, so that `-u` can tell them from edits.
//!
//! A target is newer than its source if someone has edited it later. Its mtime cannot show that: a plain copy gets the
//! time of the copying, and a source can go back to an older version.
//!
//! The record is a cache in the state directory. A missing entry costs a question, and never a file.

use crate::job::{Node, Source, mtime_of};
use crate::remote::{names, path_of};
use proto::Time;
use proto::message::Attr;
use rustix::process::{Resource, getrlimit};
use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::fs::{self, DirBuilder, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;

const FILE: &str = "copies";
/// A full file gets this extension, and replaces the one before it.
const OLDER: &str = "old";
const MAX_FILE_BYTES: u64 = 8 << 20;
const MAX_UNSAVED_BYTES: usize = 16 << 10;
/// A digest of the source's path and the copy's state, and then the source's mtime.
const ENTRY_BYTES: usize = 2 * size_of::<Digest>();

type Digest = [u8; 8];

pub struct Copies {
    file: Option<PathBuf>,
    unsaved: RefCell<Vec<u8>>,
    /// Read only once a target looks newer than its source.
    saved: OnceCell<HashMap<Digest, Digest>>,
}

/// A state of a target, which any edit ends.
pub struct CopyState([i64; 6]);

/// How a source compares with the time when it was copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinceCopy {
    SameMtime,
    OtherMtime,
}

impl Copies {
    pub fn of_user() -> Copies {
        Copies::inside(kfs_client::state_dir())
    }

    fn inside(state_dir: Option<PathBuf>) -> Copies {
        Copies { file: state_dir.map(|dir| dir.join(FILE)), unsaved: RefCell::default(), saved: OnceCell::new() }
    }

    pub fn add(&self, source: &Source, copy: &CopyState) {
        let mut unsaved = self.unsaved.borrow_mut();
        unsaved.extend(key(source, copy));
        unsaved.extend(mtime_digest(source));
        if unsaved.len() >= MAX_UNSAVED_BYTES {
            let _ = self.save(&std::mem::take(&mut *unsaved));
        }
    }

    /// `None` unless `target` is a copy of this source that nobody has changed.
    pub fn find(&self, source: &Source, target: &Node) -> Option<SinceCopy> {
        let state = match target {
            Node::Local(meta) => CopyState::from(&**meta),
            _ => CopyState::from(&target.entry()?.attr),
        };
        let mtime = self.saved.get_or_init(|| self.load()).get(&key(source, &state))?;
        Some(if *mtime == mtime_digest(source) { SinceCopy::SameMtime } else { SinceCopy::OtherMtime })
    }

    fn load(&self) -> HashMap<Digest, Digest> {
        let mut entries = HashMap::new();
        let Some(file) = &self.file else { return entries };
        for path in [&file.with_extension(OLDER), file] {
            let mut bytes = Vec::new();
            let _ = File::open(path).and_then(|file| file.take(2 * MAX_FILE_BYTES).read_to_end(&mut bytes));
            let (digests, _) = bytes.as_chunks();
            entries.extend(digests.as_chunks().0.iter().map(|[key, mtime]| (*key, *mtime)));
        }
        entries
    }

    /// One append, so that concurrent commands keep each other's entries.
    fn save(&self, entries: &[u8]) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        // A write beyond `ulimit -f` kills a program that uses the library. The margin is for concurrent appends.
        let limit = getrlimit(Resource::Fsize).current.map_or(MAX_FILE_BYTES, |bytes| MAX_FILE_BYTES.min(bytes / 2));
        if entries.is_empty() || entries.len() as u64 > limit {
            return Ok(());
        }
        DirBuilder::new().recursive(true).mode(0o700).create(super::dir_of(file))?;
        let bytes = file.metadata().map_or(0, |meta| meta.len());
        // A full disk can leave part of an entry, which would shift all later ones.
        if bytes + entries.len() as u64 > limit || !bytes.is_multiple_of(ENTRY_BYTES as u64) {
            fs::rename(file, file.with_extension(OLDER))?;
        }
        File::options().append(true).create(true).mode(0o600).open(file)?.write_all(entries)
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        let _ = self.save(&self.unsaved.take());
    }
}

impl From<&Attr> for CopyState {
    fn from(Attr { ino, version, mtime, .. }: &Attr) -> CopyState {
        let epoch = i64::from(version.epoch.0);
        CopyState([ino.0 as i64, epoch, version.offset as i64, version.index.into(), mtime.secs, mtime.nanos.into()])
    }
}

/// Omits the ctime, which `chmod` and the final rename of a download change.
impl From<&Metadata> for CopyState {
    fn from(meta: &Metadata) -> CopyState {
        let Time { secs, nanos } = mtime_of(meta);
        CopyState([meta.ino() as i64, -1, meta.len() as i64, 0, secs, nanos.into()])
    }
}

/// Includes the source's account and path, because a copy of another file is an edit like any other.
fn key(source: &Source, copy: &CopyState) -> Digest {
    let path = match source.node {
        Node::Local(_) => PathBuf::from_iter(&std::path::absolute(&source.path).unwrap_or_default()).into_os_string(),
        _ => path_of(&names(source.path.as_os_str()).unwrap_or_default()),
    };
    let client = source.node.entry().map(|entry| entry.tree.session.client());
    let account =
        client.map_or_else(String::new, |client| format!("{}:{}", client.prefix(), client.home().namespace().0));
    digest(&[copy.0.map(i64::to_le_bytes).as_flattened(), account.as_bytes(), path.as_bytes()].concat())
}

fn mtime_digest(source: &Source) -> Digest {
    let Time { secs, nanos } = source.node.facts().mtime;
    secs.wrapping_mul(1_000_000_000).wrapping_add(nanos.into()).to_le_bytes()
}

fn digest(bytes: &[u8]) -> Digest {
    *blake3::hash(bytes).as_bytes().first_chunk().expect("a hash has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::time::UNIX_EPOCH;

    fn source(path: &Path) -> Source {
        Source::named(path.metadata().unwrap().into(), path, 0)
    }

    #[test]
    fn only_the_unchanged_copy_of_the_same_source_is_found_even_after_a_torn_append() {
        let dir = tempfile::tempdir().unwrap();
        let [original, other, copy] = ["original", "other", "copy"].map(|name| dir.path().join(name));
        for path in [&original, &other, &copy] {
            fs::write(path, "old").unwrap();
        }
        fs::write(dir.path().join(FILE), "torn").unwrap();
        let open = || Copies::inside(Some(dir.path().to_owned()));
        open().add(&source(&original), &CopyState::from(&copy.metadata().unwrap()));

        let find = |path| open().find(&source(path), &copy.metadata().unwrap().into());
        assert_eq!(find(&original), Some(SinceCopy::SameMtime));
        assert_eq!(find(&other), None);
        File::open(&original).unwrap().set_modified(UNIX_EPOCH).unwrap();
        assert_eq!(find(&original), Some(SinceCopy::OtherMtime));
        fs::write(&copy, "edited").unwrap();
        assert_eq!(find(&original), None);
    }
}
