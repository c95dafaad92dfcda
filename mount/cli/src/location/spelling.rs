//! Detects remote arguments that the user may have meant as local paths.
//!
//! A relative remote path starts at the root. Inside a mount or synced folder, a command changes it only if the shell
//! sees the same file there. A bare name, without a leading `.` or `..`, also passes if the shell sees none.

use super::{Origin, from_root, renames};
use anyhow::{Context, Result, bail, ensure};
use kfs_base::escape::{quoted, shown};
use kfs_engines::remote::{Advised, RemoteError, Tree};
use kfs_engines::report::Reporter;
use kfs_sys::control::{self, Connection};
use kfs_sys::mountinfo;
use kfs_sys::options::Source;
use std::cell::LazyCell;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

/// A stalled mount must not block a command that has its own login.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub enum Intent {
    Read,
    /// A change that cannot be meant for the existing local file, such as `mkdir`.
    Create,
    /// Also purging and sharing.
    Change,
}

/// For an ambiguous remote path, refuses a change or gives a notice about a read.
pub async fn check(home: &Tree, paths: &[OsString], intent: Intent, reporter: &dyn Reporter) -> Result<()> {
    let mut verified = None;
    let mut changed = Vec::new();
    let is_outside =
        LazyCell::new(|| mountinfo::read().is_ok_and(|all| matches!(Origin::of_working_dir(&all), Ok(None))));
    for path in paths.iter().map(Path::new).filter(|path| path.is_relative()) {
        let is_bare = !starts_with_dot(path);
        let refuses = matches!((intent, is_bare), (Intent::Change, _) | (Intent::Create, false));
        if is_bare {
            if *is_outside {
                continue;
            }
            match is_seen_by_shell(path).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) if refuses => bail!(
                    "cannot tell which file your shell sees as {}: {error}; nothing was changed: start the remote path with /",
                    quoted(path)
                ),
                Err(_) if matches!(intent, Intent::Read) => return Ok(()),
                Err(_) => continue,
            }
        }
        let local = match other_meaning(home, path, &mut verified).await {
            Err(_) if !refuses => continue,
            local => local?,
        };
        let Some(local) = local else {
            changed.extend(refuses.then_some(path));
            continue;
        };
        // Remote paths have no `..`, and the root is its own parent.
        let remote = quoted(from_root(PathBuf::from_iter(path.components().skip_while(is_dot))));
        let both = match local == remote {
            true => format!("{} is a local spelling of the remote path {remote}", quoted(path)),
            false => {
                format!("{} means the remote path {remote} in this command, but your shell sees {local}", quoted(path))
            }
        };
        ensure!(
            !refuses,
            "{both}; nothing was changed: write the remote path that you mean, starting with / and without .."
        );
        reporter.notice(both);
    }
    renames::check(home, changed).await
}

/// Adds the remote spelling to the error for a missing remote path, if that path is in a mount or synced folder.
pub fn explain_missing(error: anyhow::Error, paths: &[OsString]) -> anyhow::Error {
    let Some(RemoteError::NotFound { path: missing } | RemoteError::NoDirectory { path: missing }) =
        error.downcast_ref()
    else {
        return error;
    };
    if missing.split('/').any(|name| name == ".kfs-history") {
        return Advised::wrap(
            error,
            "only a mount has .kfs-history: name the current path, and add --at WHEN".to_owned(),
        );
    }
    if let Some(path) = paths.iter().map(Path::new).find(|path| shown(path) == *missing)
        && let Ok(mounts) = mountinfo::read()
        && let Ok(Some((_, remote))) = Origin::of_path(&mounts, path)
        && remote != from_root(path)
    {
        return Advised::wrap(error, format!("this command needs a remote path: write {}", quoted(from_root(remote))));
    }
    error
}

/// Whether the working directory has this path.
async fn is_seen_by_shell(path: &Path) -> Result<bool> {
    let path = path.to_owned();
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::task::spawn_blocking(move || path.symlink_metadata()));
    match lookup.await.context("the lookup timed out")?? {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

/// Describes the file that the shell sees at `path`, unless it is the one that `path` names in `home`.
///
/// `verified` keeps the last result of [`is_same_user`], which asks the mount.
async fn other_meaning(home: &Tree, path: &Path, verified: &mut Option<(PathBuf, bool)>) -> Result<Option<String>> {
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    let Ok(dir) = std::env::current_dir() else { return Ok(Some("a deleted directory".to_owned())) };
    let (here, remote_dir) = match Origin::of_real_path(&mounts, &dir) {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(None),
        Err(_) => return Ok(Some("a path in a synced folder that is damaged, copied or another user's".to_owned())),
    };
    let Ok(Some((origin, remote))) = Origin::of_path(&mounts, path) else {
        return Ok(Some(format!("a path outside {}", shown(here.dir()))));
    };
    // From the root, both readings follow the same names, even where the link to a share changes the spelling.
    let walks_from_root = remote_dir == Path::new("/")
        && origin.is_same(&here)
        && path.components().all(|part| part != Component::ParentDir);
    let spelling = quoted(from_root(&remote));
    let is_same = match verified.take() {
        Some((dir, is_same)) if dir == origin.dir() => is_same,
        _ => is_same_user(home, &origin).await?,
    };
    *verified = Some((origin.dir().to_owned(), is_same));
    if !is_same {
        return Ok(Some(format!("{spelling} in {}, which has another login", shown(origin.dir()))));
    }
    Ok((!walks_from_root && remote != from_root(path)).then_some(spelling))
}

/// Mounts and pairings of older releases tell only the user's name.
async fn is_same_user(home: &Tree, origin: &Origin) -> Result<bool> {
    let (fingerprint, name) = match origin {
        Origin::Folder { pairing, .. } => (pairing.fingerprint.clone(), pairing.user().map(str::to_owned)),
        Origin::Mount(mount) => {
            let user = control::connect_to(mount).and_then(Connection::user);
            (user.ok().map(|user| user.fingerprint), Source::parse(&mount.source)?.user)
        }
    };
    let key = home.session.own_key();
    Ok(fingerprint.map_or(name.as_deref() == Some(key.name.as_str()), |known| known == key.fingerprint()))
}

fn starts_with_dot(path: &Path) -> bool {
    path.components().next().as_ref().is_some_and(is_dot)
}

fn is_dot(part: &Component<'_>) -> bool {
    matches!(part, Component::CurDir | Component::ParentDir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_bare_without_a_leading_dot_component() {
        for path in [".", "./", ".//a", "..", "../a"] {
            assert!(starts_with_dot(Path::new(path)), "{path}");
        }
        for path in ["", "a", ".a", "...", "a/.", "/./a"] {
            assert!(!starts_with_dot(Path::new(path)), "{path}");
        }
    }
}
