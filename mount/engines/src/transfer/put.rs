//! `kfs put`: creates the directories level by level, then uploads all files.

mod durability;
mod moving;
mod source;

use super::attributes::local_mode;
use super::download::Download;
use super::extents::skip_hole;
use super::flow::{Allowance, Flow};
use super::unfinished::Unfinished;
use super::upload::{Block, Inherit, LocalSource, Overwrite, Target, Uploader};
use super::{Options, ResumeKey, STANDARD, is_large, mtime_of, own_files, published, read_chunk, same_target};
use crate::remote::{Remote, RemoteError, is_temporary, join, means_directory, no_directory, pipeline, umask};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, ensure};
use durability::Durability;
use indicatif::ProgressBar;
use kfs_client::Client;
use kfs_sys::text::shown;
use moving::Mover;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, AttrChange, FileKind, Op, Refusal, View};
use proto::{Ino, Name};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata, OpenOptions};
use std::io::{ErrorKind, Seek};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

struct Put<'a> {
    remote: &'a Remote,
    uploader: Uploader,
    flow: Flow,
    options: Options<'a>,
    reporter: &'a dyn Reporter,
    mover: Option<&'a Mover<'a>>,
    /// By target, so that the last of several sources with one name wins.
    files: BTreeMap<(Ino, Name), Entry>,
    dirs: Vec<(Ino, Entry)>,
    /// Directories whose targets are links to shares.
    shared: RefCell<Vec<Entry>>,
}

struct Entry {
    source: PathBuf,
    meta: Metadata,
    /// The source that the command names, for `--exclude`.
    top: Rc<Path>,
    target: OsString,
    /// Nothing was at the target, which saves a lookup.
    is_new: bool,
}

impl Entry {
    fn named(source: &Path, target: &OsStr, options: Options<'_>) -> Result<Entry> {
        // As in `cp`, a symlink is followed unless whole trees are copied.
        let meta = if options.recursive { fs::symlink_metadata(source) } else { fs::metadata(source) };
        let meta = meta.with_context(|| unreadable(source))?;
        Ok(Entry { source: source.to_owned(), meta, top: source.into(), target: target.to_owned(), is_new: false })
    }

    fn mode(&self) -> Result<u32> {
        // Only a source that the user has named can be a symlink that is followed.
        let is_followed = !self.meta.is_symlink() && self.source.is_symlink();
        let file = if is_followed { &super::followed(&self.source) } else { &self.source };
        local_mode(file, self.meta.mode()).with_context(|| unreadable(&self.source))
    }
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
    let mover = options.move_after.map(|min_age| Mover::new(sources, min_age, reporter)).transpose()?;
    let (remote, mover) = (&home.enter(to).await?, mover.as_ref());
    let found = match remote.resolve(to).await {
        Err(RemoteError::NotFound { .. }) => None,
        found => Some(found?),
    };
    let dir = found.as_ref().filter(|attr| attr.kind == FileKind::Dir).map(|attr| attr.ino);
    let unfinished = match sources {
        [source] if options.recursive => {
            Unfinished::of(&format!("put {} {}", home.client.prefix(), home.root.0), source.as_ref(), to)
        }
        _ => Unfinished::default(),
    };
    let resumes = match dir {
        Some(dir) => {
            let is_empty = async { Ok(remote.entries(dir).await?.is_empty()) };
            unfinished.resumes(&dir.0.to_string(), is_empty, to, reporter).await?
        }
        None => false,
    };
    let options = Options { update: options.update || resumes, ..options };
    let may_create = found.is_none() && means_directory(to) && !options.no_target_directory;
    ensure!(
        dir.is_some() || may_create || sources.len() == 1,
        "{}: no such directory; to create it for several files, end it with /",
        shown(to)
    );
    let mut put = Put { mover, ..Put::new(remote, uploaders, options, reporter) };
    let listed = async {
        let mut into_dir = dir.filter(|_| !resumes && !options.no_target_directory);
        for source in sources {
            if source == STANDARD {
                ensure!(dir.is_none() && !means_directory(to), "{}: specify a target file name", shown(to));
                put.upload_input(to).await?;
                continue;
            }
            let entry = Entry::named(source.as_ref(), to, options)?;
            let is_dir = entry.meta.is_dir();
            if options.excludes_source(&entry.source, is_dir, sources.len(), reporter) {
                continue;
            }
            ensure!(!is_dir || options.recursive, "{} is a directory; -r uploads directories", shown(source));
            ensure!(is_dir || dir.is_none() || into_dir.is_some(), "{} is a directory; name the file", shown(to));
            if is_dir && found.is_none() && sources.len() == 1 {
                return put.add_new_tree(entry, &unfinished).await;
            }
            if may_create && into_dir.is_none() {
                into_dir = Some(put.create_path(to, 0o777 & !umask()).await?);
            }
            put.add_source(entry, into_dir).await?;
        }
        Ok(())
    };
    // The sources before a bad one are still uploaded.
    let listed = listed.await;
    let shared = put.shared.take();
    listed.and(put.finish(to).await)?;
    for entry in shared {
        let target = entry.target.clone();
        let share = home.enter(&target).await?;
        ensure!(share.root != remote.root, "{} links to a share that is gone; remove the link", shown(&target));
        let mut put = Put { mover, ..Put::new(&share, uploaders, options, reporter) };
        put.add_source(entry, None).await?;
        put.finish(&target).await?;
    }
    mover.map_or(Ok(()), Mover::finish)?;
    if unfinished.exists() {
        // The logout would wait for this, and the command can still be interrupted or fail until then.
        remote.client.wait_until_durable().await;
        if remote.client.lost_changes() == 0 {
            unfinished.end();
        }
    }
    Ok(())
}

/// Uploads one file over whatever file has the name now.
pub async fn put_one(
    remote: &Remote,
    uploaders: &Uploaders,
    file: &Path,
    name: &OsStr,
    reporter: &dyn Reporter,
) -> Result<()> {
    ensure!(!file.is_dir(), "{} is not a file", shown(file));
    let mut put = Put::new(remote, uploaders, Options::default(), reporter);
    put.add_source(Entry::named(file, name, put.options)?, None).await?;
    put.finish(name).await
}

impl<'a> Put<'a> {
    fn new(remote: &'a Remote, uploaders: &Uploaders, options: Options<'a>, reporter: &'a dyn Reporter) -> Put<'a> {
        Put {
            remote,
            uploader: uploaders.of(remote).with_index(options.index()),
            flow: Flow::new(options.bwlimit),
            options,
            reporter,
            mover: None,
            files: BTreeMap::new(),
            dirs: Vec::new(),
            shared: RefCell::default(),
        }
    }

    /// Adds a directory whose target does not exist.
    async fn add_new_tree(&mut self, top: Entry, unfinished: &Unfinished) -> Result<()> {
        let mode = top.mode()?;
        unfinished.begin(self.options, self.reporter);
        let created = self.create_path(&top.target, mode).await;
        match &created {
            Ok(ino) => unfinished.identify(&ino.0.to_string(), self.reporter),
            // The request may still be executed.
            Err(RemoteError::Failed { .. }) => {}
            Err(_) => unfinished.end(),
        }
        self.add_tree(created?, Entry { is_new: true, ..top }).await
    }

    async fn create_path(&self, path: &OsStr, mode: u32) -> Result<Ino, RemoteError> {
        self.remote.mkdir(path, true, mode).await?;
        Ok(self.remote.resolve(path).await?.ino)
    }

    async fn add_source(&mut self, mut entry: Entry, into_dir: Option<Ino>) -> Result<()> {
        let source = &entry.source.clone();
        // `.` has no name, so its content goes into the target.
        let place = into_dir.zip(source.file_name());
        if let Some((_, name)) = place {
            entry.target = join(&entry.target, name);
        }
        if entry.meta.is_dir() {
            match self.remote.find(&entry.target).await? {
                Some(attr) if self.remote.is_share_link(&attr).await? => {
                    self.shared.get_mut().push(entry);
                    return Ok(());
                }
                existing => entry.is_new = existing.is_none(),
            }
            return self.add_tree(self.create_path(&entry.target, entry.mode()?).await?, entry).await;
        }
        ensure!(!means_directory(&entry.target), no_directory(&entry.target));
        ensure!(self.options.recursive || entry.meta.is_file(), "{} is not a file", shown(source));
        let place = match place {
            Some((dir, name)) => (dir, Name::new(name.as_bytes())?),
            None => self.remote.parent(&entry.target).await?,
        };
        self.add_file(place, entry);
        Ok(())
    }

    async fn add_tree(&mut self, ino: Ino, top: Entry) -> Result<()> {
        let (excluded, root) = (self.options.exclusions(&top.source), top.source.clone());
        let mut level = vec![(ino, top)];
        while !level.is_empty() {
            let mut subdirs = Vec::new();
            for (ino, dir) in &level {
                let unlistable = || format!("cannot list {}", shown(&dir.source));
                let children = match self.mover {
                    Some(mover) => mover.list(dir),
                    None => Some(fs::read_dir(&dir.source).with_context(unlistable)?),
                };
                for child in children.into_iter().flatten() {
                    let child = child.with_context(unlistable)?;
                    let (source, name) = (dir.source.join(child.file_name()), child.file_name());
                    if self.options.excludes(&dir.top, &source, child.file_type().is_ok_and(|kind| kind.is_dir()))
                        || self.mover.is_some() && source::original_name(&name).is_some()
                    {
                        continue;
                    }
                    if is_temporary(name.as_bytes()) {
                        self.reporter.notice(format!("skipped {}: an incomplete transfer", shown(&source)));
                        continue;
                    }
                    let meta = match child.metadata() {
                        // Programs rename files in an outbox at any time.
                        Err(error) if error.kind() == ErrorKind::NotFound && self.mover.is_some() => continue,
                        meta => meta.with_context(|| unreadable(&source))?,
                    };
                    if excluded.has_path(source.strip_prefix(&root)?)
                        || excluded.has_file(&meta)
                        || excluded.has_copy(&meta, || source.clone())
                    {
                        self.reporter.notice(own_files::notice(&source));
                        continue;
                    }
                    // Emptied directories stay in an outbox, and must not come back once a consumer has removed them.
                    if self.mover.is_some() && meta.is_dir() && source::has_only_directories(&source) {
                        continue;
                    }
                    let place = (*ino, Name::new(name.as_bytes()).with_context(|| shown(&source))?);
                    let (top, target) = (Rc::clone(&dir.top), join(&dir.target, &name));
                    let entry = Entry { source, meta, top, target, is_new: dir.is_new };
                    if entry.meta.is_dir() { subdirs.push((place, entry)) } else { self.add_file(place, entry) }
                }
            }
            self.dirs.append(&mut level);
            level.extend(
                pipeline(subdirs.into_iter().map(|(place, dir)| self.mkdir(place, dir))).await?.into_iter().flatten(),
            );
        }
        Ok(())
    }

    fn add_file(&mut self, place: (Ino, Name), entry: Entry) {
        if !entry.meta.is_file() && !entry.meta.is_symlink() {
            self.reporter.notice(format!("skipped {}: not a file, directory or symlink", shown(&entry.source)));
        } else if self.mover.is_none_or(|mover| mover.accepts(&place, &entry)) {
            if let Some(earlier) = self.files.get(&place).filter(|earlier| earlier.source != entry.source) {
                self.reporter.notice(same_target(earlier.source.as_ref(), entry.source.as_ref()));
            }
            self.files.insert(place, entry);
        }
    }

    async fn mkdir(&self, place: (Ino, Name), dir: Entry) -> Result<Option<(Ino, Entry)>> {
        match self.remote.create_dir(&dir.target, place.clone(), dir.mode()?).await {
            Err(RemoteError::Refused { refusal: Refusal::Exists, path }) => {
                match self.lookup(&dir.target, place).await? {
                    Some(attr) if attr.kind == FileKind::Dir => Ok(Some((attr.ino, Entry { is_new: false, ..dir }))),
                    Some(attr) if self.remote.is_share_link(&attr).await? => {
                        self.shared.borrow_mut().push(dir);
                        Ok(None)
                    }
                    Some(_) if self.options.no_clobber => {
                        self.mover.iter().for_each(|mover| mover.keep(&dir, &format!("{path} is not a directory")));
                        Ok(None)
                    }
                    _ => Err(RemoteError::Refused { path, refusal: Refusal::NotDirectory }.into()),
                }
            }
            created => Ok(Some((created?.ino, Entry { is_new: true, ..dir }))),
        }
    }

    async fn finish(self, to: &OsStr) -> Result<()> {
        let bytes = self.files.values().filter(|file| file.meta.is_file()).map(|file| file.meta.len()).sum();
        let bar = self.reporter.progress(Work::Transfer { files: self.files.len(), bytes });
        self.remove_leftovers(bytes).await?;
        if let Some(mover) = self.mover {
            let durability = Durability::new(self.remote.client.clone()).await.map_err(RemoteError::call(to))?;
            pipeline(self.files.iter().map(|file| mover.move_file(&self, &durability, file, &bar))).await?;
        } else {
            pipeline(self.files.iter().map(|(place, file)| self.upload(place, file, &bar))).await?;
        }
        let (uploader, client) = (&self.uploader, &self.remote.client);
        let set_mtime = async |(ino, dir): &(Ino, Entry)| {
            let change = AttrChange { mtime: Some(mtime_of(&dir.meta)), ..AttrChange::default() };
            Ok(uploader.set_attributes(*ino, change).await.map_err(RemoteError::call(&dir.target))?)
        };
        pipeline(self.dirs.iter().filter(|_| self.options.preserve).map(set_mtime)).await?;
        Ok(client.sync(&client.patience()).await.map_err(RemoteError::call(to))?)
    }

    async fn remove_leftovers(&self, needed_bytes: u64) -> Result<()> {
        let large = self.files.iter().filter(|(_, file)| is_large(file.meta.len()));
        let wanted = Vec::from_iter(large.map(|((dir, name), _)| resume_key(*dir, name)));
        let dirs = self.files.iter().filter(|(_, file)| !file.is_new).map(|((dir, _), _)| *dir);
        let sweep = async |dir| Ok(self.uploader.temporaries.sweep(dir, needed_bytes, &wanted).await);
        pipeline(BTreeSet::from_iter(dirs.chain([self.remote.root])).into_iter().map(sweep)).await.map(drop)
    }

    async fn upload(&self, place: &(Ino, Name), file: &Entry, bar: &ProgressBar) -> Result<()> {
        let Entry { source, meta, target: path, .. } = file;
        let old = self.existing(place, file).await?;
        let skip = || {
            self.options.skip(meta.len(), bar);
            Ok(())
        };
        if old.is_some() && self.options.no_clobber {
            return skip();
        }
        let target = self.target_of(place, file, old.is_some())?;
        let old = old.filter(|_| self.options.update);
        if meta.is_symlink() {
            let link = fs::read_link(source).with_context(|| unreadable(source))?.into_os_string();
            if let Some(old) = old.filter(|old| old.kind == FileKind::Symlink)
                && target.mtime.is_none_or(|mtime| mtime == old.mtime)
                && self.remote.readlink(old.ino).await? == link.as_bytes()
            {
                return skip();
            }
            return self.conclude(path, self.uploader.symlink(&target, link.as_bytes()).await);
        }
        // The file may have become a fifo, whose open would wait for a writer.
        let local = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(source);
        let local = local.with_context(|| unreadable(source))?;
        if let Some(old) = &old
            && self.keep_if_equal(file, &local, old, &self.flow.admit(meta.len()).await).await?
        {
            return skip();
        }
        let next = async || read_block(&local, meta.len()).with_context(|| unreadable(source));
        self.conclude(path, self.send(&target, meta.len(), Some(&local), next, bar).await)
    }

    /// Whether `old` has the content of `local`. If so, `--preserve` sets its time.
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
        if is_equal && self.options.preserve && old.mtime != mtime {
            let change = AttrChange { mtime: Some(mtime), ..AttrChange::default() };
            self.uploader.set_attributes(old.ino, change).await.map_err(RemoteError::call(path))?;
        }
        Ok(is_equal)
    }

    /// Uploads standard input. A thread reads it, so that Ctrl-C is handled while the read blocks.
    async fn upload_input(&self, to: &OsStr) -> Result<()> {
        let place = self.remote.parent(to).await?;
        let exists = self.lookup(to, place.clone()).await?.is_some();
        if exists && self.options.no_clobber {
            self.options.skip(0, &ProgressBar::hidden());
            return Ok(());
        }
        let target = self.target(place, 0o666 & !umask(), exists);
        let (sender, mut chunks) = tokio::sync::mpsc::channel(1);
        std::thread::Builder::new().name("kfs-input".to_owned()).spawn(move || {
            while let Some(chunk) = read_chunk(std::io::stdin().lock(), u64::MAX).transpose() {
                // A terminal reports the end only once.
                let is_full = chunk.as_ref().is_ok_and(|chunk| chunk.len() == CHUNK_BYTES);
                if sender.blocking_send(chunk).is_err() || !is_full {
                    return;
                }
            }
        })?;
        let mut read = async || chunks.recv().await.transpose().context("cannot read the data to upload");
        let mut first = read().await?;
        let size = Some(first.as_ref().map_or(0, Vec::len)).filter(|len| *len < CHUNK_BYTES);
        let next = async || Ok(if first.is_some() { first.take() } else { read().await? }.map(Block::Data));
        self.conclude(
            to,
            self.send(&target, size.map_or(u64::MAX, |len| len as u64), None, next, &ProgressBar::hidden()).await,
        )
    }

    /// Uploads and publishes one file. `size` is an estimate.
    async fn send(
        &self,
        target: &Target,
        size: u64,
        source: Option<&fs::File>,
        next: impl AsyncFnMut() -> Result<Option<Block>>,
        bar: &ProgressBar,
    ) -> Result<Attr> {
        let key = is_large(size).then(|| resume_key(target.dir, &target.name));
        let allowance = self.flow.admit(size).await;
        let source = source.map(|file| LocalSource { file, originals: &[] });
        let uploaded = self.uploader.send(target, key, source, next, &allowance, bar).await?;
        self.uploader.publish(uploaded, target).await
    }

    /// Counts an upload, or adds the path to its error.
    fn conclude(&self, path: &OsStr, result: Result<Attr>) -> Result<()> {
        if let Some(attr) = published(path, result)? {
            self.options.count(attr.size);
        }
        Ok(())
    }

    fn target_of(&self, place: &(Ino, Name), file: &Entry, exists: bool) -> Result<Target> {
        let mtime = self.options.preserve.then(|| mtime_of(&file.meta));
        Ok(Target { mtime, ..self.target(place.clone(), file.mode()?, exists) })
    }

    fn target(&self, (dir, name): (Ino, Name), mode: u32, exists: bool) -> Target {
        let inherit = if exists { Inherit::All } else { Inherit::Nothing };
        let overwrite = if self.options.no_clobber { Overwrite::Never } else { Overwrite::Always };
        Target { dir, name, mode, mtime: None, overwrite, inherit }
    }

    async fn existing(&self, place: &(Ino, Name), file: &Entry) -> Result<Option<Attr>> {
        if file.is_new { Ok(None) } else { self.lookup(&file.target, place.clone()).await }
    }

    async fn lookup(&self, path: &OsStr, (dir, name): (Ino, Name)) -> Result<Option<Attr>> {
        match self.remote.entry(path, Op::View(View::Lookup { dir, name })).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }
}

fn resume_key(dir: Ino, name: &Name) -> ResumeKey {
    ResumeKey::of(&[&dir.0.to_le_bytes(), name.as_bytes()])
}

fn read_block(file: &fs::File, size: u64) -> std::io::Result<Option<Block>> {
    match skip_hole(file, size)? {
        0 => Ok(read_chunk(file, size)?.map(Block::Data)),
        len => Ok(Some(Block::Hole { len })),
    }
}

fn unreadable(path: &Path) -> String {
    format!("cannot read {}", shown(path))
}
