//! A listing of a whole remote directory tree.

use crate::remote::session::{BATCH_FILES, BATCHES_IN_FLIGHT};
use crate::remote::{RemoteError, Tree, Visited, walk};
use crate::report::{Reporter, Work};
use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use proto::message::{Attr, Delete, FileKind, Listed, Op, PerResource, Relocate, View};
use proto::{Ino, Name};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

pub struct Inventory {
    pub top: Attr,
    /// The entries below the top, by depth.
    pub levels: Vec<Vec<Node>>,
}

pub struct Node {
    /// Relative to the top.
    pub path: PathBuf,
    pub dir: Ino,
    pub name: Name,
    pub attr: Attr,
}

impl Inventory {
    pub async fn read(tree: &Tree, top: Ino, reporter: &dyn Reporter) -> Result<Inventory, RemoteError> {
        let bar = reporter.progress(Work::Entries("listing"));
        let list = |(above, dir): (PathBuf, Ino)| async move {
            let mut nodes = Vec::new();
            let add = |Listed { name, attr, .. }: Listed| {
                nodes.push(Node { path: above.join(OsStr::from_bytes(name.as_bytes())), dir, name, attr });
            };
            tree.scan(dir, add).await?;
            let children =
                nodes.iter().filter(|node| node.is_dir()).map(|node| (node.path.clone(), node.attr.ino)).collect();
            Ok(Visited { output: Some((above.iter().count(), nodes)), children })
        };
        let mut levels = Vec::new();
        let add = |(depth, nodes): (usize, Vec<Node>)| {
            levels.resize_with(levels.len().max(depth + 1), Vec::new);
            levels[depth].extend(nodes);
            Ok(())
        };
        let attr = tree.entry(OsStr::new("."), Op::View(View::Getattr { ino: top }));
        let ((), top) = tokio::try_join!(walk(vec![(PathBuf::new(), top)], &bar, list, add), attr)?;
        Ok(Inventory { top, levels })
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.levels.iter().flatten()
    }

    /// The tree's quota usage.
    pub fn usage(&self) -> PerResource<u64> {
        let sizes: BTreeMap<Ino, u64> = self.nodes().map(|node| (node.attr.ino, node.attr.allocated)).collect();
        PerResource { bytes: sizes.values().sum(), inodes: sizes.len() as u64 }
    }

    /// Removes the selected entries, deepest first.
    pub async fn remove(
        &self,
        tree: &Tree,
        guard: Option<Relocate>,
        reporter: &dyn Reporter,
        is_selected: impl Fn(&Node) -> bool,
    ) -> Result<()> {
        let bar = reporter.progress(Work::Entries("removing"));
        bar.set_length(self.nodes().filter(|node| is_selected(node)).count() as u64);
        for level in self.levels.iter().rev() {
            let names = level.iter().filter(|node| is_selected(node)).map(Node::removal);
            let remove = async |batch: Vec<Delete>| {
                let count = batch.len() as u64;
                tree.session.remove_all(guard.clone(), batch).await.map(|()| bar.inc(count))
            };
            let batches = stream::iter(names).chunks(BATCH_FILES).map(&remove);
            batches.buffer_unordered(BATCHES_IN_FLIGHT).try_collect::<()>().await?;
        }
        Ok(())
    }
}

impl Node {
    pub fn is_dir(&self) -> bool {
        self.attr.kind == FileKind::Dir
    }

    fn removal(&self) -> Delete {
        let (dir, name) = (self.dir, self.name.clone());
        if self.is_dir() { Delete::Rmdir { dir, name } } else { Delete::Unlink { dir, name } }
    }
}
