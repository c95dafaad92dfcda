//! Reads the traces that git leaves in a work tree.

mod index;
mod kind;
pub mod lists;
pub mod reflog;
mod repository;

pub use index::{Index, MAX_INDEX_BYTES, SHARED_INDEX};
pub use kind::{Kind, classify};
pub use repository::{Repository, inside};

use super::disk::{self, Disk};
use crate::model::{
    BUILD_EXTENSIONS, DOT_GIT, GIT_IGNORE_FILE, GIT_MARKER, IGNORE_FILE, RelPath, has_extension, is_build_name,
};
use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const STASH_LOG: &str = "logs/refs/stash";
pub const MAX_MERGED_BYTES: u64 = 64 << 20;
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

pub fn kind(disk: &Disk, path: &RelPath) -> Option<Kind> {
    classify(path, |part| disk.join(part).exists()).map(|(_, kind)| kind)
}

/// Adds the entries of the local reflog to the downloaded one. Returns whether both were small enough.
pub fn merge_logs(local: &Path, downloaded: &Path) -> io::Result<bool> {
    let read = |file| read_start(file, MAX_MERGED_BYTES + 1);
    let (own, remote) = (read(local)?, read(downloaded)?);
    if own.len().max(remote.len()) as u64 > MAX_MERGED_BYTES {
        return Ok(false);
    }
    let merge = if local.ends_with(STASH_LOG) { reflog::merge_stashes } else { reflog::merge };
    std::fs::write(downloaded, merge(&own, &remote)).map(|()| true)
}

/// The `.git` of the work tree that an entry of `worktrees` names, if this machine has it.
pub fn work_tree_link(entry: &Path) -> Option<PathBuf> {
    let link = read_start(&entry.join("gitdir"), MAX_LINK_BYTES).ok()?;
    entry.join(OsStr::from_bytes(link.trim_ascii_end())).canonicalize().ok().filter(|dot_git| dot_git.is_file())
}

/// Whether git is about to replace this index with what it has read earlier.
pub fn is_rewriting(disk: &Disk, path: &RelPath) -> bool {
    path.may_be_git_index() && disk::is_open_for_writing(&disk.join(path).with_extension("lock"))
}

fn read_start(file: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    disk::open(file)?.take(max_bytes).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn mtime(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

pub fn repository(dot_git: PathBuf) -> PathBuf {
    // In a submodule or a further work tree, `.git` is a file that names the repository.
    let link = disk::open(&dot_git).and_then(|link| kfs_base::text::read(link, MAX_LINK_BYTES)).ok();
    let target = link.and_then(|text| Some(dot_git.with_file_name(text.strip_prefix("gitdir:")?.trim())));
    target.unwrap_or(dot_git)
}
