//! The rules that depend on names and numbers: reserved names, the thresholds of holds, and git's and SQLite's files.

use super::{RelPath, STATE_DIR};
use kfs_engines::remote::{MOVED_PREFIX, RESTORE_PREFIX, TEMPORARY_PREFIX};
use kfs_engines::transfer::is_large;
use std::time::Duration;

pub use kfs_engines::job::mass_deletion::{FEW_FILES, is_mass_deletion};

/// Deletions within this time add up to a hold.
pub const WINDOW: Duration = Duration::from_secs(600);

/// The temporary names of transfers, `restore` and `share`.
const RESERVED_PREFIXES: [&str; 3] = [TEMPORARY_PREFIX, RESTORE_PREFIX, MOVED_PREFIX];
const JOURNAL_SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];
const LOCK_SUFFIX: &[u8] = b".lock";
const GIT_PARTS: [&str; 4] = ["objects", "refs", "packed-refs", "HEAD"];
const GIT_STORES: [&str; 3] = ["objects", "lfs", "annex"];
const BUILD_DIRS: [&str; 16] = [
    "build",
    "_build",
    "_site",
    "dist",
    "target",
    "out",
    "coverage",
    "node_modules",
    "__pycache__",
    ".venv",
    ".cache",
    ".gradle",
    ".next",
    ".tox",
    ".mypy_cache",
    ".pytest_cache",
];
pub const BUILD_EXTENSIONS: [&str; 5] = ["o", "a", "so", "class", "pyc"];
/// The prefixes and suffixes that editors and `patch` give backup files.
const BACKUP_AFFIXES: [(&str, &str); 13] = [
    ("", "~"),
    ("", ".bak"),
    ("", ".orig"),
    ("", ".save"),
    ("", ".swp"),
    ("", ".swo"),
    (".", ".swp"),
    (".", ".swo"),
    ("#", "#"),
    (".", ".un~"),
    (".", ".kate-swp"),
    ("", "___jb_old___"),
    ("", "___jb_tmp___"),
];

/// Content without which other files are harmful.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Prerequisite {
    GitObjects { repository: RelPath },
    Database(RelPath),
}

/// Whether a name belongs to kfs, and is never synced.
pub fn is_reserved(name: &[u8]) -> bool {
    name == STATE_DIR.as_bytes() || RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// Whether build tools commonly give this name to their output.
pub fn is_build_name(path: &RelPath) -> bool {
    BUILD_DIRS.iter().any(|name| name.as_bytes() == path.name()) || has_extension(path, &BUILD_EXTENSIONS)
}

pub fn has_extension(path: &RelPath, extensions: &[&str]) -> bool {
    path.as_path().extension().is_some_and(|own| extensions.iter().any(|it| own.eq_ignore_ascii_case(it)))
}

/// The paths of which this one may be a backup or swap file.
pub fn originals(path: &RelPath) -> impl Iterator<Item = RelPath> {
    BACKUP_AFFIXES.iter().filter_map(|(prefix, suffix)| {
        let name = path.name().strip_suffix(suffix.as_bytes())?.strip_prefix(prefix.as_bytes())?;
        (!name.is_empty()).then(|| path.parent().join(name))
    })
}

/// Moving a file there is a file manager's way to delete it.
pub fn is_desktop_trash(dir: &RelPath) -> bool {
    dir.name() == b".Trash" || dir.name().starts_with(b".Trash-") || dir.as_path().ends_with(".local/share/Trash")
}

/// Whether programs delete this file in their normal work. A stale lock or journal blocks its file or rolls it back.
pub fn is_routine(path: &RelPath, stays: impl Fn(&RelPath) -> bool) -> bool {
    let owner = database_of(path).or_else(|| path.bytes().strip_suffix(LOCK_SUFFIX).map(RelPath::new));
    owner.is_some_and(|owner| stays(&owner)) || is_git_metadata(path, stays)
}

/// Whether a path is inside an intact `.git` directory or bare repository.
pub fn is_git_metadata(path: &RelPath, exists: impl Fn(&RelPath) -> bool) -> bool {
    let is_repository =
        |dir: RelPath| ["HEAD", "refs", "objects/pack"].iter().all(|part| exists(&dir.join(part.as_bytes())));
    path.ancestry().map(|path| path.parent()).any(is_repository)
}

/// Whether a path in a repository holds versions of files, rather than the repository's current state.
pub fn is_git_content(path: &RelPath) -> bool {
    path.ancestry().any(|part| GIT_STORES.iter().any(|name| name.as_bytes() == part.name()))
        && database_of(path).is_none()
}

pub fn journals_of(database: &RelPath) -> [RelPath; 3] {
    JOURNAL_SUFFIXES.map(|suffix| RelPath::new(&[database.bytes(), suffix.as_bytes()].concat()))
}

/// The prerequisites that a copy of this file satisfies.
pub fn provided_by(path: &RelPath, size: u64, replaces: bool) -> impl Iterator<Item = Prerequisite> {
    let dir = path.parent();
    let (is_pack, is_loose) = (dir.name() == b"pack", dir.name().len() == 2);
    let has_objects = dir.parent().name() == b"objects" && (is_pack || is_loose && is_large(size));
    let objects = has_objects.then(|| Prerequisite::GitObjects { repository: dir.parent().parent() });
    // A small database is late too, if it waits for its writer.
    objects.into_iter().chain((is_large(size) || replaces).then(|| Prerequisite::Database(path.clone())))
}

/// The prerequisites that must be synced before this path is copied or deleted.
pub fn required_by(path: &RelPath, is_delete: bool) -> Vec<Prerequisite> {
    // New objects harm nothing, and a stale lock blocks git.
    let is_urgent =
        if is_delete { path.name().ends_with(LOCK_SUFFIX) } else { path.parent().parent().name() == b"objects" };
    if is_urgent {
        return Vec::new();
    }
    let parts = path.ancestry().filter(|part| GIT_PARTS.iter().any(|name| name.as_bytes() == part.name()));
    let objects = parts.map(|part| Prerequisite::GitObjects { repository: part.parent() });
    objects.chain(database_of(path).map(Prerequisite::Database)).collect()
}

pub fn database_of(journal: &RelPath) -> Option<RelPath> {
    JOURNAL_SUFFIXES.iter().find_map(|suffix| journal.bytes().strip_suffix(suffix.as_bytes())).map(RelPath::new)
}
