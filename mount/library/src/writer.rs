//! An upload as [`Write`]. Only an explicit end of its input publishes the file.

use super::Result;
use super::appends::AppendedFile;
use super::connection::{Connection, Namespace};
use super::uploads::Upload;
use crate::error::error_at;
use indicatif::ProgressBar;
use kfs_engines::error::{self as engines, Context, Kind, bail, ensure};
use kfs_engines::remote::session::SessionError;
use kfs_engines::remote::{Destination, Tree, means_directory, umask};
use kfs_engines::transfer::flow::Allowance;
use kfs_engines::transfer::upload::{Block, Inherit, Overwrite, Patch, Target};
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, Expected, FileKind, Refusal};
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// A writer that is idle for this long gives up its part of the upload window.
const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

/// A new file, uploaded while you write. It has its own buffer, and `flush` stores nothing.
///
/// The path keeps its old content until [`Writer::commit`]. If its directory is renamed meanwhile, the file moves too.
///
/// Dropping the writer removes the upload. After a crash or a loss of access, a `.kfs-part-` file can remain, which
/// `kfs ls` shows. Once it has been idle for an hour, or ten minutes near the quota, an upload to that directory
/// removes it if that reaches 512 KiB or the quota. This also fails a writer that has sent nothing for as long.
///
/// The drop blocks for the removal, and for any chunks that the upload is already waiting for.
#[must_use = "the file appears only after `commit`"]
pub struct Writer {
    buffer: Vec<u8>,
    // The channels must drop before `upload`, because closing them ends it.
    /// `None` ends the content.
    blocks: Sender<Option<Block>>,
    /// These follow the content. `None` commits.
    amendments: Sender<Option<Amendment>>,
    has_ended: bool,
    upload: Upload,
    result: Option<Result<()>>,
    path: OsString,
    connection: Arc<Connection>,
}

/// A change of content that was written already.
pub(crate) enum Amendment {
    Patches(Vec<Patch>),
    Truncate(u64),
}

/// What a commit does with a file that has the name already.
#[derive(Clone, Copy, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Intent {
    Replace,
    /// Fails.
    Create,
    Append,
    /// Replaces it, unless it has changed since the writer was opened.
    Update,
}

/// Decides whether a writer fails or follows if its directory is renamed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Binding {
    /// The commit fails.
    Path,
    /// The file moves too, like an open one on a disk.
    Directory,
}

impl Writer {
    /// Publishes the file atomically, and returns when it is durable. Fails if any write has failed.
    pub fn commit(mut self) -> Result<()> {
        self.amend(None)?;
        self.wait()
    }

    /// Nothing can be written after this.
    pub(crate) fn amend(&mut self, amendment: Option<Amendment>) -> Result<()> {
        if !self.has_ended {
            if !self.buffer.is_empty() {
                self.send_buffer()?;
            }
            self.send(None)?;
            self.has_ended = true;
        }
        self.amendments.blocking_send(amendment).or_else(|_| self.wait())
    }

    pub(super) fn start(connection: &Arc<Connection>, path: &OsStr, overwrite: Overwrite) -> Result<Writer> {
        let intent = if matches!(overwrite, Overwrite::Never) { Intent::Create } else { Intent::Replace };
        Ok(Writer::open(connection, path, intent, 0o666)?.0)
    }

    /// A writer for one call, whose file does not follow a renamed directory.
    pub(super) fn at_path(connection: &Arc<Connection>, path: &OsStr) -> Result<Writer> {
        Ok(Writer::open_with(connection, path, Intent::Replace, 0o666, Binding::Path)?.0)
    }

    /// Also returns the size of the file that an append or an update continues.
    pub(super) fn open(connection: &Arc<Connection>, path: &OsStr, intent: Intent, mode: u32) -> Result<(Writer, u64)> {
        Writer::open_with(connection, path, intent, mode, Binding::Directory)
    }

    fn open_with(
        connection: &Arc<Connection>,
        path: &OsStr,
        intent: Intent,
        mode: u32,
        binding: Binding,
    ) -> Result<(Writer, u64)> {
        let (namespace, target, old_size) = connection.run(path, async |home| {
            let place = find_place(home, path).await?;
            let overwrite = if intent == Intent::Create { Overwrite::Never } else { Overwrite::Always };
            let mut target = target_at(&place, path, mode & !umask(), overwrite)?;
            if binding == Binding::Directory {
                target.guards.clear();
            }
            let mut old = None;
            if matches!(intent, Intent::Append | Intent::Update) {
                old = place.existing;
                ensure!(
                    old.as_ref().is_none_or(|old| old.kind == FileKind::File),
                    error_at(path, Kind::InvalidInput, "not a regular file; if it is a symlink, open its target")
                );
                target.overwrite = Overwrite::Only(Expected::of(old.as_ref()));
            }
            let namespace = connection.namespace(&place.tree);
            if let (Intent::Append, Some(old)) = (intent, &old) {
                let guards = place.tree.guard(path, old.ino)?;
                connection
                    .appends
                    .remember(path, AppendedFile { namespace: Arc::clone(&namespace), ino: old.ino, guards });
            }
            Ok((namespace, target, old.map_or(0, |old| old.size)))
        })?;
        let (blocks, block_input) = Input::new(connection);
        let (amendments, amendment_input) = Input::new(connection);
        let upload = connection.uploads.start(async move || {
            let upload = Box::pin(upload(&namespace, &target, intent, block_input, amendment_input));
            let result = namespace.durably(upload).await;
            if result.as_ref().is_err_and(|error| error.kind() == Kind::Refused(Refusal::QuotaExceeded)) {
                // Remove temporary files that a crash has left, so that they do not make a retry exceed the quota too.
                namespace.uploader.temporaries.sweep(target.dir, u64::MAX, &[]).await;
            }
            result
        });
        let writer = Writer {
            buffer: Vec::new(),
            blocks,
            amendments,
            has_ended: false,
            upload,
            result: None,
            path: path.to_owned(),
            connection: Arc::clone(connection),
        };
        Ok((writer, old_size))
    }

    fn send_buffer(&mut self) -> Result<()> {
        let content = mem::take(&mut self.buffer);
        self.send(Some(Block::Data(content)))
    }

    fn send(&mut self, block: Option<Block>) -> Result<()> {
        self.blocks.blocking_send(block).or_else(|_| self.wait())
    }

    /// Every call returns the same result, so a retry cannot mistake a failure for the end.
    fn wait(&mut self) -> Result<()> {
        let finish = || self.upload.wait().map_err(|error| self.connection.explain(&self.path, error));
        self.result.get_or_insert_with(finish).clone()
    }
}

impl Write for Writer {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        if self.has_ended {
            return Err(io::Error::other("the file is being closed"));
        }
        self.flush()?;
        let len = content.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&content[..len]);
        if self.buffer.len() == CHUNK_BYTES {
            self.send_buffer()?;
        }
        Ok(len)
    }

    /// Reports whether the upload has failed so far.
    fn flush(&mut self) -> io::Result<()> {
        if self.blocks.is_closed() {
            self.wait()?;
        }
        Ok(())
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Writer").finish_non_exhaustive()
    }
}

pub(super) async fn find_place(home: &Tree, path: &OsStr) -> engines::Result<Destination> {
    let place = if means_directory(path) { None } else { home.destination(path).await? };
    Ok(place.ok_or(SessionError::Refused(Refusal::IsDirectory))?)
}

pub(super) fn target_at(place: &Destination, path: &OsStr, mode: u32, overwrite: Overwrite) -> engines::Result<Target> {
    let inherit = match &place.existing {
        None => Inherit::Nothing,
        Some(_) if matches!(overwrite, Overwrite::Never) => bail!(SessionError::Refused(Refusal::Exists)),
        Some(old) if old.kind == FileKind::Dir => bail!(SessionError::Refused(Refusal::IsDirectory)),
        Some(_) => Inherit::All,
    };
    let guards = place.tree.guard_parent(path, place.dir)?;
    Ok(Target { dir: place.dir, name: place.name.clone(), mode, mtime: None, overwrite, inherit, guards })
}

/// The receiving end of a channel from a writer to its upload.
struct Input<T> {
    items: Receiver<Option<T>>,
    closing: watch::Receiver<()>,
}

impl<T> Input<T> {
    fn new(connection: &Connection) -> (Sender<Option<T>>, Input<T>) {
        let (sender, items) = channel(1);
        (sender, Input { items, closing: connection.closing() })
    }

    async fn receive(&mut self) -> engines::Result<Option<T>> {
        tokio::select! {
            item = self.items.recv() => item.context("the writer was dropped"),
            _ = self.closing.changed() => bail!("the handle was closed before the commit"),
        }
    }
}

async fn upload(
    namespace: &Namespace,
    target: &Target,
    intent: Intent,
    mut blocks: Input<Block>,
    mut amendments: Input<Amendment>,
) -> engines::Result<Attr> {
    let Namespace { uploader, flow } = namespace;
    let opened = Instant::now();
    let first = blocks.receive().await?;
    // A log may have been rotated meanwhile, so a later append looks its name up again.
    let is_late = intent == Intent::Append && opened.elapsed() >= IDLE_TIMEOUT;
    let target = &Target { overwrite: if is_late { Overwrite::Always } else { target.overwrite }, ..target.clone() };
    let allowance = match &first {
        Some(Block::Data(content)) if content.len() == CHUNK_BYTES => {
            uploader.temporaries.sweep(target.dir, 0, &[]).await;
            flow.admit_stream()
        }
        Some(Block::Data(content)) => flow.admit(content.len() as u64).await,
        _ => flow.admit(0).await,
    };
    let (mut first, mut is_paused) = (Some(first), false);
    let next = async || {
        let block = match first.take() {
            Some(block) => block,
            None if is_paused => blocks.receive().await?,
            None => timeout(IDLE_TIMEOUT, blocks.receive()).await.unwrap_or(Ok(Some(Block::Pause)))?,
        };
        is_paused = matches!(block, Some(Block::Pause));
        engines::ok(block)
    };
    store(namespace, target, intent, next, async || amendments.receive().await, allowance).await
}

/// Uploads blocks until `next` returns `None`, applies amendments likewise, and publishes the result.
pub(super) async fn store(
    namespace: &Namespace,
    target: &Target,
    intent: Intent,
    next: impl AsyncFnMut() -> engines::Result<Option<Block>>,
    mut next_amendment: impl AsyncFnMut() -> engines::Result<Option<Amendment>>,
    allowance: Allowance<'_>,
) -> engines::Result<Attr> {
    let uploader = &namespace.uploader;
    let since = uploader.client.durability().mark();
    let sent = if intent == Intent::Append { &target.for_append() } else { target };
    // Without a resume key, a failure removes the temporary file.
    let mut uploaded = uploader.send(sent, None, None, next, &allowance, &ProgressBar::hidden()).await?;
    let mut allowance = Some(allowance);
    let complete = async {
        while let Some(amendment) = next_amendment().await? {
            // An amended file can wait long for its commit, and must not hold up other uploads meanwhile.
            allowance.take();
            match amendment {
                Amendment::Patches(patches) => uploader.patch(&mut uploaded, target, &patches).await?,
                Amendment::Truncate(size) => uploaded.truncate(size),
            }
        }
        // A file with a gap must not replace the old one.
        namespace.ensure_no_loss(since)
    };
    if let Err(error) = complete.await {
        drop(uploaded);
        uploader.temporaries.clean_up().await;
        bail!(error);
    }
    match intent {
        Intent::Append => uploader.append(uploaded, target).await,
        _ => uploader.publish(uploaded, target).await,
    }
}
