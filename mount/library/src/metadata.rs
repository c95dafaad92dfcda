//! The handle's descriptions of files, entries and versions.

use kfs_engines::history::original::qualify;
use kfs_engines::history::versions::NamedVersion;
use kfs_engines::history::when::version_id;
use proto::NamespaceId;
use proto::message::{Attr, Author, FileKind, Mark, MarkId};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::SystemTime;

/// The attributes of a file or directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Metadata {
    pub kind: FileKind,
    /// In bytes.
    pub size: u64,
    /// The permission bits.
    pub mode: u32,
    pub modified: SystemTime,
    /// Changes with the content, and stays when the file is renamed. A copy has another id.
    pub content_id: u128,
}

/// A name in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DirEntry {
    pub name: OsString,
    pub metadata: Metadata,
}

/// A past or current state of a file.
#[derive(Clone, Debug)]
pub struct Version {
    /// The id that commands take with `--at`, such as `@42`.
    pub id: String,
    /// When history first shows it.
    pub time: SystemTime,
    /// The path that the file had then.
    pub path: PathBuf,
    pub metadata: Metadata,
    pub author: Option<Author>,
    pub(super) mark: Mark,
    pub(super) attr: Attr,
}

impl Metadata {
    /// For `/Shared` and the entries that lead to a share.
    pub(super) const VIRTUAL_DIR: Metadata =
        Metadata { kind: FileKind::Dir, size: 0, mode: 0o755, modified: SystemTime::UNIX_EPOCH, content_id: 0 };

    pub(super) fn of(attr: &Attr) -> Metadata {
        let version = rmp_serde::to_vec(&(attr.ino, attr.version, attr.size)).expect("numbers have an encoding");
        let content_id =
            u128::from_le_bytes(*blake3::hash(&version).as_bytes().first_chunk().expect("it has 32 bytes"));
        Metadata {
            kind: attr.kind,
            size: attr.size,
            mode: attr.mode,
            modified: SystemTime::from(attr.mtime),
            content_id,
        }
    }
}

impl DirEntry {
    pub(super) fn new(name: &[u8], metadata: Metadata) -> DirEntry {
        DirEntry { name: OsStr::from_bytes(name).to_owned(), metadata }
    }
}

impl Version {
    /// Converts a version from history. `current` is the namespace that holds the path now.
    pub(super) fn new(NamedVersion { path, version }: NamedVersion, current: NamespaceId) -> Version {
        let (mark, attr) = (version.first, version.attr);
        Version {
            id: qualify(version_id(&mark), attr.ino.namespace() != current),
            time: SystemTime::from(if mark.id == MarkId::LEGACY { attr.mtime } else { mark.time }),
            path: path.into(),
            metadata: Metadata::of(&attr),
            author: version.authors.written_by,
            mark,
            attr,
        }
    }
}
