//! Lists the local sources of `kfs put`, and creates their target directories level by level.

use super::{Put, source, unreadable};
use crate::remote::{RemoteError, is_temporary, join, umask};
use crate::report::Vanished;
use crate::transfer::attributes::local_mode;
use crate::transfer::exclude::Root;
use crate::transfer::run::{LOOP, Run, Scope};
use crate::transfer::stream::{Stream, followed};
use crate::transfer::unfinished::Unfinished;
use crate::transfer::{Effect, STANDARD, mtime_of, own_files};
use anyhow::{Context, Result, bail, ensure};
use kfs_base::escape::shown;
use proto::message::{Attr, AttrChange, FileKind, Refusal};
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirEntry, Metadata};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

#[derive(Clone)]
pub struct Entry {
    pub source: PathBuf,
    pub meta: Metadata,
    pub stream: Option<Stream>,
    pub target: OsString,
    /// Nothing was at the target, which saves a lookup.
    pub is_new: bool,
    pub scope: Rc<Scope>,
    /// The device and inode of each directory above, if symlinks are followed.
    pub ancestors: Vec<(u64, u64)>,
}

impl Entry {
    /// One of the command's `count` sources, unless it is excluded.
    pub(super) fn named(source: &Path, target: &OsStr, count: usize, run: &Run<'_>) -> Result<Option<Entry>> {
        let (options, name) = (run.options, shown(source));
        // As in `cp`, -r neither follows a symlink nor reads a fifo or a device.
        let follows = !options.recursive || options.dereference || options.files_from.is_some();
        let stream = Stream::at(source, libc::STDIN_FILENO)
            .filter(|stream| options.move_after.is_none() && (!options.recursive || *stream != Stream::Special));
        let meta = match stream {
            Some(stream @ Stream::Descriptor(_)) => stream.open(source, false).and_then(|file| file.metadata()),
            _ if follows || stream.is_some() => fs::metadata(source),
            _ => fs::symlink_metadata(source),
        };
        let meta = meta.with_context(|| unreadable(source))?;
        let top = Root::local(source, meta.is_dir(), count);
        if options.excludes_source(&top, meta.is_dir(), run.reporter)? {
            return Ok(None);
        }
        ensure!(options.recursive || !meta.is_dir(), "{name} is a directory; -r copies directories");
        ensure!(options.recursive || meta.is_file() || stream.is_some(), "{name} is not a file");
        if !meta.is_dir() && stream.is_none() && !options.picks(&top, source, meta.len(), mtime_of(&meta)) {
            return Ok(None);
        }
        if meta.is_symlink() {
            run.reporter
                .notice(format!("{name} is a symlink, so only the link is stored; -L uploads what it leads to"));
        }
        let scope = Scope::new(top, meta.is_dir().then_some(source), options);
        let (source, target) = (source.to_owned(), target.to_owned());
        Ok(Some(Entry { source, meta, stream, target, is_new: false, scope, ancestors: Vec::new() }))
    }

    /// Marks the failure of an entry that was removed after it was listed.
    pub fn unless_vanished<T>(&self, result: Result<T>) -> Result<T> {
        if self.source == self.scope.top.path() { result } else { unless_vanished(&self.source, result) }
    }

    pub fn mode(&self) -> Result<u32> {
        if self.stream.is_some() {
            return Ok(if self.source.as_os_str() == STANDARD { 0o666 } else { self.meta.mode() & 0o666 } & !umask());
        }
        let file = if self.meta.is_symlink() { &self.source } else { &followed(&self.source) };
        local_mode(file, self.meta.mode()).with_context(|| unreadable(&self.source))
    }
}

impl Put<'_> {
    /// Creates the directory that a single source becomes. `None` if another job has just created it.
    pub(super) async fn create_top(&self, top: &Entry, unfinished: &Unfinished) -> Result<Option<Ino>> {
        let (path, mode) = (&top.target, top.mode()?);
        unfinished.begin(self.options, self.run.reporter);
        let create = async {
            let parent = Path::new(path).parent().unwrap_or("/".as_ref());
            self.remote.mkdir(parent.as_os_str(), true, 0o777 & !umask()).await?;
            self.remote.create_dir(path, self.remote.parent(path).await?, mode).await
        };
        let created = create.await;
        match &created {
            Ok(dir) => unfinished.identify(&dir.ino.0.to_string(), self.run.reporter),
            // The request may still be executed.
            Err(RemoteError::Failed { .. }) => {}
            Err(_) => unfinished.end(),
        }
        match created {
            Err(RemoteError::Refused { refusal: Refusal::Exists, .. }) => Ok(None),
            created => Ok(Some(self.created(path, Some(created?.ino)))),
        }
    }

    pub async fn create_path(&self, path: &OsStr, mode: u32) -> Result<Ino, RemoteError> {
        if self.options.dry_run {
            return Ok(self.created(path, None));
        }
        self.remote.mkdir(path, true, mode).await?;
        Ok(self.created(path, Some(self.remote.resolve(path).await?.ino)))
    }

    /// Reports a new directory. In a dry run it gets a placeholder, which is never sent: its entries are all new.
    fn created(&self, path: &OsStr, ino: Option<Ino>) -> Ino {
        self.options.report(Effect::Create, path, true);
        ino.unwrap_or_else(|| Ino(u64::MAX - self.planned_dirs.replace(self.planned_dirs.get() + 1)))
    }

    pub async fn add_source(&mut self, mut entry: Entry, into_dir: Option<Ino>) -> Result<()> {
        // `.` has no name, so its content goes into the target.
        let name = entry.source.file_name().map(OsStr::to_owned);
        let mut place = None;
        if let Some((dir, name)) = into_dir.zip(name) {
            place = Some((dir, Name::new(name.as_bytes()).with_context(|| shown(&entry.source))?));
            entry.target = join(&entry.target, &name);
        }
        self.run.mirror.keep(|| entry.target.clone().into());
        if !entry.meta.is_dir() {
            let place = if let Some(place) = place { place } else { self.remote.parent(&entry.target).await? };
            return self.add_file(place, entry);
        }
        let existing = self.remote.find(&entry.target).await?;
        entry.is_new = existing.is_none();
        match existing {
            None => self.add_tree(self.create_path(&entry.target, entry.mode()?).await?, entry).await,
            Some(attr) if attr.kind == FileKind::Dir => {
                self.carry_dir_mode(&entry, &attr).await?;
                self.add_tree(attr.ino, entry).await
            }
            Some(_) if self.remote.enter(&entry.target).await?.root != self.remote.root => {
                self.command.shared.borrow_mut().push(entry);
                Ok(())
            }
            Some(_) => bail!(RemoteError::Refused { path: shown(&entry.target), refusal: Refusal::NotDirectory }),
        }
    }

    pub async fn add_tree(&mut self, ino: Ino, top: Entry) -> Result<()> {
        let (run, mut level) = (self.run, vec![(ino, top)]);
        while !level.is_empty() {
            let mut subdirs = Vec::new();
            for (ino, dir) in level {
                let Some(children) = run.failures.check(dir.unless_vanished(self.list(&dir)))? else { continue };
                if !dir.is_new {
                    run.mirror.add_dir(&dir.scope, &dir.source, dir.target.as_ref(), Some((self.remote, ino)));
                }
                for child in children {
                    match run.failures.check(self.child(&dir, &child))?.flatten() {
                        Some((name, entry)) if entry.meta.is_dir() => subdirs.push(((ino, name), entry)),
                        Some((name, entry)) => _ = run.failures.check(self.add_file((ino, name), entry))?,
                        None => {}
                    }
                }
                if self.options.preserve && !self.options.dry_run {
                    self.command.dirs.borrow_mut().push((self.uploader.clone(), ino, dir));
                }
            }
            let mkdir = async |(place, dir): (_, Entry)| {
                let source = dir.source.clone();
                unless_vanished(&source, self.mkdir(place, dir).await)
            };
            let created = run.each(subdirs, mkdir).await?;
            level = created.into_iter().flatten().collect();
        }
        Ok(())
    }

    fn list(&self, dir: &Entry) -> Result<Vec<DirEntry>> {
        let list = || {
            let entries = match self.command.mover.is_some() && !self.options.dry_run {
                true => source::list(&dir.source, &dir.meta, self.run.reporter)?,
                false => fs::read_dir(&dir.source)?,
            };
            anyhow::Ok(entries.collect::<Result<_, _>>()?)
        };
        list().with_context(|| unreadable(&dir.source))
    }

    /// `None` if the child is skipped.
    fn child(&self, dir: &Entry, child: &DirEntry) -> Result<Option<(Name, Entry)>> {
        let (options, Entry { scope, .. }, moves) = (self.options, dir, self.command.mover.is_some());
        let name = child.file_name();
        let (source, target) = (dir.source.join(&name), join(&dir.target, &name));
        self.run.mirror.keep(|| target.clone().into());
        let is_on_the_way = || !moves && options.files_from.is_some_and(|list| list.has_below(scope.below(&source)));
        let follows = child.file_type().is_ok_and(|kind| kind.is_symlink()) && (options.dereference || is_on_the_way());
        let is_dir = if follows { source.is_dir() } else { child.file_type().is_ok_and(|kind| kind.is_dir()) };
        if options.excludes(&scope.top, &source, is_dir) || moves && source::original_name(&name).is_some() {
            return Ok(None);
        }
        if is_temporary(name.as_bytes()) {
            self.run.reporter.notice(format!("skipped {}: an incomplete transfer", shown(&source)));
            return Ok(None);
        }
        let meta = match if follows { fs::metadata(&source) } else { child.metadata() } {
            // Programs rename files in an outbox at any time.
            Err(error) if error.kind() == ErrorKind::NotFound && moves => return Ok(None),
            meta => unless_vanished(&source, meta.with_context(|| unreadable(&source)))?,
        };
        if !meta.is_dir() && !options.picks(&scope.top, &source, meta.len(), mtime_of(&meta)) {
            return Ok(None);
        }
        if scope.is_own_path(&source)
            || scope.is_own_file(&source, &meta)
            || follows && options.own_files.is_some_and(|files| files.are_behind(&source))
        {
            self.run.reporter.notice(own_files::notice(&source));
            return Ok(None);
        }
        // Emptied directories stay in an outbox, and must not come back once a consumer has removed them.
        if moves && meta.is_dir() && source::has_only_directories(&source) {
            return Ok(None);
        }
        let mut ancestors = Vec::new();
        if options.dereference && meta.is_dir() {
            ancestors = [&dir.ancestors[..], &[(dir.meta.dev(), dir.meta.ino())]].concat();
            ensure!(!ancestors.contains(&(meta.dev(), meta.ino())), "cannot follow {}: {LOOP}", shown(&source));
        }
        let name = Name::new(name.as_bytes()).with_context(|| shown(&source))?;
        Ok(Some((
            name,
            Entry { source, meta, stream: None, target, is_new: dir.is_new, scope: Rc::clone(scope), ancestors },
        )))
    }

    fn add_file(&mut self, place: (Ino, Name), entry: Entry) -> Result<()> {
        if !entry.meta.is_file() && !entry.meta.is_symlink() && entry.stream.is_none() {
            self.run.skip_special(&entry.source);
        } else if self.command.mover.as_ref().map_or(Ok(true), |mover| mover.accepts(&place, &entry))? {
            self.files.get(&place).iter().for_each(|earlier| self.run.clash(&earlier.source, &entry.source));
            self.files.insert(place, entry);
        }
        Ok(())
    }

    /// Returns the directory, unless it is skipped or left for later.
    async fn mkdir(&self, place: (Ino, Name), dir: Entry) -> Result<Option<(Ino, Entry)>> {
        let existing = match self.options.dry_run {
            true => self.existing(&place, &dir).await?,
            false => match self.remote.create_dir(&dir.target, place.clone(), dir.mode()?).await {
                Err(RemoteError::Refused { refusal: Refusal::Exists, path }) => {
                    Some(self.lookup(&dir.target, place).await?.ok_or(RemoteError::NotFound { path })?)
                }
                made => return Ok(Some((self.created(&dir.target, Some(made?.ino)), Entry { is_new: true, ..dir }))),
            },
        };
        match existing {
            None => return Ok(Some((self.created(&dir.target, None), Entry { is_new: true, ..dir }))),
            Some(attr) if attr.ino.namespace() != self.remote.root.namespace() => {
                self.command.shared.borrow_mut().push(dir)
            }
            Some(attr) if attr.kind == FileKind::Dir => {
                self.carry_dir_mode(&dir, &attr).await?;
                return Ok(Some((attr.ino, Entry { is_new: false, ..dir })));
            }
            // With --move, the files would otherwise stay without a word.
            Some(_) if self.options.no_clobber && self.command.mover.is_none() => {}
            Some(_) => self.displace(dir, Refusal::NotDirectory)?,
        }
        Ok(None)
    }

    /// Runs before the directory gets new files, which its old mode may expose.
    async fn carry_dir_mode(&self, dir: &Entry, old: &Attr) -> Result<()> {
        let change = AttrChange { mode: self.carried_mode(dir, old)?, ..AttrChange::default() };
        Ok(self.uploader.set_attributes(old.ino, change).await.map_err(RemoteError::call(&dir.target))?)
    }
}

fn unless_vanished<T>(source: &Path, result: Result<T>) -> Result<T> {
    let is_gone = || source.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    result.map_err(|error| if is_gone() { error.context(Vanished(shown(source))) } else { error })
}
