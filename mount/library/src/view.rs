//! The calls that read the tree, as it is now or as it was.

use super::connection::Connection;
use super::file::{File, pin};
use super::{DirEntry, Error, ErrorKind, Metadata, Result, is_reserved};
use crate::error::{located, public_kind};
use futures_util::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use kfs_engines::arguments::JOBS_IN_FLIGHT;
use kfs_engines::error::{self as engines, Kind, ensure};
use kfs_engines::history::past;
use kfs_engines::history::when::Moment;
use kfs_engines::remote::place::Place;
use kfs_engines::remote::session::SessionError;
use kfs_engines::remote::{Entry, RemoteError, Tree, Visited, gather, join, names, path_of, pipeline};
use kfs_engines::report::Silent;
use kfs_engines::transfer::flow::{Flow, Rate};
use kfs_engines::transfer::ranges::PinnedFile;
use proto::message::{FileKind, Refusal};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The tree as it was, from [`Kfs::at`](super::Kfs::at). Its calls work like those of the handle.
#[derive(Clone)]
pub struct View {
    pub(super) connection: Arc<Connection>,
    /// `None` for the current tree.
    pub(super) moment: Option<Moment>,
}

/// An entry of a listing. A virtual directory has no inode.
type Child = (DirEntry, Option<Entry>);
/// The directories that hold a batch of files. `None` for one that cannot be opened.
type Parents = BTreeMap<OsString, OnceCell<Option<Entry>>>;

impl View {
    /// See [`Kfs::metadata`](super::Kfs::metadata).
    pub fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        let path = path.as_ref().as_os_str();
        self.connection.run(path, async |home| match self.open(home, path).await {
            Err(error) if is_virtual(&error) => Ok(Metadata::VIRTUAL_DIR),
            entry => Ok(Metadata::of(&entry?.attr)),
        })
    }

    /// See [`Kfs::list`](super::Kfs::list).
    pub fn list(&self, path: impl AsRef<Path>) -> Result<Vec<DirEntry>> {
        let path = path.as_ref().as_os_str();
        let children = self.connection.run(path, async |home| self.children(home, path, None).await)?;
        let mut entries = Vec::from_iter(children.into_iter().map(|(listed, _)| listed));
        entries.extend(self.shares_entry(path)?);
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// The root's entry for `/Shared`, which listings have and walks lack.
    pub(crate) fn shares_entry(&self, dir: &OsStr) -> Result<Option<DirEntry>> {
        self.connection.run(dir, async |home| {
            let name = if names(dir)?.is_empty() && self.moment.is_none() { home.shares_entry().await? } else { None };
            Ok(name.map(|name| DirEntry::new(name.as_bytes(), Metadata::VIRTUAL_DIR)))
        })
    }

    /// See [`Kfs::walk`](super::Kfs::walk).
    pub fn walk(&self, path: impl AsRef<Path>, max_depth: usize) -> Result<Vec<(PathBuf, Metadata)>> {
        self.walk_all(path, max_depth)?.into_iter().map(|(path, metadata)| Ok((path, metadata?))).collect()
    }

    /// See [`Kfs::walk_all`](super::Kfs::walk_all).
    pub fn walk_all(&self, path: impl AsRef<Path>, max_depth: usize) -> Result<Vec<(PathBuf, Result<Metadata>)>> {
        let top = path.as_ref().as_os_str();
        let found = self.connection.run(top, async |home| {
            let visit = |(path, dir, depth): (OsString, Option<Entry>, usize)| async move {
                let children = match self.children(home, &path, dir).await {
                    // It was removed during the walk.
                    Err(error) if depth > 1 && public_kind(error.kind()) == ErrorKind::NotFound => Vec::new(),
                    Err(error) if depth > 1 && !error.kind().is_connection_failure() => {
                        let error = Error::of(&located(&path, error));
                        return Ok(Visited::leaf(Some(vec![(PathBuf::from(path), Err(error))])));
                    }
                    children => children?,
                };
                let (mut listed, mut dirs) = (Vec::new(), Vec::new());
                for (DirEntry { name, metadata }, entry) in children {
                    let path = join(&path, &name);
                    if metadata.kind == FileKind::Dir && depth < max_depth {
                        dirs.push((path.clone(), entry, depth + 1));
                    }
                    listed.push((PathBuf::from(path), Ok(metadata)));
                }
                engines::ok(Visited { output: Some(listed), children: dirs })
            };
            let roots = Vec::from_iter((max_depth > 0).then(|| (top.to_owned(), None, 1)));
            gather(roots, &ProgressBar::hidden(), visit).await
        })?;
        Ok(found.into_iter().flatten().collect())
    }

    /// See [`Kfs::open_file`](super::Kfs::open_file).
    pub fn open_file(&self, path: impl AsRef<Path>) -> Result<File> {
        let path = path.as_ref().as_os_str();
        self.connection.run(path, async |home| {
            let pinned = self.open_pinned(home, path, self.open_for_reading(home, path).await?).await?;
            Ok(File::new(&self.connection, pinned))
        })
    }

    /// See [`Kfs::read_ranges`](super::Kfs::read_ranges).
    pub fn read_ranges(&self, ranges: &[(impl AsRef<Path>, Range<u64>)]) -> Result<Vec<Result<Vec<u8>>>> {
        let paths = Vec::from_iter(ranges.iter().map(|(path, _)| path.as_ref().as_os_str()));
        let mut results = vec![Ok(Vec::new()); ranges.len()];
        let collect = |index: usize, piece: Result<&[u8]>| {
            match (piece, &mut results[index]) {
                (Ok(piece), Ok(content)) => content.extend_from_slice(piece),
                (piece, result) => *result = piece.map(<[u8]>::to_vec),
            }
            Ok(())
        };
        self.stream_ranges(&paths, |index, _| ranges[index].1.clone(), collect)?;
        Ok(results)
    }

    /// Reads the range that `range_of` gives for each index of `paths` and that file's size. `sink` gets each range's
    /// pieces in order, and nothing after an error. An outage or a failure of `sink` ends all reads.
    pub(crate) fn stream_ranges(
        &self,
        paths: &[&OsStr],
        range_of: impl Fn(usize, u64) -> Range<u64>,
        sink: impl FnMut(usize, Result<&[u8]>) -> std::io::Result<()>,
    ) -> Result<()> {
        let Some(first) = paths.first() else { return Ok(()) };
        let mut files = BTreeMap::<&OsStr, Vec<usize>>::new();
        paths.iter().enumerate().for_each(|(index, path)| files.entry(*path).or_default().push(index));
        let parents = parents_of(files.keys().copied().filter(|_| files.len() > 1));
        let (sink, flow) = (RefCell::new(sink), Flow::new(Rate::default()));
        let fail = |path: &OsStr, indices: &[usize], error: engines::Error| -> engines::Result<()> {
            if error.kind().is_connection_failure() || error.kind().is_local() {
                return Err(error);
            }
            let error = Error::of(&located(path, error));
            Ok(indices.iter().try_for_each(|index| sink.borrow_mut()(*index, Err(error.clone())))?)
        };
        self.connection.run(first, async |home| {
            let read_file = async |(path, indices): (&OsStr, Vec<usize>)| {
                let open = async { self.open_pinned(home, path, self.open_child(home, &parents, path).await?).await };
                let file = match open.await {
                    Ok(file) => file,
                    Err(error) => return fail(path, &indices, error),
                };
                let read = async |index: usize| {
                    let range = range_of(index, file.entry().attr.size);
                    let result = file.read(range, &flow, |piece| Ok(sink.borrow_mut()(index, Ok(piece))?)).await;
                    result.or_else(|error| fail(path, &[index], error))
                };
                stream::iter(indices).map(&read).buffer_unordered(JOBS_IN_FLIGHT).try_collect::<()>().await
            };
            stream::iter(files).map(&read_file).buffer_unordered(JOBS_IN_FLIGHT).try_collect::<()>().await
        })
    }

    pub(super) async fn open(&self, home: &Tree, path: &OsStr) -> engines::Result<Entry> {
        Ok(self.tree(home, path).await?.open(path).await?)
    }

    async fn open_for_reading(&self, home: &Tree, path: &OsStr) -> engines::Result<Entry> {
        Ok(self.tree(home, path).await?.open_file(path).await?)
    }

    /// The tree from which to open `path`.
    pub(super) async fn tree(&self, home: &Tree, path: &OsStr) -> engines::Result<Tree> {
        let Some(moment) = &self.moment else { return Ok(home.clone()) };
        Box::pin(past::enter(home, &[path.to_owned()], moment, &Silent)).await
    }

    /// Opens a path with one lookup in its parent, which the whole batch resolves once.
    async fn open_child(&self, home: &Tree, parents: &Parents, path: &OsStr) -> engines::Result<Entry> {
        if let Some((dir, name)) = split(path)
            && let Some(parent) = parents.get(&dir)
        {
            let open_dir = || async { unless_outage(self.open(home, &dir).await) };
            if let Some(dir) = parent.get_or_try_init(open_dir).await? {
                match dir.child(name).await {
                    Ok(entry) if entry.attr.kind == FileKind::File => return Ok(entry),
                    Err(error @ RemoteError::Failed { .. }) => return Err(error.into()),
                    // It may be a link to a share, or have had another name in the past.
                    _ => {}
                }
            }
        }
        self.open_for_reading(home, path).await
    }

    /// Opens the path again if its file was replaced since the lookup.
    async fn open_pinned(&self, home: &Tree, path: &OsStr, mut entry: Entry) -> engines::Result<PinnedFile> {
        const RETRIES: usize = 3;
        for _ in 0..RETRIES {
            match pin(entry, &self.connection).await {
                Err(error) if public_kind(error.kind()) == ErrorKind::Changed => entry = self.open(home, path).await?,
                file => return file,
            }
        }
        pin(entry, &self.connection).await
    }

    /// Lists the directory at `path`, which `dir` may have opened already.
    async fn children(&self, home: &Tree, path: &OsStr, dir: Option<Entry>) -> engines::Result<Vec<Child>> {
        let virtual_dir = |name: &[u8]| (DirEntry::new(name, Metadata::VIRTUAL_DIR), None);
        let names = names(path)?;
        let dir = match dir {
            Some(dir) => Ok(dir),
            None => self.open(home, path).await,
        };
        if dir.as_ref().is_err_and(is_virtual)
            && let Place::Directory(entries) = home.place(path, &names).await?
        {
            return Ok(entries.keys().map(|name| virtual_dir(name)).collect());
        }
        let dir = dir?;
        ensure!(dir.is_dir(), SessionError::Refused(Refusal::NotDirectory));
        let visible = dir.children().await?.into_iter().filter(|(name, _)| !is_reserved(name));
        let open = async |(name, child): (proto::Name, kfs_engines::remote::Child)| match child.open().await {
            Ok(child) => Ok((DirEntry::new(name.as_bytes(), Metadata::of(&child.attr)), Some(child))),
            Err(error @ RemoteError::Failed { .. }) => Err(error.into()),
            // Whoever enters this share gets the error.
            Err(_) => Ok(virtual_dir(name.as_bytes())),
        };
        let mut children = pipeline(visible.map(&open)).await?;
        children.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
        Ok(children)
    }
}

impl fmt::Debug for View {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("View").field("moment", &self.moment).finish_non_exhaustive()
    }
}

/// Whether the path is `/Shared` or an owner in it.
pub(super) fn is_virtual(error: &engines::Error) -> bool {
    error.kind() == Kind::OutsideShares
}

pub(super) fn unless_outage<T>(result: engines::Result<T>) -> engines::Result<Option<T>> {
    match result {
        Err(error) if error.kind().is_connection_failure() => Err(error),
        result => Ok(result.ok()),
    }
}

fn parents_of<'a>(paths: impl Iterator<Item = &'a OsStr>) -> Parents {
    paths.filter_map(|path| Some((split(path)?.0, OnceCell::new()))).collect()
}

/// The parent and the last name. `None` for the root or an invalid path.
pub(super) fn split(path: &OsStr) -> Option<(OsString, proto::Name)> {
    let mut names = names(path).ok()?;
    names.pop().map(|name| (path_of(&names), name))
}
