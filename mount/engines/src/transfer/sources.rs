//! Chooses what a transfer copies and deletes: it applies the filters, and leaves out kfs's own files.
//!
//! A mirror follows no symlink, and enters no mount or synced folder by itself. A path that the filter omits stays.

use super::attributes::{local_mode, remote_mode};
use super::copies::SinceCopy;
use super::download::Download;
use super::exclude::Root;
use super::mirror::Stamp;
use super::own_files::{self, Exclusions, STATE_DIR};
use super::put::{source as outbox, unreadable};
use super::run::{Direction, Transfer};
use super::stream::{Stream, followed};
use super::unnamed::mount_notice;
use super::{STANDARD, dir_of};
use crate::error::{self, Context, Error, Hint, Result, bail, ensure, message};
use crate::job::plan::{Facts, Kind};
use crate::job::{Extra, Fate, Node, Selection, Source};
use crate::remote::listings::Listings;
use crate::remote::{Child, Entry, RESTORE_PREFIX, RemoteError, is_generated, is_moved, is_temporary, pipeline, umask};
use crate::report::vanished;
use futures_util::StreamExt;
use indicatif::ProgressBar;
use kfs_base::escape::{printable, shown};
use proto::Name;
use proto::message::FileKind;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirEntry, File, Metadata};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A source that the command names, and the files that must be skipped below it.
pub(super) struct Scope {
    top: Root,
    pub target: PathBuf,
    pub stream: Option<Stream>,
    /// `None` unless the local end is a tree.
    pub own: Option<Exclusions>,
}

pub(super) type Named = Vec<(OsString, Option<Source>)>;

impl Scope {
    /// A file that `was_uploaded` has passed the test of its content.
    fn is_own(&self, source: &Path, local: &Path, node: &Node, was_uploaded: bool) -> bool {
        let Some(own) = &self.own else { return false };
        if own.has_path(self.below(source)) {
            return true;
        }
        let Node::Local(meta) = node else { return false };
        own.has_file(meta)
            || own.has_copy(meta, || local.to_owned())
            || !was_uploaded && own.has_issued_secret(local, meta)
    }

    fn below<'p>(&self, source: &'p Path) -> &'p Path {
        source.strip_prefix(self.top.path()).unwrap_or(source)
    }
}

impl Transfer<'_> {
    /// The source at each of the command's paths, unless it is skipped or has failed.
    pub(super) async fn open(&mut self, paths: &[OsString]) -> Result<Vec<Option<Source>>> {
        self.open_passing(paths, &|_| false).await
    }

    /// [`Transfer::open`], except that a file which `may_vanish` counts as found by a walk.
    pub(super) async fn open_passing(
        &mut self,
        paths: &[OsString],
        may_vanish: &dyn Fn(&Path) -> bool,
    ) -> Result<Vec<Option<Source>>> {
        let (from, mut sources) = (self.from, Vec::new());
        let mut entries = std::pin::pin!(from.open_all(paths));
        for path in paths {
            let source = match self.direction {
                Direction::Put => self.open_local(path.as_ref(), paths.len()),
                _ => self.open_remote(entries.next().await.expect("each path has a result"), paths.len()).await,
            };
            let source = match source {
                Ok(Some(file)) if may_vanish(path.as_ref()) && !file.node.facts().is_dir() => {
                    Ok(Some(Source { is_named: false, ..file }))
                }
                Err(error) if may_vanish(path.as_ref()) && is_missing(&error) => Ok(None),
                source => source,
            };
            sources.push(self.job.failures.check(source)?.flatten());
        }
        Ok(sources)
    }

    fn open_local(&mut self, path: &Path, count: usize) -> Result<Option<Source>> {
        let (options, name) = (self.options, shown(path));
        // As in `cp`, -r neither follows a symlink nor reads a fifo or a device.
        let follows = !options.recursive || options.dereference || options.files_from.is_some();
        let stream = Stream::at(path, libc::STDIN_FILENO)
            .filter(|stream| options.move_after.is_none() && (!options.recursive || *stream != Stream::Special));
        let meta = match stream {
            Some(stream @ Stream::Descriptor(_)) => stream.open(path, false).and_then(|file| file.metadata()),
            _ if follows || stream.is_some() => fs::metadata(path),
            _ => fs::symlink_metadata(path),
        };
        let meta = meta.map_err(unreadable(path))?;
        let top = Root::local(path, meta.is_dir(), count);
        if self.excludes_named(&top, meta.is_dir())? {
            return Ok(None);
        }
        ensure!(options.recursive || !meta.is_dir(), needs_recursion(&name));
        ensure!(options.recursive || meta.is_file() || stream.is_some(), "{name} is not a file");
        let is_symlink = meta.is_symlink();
        let source = self.add_scope(top, meta.into(), stream);
        if is_symlink && source.is_some() {
            let notice = format!("{name} is a symlink, so only the link is stored");
            self.job.reporter.advise(notice, &[Hint::UploadLinkTarget]);
        }
        Ok(source)
    }

    async fn open_remote(&mut self, entry: Result<Entry, impl Into<Error>>, count: usize) -> Result<Option<Source>> {
        let entry = entry.map_err(Into::into)?;
        let (path, name) = (entry.path.clone(), shown(&entry.path));
        let entry = self.follow(entry).await;
        let is_dir = entry.as_ref().is_ok_and(Entry::is_dir);
        let top = Root::remote(path.as_ref(), is_dir, count);
        if self.excludes_named(&top, is_dir)? {
            return Ok(None);
        }
        let entry = entry?;
        match entry.attr.kind {
            _ if self.options.recursive => {}
            FileKind::File => {}
            FileKind::Dir => bail!(needs_recursion(&name)),
            FileKind::Symlink => {
                let target = printable(&entry.tree.readlink(entry.attr.ino).await?);
                bail!(message!("{name} is a symlink to {target}").with_hint(Hint::CopyLinkOrTarget))
            }
            _ => bail!("{name} is not a file"),
        }
        Ok(self.add_scope(top, entry.into(), None))
    }

    fn add_scope(&mut self, top: Root, node: Node, stream: Option<Stream>) -> Option<Source> {
        let source = Source::named(node, top.path(), self.scopes.len());
        let is_copied = stream.is_some() || self.picks(&top, top.path(), &source.node) && self.is_copyable(&source);
        self.scopes.push(Scope { top, target: PathBuf::new(), stream, own: None });
        is_copied.then_some(source)
    }

    /// The stream that a named source is read from.
    pub(super) fn stream(&self, source: &Source) -> Option<Stream> {
        self.scopes[source.origin].stream.filter(|_| source.is_named)
    }

    fn list_local(&self, dir: &Source, meta: &Metadata, target: &Path) -> Result<Named> {
        let list = || {
            let entries = match self.mover.is_some() && !self.options.dry_run {
                true => outbox::list(&dir.path, meta, self.job.reporter)?,
                false => fs::read_dir(&dir.path)?,
            };
            error::ok(entries.collect::<Result<Vec<_>, _>>()?)
        };
        let select = |child: DirEntry| {
            let source = self.job.failures.check(self.local_child(dir, meta, &child, target))?;
            if let (None, Some(mover)) = (&source, &self.mover) {
                mover.note_unlisted(target.join(child.file_name()));
            }
            Ok((child.file_name(), source.flatten()))
        };
        list().map_err(unreadable(&dir.path))?.into_iter().map(select).collect()
    }

    fn local_child(
        &self,
        dir: &Source,
        dir_meta: &Metadata,
        child: &DirEntry,
        target: &Path,
    ) -> Result<Option<Source>> {
        let (options, scope, moves) = (self.options, &self.scopes[dir.origin], self.mover.is_some());
        let name = child.file_name();
        let path = dir.path.join(&name);
        let is_on_the_way = || !moves && options.files_from.is_some_and(|list| list.has_below(scope.below(&path)));
        let follows = child.file_type().is_ok_and(|kind| kind.is_symlink()) && (options.dereference || is_on_the_way());
        let is_dir = if follows { path.is_dir() } else { child.file_type().is_ok_and(|kind| kind.is_dir()) };
        if self.omits(scope, &path, is_dir) || moves && outbox::original_name(&name).is_some() {
            return Ok(None);
        }
        if is_temporary(name.as_bytes()) {
            self.job.reporter.notice(format!("skipped {}: an incomplete transfer", shown(&path)));
            return Ok(None);
        }
        if self.mounts.has_mountpoint(&path) {
            return self.skip_mount(&path);
        }
        let meta = match if follows { fs::metadata(&path) } else { child.metadata() } {
            // Programs rename files in an outbox at any time.
            Err(error) if error.kind() == ErrorKind::NotFound && moves => return Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {
                return Err(vanished(unreadable(&path)(error), &path, is_dir));
            }
            meta => meta.map_err(unreadable(&path))?,
        };
        if options.one_file_system && meta.is_dir() && meta.dev() != dir_meta.dev() {
            return Ok(None);
        }
        if self.mounts.are_entered(dir_meta, &meta) {
            return self.skip_mount(&path);
        }
        if follows && options.own_files.is_some_and(|files| files.are_behind(&path)) {
            self.job.reporter.notice(own_files::notice(&path));
            return Ok(None);
        }
        let Some(source) = self.admit(dir, &name, meta.into())? else { return Ok(None) };
        Name::new(name.as_bytes()).with_context(|| shown(&path))?;
        let is_taken = self.mover.as_ref().map_or(Ok(true), |mover| mover.accepts(&source, &target.join(&name)))?;
        if !is_taken
            && options.delete_empty_dirs
            && let Node::Local(meta) = &source.node
            && meta.is_dir()
        {
            // This offers the directories in it to the mover, after the same tests.
            self.list_local(&source, meta, &target.join(&name))?;
        }
        Ok(is_taken.then_some(source))
    }

    fn skip_mount(&self, path: &Path) -> Result<Option<Source>> {
        if !self.options.one_file_system {
            self.job.reporter.notice(mount_notice(path));
        }
        Ok(None)
    }

    async fn list_remote(&self, dir: &Source, entry: &Entry) -> Result<Named> {
        let listed =
            entry.children_from(self.listings()).await.with_context(|| format!("cannot list {}", shown(&dir.path)))?;
        let select = |(name, child): (Name, Child)| async move {
            let name = OsStr::from_bytes(name.as_bytes());
            Ok((name.to_owned(), self.job.failures.check(self.remote_child(dir, name, child).await)?.flatten()))
        };
        pipeline(listed.into_iter().map(select)).await
    }

    async fn remote_child(&self, dir: &Source, name: &OsStr, child: Child) -> Result<Option<Source>> {
        let (scope, path) = (&self.scopes[dir.origin], dir.path.join(name));
        let omits = |is_dir: bool| self.omits(scope, &path, is_dir) || !is_dir && is_generated(name.as_bytes());
        // Only a symlink that is followed has to be opened to learn its type.
        let is_followed = self.options.dereference && child.listed.attr.kind == FileKind::Symlink && !child.is_dir();
        if !is_followed && omits(child.is_dir()) {
            return Ok(None);
        }
        let entry = async { self.follow(child.open().await?).await }.await;
        if is_followed && omits(entry.as_ref().is_ok_and(Entry::is_dir)) {
            return Ok(None);
        }
        self.admit(dir, name, entry?.into())
    }

    /// The checks that local and remote entries share. `None` if the entry is skipped.
    fn admit(&self, dir: &Source, name: &OsStr, node: Node) -> Result<Option<Source>> {
        let (scope, mut source) = (&self.scopes[dir.origin], dir.child(name, node));
        let Source { path, node, ancestors, .. } = &mut source;
        if !self.picks(&scope.top, path, node) {
            return Ok(None);
        }
        if scope.is_own(path, path, node, self.was_uploaded(node)) {
            self.job.reporter.notice(own_files::notice(path));
            return Ok(None);
        }
        if self.options.dereference && node.facts().is_dir() && !node.entry().is_some_and(Entry::is_virtual) {
            *ancestors = [&dir.ancestors[..], &[dir.node.identity()]].concat();
            let is_loop = ancestors.contains(&node.identity());
            ensure!(!is_loop, "cannot follow {}: it leads to a directory that contains it", shown(&*path));
        }
        Ok(self.is_copyable(&source).then_some(source))
    }

    async fn follow(&self, entry: Entry) -> Result<Entry> {
        if !self.options.dereference {
            return Ok(entry);
        }
        let context = format!("cannot follow {}", shown(&entry.path));
        Box::pin(entry.follow()).await.context(context)
    }

    async fn compare(&self, local: &Path, listed: &Node, Entry { tree, path, attr }: &Entry) -> Result<bool> {
        let tree = &match tree.prefetch_layout(path, attr.ino).await {
            Ok(tree) => tree,
            Err(error @ RemoteError::Failed { .. }) => return Err(error.into()),
            // A file that cannot be compared is transferred.
            Err(_) => return Ok(false),
        };
        let _slot = self.slot().await;
        let file = match open_file(local) {
            Err(_) if self.direction == Direction::Get => return Ok(false),
            file => file.map_err(unreadable(local))?,
        };
        let stamp = self.witness(&file, listed);
        let (allowance, progress) = (&self.flow.admit(attr.size).await, &ProgressBar::hidden());
        let equal = Download { tree, path, ino: attr.ino, allowance, progress }.equal_version(attr, &file).await?;
        Ok(equal.inspect(|version| self.note_equal(stamp, version)).is_some())
    }

    fn is_copyable(&self, source: &Source) -> bool {
        let is_special = source.node.facts().kind == Kind::Special;
        if is_special {
            self.job.reporter.notice(format!("skipped {}: not a file, directory or symlink", shown(&source.path)));
        }
        !is_special
    }

    fn excludes_named(&self, top: &Root, is_dir: bool) -> Result<bool> {
        let Some(filter) = self.options.filter else { return Ok(false) };
        filter.check(top)?;
        let is_excluded = filter.excludes(top, top.path(), is_dir);
        if is_excluded {
            self.job.reporter.notice(format!("skipped {}: it is excluded", shown(top.path())));
        }
        Ok(is_excluded)
    }

    fn excludes(&self, scope: &Scope, path: &Path, is_dir: bool) -> bool {
        self.options.filter.is_some_and(|filter| filter.excludes(&scope.top, path, is_dir))
    }

    /// Whether to skip an entry of a source, which `--files-from` now counts as found.
    fn omits(&self, scope: &Scope, path: &Path, is_dir: bool) -> bool {
        let is_excluded = self.excludes(scope, path, is_dir);
        self.options.files_from.is_some_and(|list| !list.visit(scope.below(path), is_dir, is_excluded)) || is_excluded
    }

    /// Whether the filter selects an entry that is not excluded.
    fn picks(&self, top: &Root, path: &Path, node: &Node) -> bool {
        let Facts { kind, mtime, .. } = node.facts();
        kind == Kind::Dir || self.options.filter.is_none_or(|filter| filter.picks(top, path, node.size(), mtime))
    }
}

fn needs_recursion(name: &str) -> error::Error {
    message!("{name} is a directory").with_hint(Hint::CopyRecursively)
}

fn is_missing(error: &Error) -> bool {
    matches!(error.kind(), error::Kind::NotFound | error::Kind::NoSource | error::Kind::Local(ErrorKind::NotFound))
}

impl Selection for Transfer<'_> {
    async fn sources(&self, dir: &Source, target: &Path) -> Result<Named> {
        let mut sources = match &dir.node {
            _ if !self.options.recursive => Vec::new(),
            Node::Local(meta) => self.list_local(dir, meta, target)?,
            node => self.list_remote(dir, node.entry().expect("it is remote")).await?,
        };
        sources.extend(self.nested.borrow_mut().remove(target).unwrap_or_default());
        Ok(sources)
    }

    fn facts(&self, source: &Source) -> Result<Facts> {
        let (Source { path, node, .. }, mut facts) = (source, source.node.facts());
        facts.is_top |= source.is_named;
        if let Some(Entry { tree, attr, .. }) = node.entry() {
            if self.direction == Direction::Copy && self.options.delete && !tree.is_past() {
                self.originals.borrow_mut().insert(attr.ino);
            }
            let is_download = self.direction == Direction::Get && facts.kind == Kind::File;
            return Ok(Facts {
                mode: remote_mode(attr),
                bytes: if is_download { attr.size } else { facts.bytes },
                ..facts
            });
        }
        if self.stream(source).is_some() {
            let mode = if path.as_os_str() == STANDARD { 0o666 } else { facts.mode & 0o666 } & !umask();
            return Ok(Facts { kind: Kind::Special, mode, bytes: 0, ..facts });
        }
        // A dry run fails for the same files as a real one.
        if self.options.dry_run && facts.kind == Kind::File {
            open_file(path).map_err(unreadable(path))?;
        }
        let file = if facts.kind == Kind::Symlink { path } else { &followed(path) };
        Ok(Facts { mode: local_mode(file, facts.mode).map_err(unreadable(path))?, ..facts })
    }

    fn fate(&self, Extra { origin, path, node, .. }: Extra<'_>) -> Fate {
        let (scope, is_dir) = (&self.scopes[origin], node.facts().is_dir());
        let below = path.strip_prefix(&scope.target).unwrap_or(path);
        let (source, name) = (scope.top.path().join(below), path.file_name().unwrap_or_default().as_bytes());
        let is_in_use = is_temporary(name) || is_moved(name) || name.starts_with(RESTORE_PREFIX.as_bytes());
        if is_in_use
            || scope.is_own(&source, path, node, false)
            || self.excludes(scope, &source, is_dir)
            || !self.picks(&scope.top, &source, node)
            || self.options.files_from.is_some_and(|list| !list.selects(below, is_dir))
        {
            return Fate::Spare;
        }
        let Some(kind) = foreign_kind(path, node) else { return Fate::Delete };
        self.job.reporter.notice(format!("not deleting {}: it is {kind}", shown(path)));
        Fate::Spare
    }

    async fn is_equal(&self, source: &Source, path: &Path, target: &Node) -> Result<bool> {
        let (local, listed, remote) = match (source.node.entry(), target.entry()) {
            (None, Some(remote)) if self.stream(source).is_none() => (&*source.path, &source.node, remote),
            (Some(remote), None) => (path, target, remote),
            _ => return Ok(false),
        };
        match (source.node.facts().kind, target.facts().kind) {
            (Kind::Symlink, Kind::Symlink) => {
                let remote = remote.tree.readlink(remote.attr.ino).await?;
                Ok(fs::read_link(local).is_ok_and(|link| remote == link.as_os_str().as_bytes()))
            }
            (Kind::File, Kind::File) if source.node.size() == target.size() => {
                if let (Some(mirror), Node::Local(meta)) = (&self.mirror, listed)
                    && mirror.equal.confirm(Stamp::of(meta), &remote.attr)
                {
                    return Ok(true);
                }
                Box::pin(self.compare(local, listed, remote)).await
            }
            _ => Ok(false),
        }
    }

    fn listings(&self) -> Option<&Listings> {
        self.mirror.as_ref().map(|mirror| &mirror.listings)
    }

    /// Without `-u`, nothing else would keep `--keep-newer` from copying an unchanged source again.
    fn is_earlier_copy(&self, source: &Source, target: &Node) -> bool {
        match self.copies.find(source, target) {
            Some(SinceCopy::SameMtime) => self.options.update,
            Some(SinceCopy::OtherMtime) => true,
            None => false,
        }
    }

    /// A file that is moved still has to be deleted.
    fn is_outdated(&self, source: &Node, _: &Node) -> bool {
        self.mover.is_some() && !source.facts().is_dir()
    }
}

/// The file may have become a fifo, whose open would wait for a writer.
pub(super) fn open_file(path: &Path) -> std::io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)
}

/// Says what a local directory is, if deletions in it would reach a tree that the command does not name.
fn foreign_kind(path: &Path, node: &Node) -> Option<&'static str> {
    match node {
        Node::Local(meta) if !meta.is_dir() => None,
        Node::Local(meta) if dir_of(path).metadata().is_ok_and(|parent| parent.dev() != meta.dev()) => {
            Some("another filesystem")
        }
        Node::Local(_) => path.join(STATE_DIR).is_dir().then_some("a synced folder"),
        _ => None,
    }
}
