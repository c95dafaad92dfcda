//! `kfs put`: creates the directories level by level, then uploads all files.

mod blocks;
mod durability;
mod exports;
mod listing;
mod moving;
mod source;

use super::download::Download;
use super::flow::{Allowance, Flow};
use super::run::Run;
use super::stream::Stream;
use super::target::{Sources, is_inside};
use super::unfinished::Unfinished;
use super::upload::{Block, Inherit, LocalSource, Overwrite, Target, Uploaded, Uploader};
use super::{Effect, Options, ResumeKey, TargetMode, is_large, mtime_of, published, read_chunk, with_path};
use crate::remote::{Remote, RemoteError, pipeline, umask};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, ensure};
use blocks::Blocks;
use durability::Durability;
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_client::{Client, LossMark};
use listing::Entry;
use moving::Mover;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, AttrChange, FileKind, Op, Refusal, View};
use proto::{Ino, Name};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, OpenOptions};
use std::io::Seek;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The context of an error in a local source.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {0}")]
pub struct UnreadableSource(String);

/// The state of one command, across the namespaces that it uploads to.
struct Command<'a> {
    run: Run<'a>,
    uploaders: &'a Uploaders,
    mover: Option<Mover>,
    /// The target directories, which get their times last.
    dirs: RefCell<Vec<(Uploader, Ino, Entry)>>,
    /// Directories whose targets are the roots of shares.
    shared: RefCell<Vec<Entry>>,
    /// Entries whose targets `--delete` has to remove first.
    displaced: RefCell<Vec<Entry>>,
}

/// The uploads to one namespace.
struct Put<'a> {
    command: &'a Command<'a>,
    run: &'a Run<'a>,
    options: Options<'a>,
    remote: &'a Remote,
    uploader: Uploader,
    flow: Flow,
    /// By target. The last of several sources with one name wins.
    files: BTreeMap<(Ino, Name), Entry>,
    /// How many directories a dry run would have created.
    planned_dirs: Cell<u64>,
    /// The files that wait for consent to replace newer ones. `None` once it is asked for.
    postponed: RefCell<Option<Vec<(Ino, Name)>>>,
}

/// One uploader per namespace. They outlive an interrupted [`put`], to remove its temporary files.
#[derive(Default)]
pub struct Uploaders(RefCell<BTreeMap<Ino, Uploader>>);

impl Uploaders {
    pub fn clients(&self) -> Vec<Client> {
        self.0.borrow().values().map(|uploader| uploader.client.clone()).collect()
    }

    /// Removes the temporary files. Returns the bytes that stay on the server for resuming.
    pub async fn clean_up(&self) -> u64 {
        let mut kept = 0;
        for uploader in self.0.take().into_values() {
            kept += uploader.temporaries.close().await;
        }
        kept
    }

    pub(super) fn of(&self, remote: &Remote) -> Uploader {
        self.0.borrow_mut().entry(remote.root).or_insert_with(|| Uploader::new(remote.client.clone())).clone()
    }
}

pub async fn put(
    home: &Remote,
    uploaders: &Uploaders,
    sources: &[OsString],
    to: &OsStr,
    options: Options<'_>,
    reporter: &dyn Reporter,
) -> Result<()> {
    let mut command = Command::new(uploaders, options, reporter);
    command.mover = options.move_after.map(|min_age| Mover::new(sources, min_age, &command.run)).transpose()?;
    let (remote, mut entries) = (&home.enter(to).await?, Vec::new());
    for source in sources {
        entries.extend(
            command.run.failures.check(Entry::named(source.as_ref(), to, sources.len(), &command.run))?.flatten(),
        );
    }
    let Some(first) = entries.first() else { return command.run.failures.finish() };
    let found = match remote.resolve(to).await {
        Err(RemoteError::NotFound { .. }) => None,
        found => Some(found?),
    };
    let mut dir = found.as_ref().filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino);
    let (kind, scope) =
        (Sources::of(sources.len(), first.meta.is_dir()), format!("put {} {}", home.client.prefix(), home.root.0));
    let unfinished = Unfinished::of(&scope, &first.source, to, kind, options);
    if let Some(dir) = dir
        && let is_empty = async { Ok(remote.entries(dir).await?.is_empty()) }
        && unfinished.resumes(&dir.0.to_string(), is_empty, to, reporter).await?
    {
        command.run.options = Options { update: true, target: TargetMode::Exact, ..options };
    }
    let mut inside = is_inside(to, found.as_ref().map(|_| dir.is_some()), kind, command.run.options)?;
    let has_names = entries.iter().all(|entry| entry.stream.is_none_or(|stream| stream == Stream::Special));
    ensure!(!inside || has_names, "{}: specify a target file name", shown(to));
    command.run.check_targets(sources, kind, to.as_ref(), inside)?;

    let mut put = Put::new(&command, remote);
    if found.is_none() && kind == Sources::Dir && !inside && !options.dry_run {
        match put.create_top(first, &unfinished).await? {
            Some(ino) => put.add_tree(ino, Entry { is_new: true, ..entries.remove(0) }).await?,
            // Another job was first, so this one acts as if it had started later.
            None => inside = options.target == TargetMode::Auto,
        }
    }
    if inside && dir.is_none() {
        dir = Some(put.create_path(to, 0o777 & !umask()).await?);
    }
    for entry in entries {
        let entry = Entry { is_new: options.dry_run && found.is_none(), ..entry };
        command.run.failures.check(put.add_source(entry, dir.filter(|_| inside)).await)?;
    }
    put.upload_all(to).await?;
    Box::pin(command.finish(home, &sources[0], to)).await?;
    if unfinished.exists() && !options.dry_run {
        // The logout would wait for this, and the command can still be interrupted or fail until then.
        remote.client.durability().wait_until_durable().await;
        if remote.client.durability().check(LossMark::LOGIN).is_ok() {
            unfinished.end();
        }
    }
    Ok(())
}

/// Uploads one regular file over whatever file has the name now.
pub async fn put_one(
    remote: &Remote,
    uploaders: &Uploaders,
    file: &Path,
    name: &OsStr,
    reporter: &dyn Reporter,
) -> Result<()> {
    ensure!(file.is_file() && Stream::at(&Path::new(".").join(file), 0).is_none(), "{} is not a file", shown(file));
    // Here, `-` is a name.
    let source = if file == Path::new(super::STANDARD) { Path::new("./-") } else { file };
    let options = Options { target: TargetMode::Exact, ..Options::default() };
    put(remote, uploaders, &[source.into()], name, options, reporter).await
}

impl<'a> Command<'a> {
    fn new(uploaders: &'a Uploaders, options: Options<'a>, reporter: &'a dyn Reporter) -> Command<'a> {
        let (dirs, shared, displaced) = Default::default();
        Command { run: Run::new(options, reporter), uploaders, mover: None, dirs, shared, displaced }
    }

    /// The steps after the uploads to the target's own namespace.
    async fn finish(&self, home: &Remote, source: &OsStr, to: &OsStr) -> Result<()> {
        let (run, options) = (&self.run, self.run.options);
        self.upload_shared(home).await?;
        run.complete(source).await?;
        for entry in self.displaced.take() {
            match options.dry_run {
                true => options.report(Effect::Replace, &entry.target, entry.meta.is_dir()),
                false => _ = run.failures.check(self.upload_alone(&home.enter(&entry.target).await?, entry).await)?,
            }
        }
        run.delete_extras().await?;
        let set_mtime = async |(uploader, ino, dir): (Uploader, Ino, Entry)| {
            let change = AttrChange { mtime: Some(mtime_of(&dir.meta)), ..AttrChange::default() };
            Ok(uploader.set_attributes(ino, change).await.map_err(RemoteError::call(&dir.target))?)
        };
        run.each(self.dirs.take(), set_mtime).await?;
        for client in self.uploaders.clients() {
            client.durability().sync(&client.patience()).await.map_err(RemoteError::call(to))?;
        }
        self.mover.iter().for_each(|mover| mover.finish(run));
        run.failures.finish()
    }

    async fn upload_shared(&self, home: &Remote) -> Result<()> {
        for entry in self.shared.take() {
            let upload = async { self.upload_alone(&home.enter(&entry.target).await?, entry).await };
            self.run.failures.check(upload.await)?;
        }
        Ok(())
    }

    async fn upload_alone(&self, remote: &Remote, entry: Entry) -> Result<()> {
        let (mut put, target) = (Put::new(self, remote), entry.target.clone());
        put.add_source(entry, None).await?;
        put.upload_all(&target).await
    }
}

impl<'a> Put<'a> {
    fn new(command: &'a Command<'a>, remote: &'a Remote) -> Put<'a> {
        let options = command.run.options;
        Put {
            command,
            run: &command.run,
            options,
            remote,
            uploader: command.uploaders.of(remote).with_index(options.index()),
            flow: Flow::new(options.bwlimit),
            files: BTreeMap::new(),
            planned_dirs: Cell::new(0),
            postponed: RefCell::new(Some(Vec::new())),
        }
    }

    async fn upload_all(self, to: &OsStr) -> Result<()> {
        if !self.options.dry_run {
            self.remove_leftovers(total_bytes(self.files.values())).await?;
        }
        self.upload_each(self.files.iter().collect(), to).await?;
        let postponed = self.postponed.take().unwrap_or_default();
        let newer = Vec::from_iter(postponed.iter().map(|place| (place, &self.files[place])));
        let targets = Vec::from_iter(newer.iter().map(|(_, file)| Path::new(&file.target)));
        if !newer.is_empty() && self.run.may_replace_newer(targets).await {
            self.upload_each(newer, to).await?;
        }
        Ok(())
    }

    async fn upload_each(&self, files: Vec<(&(Ino, Name), &Entry)>, to: &OsStr) -> Result<()> {
        let bytes = total_bytes(files.iter().map(|(_, file)| *file));
        let bar = self.run.reporter.progress(Work::Transfer { files: files.len(), bytes });
        if self.command.mover.is_some() && !self.options.dry_run {
            let durability = Durability::new(self.remote.client.clone()).await.map_err(RemoteError::call(to))?;
            self.run.each(files, async |file| moving::move_file(self, &durability, file, &bar).await).await?;
        } else if self.command.mover.is_some() {
            self.run.each(files, async |(place, file)| moving::preview(self, place, file).await).await?;
        } else {
            let upload = async |(place, file): (_, &Entry)| file.unless_vanished(self.upload(place, file, &bar).await);
            self.run.each(files, upload).await?;
        }
        Ok(())
    }

    /// Whether a file that differs from `old` has to wait for consent, because `--update` would replace a later edit.
    /// A mirror is meant to do that, and history keeps the edit.
    fn postpone(&self, place: &(Ino, Name), file: &Entry, old: &Attr) -> bool {
        let Options { update, delete, dry_run, .. } = self.options;
        let is_edited = old.kind == FileKind::File && old.mtime > mtime_of(&file.meta);
        match self.postponed.borrow_mut().as_mut() {
            Some(postponed) if update && is_edited && !delete && !dry_run => postponed.push(place.clone()),
            _ => return false,
        }
        true
    }

    async fn remove_leftovers(&self, needed_bytes: u64) -> Result<()> {
        let large = self.files.iter().filter(|(_, file)| is_large(file.meta.len()) || file.stream.is_some());
        let wanted = Vec::from_iter(large.map(|((dir, name), _)| resume_key(*dir, name)));
        let dirs = self.files.iter().filter(|(_, file)| !file.is_new).map(|((dir, _), _)| *dir);
        let sweep = async |dir| Ok(self.uploader.temporaries.sweep(dir, needed_bytes, &wanted).await);
        pipeline(BTreeSet::from_iter(dirs.chain([self.remote.root])).into_iter().map(sweep)).await.map(drop)
    }

    async fn upload(&self, place: &(Ino, Name), file: &Entry, bar: &ProgressBar) -> Result<()> {
        let Entry { source, target: path, .. } = file;
        let old = self.existing(place, file).await?;
        let (exists, size) = (old.is_some(), file.meta.len());
        let skip = || {
            self.options.skip(size, bar);
            Ok(())
        };
        if exists && self.options.no_clobber {
            return skip();
        }
        if old.as_ref().is_some_and(|old| old.kind == FileKind::Dir) {
            return self.displace(file.clone(), Refusal::IsDirectory);
        }
        let is_newer = file.stream.is_none() && old.as_ref().is_some_and(|old| old.mtime > mtime_of(&file.meta));
        if is_newer && self.options.keep_newer {
            return skip();
        }
        let replaced = old.as_ref();
        let old = replaced.filter(|_| self.options.update);
        let published = if let Some(stream) = file.stream {
            let target = self.target_of(place, file, replaced)?;
            self.unless_dry(Box::pin(self.send_stream(source, stream, &target, path))).await
        } else if file.meta.is_symlink() {
            let target = self.target_of(place, file, replaced)?;
            let link = fs::read_link(source).with_context(|| unreadable(source))?.into_os_string();
            if let Some(old) = old.filter(|old| old.kind == FileKind::Symlink)
                && target.mtime.is_none_or(|mtime| mtime == old.mtime)
                && self.remote.readlink(old.ino).await? == link.as_bytes()
            {
                return skip();
            }
            if old.is_some_and(|old| self.postpone(place, file, old)) {
                return Ok(());
            }
            self.unless_dry(async { published(path, self.uploader.symlink(&target, link.as_bytes()).await) }).await
        } else {
            // The file may have become a fifo, whose open would wait for a writer.
            let local = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(source);
            let local = local.with_context(|| unreadable(source))?;
            let file = &Entry { meta: local.metadata().with_context(|| unreadable(source))?, ..file.clone() };
            ensure!(file.meta.is_file(), "{} is not a file", shown(source));
            if let Some(old) = old
                && self.keep_if_equal(file, &local, old, &self.flow.admit(size).await).await?
            {
                return skip();
            }
            if old.is_some_and(|old| self.postpone(place, file, old)) {
                return Ok(());
            }
            self.unless_dry(self.send_file(file, &local, &self.target_of(place, file, replaced)?, bar)).await
        };
        published?.iter().for_each(|size| self.options.count(path, exists, *size));
        Ok(())
    }

    /// The size of the published file, or `None` if `--no-clobber` has kept another.
    async fn unless_dry(&self, upload: impl Future<Output = Result<Option<Attr>>>) -> Result<Option<u64>> {
        Ok(if self.options.dry_run { Some(0) } else { upload.await?.map(|attr| attr.size) })
    }

    /// For an entry whose target is of the other type.
    fn displace(&self, entry: Entry, refusal: Refusal) -> Result<()> {
        ensure!(
            self.run.mirror.displace(entry.target.as_ref()),
            RemoteError::Refused { path: shown(&entry.target), refusal }
        );
        self.command.displaced.borrow_mut().push(entry);
        Ok(())
    }

    /// Whether `old` has the content of `local`. If so, `--preserve` sets its time and mode.
    async fn keep_if_equal(
        &self,
        file: &Entry,
        mut local: &fs::File,
        old: &Attr,
        allowance: &Allowance<'_>,
    ) -> Result<bool> {
        let (path, mtime, progress) = (&file.target, mtime_of(&file.meta), &ProgressBar::hidden());
        let is_equal =
            Download { tree: self.remote, path, ino: old.ino, allowance, progress }.equals(old, local).await?;
        local.rewind().with_context(|| unreadable(&file.source))?;
        if is_equal && self.options.preserve && !self.options.dry_run {
            let mtime = Some(mtime).filter(|mtime| *mtime != old.mtime);
            let change = AttrChange { mtime, mode: self.carried_mode(file, old)?, ..AttrChange::default() };
            self.uploader.set_attributes(old.ino, change).await.map_err(RemoteError::call(path))?;
        }
        Ok(is_equal)
    }

    async fn send_file(
        &self,
        file: &Entry,
        local: &fs::File,
        target: &Target,
        bar: &ProgressBar,
    ) -> Result<Option<Attr>> {
        let (Entry { source, meta, target: path, .. }, mut blocks) = (file, Blocks::new(local, &file.meta));
        let allowance = self.flow.admit(meta.len()).await;
        let next = async || blocks.read().with_context(|| unreadable(source));
        let uploaded = self.send(target, meta.len(), Some(local), next, &allowance, bar).await;
        let uploaded = uploaded.map_err(|error| with_path(path, error))?;
        ensure!(
            blocks.are_current().await.with_context(|| unreadable(source))?,
            "{} changed during the upload, so {} is left as it was; repeat the command when nothing writes to it",
            shown(source),
            shown(path)
        );
        published(path, self.uploader.publish(uploaded, target).await)
    }

    /// A thread opens and reads the stream, so that Ctrl-C is handled while that blocks.
    async fn send_stream(&self, source: &Path, stream: Stream, target: &Target, path: &OsStr) -> Result<Option<Attr>> {
        let ((sender, mut chunks), local) = (tokio::sync::mpsc::channel(1), source.to_owned());
        std::thread::Builder::new().name("kfs-input".to_owned()).spawn(move || {
            let input = match stream.open(&local, false) {
                Ok(input) => input,
                Err(error) => return drop(sender.blocking_send(Err(error))),
            };
            let read = || match stream {
                // The buffer of standard input may hold what followed a password.
                Stream::Descriptor(libc::STDIN_FILENO) => read_chunk(std::io::stdin().lock(), u64::MAX),
                _ => read_chunk(&input, u64::MAX),
            };
            while let Some(chunk) = read().transpose() {
                // A terminal reports the end only once.
                let is_full = chunk.as_ref().is_ok_and(|chunk| chunk.len() == CHUNK_BYTES);
                if sender.blocking_send(chunk).is_err() || !is_full {
                    return;
                }
            }
        })?;
        let mut read = async || chunks.recv().await.transpose().with_context(|| unreadable(source));
        let mut first = read().await?;
        let size = Some(first.as_ref().map_or(0, Vec::len)).filter(|len| *len < CHUNK_BYTES);
        let size = size.map_or(u64::MAX, |len| len as u64);
        let next = async || Ok(if first.is_some() { first.take() } else { read().await? }.map(Block::Data));
        let allowance = self.flow.admit(size).await;
        let uploaded = self.send(target, size, None, next, &allowance, &ProgressBar::hidden()).await;
        published(path, self.uploader.publish(uploaded.map_err(|error| with_path(path, error))?, target).await)
    }

    /// Uploads the content of one file. `size` is an estimate.
    async fn send(
        &self,
        target: &Target,
        size: u64,
        source: Option<&fs::File>,
        next: impl AsyncFnMut() -> Result<Option<Block>>,
        allowance: &Allowance<'_>,
        bar: &ProgressBar,
    ) -> Result<Uploaded> {
        let key = is_large(size).then(|| resume_key(target.dir, &target.name));
        let source = source.map(|file| LocalSource { file, originals: &[] });
        self.uploader.send(target, key, source, next, allowance, bar).await
    }

    fn target_of(&self, (dir, name): &(Ino, Name), file: &Entry, old: Option<&Attr>) -> Result<Target> {
        let keeps_mtime = if file.meta.is_file() { self.options.keeps_mtimes() } else { self.options.preserve };
        let mtime = (keeps_mtime && file.stream.is_none()).then(|| mtime_of(&file.meta));
        let carried = old.map(|old| self.carried_mode(file, old)).transpose()?.flatten();
        let (inherit, mode) = match carried {
            Some(mode) => (Inherit::AllButMode, mode),
            None if old.is_some() => (Inherit::All, file.mode()?),
            None => (Inherit::Nothing, file.mode()?),
        };
        let overwrite = if self.options.no_clobber { Overwrite::Never } else { Overwrite::Always };
        Ok(Target { dir: *dir, name: name.clone(), mode, mtime, overwrite, inherit })
    }

    /// The new mode of the existing target `old`, if a mirror changes it.
    fn carried_mode(&self, source: &Entry, old: &Attr) -> Result<Option<u32>> {
        let is_alike = match old.kind {
            FileKind::File => source.meta.is_file() && source.stream.is_none(),
            kind => kind == FileKind::Dir && source.meta.is_dir(),
        };
        if !is_alike || !self.options.preserve {
            return Ok(None);
        }
        let is_top_dir =
            source.meta.is_dir() && (source.source == source.scope.top.path() || old.ino == self.remote.root);
        Ok(self.options.carried_mode(old.mode, source.mode()?, is_top_dir))
    }

    /// A shared folder is returned as a directory with the inode number of its share's root.
    async fn existing(&self, place: &(Ino, Name), file: &Entry) -> Result<Option<Attr>> {
        if file.is_new { Ok(None) } else { self.lookup(&file.target, place.clone()).await }
    }

    async fn lookup(&self, path: &OsStr, (dir, name): (Ino, Name)) -> Result<Option<Attr>> {
        match self.remote.entry(path, Op::View(View::Lookup { dir, name })).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => {
                let attr = found?;
                Ok(Some(match self.remote.folder_of(path, &attr).await? {
                    Some(share) => Attr { ino: Ino::root(share), kind: FileKind::Dir, ..attr },
                    None => attr,
                }))
            }
        }
    }
}

fn total_bytes<'e>(files: impl Iterator<Item = &'e Entry>) -> u64 {
    files.filter(|file| file.meta.is_file() && file.stream.is_none()).map(|file| file.meta.len()).sum()
}

fn resume_key(dir: Ino, name: &Name) -> ResumeKey {
    ResumeKey::of(&[&dir.0.to_le_bytes(), name.as_bytes()])
}

fn unreadable(path: &Path) -> UnreadableSource {
    UnreadableSource(shown(path))
}
