//! Ties a change to the path that it is meant for, which the server then checks.

use super::Tree;
use crate::remote::{MAX_PATH_BYTES, RemoteError};
use proto::message::{Extension, Guard, Op, Outcome};
use proto::{Ino, Name};
use std::ffi::OsStr;
use std::sync::Arc;

impl Tree {
    /// The guards for a change of the directory `ino` at `path`.
    pub fn guard(&self, path: &OsStr, ino: Ino) -> Result<Vec<Guard>, RemoteError> {
        Ok(self.guard_names(self.names(path)?, ino))
    }

    /// The guards for a change of the entry at `path`, which is in `dir`.
    pub fn guard_parent(&self, path: &OsStr, dir: Ino) -> Result<Vec<Guard>, RemoteError> {
        let mut names = self.names(path)?;
        names.pop();
        Ok(self.guard_names(names, dir))
    }

    /// Sends a change. It goes to the current tree, even if this one is past.
    pub async fn change(
        &self,
        path: &OsStr,
        op: Op,
        modifier: Option<Extension>,
        guards: Vec<Guard>,
    ) -> Result<Outcome, RemoteError> {
        let (outcome, _) = self.session.request_if(op, modifier, guards).await.map_err(RemoteError::call(path))?;
        Ok(outcome)
    }

    /// This share, as `home` reaches it through the symlink `link` at `names`.
    pub(crate) fn behind_link(self, home: &Tree, names: &[Name], link: Ino) -> Tree {
        let names = names.get(home.depth..).unwrap_or_default().to_vec();
        Tree { link: path_guard(home.root, names, link).map(Arc::new), ..self }
    }

    fn guard_names(&self, names: Vec<Name>, ino: Ino) -> Vec<Guard> {
        let link = self.link.as_deref().cloned();
        link.into_iter().chain(path_guard(self.root, names, ino)).collect()
    }
}

/// `None` for the root, which cannot move, and for a path that is too long for any command to name.
fn path_guard(root: Ino, names: Vec<Name>, ino: Ino) -> Option<Guard> {
    let bytes: usize = names.iter().map(|name| name.as_bytes().len() + 1).sum();
    if names.is_empty() || bytes > MAX_PATH_BYTES + 1 {
        return None;
    }
    Some(Guard::path(root, names, ino))
}
