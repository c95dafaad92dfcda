//! Asks the server for the present paths of nodes.

use super::Namespaces;
use crate::model::{Items, Places, RelPath};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_engines::error::Result;
use kfs_engines::remote::{RemoteError, files_in_flight};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::ffi::OsStr;

/// The most nodes to search for, topmost first. Missing another costs only a download.
const MAX_NODES: usize = 256;
/// The most parents to follow, because concurrent renames could lead the search in a circle.
const MAX_DEPTH: usize = 2048;

struct Resolver<'a> {
    remote: &'a Namespaces,
    dirs: BTreeMap<Ino, RelPath>,
    names: BTreeMap<Ino, BTreeMap<Ino, Name>>,
}

pub async fn nodes(remote: &Namespaces, root: Option<Ino>, items: &Items, wanted: &Places) -> Result<Places> {
    let shares = items.iter().filter(|(_, item)| item.is_share() && item.skip().is_none());
    let shares = shares.filter_map(|(path, item)| Some((item.now.remote?.ino(), path.clone())));
    let dirs = BTreeMap::from_iter(shares.chain(root.map(|root| (root, RelPath::default()))));
    let mut nodes =
        Vec::from_iter(wanted.iter().map(|(key, path)| (*key, path, remote.links.link_to(Ino(key.id.ino)))));
    nodes.retain(|(_, _, ino)| dirs.keys().any(|top| top.namespace() == ino.namespace()));
    nodes.sort_by_key(|(_, path, _)| path.depth());
    nodes.truncate(MAX_NODES);
    let parents = stream::iter(&nodes).map(|(_, _, ino)| parent_of(remote, *ino));
    let parents: Vec<Option<Ino>> = parents.buffered(files_in_flight()).try_collect().await?;
    let mut resolver = Resolver { remote, dirs, names: BTreeMap::new() };
    let (mut found, mut moved) = (Places::new(), BTreeSet::new());
    for ((key, _, ino), parent) in nodes.into_iter().zip(parents) {
        let Some(parent) = parent else { continue };
        // An entry that has moved with its directory needs no search of its own.
        if !moved.contains(&parent) {
            found.extend(resolver.path_of(ino, parent).await?.map(|path| (key, path)));
        }
        moved.insert(ino);
    }
    Ok(found)
}

/// The path of a node below `root`, if it is there.
pub async fn path_in(remote: &Namespaces, root: Ino, ino: Ino) -> Result<Option<RelPath>> {
    let parent = if ino.namespace() == root.namespace() { parent_of(remote, ino).await? } else { None };
    let Some(parent) = parent else { return Ok(None) };
    let mut resolver = Resolver { remote, dirs: [(root, RelPath::default())].into(), names: BTreeMap::new() };
    resolver.path_of(ino, parent).await
}

impl Resolver<'_> {
    /// `None` if the node is outside the folder.
    async fn path_of(&mut self, ino: Ino, mut dir: Ino) -> Result<Option<RelPath>> {
        let mut chain = vec![ino];
        while !self.dirs.contains_key(&dir) {
            chain.push(dir);
            let parent = parent_of(self.remote, dir).await?;
            let Some(parent) = parent.filter(|parent| *parent != dir && chain.len() < MAX_DEPTH) else {
                return Ok(None);
            };
            dir = parent;
        }
        for child in chain.into_iter().rev() {
            if let Entry::Vacant(names) = self.names.entry(dir) {
                let entries = unless_gone(self.remote.of(dir).tree.entries(dir).await)?;
                names.insert(entries.into_iter().map(|(name, attr)| (attr.ino, name)).collect());
            }
            let Some(name) = self.names[&dir].get(&child) else { return Ok(None) };
            let path = self.dirs[&dir].join(name.as_bytes());
            self.dirs.insert(child, path);
            dir = child;
        }
        Ok(self.dirs.get(&ino).cloned())
    }
}

async fn parent_of(remote: &Namespaces, ino: Ino) -> Result<Option<Ino>> {
    let attr = unless_gone(remote.of(ino).tree.linked_inode(OsStr::new("(moved file)"), ino).await)?;
    Ok(attr.and_then(|attr| attr.parent))
}

fn unless_gone<T: Default>(result: Result<T, RemoteError>) -> Result<T, RemoteError> {
    match result {
        Err(RemoteError::NotFound { .. } | RemoteError::NotPermitted { .. }) => Ok(T::default()),
        result => result,
    }
}
