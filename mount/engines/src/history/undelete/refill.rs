//! `kfs undelete -r`: brings back every deleted name below a directory, except those that would damage current data.

use super::{source_of, unfinished};
use crate::error::Result;
use crate::history::deleted::{Contents, Directory, is_stale_journal};
use crate::history::restore::{Batch, Entry, Mode, Source, Target, folders};
use crate::remote::place::lookup;
use crate::remote::{Tree, Visited, child, gather, names, pipeline};
use crate::report::Work;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::message::{FileKind, Version};
use proto::{Ino, Name, NamespaceId};
use std::ffi::{OsStr, OsString};
use std::path::Path;

struct Deleted {
    place: (Ino, Name),
    /// The name's path, and the directories that have had that path.
    dir: Directory,
    version: Version,
}

/// Current and deleted shared folders.
type Folders = Vec<(OsString, NamespaceId)>;

/// Brings back the deleted names in a directory and below it. Returns their number.
pub async fn refill(target: Target<'_>, path: &OsStr) -> Result<usize> {
    let tree = target.live;
    let (mut count, shared) = refill_namespace(target, path).await.map_err(|error| unfinished(error, path))?;
    for (path, id) in shared {
        if tree.find(&path).await?.is_none() {
            // A folder that is elsewhere now has only moved.
            let mut vacant = tree.own_shares().await?.into_iter().filter(|it| it.folder.link().is_none());
            let Some(share) = &vacant.find(|it| it.namespace == id) else { continue };
            folders::create(tree, &path, share).await?;
            count += 1;
        }
        let share = tree.enter_share(&path, id, names(&path)?.len()).await?;
        count += Box::pin(refill(Target { live: &share, ..target }, &path)).await?;
    }
    Ok(count)
}

/// Stops at shared folders, and returns them.
async fn refill_namespace(target: Target<'_>, path: &OsStr) -> Result<(usize, Folders)> {
    let tree = target.live;
    let batch = Batch::new(target, Mode::Keep, tree.session.mark_now().await?);
    let mut dirs = vec![Directory::open(tree, path, &tree.names(path)?).await?];
    let top = dirs[0].path.clone();
    let (mut count, mut shared) = (0, Folders::new());
    // A directory that comes back can have deleted names of its own.
    while !dirs.is_empty() {
        let progress = target.reporter.progress(Work::Entries("searching"));
        progress.set_length(dirs.len() as u64);
        let mut deleted = Vec::new();
        for (names, folders) in gather(dirs, &progress, |dir| visit(target, dir, &top)).await? {
            deleted.extend(names);
            shared.extend(folders);
        }
        let entries = pipeline(deleted.iter().map(|name| name.entry(tree, &progress))).await?;
        drop(progress);
        count += entries.len();
        batch.restore(entries).await?;
        let restored = deleted.into_iter().filter(|name| name.version.attr.kind == FileKind::Dir);
        dirs = pipeline(restored.map(|name| name.into_restored(tree))).await?;
    }
    batch.finish()?;
    Ok((count, shared))
}

async fn visit(target: Target<'_>, dir: Directory, top: &OsStr) -> Result<Visited<Directory, (Vec<Deleted>, Folders)>> {
    let Target { live, leftovers, reporter } = target;
    let Some(ino) = dir.live else { return Ok(Visited::leaf(None)) };
    if dir.path != top && Path::new(&dir.path).ends_with(".git") {
        reporter.notice(format!(
            "skipped the deleted names in {}: old locks and refs would damage it; use `kfs restore --at WHEN`",
            shown(&dir.path)
        ));
        return Ok(Visited::leaf(None));
    }
    let Contents { current, mut former, subdirectories, mut folders } = dir.contents(live).await?;
    leftovers.discard(&live.session, ino, current.keys()).await;
    let (deleted, mut missing) = (former.deleted(&current), Vec::new());
    for (name, version) in &deleted {
        let path = child(&dir.path, name);
        if is_stale_journal(name, version, &current, &deleted) {
            reporter.notice(format!("skipped {}: an old journal would damage its database", shown(&path)));
        } else if let Some(share) = live.at(version.last).folder_of(&path, &version.attr).await? {
            folders.push((path, share));
        } else {
            let dir = former.directory(path, name, None);
            missing.push(Deleted { place: (ino, name.clone()), dir, version: version.clone() });
        }
    }
    Ok(Visited { output: Some((missing, folders)), children: subdirectories })
}

impl Deleted {
    async fn entry(&self, tree: &Tree, progress: &ProgressBar) -> Result<Entry> {
        let Source { mark, attr, .. } = source_of(tree, &self.dir.path, self.version.clone(), progress).await?;
        Ok(Entry { path: self.dir.path.clone(), place: Some(self.place.clone()), mark, old: attr, current: None })
    }

    /// The directory that is there now. The restore may have skipped it.
    async fn into_restored(mut self, tree: &Tree) -> Result<Directory> {
        let current = lookup(&tree.session, self.place.0, &self.place.1).await?;
        self.dir.live = current.filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino);
        Ok(self.dir)
    }
}
