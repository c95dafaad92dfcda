//! Lists a user's saved conflicts for `kfs status`. The mount does this, because the command has no keys.

use super::keyring::Keyring;
use crate::Client;
use crate::journal::{Saved, damage_notice, set_aside};
use crate::types::describe;
use kfs_base::escape::shown;
use proto::message::ShareInfo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The size and time limits of a listing, which keep a status reply within the control socket's limits.
const MAX_TEXT_BYTES: usize = 128 << 10;
const MAX_TIME: Duration = Duration::from_secs(1);

#[derive(Default, Serialize, Deserialize)]
pub struct Conflicts {
    /// Damaged and unreadable files, then the changes from the oldest.
    pub listed: Vec<ListedConflict>,
    /// Saved files that are beyond the limits.
    pub unlisted: usize,
}

#[derive(Serialize, Deserialize)]
pub struct ListedConflict {
    /// When the change was made, in seconds since 1970.
    pub time: i64,
    /// The change with its paths, escaped for a terminal.
    pub what: String,
}

/// The conflicts in the state directory `dir` that this user can decrypt. Reads the disk.
pub fn status(home: &Client, shares: &[ShareInfo], dir: &Path) -> Conflicts {
    let keyring = Keyring::new(home, shares);
    let mut paths = match set_aside(dir) {
        Ok(paths) => paths,
        // This account cannot have saved anything there.
        Err(_)
            if dir
                .read_dir()
                .is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EACCES | libc::ENOTDIR))) =>
        {
            Vec::new()
        }
        Err(error) => {
            let what = format!("cannot list conflicts/ in {}: {error}; make it a readable directory", shown(dir));
            return Conflicts { listed: vec![problem(dir, what)], unlisted: 0 };
        }
    };
    // Names start with the time, so the newest are read first.
    paths.sort_unstable();
    let (start, mut bytes, mut problems, mut changes) = (Instant::now(), 0, Vec::new(), BTreeMap::new());
    while bytes < MAX_TEXT_BYTES
        && start.elapsed() < MAX_TIME
        && let Some(path) = paths.pop()
    {
        let what = if keyring.is_damaged_journal(&path) {
            damage_notice(&path)
        } else {
            match keyring.open(&path) {
                Ok(Some((Saved { damage: Some(notice), .. }, _))) => notice,
                Ok(Some((file, origin))) => {
                    for saved in file.changes {
                        let what = describe(saved.op(), |ino| Some(origin.dir().join(saved.links().path(ino)?)));
                        bytes += what.len() + size_of::<ListedConflict>();
                        changes.insert(saved.order(), ListedConflict { time: saved.time().secs, what });
                    }
                    continue;
                }
                Err(error) if error.kind() != ErrorKind::NotFound => format!("cannot read {}: {error}", shown(&path)),
                Ok(None) | Err(_) => continue,
            }
        };
        bytes += what.len() + size_of::<ListedConflict>();
        problems.push(problem(&path, what));
    }
    Conflicts { listed: problems.into_iter().chain(changes.into_values()).collect(), unlisted: paths.len() }
}

fn problem(path: &Path, what: String) -> ListedConflict {
    ListedConflict { time: path.metadata().map_or(0, |meta| meta.mtime()), what }
}
