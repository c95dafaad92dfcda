//! Removes one deleted path from history.
//!
//! The server checks every inode before any is purged. Directories go after their entries, so an interrupted purge can
//! be run again.

use super::deleted::{Directory, each_former};
use super::identity::{Relatives, last_path};
use super::versions::NamedVersion;
use super::{guesses, is_internal, renames, versions};
use crate::error::{self, Context, Error, Kind, Result, bail, ensure};
use crate::remote::session::SessionError;
use crate::remote::{Tree, Visited, child, gather, pipeline};
use crate::report::{Reporter, Work};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::{FileKind, FormerEntry, HistoryRequest, Refusal, Relative, Role, ShareInfo, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

/// Mounts release a deleted file within this time, unless a program has it open.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The most concurrent dry runs. It is low because other users wait while the server checks a batch.
const CHECKS_IN_FLIGHT: usize = 8;
/// A file that was deleted within this time of another's creation may be its earlier version: sync deletes a missing
/// file right after uploading its possible replacement.
const REPLACEMENT_SECS: u64 = 10;
const MAX_WARNINGS: usize = 10;

/// What a purge removes from one namespace.
pub struct Purge {
    pub tree: Tree,
    /// The inodes to purge. Directories precede their entries.
    inodes: Vec<Ino>,
    /// Descriptions of the versions and copies that stay readable after the purge.
    pub survivors: Vec<String>,
    /// The versions of the path itself.
    pub versions: Vec<Version>,
}

/// The server's verdict on a batch of inodes.
enum Verdict<'a> {
    Accepted(&'a [Ino]),
    Survivor(String),
}

impl Purge {
    /// One purge for the namespace of `path`, and one for the user's own if the path is older than its share.
    pub async fn prepare(home: &Tree, path: &OsStr, reporter: &dyn Reporter) -> Result<Vec<Purge>> {
        let tree = home.enter(path).await?;
        let now = tree.at(tree.session.mark_now().await?);
        ensure!(now.find(path).await?.is_none(), "it exists; delete it first");
        let (entries, versions, original) = tokio::join!(
            former_entries(&tree, path),
            versions::under_all_names(&tree, path),
            before_sharing(home, &tree, path)
        );
        let (entries, versions) = (entries?, versions?);
        if let Some(last) = entries.last().filter(|last| last.was_renamed) {
            ensure!(guesses::has_ended(&tree, path, last).await?, "it was renamed; delete and purge its new name");
        }
        let listed = Vec::from_iter(versions.iter().map(|named| &named.version));
        let collected = Purge::collect(&tree, path, &entries, &listed, reporter).await;
        if collected.is_err() && tree.root.namespace().is_share() {
            let is_foreign =
                |share: &ShareInfo| share.namespace == tree.root.namespace() && share.role != Some(Role::Owner);
            ensure!(
                !home.session.shares().await?.iter().any(is_foreign),
                Error::new(
                    Kind::Refused(Refusal::NotPermitted),
                    "permission denied: only the owner of a share can purge its history; `kfs shares` names the owner"
                )
            );
        }
        let mut purges = vec![collected?];
        purges[0].report_possible_versions(path, &versions, reporter).await?;

        if let Some(original) = original? {
            let mut entries = Vec::new();
            for name in BTreeSet::from_iter(versions.first().map(|named| &*named.path).into_iter().chain([path])) {
                let found = former_entries(&original, name).await?;
                if found.last().is_some_and(|last| !last.was_renamed) {
                    entries.extend(found);
                }
            }
            purges.push(Purge::collect(home, path, &entries, &[], reporter).await?);
        }
        purges.retain(|purge| !purge.inodes.is_empty() || !purge.survivors.is_empty());
        if purges.is_empty() {
            let oldest = tree.session.manage(HistoryRequest::Usage).await?.oldest;
            let since = super::when::local_time(oldest);
            bail!(Error::new(Kind::NotFound, format!("no such file or directory in the history since {since}")));
        }
        Ok(purges)
    }

    pub async fn execute(&self, reporter: &dyn Reporter) -> Result<(), SessionError> {
        let progress = reporter.progress(Work::Entries("purging"));
        progress.set_length(self.inodes.len() as u64);
        for batch in self.inodes.rchunks(HistoryRequest::MAX_PURGED_INODES) {
            self.tree.session.manage(HistoryRequest::PurgeInodes { inodes: batch.to_vec(), is_dry_run: false }).await?;
            progress.inc(batch.len() as u64);
        }
        Ok(())
    }

    /// Collects the inodes to purge: those of `entries` and `listed`, and all that were deleted below them.
    async fn collect(
        tree: &Tree,
        path: &OsStr,
        entries: &[FormerEntry],
        listed: &[&Version],
        reporter: &dyn Reporter,
    ) -> Result<Purge> {
        let versions = listed.iter().copied().cloned().collect();
        let mut purge = Purge { tree: tree.clone(), inodes: Vec::new(), survivors: Vec::new(), versions };
        let (mut tops, mut with_xattrs) = (BTreeMap::new(), Vec::new());
        let listed = listed.iter().map(|version| (version.attr.ino, (*version, false)));
        let ended = entries.iter().map(|entry| (entry.version.attr.ino, (&entry.version, !entry.was_renamed)));
        for (ino, (version, was_deleted_here)) in BTreeMap::from_iter(listed.chain(ended)) {
            with_xattrs.extend(version.attr.has_xattrs.then(|| version.clone()));
            // A directory that went on under another name has entries that never had this path.
            if was_deleted_here || version.attr.kind != FileKind::Dir {
                tops.insert(ino, version.attr.kind);
            } else {
                let version = super::when::describe(&version.last);
                purge.survivors.push(format!("a directory that was moved after version {version}"));
            }
        }
        purge.add(path, &Vec::from_iter(tops.keys().copied())).await?;
        let dirs = Vec::from_iter(purge.inodes.iter().copied().filter(|ino| tops[ino] == FileKind::Dir));
        let (mut below, mut seen) = (Vec::new(), BTreeSet::from_iter(tops.into_keys()));
        let progress = reporter.progress(Work::Entries("listing"));
        progress.set_length(dirs.len() as u64);
        for deleted in gather(dirs, &progress, |dir| deleted_in(tree, dir)).await? {
            below.extend(deleted.iter().map(|version| version.attr.ino).filter(|ino| seen.insert(*ino)));
            with_xattrs.extend(deleted.into_iter().filter(|version| version.attr.has_xattrs));
        }
        let mut relatives = Relatives::default();
        let load = async { error::ok(relatives.load(&tree.session, seen.iter().copied().collect()).await?) };
        tokio::try_join!(purge.add(path, &below), load)?;
        // Add earlier inodes only of files whose last inode is purged. A file that lives on elsewhere keeps them.
        let ended = &relatives.heads() & &BTreeSet::from_iter(purge.inodes.iter().copied());
        let earlier = relatives.predecessors(&ended).into_iter().map(|relative| relative.ino);
        let earlier = Vec::from_iter(earlier.filter(|ino| seen.insert(*ino)));
        purge.add(path, &earlier).await?;
        for file in guesses::earlier_files(tree, path, &with_xattrs, entries, &seen, &relatives).await? {
            purge.inodes.retain(|ino| !file.inodes.contains(ino));
            purge.survivors.push(format!("{} (if it is the same file, as sync has guessed)", shown(&file.path)));
        }
        if !purge.inodes.is_empty() {
            purge.add_temporary_files(path, entries).await?;
        }
        purge.report_copies(path, &relatives, &seen).await?;
        Ok(purge)
    }

    /// Reports deleted files that may be earlier versions of this one. A save that frees the name first looks like a
    /// deletion and a new file, and only the user can tell the two cases apart.
    async fn report_possible_versions(
        &mut self,
        path: &OsStr,
        versions: &[NamedVersion],
        reporter: &dyn Reporter,
    ) -> Result<()> {
        let Some(first) = versions.first().filter(|it| it.version.attr.kind == FileKind::File) else { return Ok(()) };
        let Some(dir) = first.version.attr.parent else { return Ok(()) };
        let (name, created) = (Path::new(&first.path), first.version.first);
        let (mut namesakes, mut neighbours) = (BTreeSet::new(), BTreeSet::new());
        let note = |FormerEntry { name: other, version: Version { attr, first, last, .. }, was_renamed, .. }| {
            let is_earlier = attr.kind == FileKind::File && attr.size > 0 && first.at < created.at;
            if is_earlier && !was_renamed && !is_internal(&other) && !self.inodes.contains(&attr.ino) {
                let other = child(name.parent().unwrap_or(name).as_os_str(), &other);
                if Path::new(&other) == name {
                    namesakes.extend((name != Path::new(path)).then_some(other));
                } else if last.until.secs.abs_diff(created.time.secs) <= REPLACEMENT_SECS {
                    neighbours.insert(other);
                }
            }
        };
        each_former(&self.tree, dir, None, note).await?;
        self.survivors.extend(namesakes.iter().map(|it| format!("{} (a deleted file of its former name)", shown(it))));
        for other in neighbours.iter().take(MAX_WARNINGS) {
            if !matches!(self.tree.find(other).await, Ok(Some(_))) {
                let (other, name) = (shown(other), shown(name));
                reporter.notice(format!(
                    "warning: {other} was deleted when {name} appeared; if it is the same file, purge it too"
                ));
            }
        }
        Ok(())
    }

    /// Adds restored copies to `survivors`. A copy has versions of its own, so the user must decide whether to purge
    /// it.
    async fn report_copies(&mut self, path: &OsStr, relatives: &Relatives, checked: &BTreeSet<Ino>) -> Result<()> {
        let mut copies = relatives.copies(&self.inodes.iter().copied().collect());
        copies.retain(|copy| !checked.contains(&copy.ino));
        let tree = &self.tree;
        let describe = async |copy: &Relative| {
            let is_readable = copy.shown_by.is_some() || tree.linked_inode(path, copy.ino).await?.is_some();
            let name = last_path(tree, path, copy).await?;
            Ok(is_readable.then(|| name.map_or("a restored copy in another directory".to_owned(), shown)))
        };
        let names = pipeline(copies.iter().map(&describe)).await?;
        self.survivors.extend(BTreeSet::from_iter(names.into_iter().flatten()));
        Ok(())
    }

    /// Adds the deleted temporary files of interrupted uploads and restores, in the root or beside the path. They may
    /// hold parts of the file, and no command brings them back, so all are purged.
    async fn add_temporary_files(&mut self, path: &OsStr, entries: &[FormerEntry]) -> Result<()> {
        let (parents, mut files) = (entries.iter().filter_map(|entry| entry.version.attr.parent), Vec::new());
        let is_temporary =
            |entry: &FormerEntry| is_internal(&entry.name) && !entry.was_renamed && entry.version.attr.allocated > 0;
        for dir in BTreeSet::from_iter(parents.chain([self.tree.root])) {
            each_former(&self.tree, dir, None, |entry| files.extend(is_temporary(&entry).then_some(entry.version)))
                .await?;
        }
        for file in files {
            let request = HistoryRequest::PurgeInodes { inodes: vec![file.attr.ino], is_dry_run: true };
            match self.tree.session.manage(request).await {
                Ok(_) => self.inodes.push(file.attr.ino),
                Err(SessionError::Refused(_)) => ensure!(
                    !self.may_be_part(path, &file, entries).await?,
                    "version {} has an interrupted transfer that may be part of it; try again in two minutes, after \
                     deleting any snapshots of that time",
                    super::when::describe(&file.last)
                ),
                Err(error) => bail!(error),
            }
        }
        Ok(())
    }

    /// Whether one of the entries starts with the file's first chunk, or is a directory that outlived the file.
    async fn may_be_part(&self, path: &OsStr, file: &Version, entries: &[FormerEntry]) -> Result<bool> {
        let first_chunk = async |version: &Version| {
            let page = self.tree.at(version.last).extents(path, version.attr.ino, 0).await?;
            error::ok(page.extents.first().map(|extent| extent.chunk))
        };
        let chunk = first_chunk(file).await?;
        for FormerEntry { version, .. } in entries {
            if version.attr.kind == FileKind::Dir && file.last.at <= version.last.at
                || version.attr.kind == FileKind::File && first_chunk(version).await? == chunk
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds those of `inodes` that the server would purge, in their order.
    async fn add(&mut self, path: &OsStr, inodes: &[Ino]) -> Result<()> {
        let (deadline, mut verdicts) = (Instant::now() + RELEASE_TIMEOUT, Vec::new());
        for group in inodes.chunks(CHECKS_IN_FLIGHT * HistoryRequest::MAX_PURGED_INODES) {
            let batches = group.chunks(HistoryRequest::MAX_PURGED_INODES).collect();
            verdicts.extend(gather(batches, &ProgressBar::hidden(), |batch| self.check(path, batch, deadline)).await?);
        }
        for verdict in verdicts {
            match verdict {
                Verdict::Accepted(batch) => self.inodes.extend_from_slice(batch),
                Verdict::Survivor(name) => self.survivors.push(name),
            }
        }
        Ok(())
    }

    /// Asks the server whether it would purge a batch. A refused batch is halved, to find the inode at fault.
    async fn check<'a>(
        &self,
        path: &OsStr,
        batch: &'a [Ino],
        deadline: Instant,
    ) -> Result<Visited<&'a [Ino], Verdict<'a>>> {
        let request = HistoryRequest::PurgeInodes { inodes: batch.to_vec(), is_dry_run: true };
        let children = match self.tree.session.manage(request).await {
            Ok(_) => return Ok(Visited::leaf(Some(Verdict::Accepted(batch)))),
            Err(SessionError::Refused(Refusal::Exists | Refusal::Conflict)) if batch.len() > 1 => {
                batch.chunks(batch.len().div_ceil(2)).collect()
            }
            Err(SessionError::Refused(Refusal::Conflict)) => bail!(self.describe_keepers(path, batch[0]).await?),
            Err(SessionError::Refused(Refusal::Exists)) => {
                if let Some(attr) = self.tree.linked_inode(path, batch[0]).await? {
                    let name = renames::path_of(&self.tree, &self.tree.root_path(path)?, attr).await?;
                    let name = name.map_or("a hard link in another directory".to_owned(), shown);
                    return Ok(Visited::leaf(Some(Verdict::Survivor(name))));
                }
                ensure!(
                    Instant::now() < deadline,
                    "a mount or an upload still has a deleted file open; try again once it is closed, or two minutes \
                     after that program was killed"
                );
                tokio::time::sleep(RETRY_INTERVAL).await;
                vec![batch]
            }
            Err(error) => return Err(super::explain_refusal(&self.tree.session, error).await),
        };
        Ok(Visited { output: None, children })
    }

    /// Explains which snapshots or restores keep an inode from being purged.
    async fn describe_keepers(&self, path: &OsStr, ino: Ino) -> Result<String> {
        let mut names = Vec::new();
        for snapshot in self.tree.session.snapshots().await? {
            if self.tree.at(snapshot.mark).linked_inode(path, ino).await?.is_some() {
                names.push(shown(&snapshot.name));
            }
        }
        Ok(match names.is_empty() {
            true => "a running restore needs it; try again afterwards".to_owned(),
            false => format!("snapshots contain it ({}); remove them with `kfs snapshot delete`", names.join(", ")),
        })
    }
}

/// The directory in the user's home that has become the share `tree`.
pub(super) async fn before_sharing(home: &Tree, tree: &Tree, path: &OsStr) -> Result<Option<Tree>> {
    let share = home.session.shares().await?.into_iter().find(|share| share.namespace == tree.root.namespace());
    let Some(share) = share.filter(|share| share.origin.namespace() == home.root.namespace()) else { return Ok(None) };
    Ok(Some(home.rooted_at(&tree.root_path(path)?, share.origin)?))
}

/// The deleted and renamed entries that have had the path, oldest first.
async fn former_entries(tree: &Tree, path: &OsStr) -> Result<Vec<FormerEntry>> {
    let (names, mut entries) = (tree.names(path)?, Vec::new());
    let (name, parents) = names.split_last().context("it is a root directory")?;
    let parent = Directory::open(tree, path, parents).await?;
    parent.each_former(tree, Some(name), |entry| entries.push(entry)).await?;
    entries.sort_by_key(|entry| entry.version.last.at);
    Ok(entries)
}

/// The inodes that were deleted from a directory. One that was moved out keeps its later history.
async fn deleted_in(tree: &Tree, dir: Ino) -> Result<Visited<Ino, Vec<Version>>> {
    let (mut deleted, mut children) = (Vec::new(), Vec::new());
    let add = |FormerEntry { version, was_renamed, .. }| {
        if !was_renamed {
            children.extend((version.attr.kind == FileKind::Dir).then_some(version.attr.ino));
            deleted.push(version);
        }
    };
    each_former(tree, dir, None, add).await?;
    Ok(Visited { output: Some(deleted), children })
}
