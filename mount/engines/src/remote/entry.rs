//! Walks the tree across shares: a link to a share stands for that share's root.

use super::{RemoteError, Tree, child, is_moved, pipeline};
use futures_util::{Stream, StreamExt, stream};
use proto::Name;
use proto::message::Attr;
use std::ffi::{OsStr, OsString};

pub(super) const OPENS_IN_FLIGHT: usize = 64;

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

    /// Opens many paths at once, and yields them in order.
    pub fn open_all(&self, paths: &[OsString]) -> impl Stream<Item = Result<Entry, RemoteError>> {
        stream::iter(0..paths.len()).map(|index| self.open(&paths[index])).buffered(OPENS_IN_FLIGHT)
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
