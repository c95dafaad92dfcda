//! `kfs put`: creates the directories level by level, then uploads all files.

use super::attributes::local_mode;
use super::extents::skip_hole;
use super::flow::Flow;
use super::upload::{Block, Inherit, LocalSource, Overwrite, Target, Uploader};
use super::{Options, ResumeKey, STANDARD, is_large, mtime_of, own_files, read_chunk};
use crate::remote::session::SessionError;
use crate::remote::{Remote, RemoteError, is_temporary, join, means_directory, no_directory, pipeline, umask};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use kfs_client::Client;
use kfs_sys::text::shown;
use proto::chunk::CHUNK_BYTES;
use proto::message::{Attr, AttrChange, FileKind, Op, Refusal, View};
use proto::{Ino, Name};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata, OpenOptions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

struct Put<'a> {
    remote: &'a Remote,
    uploader: Uploader,
    flow: Flow,
    options: Options<'a>,
    reporter: &'a dyn Reporter,
    /// By target, so that the last of several sources with one name wins.
    files: BTreeMap<(Ino, Name), Entry>,
    dirs: Vec<(Ino, Entry)>,
    /// Directories whose targets are links to shares.
    shared: RefCell<Vec<Entry>>,
}

struct Entry {
    source: PathBuf,
    meta: Metadata,
    target: OsString,
    /// Nothing was at the target, which saves a lookup.
    is_new: bool,
}

impl Entry {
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

    fn of(&self, remote: &Remote) -> Uploader {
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
    let remote = &home.enter(to).await?;
    let into_dir = match remote.resolve(to).await {
        Ok(attr) => (attr.kind == FileKind::Dir).then_some(attr.ino),
        Err(RemoteError::NotFound { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    ensure!(
        into_dir.is_some() || sources.len() == 1,
        "{}: no such directory; uploading several files needs a target directory",
        shown(to)
    );
    let mut put = Put::new(remote, uploaders, options, reporter);
    let listed = async {
        for source in sources {
            if source == STANDARD {
                ensure!(into_dir.is_none() && !means_directory(to), "{}: specify a target file name", shown(to));
                put.upload_input(to).await?;
            } else {
                put.add_source(Path::new(source), to, into_dir).await?;
            }
        }
        Ok(())
    };
    // The sources before a bad one are still uploaded.
    let listed = listed.await;
    let shared = put.shared.take();
    listed.and(put.finish(to).await)?;
    for Entry { source, target, .. } in shared {
        let share = home.enter(&target).await?;
        ensure!(share.root != remote.root, "{} links to a share that is gone; remove the link", shown(&target));
        let mut put = Put::new(&share, uploaders, options, reporter);
        put.add_source(&source, &target, None).await?;
        put.finish(&target).await?;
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
    put.add_source(file, name, None).await?;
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
            files: BTreeMap::new(),
            dirs: Vec::new(),
            shared: RefCell::default(),
        }
    }

    async fn add_source(&mut self, source: &Path, to: &OsStr, into_dir: Option<Ino>) -> Result<()> {
        // As in `cp`, a symlink is followed unless whole trees are copied.
        let meta = if self.options.recursive { fs::symlink_metadata(source) } else { fs::metadata(source) };
        let meta = meta.with_context(|| unreadable(source))?;
        // `.` has no name, so its content goes into the target.
        let place = into_dir.zip(source.file_name());
        let target = place.map_or_else(|| to.to_owned(), |(_, name)| join(to, name));
        let mut entry = Entry { source: source.to_owned(), meta, target, is_new: false };
        if entry.meta.is_dir() {
            ensure!(self.options.recursive, "{} is a directory; -r uploads directories", shown(source));
            match self.remote.find(&entry.target).await? {
                Some(attr) if self.remote.is_share_link(&attr).await? => {
                    self.shared.get_mut().push(entry);
                    return Ok(());
                }
                existing => entry.is_new = existing.is_none(),
            }
            self.remote.mkdir(&entry.target, true, entry.mode()?).await?;
            return self.add_tree(self.remote.resolve(&entry.target).await?.ino, entry).await;
        }
        ensure!(!means_directory(&entry.target), no_directory(&entry.target));
        ensure!(self.options.recursive || entry.meta.is_file(), "{} is not a file", shown(source));
        let place = match place {
            Some((dir, name)) => (dir, Name::new(name.as_bytes())?),
            None => self.remote.parent(to).await?,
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
                for child in fs::read_dir(&dir.source).with_context(unlistable)? {
                    let child = child.with_context(unlistable)?;
                    let (source, name) = (child.path(), child.file_name());
                    if is_temporary(name.as_bytes()) {
                        self.reporter.notice(format!("skipped {}: an incomplete transfer", shown(&source)));
                        continue;
                    }
                    let meta = child.metadata().with_context(|| unreadable(&source))?;
                    if excluded.has_path(source.strip_prefix(&root)?)
                        || excluded.has_file(&meta)
                        || excluded.has_copy(&meta, || source.clone())
                    {
                        self.reporter.notice(own_files::notice(&source));
                        continue;
                    }
                    let place = (*ino, Name::new(name.as_bytes()).with_context(|| shown(&source))?);
                    let entry = Entry { source, meta, target: join(&dir.target, &name), is_new: dir.is_new };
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
        if entry.meta.is_file() || entry.meta.is_symlink() {
            self.files.insert(place, entry);
        } else {
            self.reporter.notice(format!("skipped {}: not a file, directory or symlink", shown(&entry.source)));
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
                    Some(_) if self.options.no_clobber => Ok(None),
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
        pipeline(self.files.iter().map(|(place, file)| self.upload(place.clone(), file, &bar))).await?;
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

    async fn upload(&self, place: (Ino, Name), file: &Entry, bar: &ProgressBar) -> Result<()> {
        let Entry { source, meta, target: path, is_new } = file;
        let Some(mut target) = self.target(path, place, file.mode()?, *is_new).await? else {
            bar.inc(meta.len());
            return Ok(());
        };
        target.mtime = self.options.preserve.then(|| mtime_of(meta));
        if meta.is_symlink() {
            let link = fs::read_link(source).with_context(|| unreadable(source))?;
            return conclude(path, self.uploader.symlink(&target, link.as_os_str().as_bytes()).await);
        }
        // The file may have become a fifo, whose open would wait for a writer.
        let local = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(source);
        let local = local.with_context(|| unreadable(source))?;
        let next = async || read_block(&local, meta.len()).with_context(|| unreadable(source));
        conclude(path, self.send(&target, meta.len(), Some(&local), next, bar).await)
    }

    /// Uploads standard input. A thread reads it, so that Ctrl-C is handled while the read blocks.
    async fn upload_input(&self, to: &OsStr) -> Result<()> {
        let place = self.remote.parent(to).await?;
        let Some(target) = self.target(to, place, 0o666 & !umask(), false).await? else { return Ok(()) };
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
        conclude(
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

    /// Decides how an upload treats an existing file. `None` if `--no-clobber` skips it.
    async fn target(&self, path: &OsStr, place: (Ino, Name), mode: u32, is_new: bool) -> Result<Option<Target>> {
        let inherit = match if is_new { None } else { self.lookup(path, place.clone()).await? } {
            Some(_) if self.options.no_clobber => return Ok(None),
            Some(_) => Inherit::All,
            None => Inherit::Nothing,
        };
        let overwrite = if self.options.no_clobber { Overwrite::Never } else { Overwrite::Always };
        Ok(Some(Target { dir: place.0, name: place.1, mode, mtime: None, overwrite, inherit }))
    }

    async fn lookup(&self, path: &OsStr, (dir, name): (Ino, Name)) -> Result<Option<Attr>> {
        match self.remote.entry(path, Op::View(View::Lookup { dir, name })).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }
}

/// Adds the path to an upload's error. Only `--no-clobber` causes `Exists`.
fn conclude(path: &OsStr, result: Result<Attr>) -> Result<()> {
    match result.map_err(|error| error.downcast::<SessionError>()) {
        Ok(_) | Err(Ok(SessionError::Refused(Refusal::Exists))) => Ok(()),
        Err(Ok(error)) => Err(RemoteError::call(path)(error).into()),
        Err(Err(error)) => Err(error),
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
