//! The one rule that keeps kfs's own secrets and state out of `put -r`, `get -r` and sync, in both directions.
//!
//! It applies only below the top of a transfer, so a path that the user names is copied whole. Files are recognised by
//! their path, which also covers those that do not exist yet, and by identity, which covers hard links and renames.
//! Secrets are also recognised by content, which covers copies.

use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Mutex;
use std::time::SystemTime;

/// Holds the pairing, state and trash of a synced folder.
pub const STATE_DIR: &str = ".kfs";
/// Why such a path is skipped.
pub const REASON: &str = "kfs's own logins, secrets and state stay on their machine";
/// The fewest hex digits of the cluster's hash in the name of a saved login's directory.
const MIN_CLUSTER_DIGITS: usize = 8;
const MAX_FORMER_FILES: usize = 256;
const MAX_SECRET_BYTES: u64 = 1 << 20;
/// How the secret files that kfs writes begin, after any comments.
const SECRET_TITLES: [&str; 4] =
    ["kfs_invitation =", "kfs recovery key, version", "kfs cluster key, version", "kfs device credential, version"];
const MAX_TITLE_OFFSET: u64 = 1024;

/// The files and directories that kfs uses on this machine.
#[derive(Default)]
pub struct OwnFiles(pub Vec<(PathBuf, Kind)>);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Secret,
    State,
}

/// The rule for one local tree. All paths are relative to its top.
#[derive(Default)]
pub struct Exclusions {
    paths: BTreeMap<PathBuf, Kind>,
    identities: Vec<Identity>,
    contents: Vec<Content>,
    /// The top is one of kfs's own directories, so the user has named its secrets.
    is_named: bool,
    /// The file last seen at each of `paths`, because a save gives it a new identity.
    latest: Mutex<BTreeMap<PathBuf, Identity>>,
}

#[derive(PartialEq, Eq)]
struct Identity {
    device: u64,
    inode: u64,
    /// The creation time, or else the mtime. It tells a new file from a deleted one with the same inode number.
    time: Option<SystemTime>,
}

#[derive(PartialEq, Eq)]
struct Content {
    bytes: u64,
    hash: blake3::Hash,
}

impl OwnFiles {
    /// The exclusions for a transfer of the local tree `top`, which need not exist.
    pub fn below(&self, top: &Path) -> Exclusions {
        let (tops, top_identity) = (spellings(top), Identity::at(top));
        // Compare device and inode too, because a bind mount gives `top` another path.
        let is_top = |dir: &&Path| tops.contains(*dir) || top_identity.is_some() && Identity::at(dir) == top_identity;
        let mut found = Exclusions::default();
        for (file, kind) in &self.0 {
            found.identities.extend(Identity::at(file));
            if *kind == Kind::Secret {
                found.contents.extend(Content::at(file));
            }
            for path in spellings(file) {
                if tops.iter().any(|top| top.starts_with(&path)) {
                    return Exclusions { is_named: true, ..Exclusions::default() };
                }
                let relative = path.ancestors().skip(1).find(is_top).and_then(|top| path.strip_prefix(top).ok());
                found.paths.extend(relative.map(|path| (path.to_owned(), *kind)));
            }
        }
        found
    }

    /// Whether a symlink leads to one of these files, into one of these directories, or into a synced folder's state.
    pub(super) fn are_behind(&self, link: &Path) -> bool {
        let Ok(real) = link.canonicalize() else { return false };
        is_saved_credential(&real)
            || real.iter().any(|name| name == STATE_DIR)
            || self.0.iter().any(|(file, _)| file.canonicalize().is_ok_and(|file| real.starts_with(file)))
    }
}

impl Exclusions {
    /// Adds the files of a reloaded configuration. Former secrets stay excluded, because they may still be valid.
    pub fn extend(&mut self, newer: Exclusions) {
        fn add<T: PartialEq>(known: &mut Vec<T>, newer: Vec<T>) {
            known.retain(|old| !newer.contains(old));
            known.truncate(MAX_FORMER_FILES);
            known.extend(newer);
        }
        self.paths.extend(newer.paths);
        add(&mut self.identities, newer.identities);
        add(&mut self.contents, newer.contents);
    }

    /// Whether to skip this entry, with everything below it.
    pub fn has_path(&self, path: &Path) -> bool {
        path.ends_with(STATE_DIR) || self.paths.contains_key(path) || is_saved_credential(path)
    }

    /// Whether this local entry is one of kfs's own files, under any name.
    pub fn has_file(&self, meta: &Metadata) -> bool {
        let (found, latest) = (Identity::of(meta), lock(&self.latest));
        self.identities.iter().chain(latest.values()).any(|identity| *identity == found)
    }

    /// Whether this local entry is a copy of a secret. Only a file of the same size is read.
    pub fn has_copy(&self, meta: &Metadata, local: impl FnOnce() -> PathBuf) -> bool {
        meta.is_file()
            && self.contents.iter().any(|content| content.bytes == meta.len())
            && Content::at(&local()).is_some_and(|content| self.contents.contains(&content))
    }

    /// Whether this local entry is a secret that kfs has issued, for whatever machine.
    pub fn has_issued_secret(&self, path: &Path, meta: &Metadata) -> bool {
        !self.is_named && is_issued_secret(path, meta)
    }

    /// Notes the local entry at `path`, so that a secret stays excluded if it is saved and then moved.
    pub fn observe(&self, path: &Path, meta: &Metadata) {
        if self.paths.contains_key(path) {
            lock(&self.latest).insert(path.to_owned(), Identity::of(meta));
        }
    }

    pub fn has_path_below(&self, dir: &Path) -> bool {
        self.paths.keys().any(|path| path != dir && path.starts_with(dir))
    }

    /// The topmost paths that hold secrets.
    pub fn secrets(&self) -> impl Iterator<Item = &Path> {
        let is_secret = |path: &Path| self.paths.get(path) == Some(&Kind::Secret);
        let paths = self.paths.keys().map(PathBuf::as_path);
        paths.filter(move |path| is_secret(path) && !path.ancestors().skip(1).any(is_secret))
    }
}

impl Identity {
    fn at(path: &Path) -> Option<Identity> {
        path.metadata().ok().as_ref().map(Identity::of)
    }

    fn of(meta: &Metadata) -> Identity {
        Identity { device: meta.dev(), inode: meta.ino(), time: meta.created().or_else(|_| meta.modified()).ok() }
    }
}

impl Content {
    fn at(path: &Path) -> Option<Content> {
        // A password can come from a pipe, which must not be read again.
        let bytes =
            path.metadata().ok().filter(|meta| meta.is_file() && (1..=MAX_SECRET_BYTES).contains(&meta.len()))?.len();
        let file = File::open(path).ok()?.take(bytes);
        Some(Content { bytes, hash: blake3::Hasher::new().update_reader(file).ok()?.finalize() })
    }
}

/// The message of `put` and `get` for a skipped path.
pub(super) fn notice(path: &Path) -> String {
    format!("skipped {}: {REASON}; to copy it, name it in the command", shown(path))
}

/// Matches `DIR/USER-CLUSTER/credential` and its conflict copies, also in a backup or another account's home.
pub fn is_saved_credential(path: &Path) -> bool {
    let mut names = path.iter().rev().map_while(OsStr::to_str);
    let is_cluster = |hash: &str| hash.len() >= MIN_CLUSTER_DIGITS && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    names.next().is_some_and(|file| file == "credential" || file.starts_with("credential (conflict "))
        && names.next().and_then(|dir| dir.rsplit_once('-')).is_some_and(|(_, hash)| is_cluster(hash))
        // A shorter path means that the user has named the directory of logins, which is then copied.
        && path.iter().count() > 2
}

pub(super) fn is_issued_secret(path: &Path, meta: &Metadata) -> bool {
    meta.is_file()
        && (1..=MAX_SECRET_BYTES).contains(&meta.len())
        && super::sources::open_file(path).is_ok_and(has_secret_format)
}

/// Whether the content begins like an invitation, a recovery key, a cluster key or a credential.
pub fn has_secret_format(content: impl Read) -> bool {
    let Ok(start) = kfs_base::text::read(content.take(MAX_TITLE_OFFSET), MAX_TITLE_OFFSET) else { return false };
    let first = start.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| SECRET_TITLES.iter().any(|title| line.starts_with(title)))
}

/// The absolute forms of a path, with none, some or all of its symlinks resolved.
fn spellings(path: &Path) -> BTreeSet<PathBuf> {
    let path = std::path::absolute(path).unwrap_or_default();
    let resolve = |dir: &Path| -> Option<PathBuf> {
        Some(dir.canonicalize().ok()?.iter().chain(path.strip_prefix(dir).ok()?).collect())
    };
    let is_direct = |path: &PathBuf| path.components().all(|part| part != Component::ParentDir);
    path.ancestors().filter_map(resolve).filter(is_direct).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_rotated_key_and_its_predecessor_are_both_excluded() {
        let (dir, mut all) = (tempfile::tempdir().unwrap(), Exclusions::default());
        for name in ["old", "new", "new"] {
            fs::write(dir.path().join(name), name).unwrap();
            all.extend(OwnFiles(vec![(dir.path().join(name), Kind::Secret)]).below(dir.path()));
        }
        assert!(all.has_path("old".as_ref()) && all.has_path("new".as_ref()));
        assert_eq!(all.contents.len(), 2);
    }

    #[test]
    fn every_route_to_a_file_is_excluded() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        fs::create_dir(at("dotfiles")).unwrap();
        std::os::unix::fs::symlink("dotfiles", at("config")).unwrap();
        fs::write(at("config/password"), "secret").unwrap();
        fs::hard_link(at("config/password"), at("alias")).unwrap();
        let own = OwnFiles(vec![(at("config/password"), Kind::Secret), (at("missing/kfs"), Kind::State)]);
        let excluded = own.below(&at("dotfiles/.."));
        for path in ["config/password", "dotfiles/password", "missing/kfs", "a/.kfs", "backup/a-0123abcd/credential"] {
            assert!(excluded.has_path(path.as_ref()), "{path}");
        }
        for path in ["password", "config", "a.kfs", ".kfsignore", "logins/a-0123abcd", "logins/a-b/credential"] {
            assert!(!excluded.has_path(path.as_ref()), "{path}");
        }
        assert!(excluded.has_file(&at("alias").metadata().unwrap()));
        assert!(!excluded.has_file(&at("config").metadata().unwrap()));
        assert!(own.below(&at("missing")).has_path("kfs".as_ref()));

        for (content, is_copy) in [("secret", true), ("public", false)] {
            fs::write(at("copy"), content).unwrap();
            assert_eq!(excluded.has_copy(&at("copy").metadata().unwrap(), || at("copy")), is_copy);
        }

        fs::write(at("saved"), "new secret").unwrap();
        let saved = at("saved").metadata().unwrap();
        excluded.observe("saved".as_ref(), &saved);
        assert!(!excluded.has_file(&saved));
        excluded.observe("config/password".as_ref(), &saved);
        assert!(excluded.has_file(&saved));
    }
}
