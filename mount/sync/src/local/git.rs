//! Reads the traces that git leaves in a work tree.

mod index;
mod repository;

pub use index::{Index, MAX_INDEX_BYTES, SHARED_INDEX};
pub use repository::{Repository, inside};

use super::disk::{self, Disk};
use crate::model::{
    BUILD_EXTENSIONS, DOT_GIT, GIT_IGNORE_FILE, GIT_MARKER, IGNORE_FILE, RelPath, has_extension, is_build_name,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const CHECKOUT_TIME: Duration = Duration::from_secs(2);
const MAX_LINK_BYTES: u64 = 8192;

pub fn is_build_output(disk: &Disk, withheld: &RelPath) -> bool {
    is_build_name(withheld)
        && disk.join(withheld).is_dir() != has_extension(withheld, &BUILD_EXTENSIONS)
        && has_checked_out_rules(&disk.join(withheld))
}

/// Whether a version control system may replace this file.
pub fn is_in_work_tree(file: &Path) -> bool {
    file.ancestors().any(|dir| [".git", ".hg", ".jj", ".svn"].iter().any(|name| dir.join(name).exists()))
}

pub fn dot_git(file: &Path) -> Option<PathBuf> {
    file.ancestors().map(|dir| dir.join(".git")).find(|path| path.exists())
}

/// Whether git's last switch of branches has written or removed an ignore file above this path, and none is newer.
fn has_checked_out_rules(path: &Path) -> bool {
    let Some(switched) = dot_git(path).and_then(|it| mtime(&repository(it).join("HEAD"))) else { return false };
    let (dirs, rules) = (
        || path.ancestors().skip(1),
        |dir: &Path| mtime(&dir.join(IGNORE_FILE)).max(mtime(&dir.join(GIT_IGNORE_FILE))),
    );
    let is_by_checkout = |time: SystemTime| switched.duration_since(time).is_ok_and(|age| age < CHECKOUT_TIME);
    dirs().filter_map(rules).all(|written| written <= switched)
        && dirs().filter_map(|dir| rules(dir).or_else(|| mtime(dir))).any(is_by_checkout)
}

/// Whether git is at work, or has written its index since a missing file was last seen.
pub fn may_have_removed(repository: &Path, seen: SystemTime) -> bool {
    repository.join("index.lock").exists() || mtime(&repository.join("index")) >= Some(seen)
}

/// Whether the directory or its `.git` has the marker.
pub fn has_marker(disk: &Disk, dir: &RelPath) -> bool {
    let dir = disk.join(dir);
    dir.join(GIT_MARKER).exists() || dir.join(DOT_GIT).join(GIT_MARKER).exists()
}

/// Whether the entry is in the directory of a repository or of a further work tree, as an index and its lock are.
pub fn is_beside_head(disk: &Disk, path: &RelPath) -> bool {
    disk.join(&path.parent()).join("HEAD").exists()
}

/// Whether it is the lock that even `git status` takes. On another machine, it would only block git.
pub fn is_index_lock(disk: &Disk, path: &RelPath) -> bool {
    path.name() == b"index.lock" && is_beside_head(disk, path)
}

/// Whether git is about to replace this index with what it has read earlier.
pub fn is_rewriting(disk: &Disk, path: &RelPath) -> bool {
    path.may_be_git_index() && disk::is_open_for_writing(&disk.join(path).with_extension("lock"))
}

fn mtime(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

pub fn repository(dot_git: PathBuf) -> PathBuf {
    // In a submodule or a further work tree, `.git` is a file that names the repository.
    let link = disk::open(&dot_git).and_then(|link| proto::text::read(link, MAX_LINK_BYTES)).ok();
    let target = link.and_then(|text| Some(dot_git.with_file_name(text.strip_prefix("gitdir:")?.trim())));
    target.unwrap_or(dot_git)
}
