//! Visits the entries of `kfs find`. A file is tested as it is listed, so only matches and directories take memory.

use super::FindArgs;
use crate::location::Spellings;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result};
use kfs_engines::remote::place::may_link_to_share;
use kfs_engines::remote::{Child, Entry, RemoteError, Visited, child, is_generated, is_moved};
use proto::message::{Attr, FileKind, Listed, Sieve};
use proto::{Name, NamespaceId, Time};
use std::ffi::OsStr;
use std::rc::Rc;

/// How many symlinks to test for shared folders at once.
const LINKS_PER_BATCH: usize = 1000;

pub struct Search<'a> {
    pub args: &'a FindArgs,
    pub spellings: &'a Spellings,
    /// The modification time of the file that `--newer` names.
    pub newer: Option<Time>,
    pub now_nanos: i128,
    pub sieve: Option<Sieve>,
}

pub enum Node {
    Start(Box<Entry>),
    Below { dir: Rc<Entry>, depth: usize, row: Box<Row> },
}

/// A directory's entry, which is smaller than a [`Child`].
pub struct Row {
    name: Name,
    attr: Attr,
    folder: Option<NamespaceId>,
}

impl Search<'_> {
    pub async fn visit(&self, node: Node) -> Result<Visited<Node, Entry>> {
        let (entry, depth) = match node {
            Node::Start(entry) => (*entry, 0),
            Node::Below { dir, depth, row } => {
                let Row { name, attr, folder } = *row;
                let listed = Entry { tree: dir.tree.clone(), path: child(&dir.path, &name), attr };
                (Child { listed, folder }.open().await?, depth)
            }
        };
        let mut children = Vec::new();
        let mut is_empty = is_empty_file(&entry.attr);
        if entry.is_dir() && (self.descends(depth) || self.args.empty) {
            (children, is_empty) = match self.list(&entry, depth).await {
                // It was removed after it was found.
                Err(RemoteError::NotFound { .. }) => return Ok(Visited::leaf(None)),
                listed => listed.with_context(|| format!("cannot list {}", shown(&entry.path)))?,
            };
        }
        let is_match = self.accepts(&entry.path, &entry.attr, depth, is_empty);
        Ok(Visited { output: is_match.then_some(entry), children })
    }

    /// The entries that need a visit, in name order, and whether the directory is empty.
    async fn list(&self, dir: &Entry, depth: usize) -> Result<(Vec<Node>, bool), RemoteError> {
        let needs_visit = |Row { name, attr, folder }: &Row| {
            attr.kind == FileKind::Dir
                || folder.is_some()
                || self.accepts(&child(&dir.path, name), attr, depth + 1, is_empty_file(attr))
        };
        let mut rows = Vec::new();
        let mut links = Vec::new();
        let mut is_empty = true;
        let add = |entry: Listed| {
            let name = entry.name.as_bytes();
            is_empty &= is_moved(name);
            if !self.descends(depth) || is_moved(name) || is_generated(name) {
                return;
            }
            if may_link_to_share(&entry.attr) {
                return links.push(entry);
            }
            rows.extend(
                Some(Row { name: entry.name, attr: entry.attr, folder: None }).filter(needs_visit).map(Box::new),
            );
        };
        let row = |(name, Child { listed, folder }): (Name, Child)| Row { name, attr: listed.attr, folder };
        if dir.is_virtual() {
            let children = dir.virtual_children().await?;
            is_empty = children.is_empty();
            rows.extend(children.into_iter().filter(|_| self.descends(depth)).map(row).map(Box::new));
        } else {
            let sifted = dir.tree.sift(dir.attr.ino, self.sieve.as_ref(), add).await?;
            is_empty &= sifted.files == 0;
        }
        while !links.is_empty() {
            let batch = links.split_off(links.len().saturating_sub(LINKS_PER_BATCH));
            rows.extend(
                dir.tree.classify(&dir.path, batch).await?.into_iter().map(row).filter(needs_visit).map(Box::new),
            );
        }
        rows.sort_by(|a, b| a.name.as_bytes().cmp(b.name.as_bytes()));
        let dir = Rc::new(dir.clone());
        let node = |row| Node::Below { dir: Rc::clone(&dir), depth: depth + 1, row };
        Ok((rows.into_iter().map(node).collect(), is_empty))
    }

    pub fn descends(&self, depth: usize) -> bool {
        self.args.maxdepth.is_none_or(|max| depth < max)
    }

    pub fn accepts(&self, path: &OsStr, attr: &Attr, depth: usize, is_empty: bool) -> bool {
        (is_empty || !self.args.empty)
            && self.args.mindepth.is_none_or(|min| depth >= min)
            && self.newer.is_none_or(|time| attr.mtime > time)
            && self.args.accepts(&self.spellings.of(path), attr, self.now_nanos)
    }
}

pub fn is_empty_file(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.size == 0
}
