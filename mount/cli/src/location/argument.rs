//! Reads one path argument: as the file that the shell means if it leads into a mount or synced folder, and else from
//! the remote root.

use super::{Origin, from_root};
use kfs_base::escape::{quoted, shown};
use kfs_engines::error::{Context, Result, ensure};
use kfs_engines::remote::{SCHEME, join, means_directory, strip_scheme};
use kfs_sys::mountinfo::{self, MountEntry};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

pub const HISTORY_DIR: &str = ".kfs-history";

pub struct Argument {
    pub given: PathBuf,
    pub remote: OsString,
    pub start: Start,
}

#[derive(PartialEq, Eq)]
pub enum Start {
    /// It names the scheme.
    Url,
    Root,
    /// It is relative, and the working directory is in a mount or synced folder.
    WorkingDir,
    /// This first part of it leads into a mount or synced folder from outside.
    Entrance(PathBuf),
}

/// Reads each argument, and finds the mount or synced folder that holds it.
pub fn look_up(given: &[OsString], timeout: Duration) -> Result<Vec<(Argument, Option<Origin>)>> {
    if given.iter().all(|path| strip_scheme(path).is_some()) {
        return Ok(given.iter().map(|path| (Argument::remote(path), None)).collect());
    }
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    let has_relative = given.iter().any(|path| Path::new(path).is_relative() && strip_scheme(path).is_none());
    let is_inside = has_relative && Origin::of_working_dir(&mounts)?.is_some();
    let paths = given.to_vec();
    let (sender, results) = std::sync::mpsc::channel();
    // A lookup in a stalled mount blocks its thread.
    let read_all = move || {
        let mounts = with_automounts(mounts, &paths);
        paths.iter().all(|path| sender.send(Argument::read(&mounts, path.as_ref(), is_inside)).is_ok())
    };
    let reader = std::thread::Builder::new().spawn(read_all).context("cannot start a thread")?;
    let receive = |path: &OsString| {
        results.recv_timeout(timeout).ok().with_context(|| {
            format!("timed out looking up {}; see `kfs status`, or for a remote path write {}", shown(path), url(path))
        })?
    };
    let found = given.iter().map(receive).collect::<Result<_>>()?;
    // Loading a configuration may set environment variables, which needs a single thread.
    let _ = reader.join();
    Ok(found)
}

/// The spelling of a remote path that has no other meaning, quoted for a shell.
pub fn url(remote: impl AsRef<Path>) -> String {
    quoted(as_url(from_root(remote).as_os_str()))
}

pub fn as_url(remote: &OsStr) -> OsString {
    [SCHEME.as_ref(), remote].into_iter().collect()
}

impl Argument {
    /// Reads the argument from the root, without a local lookup.
    pub fn remote(given: &OsStr) -> Argument {
        let Some(rest) = strip_scheme(given) else {
            return Argument { given: given.into(), remote: given.into(), start: Start::Root };
        };
        let remote = if rest.as_bytes().starts_with(b"/") { rest.into() } else { join("/".as_ref(), rest) };
        Argument { given: given.into(), remote, start: Start::Url }
    }

    pub fn is_local(&self) -> bool {
        matches!(self.start, Start::WorkingDir | Start::Entrance(_))
    }

    /// Whether it names another file than it would from the root.
    pub fn is_translated(&self) -> bool {
        self.is_local() && self.given != Path::new(&self.remote)
    }

    fn read(mounts: &[MountEntry], path: &Path, is_inside: bool) -> Result<(Argument, Option<Origin>)> {
        let remote = Argument::remote(path.as_os_str());
        let starts_inside = is_inside && path.is_relative();
        let is_empty = path.as_os_str().is_empty();
        ensure!(!is_empty || !starts_inside, "the path is empty; name a file or directory");
        if is_empty || remote.start == Start::Url || lacks_first_name(path) {
            return Ok((remote, None));
        }
        let Some((origin, translated)) = Origin::of_path(mounts, path)? else {
            ensure!(
                !starts_inside,
                "{} leads out of this mount or synced folder; start a remote path with /",
                shown(path)
            );
            ensure!(
                !passes_through_mount(mounts, path),
                "{} leads out of its mount; for a remote path, write {}",
                shown(path),
                url(path)
            );
            return Ok((remote, None));
        };
        ensure!(
            !matches!(origin, Origin::Mount(_)) || translated.iter().all(|name| name != HISTORY_DIR),
            "{} is in {HISTORY_DIR}, which commands do not enter; name the current path, and add --at WHEN",
            shown(path)
        );
        let start = if starts_inside { Start::WorkingDir } else { Start::Entrance(entrance(mounts, path, &origin)) };
        let mut argument = Argument { start, ..remote };
        if translated != from_root(path) {
            argument.remote = with_ending(translated.into(), path.as_os_str());
        }
        Ok((argument, Some(origin)))
    }
}

/// The mount table, after starting the automounts of kfs that the paths lead into.
fn with_automounts(mounts: Vec<MountEntry>, paths: &[OsString]) -> Vec<MountEntry> {
    let mut idle = crate::autostart::fstab::mountpoints();
    idle.retain(|dir| mountinfo::at(&mounts, dir).is_some_and(|mount| mount.fstype == "autofs"));
    idle.retain(|dir| paths.iter().any(|path| std::path::absolute(path).is_ok_and(|path| path.starts_with(dir))));
    if idle.is_empty() {
        return mounts;
    }
    idle.iter().for_each(|dir| drop(dir.read_dir()));
    mountinfo::read().unwrap_or(mounts)
}

/// Most remote paths need only this one lookup.
fn lacks_first_name(path: &Path) -> bool {
    let first = PathBuf::from_iter(path.components().take(2));
    path.is_absolute() && (first.parent().is_none() || first.symlink_metadata().is_err())
}

fn passes_through_mount(mounts: &[MountEntry], path: &Path) -> bool {
    let is_mountpoint = |dir: &Path| mountinfo::at(mounts, dir).is_some_and(|mount| mount.is_kfs());
    std::path::absolute(path).is_ok_and(|path| path.ancestors().any(is_mountpoint))
}

/// The shortest start of `path` that leads into `origin`.
fn entrance(mounts: &[MountEntry], path: &Path, origin: &Origin) -> PathBuf {
    let starts = Vec::from_iter(path.ancestors().filter(|above| above.file_name().is_some()));
    let is_top = |start: &&&Path| std::path::absolute(start).is_ok_and(|start| start == origin.dir());
    let leads_in =
        |start: &&&Path| matches!(Origin::of_path(mounts, start), Ok(Some((other, _))) if other.is_same(origin));
    starts.iter().find(is_top).or_else(|| starts.iter().rfind(leads_in)).unwrap_or(&path).to_path_buf()
}

/// Keeps a final slash or dot, by which commands tell a directory's content from the directory.
fn with_ending(remote: OsString, given: &OsStr) -> OsString {
    if Path::new(given).file_name().is_none() || given.as_bytes().ends_with(b"/.") {
        join(&remote, Component::CurDir.as_os_str())
    } else if means_directory(given) {
        join(&remote, "".as_ref())
    } else {
        remote
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remote_path_ends_as_the_argument_does() {
        let ended = ["a", "a/", ".", "./", "..", "a/."].map(|given| with_ending("/d".into(), given.as_ref()));
        assert_eq!(ended, ["/d", "/d/", "/d/.", "/d/.", "/d/.", "/d/."]);
    }

    #[test]
    fn a_url_starts_at_the_root() {
        let remote = ["kfs:///a/", "kfs://a", "kfs://", "kfs:a"].map(|given| Argument::remote(given.as_ref()).remote);
        assert_eq!(remote, ["/a/", "/a", "/", "kfs:a"]);
    }
}
