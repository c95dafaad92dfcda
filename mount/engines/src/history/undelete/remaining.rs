//! Names what is still deleted below an undeleted directory, at any depth.
//!
//! History cannot tell the first part of a removal that paused from a deletion on purpose, so the user decides.

use crate::history::before_sharing::OriginalFolder;
use crate::history::deleted::Directory;
use crate::history::is_internal;
use crate::history::original::qualify;
use crate::history::restore::Target;
use crate::history::when::describe;
use crate::remote::{RemoteError, Tree, Visited, child, names, walk};
use crate::report::{Reporter, Silent, Work};
use anyhow::{Context, Result};
use kfs_base::escape::{quoted, shown};
use proto::Time;
use proto::message::{FileKind, Mark};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

/// The most names to print. An old project has thousands, and those of a paused removal are the latest.
const MAX_NAMED: usize = 20;

pub struct Remaining {
    path: OsString,
    count: usize,
    /// The last version of the latest names, by the time of their deletion.
    latest: BTreeMap<(Reverse<Time>, OsString), String>,
}

enum Node {
    Directory(Tree, Directory),
    /// The names at and below this path that were deleted before it was shared.
    BeforeSharing(Tree, OsString),
}

struct Deleted {
    path: OsString,
    /// The last mark that shows the name.
    mark: Mark,
    is_before_sharing: bool,
}

impl Remaining {
    /// `live` holds the directory `path`.
    pub async fn find(home: Target<'_>, live: &Tree, path: &OsStr) -> Result<Remaining> {
        let mut remaining = Remaining { path: path.to_owned(), count: 0, latest: BTreeMap::new() };
        let search = async {
            let tops = nodes_of(live.clone(), path).await?;
            let progress = home.reporter.progress(Work::Entries("searching"));
            progress.set_length(tops.len() as u64);
            let add = |found: Vec<Deleted>| {
                found.into_iter().for_each(|deleted| remaining.add(deleted));
                Ok(())
            };
            walk(tops, &progress, |node| visit(home.live, node), add).await
        };
        search
            .await
            .with_context(|| format!("{} is back, but may lack names that were deleted earlier", shown(path)))?;
        Ok(remaining)
    }

    pub fn report(&self, reporter: &dyn Reporter) {
        if self.count == 0 {
            return;
        }
        reporter.notice(format!(
            "{} lacks names that were deleted earlier ({}); undelete each by its path, or all with `kfs undelete -r {}`:",
            shown(&self.path),
            self.count,
            quoted(&self.path)
        ));
        for ((_, path), version) in &self.latest {
            reporter.notice(format!("  {}, last in version {version}", shown(path)));
        }
        if let older @ 1.. = self.count - self.latest.len() {
            reporter.notice(format!("  and {older} more; `kfs ls --deleted DIR` lists those of one directory"));
        }
    }

    fn add(&mut self, Deleted { path, mark, is_before_sharing }: Deleted) {
        self.count += 1;
        self.latest.insert((Reverse(mark.until), path), qualify(describe(&mark), is_before_sharing));
        if self.latest.len() > MAX_NAMED {
            self.latest.pop_last();
        }
    }
}

async fn nodes_of(tree: Tree, path: &OsStr) -> Result<Vec<Node>> {
    let dir = Directory::open(&tree, path, &tree.names(path)?).await?;
    Ok(vec![Node::Directory(tree.clone(), dir), Node::BeforeSharing(tree, path.to_owned())])
}

async fn visit(home: &Tree, node: Node) -> Result<Visited<Node, Vec<Deleted>>> {
    match node {
        Node::Directory(tree, dir) => visit_directory(&tree, &dir).await,
        Node::BeforeSharing(share, path) => {
            let Some(folder) = OriginalFolder::open(home, &share, &path).await? else { return Ok(Visited::leaf(None)) };
            let deleted = Box::pin(folder.deleted_below(&path, &Silent)).await?.into_iter();
            let deleted = deleted.map(|(path, version)| Deleted { path, mark: version.last, is_before_sharing: true });
            Ok(Visited::leaf(Some(deleted.collect())))
        }
    }
}

async fn visit_directory(tree: &Tree, dir: &Directory) -> Result<Visited<Node, Vec<Deleted>>> {
    let Some(ino) = dir.live else { return Ok(Visited::leaf(None)) };
    let (mut former, current) = match tokio::try_join!(dir.former_names(tree, None), tree.entries(ino)) {
        // Another client has just removed the directory.
        Err(RemoteError::NotFound { .. }) => return Ok(Visited::leaf(None)),
        listed => listed?,
    };
    let mut children = Vec::new();
    for (name, attr) in current.iter().filter(|(name, attr)| attr.kind != FileKind::File && !is_internal(name)) {
        let path = child(&dir.path, name);
        if attr.kind == FileKind::Dir {
            children.push(Node::Directory(tree.clone(), former.directory(path, name, Some(attr))));
        } else if let Some(share) = tree.folder_of(&path, attr).await? {
            children.extend(nodes_of(tree.enter_share(&path, share, names(&path)?.len()).await?, &path).await?);
        }
    }
    let deleted = former.deleted(&current).into_iter().map(|(name, version)| Deleted {
        path: child(&dir.path, &name),
        mark: version.last,
        is_before_sharing: false,
    });
    Ok(Visited { output: Some(deleted.collect()), children })
}
