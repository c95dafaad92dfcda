//! `/Shared` and the owners in it. They have no inodes, but a walk that starts there treats them as directories.

use super::place::Place;
use super::{Child, Entry, RemoteError, Tree, child, names};
use proto::message::Attr;
use proto::{Ino, Name};
use std::ffi::OsStr;

pub const VIRTUAL_INO: Ino = Ino(0);

/// The attributes of a virtual directory, which derive from those of the home's root.
pub fn virtual_attr(root: Attr) -> Attr {
    Attr { ino: VIRTUAL_INO, mode: 0o755, nlink: 1, has_xattrs: false, rights: None, ..root }
}

impl Tree {
    /// [`Tree::open`] for a caller that only reads, and lists a virtual directory with [`Entry::children`].
    pub async fn open_for_walk(&self, path: &OsStr) -> Result<Entry, RemoteError> {
        match self.open(path).await {
            Err(RemoteError::OutsideShares { .. }) => {
                let root = Box::pin(self.resolve(OsStr::new("/"))).await?;
                Ok(Entry { tree: self.clone(), path: path.to_owned(), attr: virtual_attr(root) })
            }
            opened => opened,
        }
    }
}

impl Entry {
    pub fn is_virtual(&self) -> bool {
        self.attr.ino == VIRTUAL_INO
    }

    /// The entries of a virtual directory, in name order. A share counts as a folder.
    pub async fn virtual_children(&self) -> Result<Vec<(Name, Child)>, RemoteError> {
        let Place::Directory(entries) = Box::pin(self.tree.place(&self.path, &names(&self.path)?)).await? else {
            return Err(RemoteError::Moved { path: kfs_base::escape::shown(&self.path) });
        };
        let as_child = |(name, folder): (Vec<u8>, _)| {
            let name = Name::new(&name[..]).ok()?;
            let listed = Entry { path: child(&self.path, &name), ..self.clone() };
            Some((name, Child { listed, folder }))
        };
        Ok(entries.into_iter().filter_map(as_child).collect())
    }
}
