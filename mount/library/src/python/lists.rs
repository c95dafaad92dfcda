//! Passes Python's lists of paths to the engines.
//!
//! Each path that fails is a part of the reply, and the others continue. Only an outage fails the request.

use super::replies::Parts;
use super::requests::encode;
use crate::error::{located, public_kind};
use crate::fsspec::create_parent;
use crate::view::{is_virtual, unless_outage};
use crate::writer::{self, Intent};
use crate::{Error, ErrorKind, Kfs, Metadata, Result, View, unreserved};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::shown;
use kfs_engines::arguments::in_order;
use kfs_engines::error::{self as engines, bail, ensure};
use kfs_engines::job::{Change, Removal};
use kfs_engines::remote::{RemoteError, Tree, VISITS_IN_FLIGHT, umask};
use kfs_engines::report::{Failures, Reporter};
use kfs_engines::transfer::upload::{Block, Overwrite};
use kfs_engines::transfer::{Direction, Options, Transfer};
use proto::chunk::CHUNK_BYTES;
use serde_json::json;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::pin::pin;

/// A source and its exact target.
pub type Pair = (PathBuf, PathBuf);

pub struct Lists<'a> {
    pub kfs: &'a Kfs,
    pub parts: Parts<'a>,
}

impl Lists<'_> {
    /// `None` for each path that cannot be opened.
    pub fn describe(&self, view: &View, paths: &[PathBuf]) -> Result<Vec<Option<Metadata>>> {
        self.run(paths.first(), async |home, _| {
            let describe = async |path: &PathBuf| {
                unless_outage(view.open(home, path.as_os_str()).await.map(|entry| Metadata::of(&entry.attr)))
            };
            stream::iter(paths).map(&describe).buffered(VISITS_IN_FLIGHT).try_collect().await
        })
    }

    /// Writes small files, and creates their missing parents.
    pub fn write(&self, files: &[(PathBuf, &[u8])], intent: Intent) -> Result<()> {
        let overwrite = if intent == Intent::Create { Overwrite::Never } else { Overwrite::Always };
        let mode = 0o666 & !umask();
        self.run(files.first().map(|(path, _)| path), async |home, failures| {
            let write = async |index: usize| {
                let (path, content) = &files[index];
                let path = unreserved(path)?;
                let place = match writer::find_place(home, path).await {
                    Err(error) if is_missing(&error) && create_parent(home, path).await? => {
                        writer::find_place(home, path).await?
                    }
                    place => place?,
                };
                let target = writer::target_at(&place, path, mode, overwrite)?;
                let namespace = self.kfs.connection.namespace(&place.tree);
                let allowance = namespace.flow.admit(content.len() as u64).await;
                let mut chunks = content.chunks(CHUNK_BYTES);
                let next = async || Ok(chunks.next().map(|chunk| Block::Data(chunk.to_vec())));
                namespace.durably(writer::store(&namespace, &target, intent, next, async || Ok(None), allowance)).await
            };
            let write = async |index: usize| named(files[index].0.as_os_str(), write(index).await);
            self.each(files.len(), |index| [files[index].0.as_os_str()], write, failures).await
        })
    }

    /// Renames as if one by one, and creates the targets' missing parents.
    pub fn rename(&self, pairs: &[Pair]) -> Result<()> {
        // One pair's target can be another's source, which must not be replaced if it has not moved away.
        let stuck = RefCell::new(BTreeSet::<&Path>::new());
        self.run(pairs.first().map(|(from, _)| from), async |home, failures| {
            let attempt = async |from: &Path, to: &Path| {
                let is_stuck = from.ancestors().chain(to.ancestors()).any(|path| stuck.borrow().contains(path));
                ensure!(!is_stuck, "an earlier rename of one of these paths has failed");
                let (from, to) = (from.as_os_str(), unreserved(to)?);
                match self.kfs.rename_in(home, from, to).await {
                    Err(error)
                        if is_missing(&error)
                            && home.child_at(from).await.is_ok()
                            && create_parent(home, to).await? =>
                    {
                        self.kfs.rename_in(home, from, to).await
                    }
                    renamed => renamed,
                }
            };
            let rename = async |index: usize| {
                let (from, to) = &pairs[index];
                let both = format!("cannot rename {} to {}", shown(from), shown(to));
                named(both.as_ref(), attempt(from, to).await)
                    .inspect_err(|_| stuck.borrow_mut().extend([from.as_path(), to.as_path()]))
            };
            let paths_of = |index: usize| [pairs[index].0.as_os_str(), pairs[index].1.as_os_str()];
            self.each(pairs.len(), paths_of, rename, failures).await
        })
    }

    /// Removes files and empty directories, as if one by one.
    pub fn remove(&self, paths: &[PathBuf]) -> Result<()> {
        self.run(paths.first(), async |home, failures| {
            let folders = inner_folders(home, paths).await?;
            for folder in &folders {
                failures.add(RemoteError::HasMembers { path: shown(folder) }.into());
            }
            let is_kept = |path: &&PathBuf| folders.iter().any(|dir| path.starts_with(dir) || dir.starts_with(path));
            let paths = Vec::from_iter(paths.iter().filter(|path| !is_kept(path)));
            let remove = async |index: usize| {
                let path = paths[index].as_os_str();
                named(path, self.kfs.remove_in(home, path).await)
            };
            self.each(paths.len(), |index| [paths[index].as_os_str()], remove, failures).await
        })
    }

    pub fn remove_trees(&self, paths: &[PathBuf], is_expanded: bool) -> Result<()> {
        let removal = Removal { recursive: true, is_expanded, ..Removal::default() };
        self.run(paths.first(), async |home, failures| {
            let find = async |path: &PathBuf| failures.check(removal.find(home, path.as_os_str(), 0).await);
            self.until_cancelled(async {
                let tops: Vec<_> = stream::iter(paths).map(&find).buffered(VISITS_IN_FLIGHT).try_collect().await?;
                removal.run(home, tops.into_iter().flatten().collect(), &self.parts, failures).await.map(drop)
            })
            .await
        })
    }

    /// Copies each source to its target. A directory brings only the entries that other pairs name.
    pub fn transfer(&self, direction: Direction, view: &View, mut pairs: Vec<Pair>) -> Result<()> {
        let on_change = |change: Change<'_>| self.parts.report(&json!({ "copied": encode(change.path) }));
        let options = Options { dereference: true, on_change: Some(&on_change), ..Options::default() };
        let uploaders = &self.kfs.connection.uploaders;
        let first = pairs.first().map(|(source, _)| source.clone());
        self.run(first.as_ref(), async |home, failures| {
            if direction != Direction::Get {
                pairs.retain(|(_, target)| unreserved(target).map_err(|error| failures.add(error)).is_ok());
            }
            let job = async {
                if direction != Direction::Put {
                    pairs = resolve_sources(view, home, pairs).await?;
                }
                let from = source_tree(view, home, &pairs).await?;
                let mut transfer = Transfer::new(direction, home, uploaders, options, &self.parts, failures);
                transfer.from = &from;
                transfer.pairs(pairs).await
            };
            let result = self.until_cancelled(job).await;
            uploaders.remove_garbage().await;
            result
        })
    }

    /// An outage's error names the `first` path, unless it has its own.
    fn run<T>(
        &self,
        first: Option<&PathBuf>,
        work: impl AsyncFnOnce(&Tree, &Failures<'_>) -> engines::Result<T>,
    ) -> Result<T> {
        let path = first.map_or(OsStr::new("/"), |path| path.as_os_str());
        // Dropping the failures reports the last of them.
        self.kfs.connection.run(path, async |home| work(home, &Failures::new(&self.parts)).await)
    }

    /// Runs a job for each index. After a cancellation, only those that have begun finish.
    async fn each<'p, const PATHS: usize>(
        &self,
        count: usize,
        paths_of: impl Fn(usize) -> [&'p OsStr; PATHS],
        job: impl AsyncFn(usize) -> engines::Result<()>,
        failures: &Failures<'_>,
    ) -> engines::Result<()> {
        let attempt = async |index: usize| if self.parts.is_cancelled() { Ok(()) } else { job(index).await };
        let mut results = pin!(in_order(0..count, |index| paths_of(*index), &attempt));
        while let Some(result) = results.next().await {
            failures.check(result)?;
        }
        Ok(())
    }

    async fn until_cancelled(&self, job: impl Future<Output = engines::Result<()>>) -> engines::Result<()> {
        tokio::select! {
            biased;
            () = self.parts.cancelled() => bail!("the call was cancelled"),
            result = Box::pin(job) => result,
        }
    }
}

impl Reporter for Parts<'_> {
    fn notice(&self, _: String) {}

    fn failure(&self, error: &engines::Error) {
        self.report(&json!({ "failed": Error::of(error).for_python() }));
    }
}

/// The shared folders with members that `paths` lists together with their parents. A removal does not empty them.
async fn inner_folders<'p>(home: &Tree, paths: &'p [PathBuf]) -> engines::Result<BTreeSet<&'p Path>> {
    let listed = BTreeSet::from_iter(paths.iter().map(PathBuf::as_path));
    let parents = BTreeSet::from_iter(paths.iter().filter_map(|path| path.parent()));
    let inner = parents.into_iter().filter(|dir| dir.parent().is_some_and(|above| listed.contains(above)));
    let check = async |dir: &'p Path| {
        let checked = async { home.child_at(dir.as_os_str()).await?.0.refuse_members().await };
        match checked.await {
            Err(RemoteError::HasMembers { .. }) => Ok(Some(dir)),
            // The removal reports the paths that it cannot find.
            checked => unless_outage(checked.map_err(engines::Error::from)).map(|_| None),
        }
    };
    let folders: Vec<_> = stream::iter(inner).map(&check).buffer_unordered(VISITS_IN_FLIGHT).try_collect().await?;
    Ok(folders.into_iter().flatten().collect())
}

/// Replaces the symlinks in the sources' directories, and drops `/Shared` and its owners, which only hold other sources.
async fn resolve_sources(view: &View, home: &Tree, pairs: Vec<Pair>) -> engines::Result<Vec<Pair>> {
    let resolve = async |dir: PathBuf| {
        let real = match view.follow(home, dir.as_os_str()).await {
            Err(error) if is_virtual(&error) => None,
            // The transfer reports the sources that it cannot open.
            found => Some(unless_outage(found)?.map_or_else(|| dir.clone(), |entry| entry.path.into())),
        };
        engines::ok((dir, real))
    };
    let dirs = BTreeSet::from_iter(pairs.iter().filter_map(|(source, _)| source.parent().map(Path::to_owned)));
    let dirs: BTreeMap<PathBuf, Option<PathBuf>> =
        stream::iter(dirs).map(&resolve).buffer_unordered(VISITS_IN_FLIGHT).try_collect().await?;
    let real_path = |source: &Path| Some(dirs[source.parent()?].as_ref()?.join(source.file_name()?));
    let pairs = pairs.into_iter().filter(|(source, _)| dirs.get(source) != Some(&None));
    Ok(pairs.map(|(source, target)| (real_path(&source).unwrap_or(source), target)).collect())
}

/// The tree from which to open all sources. A share has its own versions and snapshots.
async fn source_tree(view: &View, home: &Tree, pairs: &[Pair]) -> engines::Result<Tree> {
    let holds_all = |dir: &&Path| pairs.iter().all(|(source, _)| source.starts_with(dir));
    let top = pairs.first().and_then(|(source, _)| source.ancestors().find(holds_all)).unwrap_or(Path::new("/"));
    match view.tree(home, top.as_os_str()).await {
        Err(error) if is_virtual(&error) => view.tree(home, "/".as_ref()).await,
        tree => tree,
    }
}

/// Adds `path` to the error of one job. An outage concerns all of them.
fn named(path: &OsStr, result: engines::Result<()>) -> engines::Result<()> {
    result.map_err(|error| if error.kind().is_connection_failure() { error } else { located(path, error) })
}

fn is_missing(error: &engines::Error) -> bool {
    public_kind(error.kind()) == ErrorKind::NotFound
}
