//! The public handle: blocking calls by path, over the engines behind the `kfs` commands.

mod appends;
mod connection;
mod error;
mod exit;
mod file;
mod fsspec;
mod metadata;
pub mod python;
mod reader;
mod uploads;
mod view;
mod watcher;
mod writer;

pub use error::{Error, ErrorKind, Result};
#[doc(hidden)]
pub use error::{Presentation, present, public_kind};
pub use file::File;
pub use kfs_client::connect::Access;
pub use metadata::{DirEntry, Metadata, Version};
pub use proto::message::{Author, ChangeKind, FeedCursor, FileKind};
pub use reader::Reader;
pub use view::View;
pub use watcher::{Event, Watcher};
pub(crate) use writer::Intent;
pub use writer::Writer;

use connection::Connection;
use error::error_at;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_engines::error::{self as engines, Kind, ensure};
use kfs_engines::history::when::Moment;
use kfs_engines::history::{is_internal, original};
use kfs_engines::remote::session::SessionError;
use kfs_engines::remote::{Entry, Move, Tree, is_temporary, means_directory, names, umask};
use kfs_engines::report::Silent;
use kfs_engines::transfer::attributes::remote_mode;
use kfs_engines::transfer::upload::Overwrite;
use kfs_engines::watch::Select;
use proto::Name;
use proto::message::Refusal;
use std::ffi::OsStr;
use std::fmt;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// A login to one user's files and shares. Threads can share it, and their calls run concurrently.
///
/// Paths start at the user's root, with shares in `/Shared/OWNER/NAME`. Links to shares are followed; other symlinks
/// and `..` are not. A change that returns `Ok` is as durable as after `fsync` in a mount. During an outage, each
/// step of a call fails after [`Access::timeout`], and the handle reconnects by itself.
///
/// # Panics
/// All calls block, so they panic in an async Tokio task. Use `spawn_blocking` there.
pub struct Kfs {
    connection: Arc<Connection>,
}

impl Kfs {
    /// Logs in like the `kfs` command, but never prompts. `Access::default()` uses the environment, the configuration
    /// file and the login that `kfs login` saved.
    pub fn connect(access: &Access) -> Result<Kfs> {
        Ok(Kfs { connection: Arc::new(Connection::open(access, connection::Handles::Many)?) })
    }

    /// Like [`Kfs::connect`], for a `kfs` process that has no other handle.
    pub(crate) fn connect_only_handle(access: &Access) -> Result<Kfs> {
        Ok(Kfs { connection: Arc::new(Connection::open(access, connection::Handles::One)?) })
    }

    /// Logs out, which fails open readers and writers. Reports a change that Kafka has acknowledged and then lost.
    ///
    /// Dropping the handle and all its streams logs out too. Do either before the process exits: the exit waits up to
    /// 2 s for Kafka's threads, and one that still runs then can crash it.
    pub fn close(self) -> Result<()> {
        self.log_out()
    }

    /// Describes a file or directory.
    pub fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.view(None).metadata(path)
    }

    /// Lists a directory, sorted by name and without the temporary names of kfs.
    pub fn list(&self, path: impl AsRef<Path>) -> Result<Vec<DirEntry>> {
        self.view(None).list(path)
    }

    /// Lists up to `max_depth` levels below a directory, with about one round trip per level. A directory comes before
    /// its entries. The walk enters your shared folders, but no symlink, and `/Shared` only if it starts there.
    pub fn walk(&self, path: impl AsRef<Path>, max_depth: usize) -> Result<Vec<(PathBuf, Metadata)>> {
        self.view(None).walk(path, max_depth)
    }

    /// Like [`Kfs::walk`], but continues past a directory that it cannot list, such as a share that is locked. That
    /// directory appears a second time, with its error. An outage fails the whole call.
    pub fn walk_all(&self, path: impl AsRef<Path>, max_depth: usize) -> Result<Vec<(PathBuf, Result<Metadata>)>> {
        self.view(None).walk_all(path, max_depth)
    }

    /// Opens a file for reading ranges.
    pub fn open_file(&self, path: impl AsRef<Path>) -> Result<File> {
        self.view(None).open_file(path)
    }

    /// Reads ranges of many files at once; `0..u64::MAX` is a whole file. Ranges with the same path come from one
    /// version. Each range has its own result, but an outage fails the whole call.
    pub fn read_ranges(&self, ranges: &[(impl AsRef<Path>, Range<u64>)]) -> Result<Vec<Result<Vec<u8>>>> {
        self.view(None).read_ranges(ranges)
    }

    /// Reads a whole file into memory.
    pub fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        self.open(path)?.read_to_end(&mut content)?;
        Ok(content)
    }

    /// Opens a file as a stream.
    pub fn open(&self, path: impl AsRef<Path>) -> Result<Reader> {
        let path = path.as_ref().as_os_str();
        Reader::start(&self.connection, self.connection.run(path, async |home| Ok(home.open_file(path).await?))?)
    }

    /// Creates or replaces a file atomically.
    pub fn write(&self, path: impl AsRef<Path>, content: impl AsRef<[u8]>) -> Result<()> {
        let mut writer = Writer::at_path(&self.connection, new_path(path.as_ref())?)?;
        writer.write_all(content.as_ref())?;
        writer.commit()
    }

    /// Starts a file that [`Writer::commit`] publishes. It keeps the owner, permissions and extended attributes of a
    /// file that it replaces. A new file gets mode 0666 less the umask.
    pub fn create(&self, path: impl AsRef<Path>) -> Result<Writer> {
        Writer::start(&self.connection, new_path(path.as_ref())?, Overwrite::Always)
    }

    /// Like [`Kfs::create`], but this call or the commit fails with [`ErrorKind::AlreadyExists`] if the name is taken.
    pub fn create_new(&self, path: impl AsRef<Path>) -> Result<Writer> {
        Writer::start(&self.connection, new_path(path.as_ref())?, Overwrite::Never)
    }

    /// Creates a directory and its missing parents. It may exist already.
    pub fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        self.create_dir_with(path.as_ref(), 0o777)
    }

    /// Copies a file, and creates or replaces `to` atomically. The content stays on the server, unless the copy enters or
    /// leaves a share. A new file gets the source's permissions less the umask.
    pub fn copy(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let (from, to) = (from.as_ref().as_os_str(), new_path(to.as_ref())?);
        let source = self.connection.run(from, async |home| Ok(home.open(from).await?))?;
        reader::ensure_file(&source).map_err(Error::from_engine)?;
        self.connection.run(to, async |home| {
            let place = writer::find_place(home, to).await?;
            let (namespace, progress) = (self.connection.namespace(&place.tree), ProgressBar::hidden());
            let copy = async |source: &Entry| {
                let target = writer::target_at(&place, to, remote_mode(&source.attr) & !umask(), Overwrite::Always)?;
                namespace.durably(Box::pin(namespace.uploader.copy(source, &target, &progress))).await
            };
            match copy(&source).await {
                Err(error) if public_kind(error.kind()) == ErrorKind::NotFound => match source.successor().await? {
                    Some(successor) => copy(&successor).await,
                    None => Err(error),
                },
                copied => copied,
            }
        })
    }

    /// Renames atomically, and replaces a file or an empty directory at `to`, like [`std::fs::rename`].
    ///
    /// Into or out of a share, it copies and then deletes, like `kfs mv`. Each file still appears atomically, and
    /// repeating an interrupted call finishes it.
    pub fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        let (from, to) = (from.as_ref().as_os_str(), new_path(to.as_ref())?);
        let both = format!("cannot rename {} to {}", shown(from), shown(to));
        self.connection.run(both.as_ref(), async |home| self.rename_in(home, from, to).await)
    }

    /// Removes a file, a symlink or an empty directory.
    pub fn remove(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref().as_os_str();
        self.connection.run(path, async |home| self.remove_in(home, path).await)
    }

    /// Removes a file, or a directory with its contents. A shared folder with members stays, with the directories
    /// above it; the call then fails with [`ErrorKind::HasMembers`]. The folder is emptied only if it is `path` itself.
    pub fn remove_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let path = path.as_ref().as_os_str();
        self.connection.run(path, async |home| home.remove(path, true).await)
    }

    /// Lists the versions of a path, oldest first, like `kfs versions`. The file may have been deleted.
    pub fn versions(&self, path: impl AsRef<Path>) -> Result<Vec<Version>> {
        let path = path.as_ref().as_os_str();
        self.connection.run(path, async |home| {
            let tree = home.enter(path).await?;
            tree.session.mark_now().await?;
            let all = original::all_versions(home, &tree, path).await?;
            ensure!(!all.is_empty(), SessionError::Refused(Refusal::NotFound));
            Ok(all.into_iter().map(|named| Version::new(named, tree.root.namespace())).collect())
        })
    }

    /// Opens one of [`Kfs::versions`] as a stream.
    pub fn open_version(&self, version: &Version) -> Result<Reader> {
        let (path, attr) = (version.path.as_os_str(), version.attr.clone());
        let namespace = attr.ino.namespace();
        let tree = self.connection.run(path, async |home| match namespace.is_share() {
            true => Ok(home.in_share(namespace, 0).await?.at(version.mark)),
            false => Ok(home.at(version.mark)),
        })?;
        Reader::start(&self.connection, Entry { tree, path: path.to_owned(), attr })
    }

    /// The tree at a time, a version id or a snapshot, as the commands' `--at` takes them. A relative time counts from
    /// this call. If history lacks that version, the view's calls fail with [`ErrorKind::Expired`].
    pub fn at(&self, when: &str) -> View {
        self.view(Some((when.to_owned(), SystemTime::now())))
    }

    /// Reports every change at or below `path` after `since`, or from now on, like `kfs watch`.
    pub fn watch(&self, path: impl AsRef<Path>, since: Option<FeedCursor>) -> Result<Watcher> {
        Watcher::start(&self.connection, path.as_ref().as_os_str(), since, Select::All)
    }

    /// Like [`Kfs::watch`], but reports only finished files, like `kfs watch --closed`.
    pub fn watch_closed(&self, path: impl AsRef<Path>, since: Option<FeedCursor>) -> Result<Watcher> {
        Watcher::start(&self.connection, path.as_ref().as_os_str(), since, Select::Finished)
    }

    /// The current tree, or that at WHEN as it was meant at the given time.
    pub(crate) fn view(&self, at: Option<(String, SystemTime)>) -> View {
        View { connection: Arc::clone(&self.connection), moment: at.map(|(when, now)| Moment::relative_to(when, now)) }
    }

    pub(crate) fn log_out(&self) -> Result<()> {
        self.connection.close()
    }

    async fn rename_in(&self, home: &Tree, from: &OsStr, to: &OsStr) -> engines::Result<()> {
        let planned = Box::pin(home.plan_move(from, to)).await?;
        let guards = planned.guards(to)?;
        let Move { source, from: old, to: new } = planned;
        ensure!(source.is_dir() || !means_directory(to), SessionError::Refused(Refusal::NotDirectory));
        let namespace = self.connection.namespace(&new.tree);
        if old.0.namespace() != new.dir.namespace() {
            let cross = Box::pin(self.connection.crossings.run(home, (from, &source.listed.attr), to, &Silent));
            return self.connection.namespace(&source.listed.tree).durably(namespace.durably(cross)).await;
        }
        namespace.durably(namespace.uploader.rename_if(old, (new.dir, new.name), Overwrite::Always, guards)).await
    }

    async fn remove_in(&self, home: &Tree, path: &OsStr) -> engines::Result<()> {
        let tree = home.enter_parent(path).await?;
        self.connection.namespace(&tree).durably(Box::pin(tree.remove_entry(path))).await
    }
}

impl fmt::Debug for Kfs {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Kfs").finish_non_exhaustive()
    }
}

/// Refuses the names that kfs hides and cleans up.
fn new_path(path: &Path) -> Result<&OsStr> {
    unreserved(path).map_err(Error::from_engine)
}

fn unreserved(path: &Path) -> engines::Result<&OsStr> {
    let path = path.as_os_str();
    if names(path).is_ok_and(|names| names.iter().any(is_reserved)) {
        return Err(error_at(path, Kind::InvalidInput, "kfs reserves this name; choose another"));
    }
    Ok(path)
}

fn is_reserved(name: &Name) -> bool {
    is_internal(name) || is_temporary(name.as_bytes())
}
