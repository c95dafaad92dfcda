//! Walks the tree across shares: a link to a share stands for that share's root.

use super::{RemoteError, Tree, child, is_moved, pipeline};
use proto::Name;
use proto::message::Attr;
use std::ffi::{OsStr, OsString};

pub struct Entry {
    /// The namespace that holds the inode.
    pub tree: Tree,
    pub path: OsString,
    pub attr: Attr,
}

impl Tree {
    pub async fn open(&self, path: &OsStr) -> Result<Entry, RemoteError> {
        let tree = self.enter(path).await?;
        Ok(Entry { attr: tree.resolve(path).await?, tree, path: path.to_owned() })
    }
}

impl Entry {
    /// A directory's entries, in no order.
    pub async fn children(&self) -> anyhow::Result<Vec<(Name, Entry)>> {
        let open = async |(name, attr): (Name, Attr)| {
            let path = child(&self.path, &name);
            match self.tree.is_share_link(&attr).await? {
                true => Ok((name, self.tree.open(&path).await?)),
                false => Ok((name, Entry { tree: self.tree.clone(), path, attr })),
            }
        };
        let mut entries = self.tree.entries(self.attr.ino).await?;
        entries.retain(|name, _| !is_moved(name.as_bytes()));
        pipeline(entries.into_iter().map(open)).await
    }
}
