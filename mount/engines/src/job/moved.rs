//! The directories that another client has moved away from their paths during a job.
//!
//! The server refuses each change in them. The job names each directory once, and sends nothing more for it.

use super::{Place, Step};
use crate::error::{Kind, Result};
use crate::remote::{Fetch, RemoteError, Tree};
use kfs_base::escape::shown;
use proto::Ino;
use std::cell::RefCell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};

#[derive(Default)]
pub struct MovedDirs(RefCell<HashSet<PathBuf>>);

impl MovedDirs {
    /// Does the work of a step. `None` if its directory has moved, and has been named already.
    pub async fn unless_moved<T>(&self, step: &Step, work: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        if self.contains(&step.path) {
            return Ok(None);
        }
        match work.await {
            Err(error) if error.kind() == Kind::Moved => {}
            result => return result.map(Some),
        }
        let dir = Box::pin(find_moved(step)).await?;
        if self.contains(dir) {
            return Ok(None);
        }
        self.0.borrow_mut().insert(dir.to_owned());
        Err(RemoteError::Moved { path: shown(dir) }.into())
    }

    fn contains(&self, path: &Path) -> bool {
        let dirs = self.0.borrow();
        !dirs.is_empty() && path.ancestors().any(|dir| dirs.contains(dir))
    }
}

/// The topmost directory that is known to have left the path of a refused step.
async fn find_moved(step: &Step) -> Result<&Path> {
    match (step.own_dir(), step.dir(), step.path.parent()) {
        (Some(Place::Remote(tree, dir)), ..) => topmost(tree, &step.path, *dir).await,
        (_, Some(Place::Remote(tree, dir)), Some(parent)) => topmost(tree, parent, *dir).await,
        _ => Ok(&step.path),
    }
}

async fn topmost<'p>(tree: &Tree, path: &'p Path, dir: Ino) -> Result<&'p Path> {
    let names = tree.names(path.as_os_str())?;
    let now = tree.now();
    let found = now.descend(tree.root, &names, Fetch::Attributes).await.map_err(RemoteError::call(path.as_os_str()))?;
    let levels_up = match found.missing {
        // Nothing has moved inside the share, so its folder has.
        0 if found.ino(tree.root) == dir && dir.namespace().is_share() => names.len(),
        0 => 0,
        missing => missing - 1,
    };
    Ok(path.ancestors().nth(levels_up).unwrap_or(path))
}
