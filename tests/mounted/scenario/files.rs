//! File contents that say where they were written, and trees of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// File contents by remote path.
pub type Files = BTreeMap<PathBuf, Content>;

/// The first line of a file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Label {
    /// The write's sequence number across all devices.
    pub serial: u64,
    pub written_to: PathBuf,
    /// The folder that ignores this file.
    pub ignored_by: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content {
    pub label: Option<Label>,
    hash: String,
}

impl Label {
    /// The label, then `size` bytes that no other file has.
    pub fn fill(&self, size: usize) -> Vec<u8> {
        let (line, mut noise) = (serde_json::to_vec(self).expect("paths are UTF-8"), vec![0; size]);
        blake3::Hasher::new().update(&line).finalize_xof().fill(&mut noise);
        [line, noise].join(&b'\n')
    }
}

impl Content {
    pub fn of(bytes: &[u8]) -> Content {
        let label = bytes.split(|byte| *byte == b'\n').next().and_then(|line| serde_json::from_slice(line).ok());
        Content { label, hash: blake3::hash(bytes).to_hex()[..16].to_owned() }
    }

    pub fn is_ignored(&self) -> bool {
        self.label.as_ref().is_some_and(|label| label.ignored_by.is_some())
    }
}

/// Follows the link `Shared`. Skips sync's state and trash, and temporary files.
pub fn read(local: &Path, remote: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    for entry in fs::read_dir(local)? {
        let name = entry?.file_name();
        if name == ".kfs" || name.as_encoded_bytes().starts_with(b".kfs-") {
            continue;
        }
        let (local, remote) = (local.join(&name), remote.join(&name));
        if local.is_dir() {
            files.append(&mut read(&local, &remote)?);
        } else {
            files.insert(remote, Content::of(&fs::read(local)?));
        }
    }
    Ok(files)
}

pub fn below(files: &Files, dir: impl AsRef<Path>) -> Files {
    files.clone().into_iter().filter(|(path, _)| path.starts_with(&dir)).collect()
}

pub fn differences<'a>(one: &'a Files, other: &'a Files) -> Vec<&'a PathBuf> {
    let changed = one.keys().filter(|path| one.get(*path) != other.get(*path));
    changed.chain(other.keys().filter(|path| !one.contains_key(*path))).collect()
}
