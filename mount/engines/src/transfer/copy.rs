//! `kfs cp`: lists the sources and their targets, creates the directories level by level, then copies all files.
//!
//! A copy that would overwrite one of its own sources is refused before any file changes.

use super::attributes::remote_mode;
use super::run::{Run, Source};
use super::target::{Sources, is_inside};
use super::upload::{Inherit, Overwrite, Target, Uploader};
use super::{Effect, Options, Uploaders, published};
use crate::remote::git_marker::{self, GIT_MARKER};
use crate::remote::{
    Entry, Remote, RemoteError, Tree, Visited, means_directory, names, no_directory, path_of, pipeline, umask, walk,
};
use crate::report::{Reporter, Work};
use anyhow::{Result, bail, ensure};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::message::{AttrChange, FileKind};
use proto::{Ino, Name, Time};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

pub struct Copier<'a> {
    home: &'a Remote,
    uploaders: &'a Uploaders,
    run: Run<'a>,
    /// The sources are versions from before their folder was shared, which members must not get by accident.
    pub is_before_sharing: bool,
    /// Items whose targets `--delete` has to remove first.
    displaced: RefCell<Vec<Item>>,
}

struct Item {
    source: Source,
    /// The names from the user's root.
    target: Vec<Name>,
    existing: Option<Entry>,
}

/// The directories that receive entries, by their names from the user's root. A copied one has its source's mtime.
type TargetDirs = BTreeMap<Vec<Name>, (Uploader, Ino, Option<Time>)>;

impl<'a> Copier<'a> {
    pub fn new(home: &'a Remote, uploaders: &'a Uploaders, options: Options<'a>, reporter: &'a dyn Reporter) -> Self {
        let run = Run::new(options, reporter);
        Copier { home, uploaders, run, is_before_sharing: false, displaced: RefCell::default() }
    }

    /// Copies `sources` from a live or past tree.
    pub async fn run(&self, from: &Tree, sources: &[OsString], to: &OsStr) -> Result<()> {
        let (run, options, mut dirs) = (&self.run, self.run.options, TargetDirs::new());
        let opened = run.open(from, sources).await?;
        let Some(first) = opened.first() else { return run.failures.finish() };
        let kind = Sources::of(sources.len(), first.entry.is_dir());
        let (parent, tops) = self.choose_targets(opened, kind, to).await?;
        self.copy(&parent, tops, &mut dirs).await?;
        run.complete(&sources[0]).await?;
        for item in self.displaced.take() {
            let path = path_of(&item.target);
            if options.dry_run {
                options.report(Effect::Replace, path, item.source.entry.is_dir());
                continue;
            }
            let parent = self.home.open(&path_of(&item.target[..item.target.len() - 1])).await?;
            self.copy(&parent, vec![Item { existing: self.find(&path).await?, ..item }], &mut dirs).await?;
        }
        run.delete_extras().await?;
        let set_mtime = async |(target, (uploader, ino, mtime)): (&Vec<Name>, &(Uploader, Ino, Option<Time>))| {
            let change = AttrChange { mtime: *mtime, ..AttrChange::default() };
            Ok(uploader.set_attributes(*ino, change).await.map_err(RemoteError::call(&path_of(target)))?)
        };
        run.each(dirs.iter().filter(|(_, (.., mtime))| options.preserve && mtime.is_some()), set_mtime).await?;
        for client in self.uploaders.clients() {
            client.durability().sync(&client.patience()).await.map_err(RemoteError::call(to))?;
        }
        run.failures.finish()
    }

    /// Copies `tops` into `parent`, and adds the directories to `dirs`.
    async fn copy(&self, parent: &Entry, tops: Vec<Item>, dirs: &mut TargetDirs) -> Result<()> {
        let (run, mut items) = (&self.run, BTreeMap::<Vec<Name>, Item>::new());
        let origins = Vec::from_iter(tops.iter().map(|top| (top.source.entry.path.clone(), top.target.clone())));
        let visit = |item: Item| async move {
            anyhow::Ok(run.failures.check(self.visit(item).await)?.unwrap_or(Visited::leaf(None)))
        };
        let add = |item: Item| {
            // Directories merge.
            let earlier =
                items.get(&item.target).filter(|it| !(it.source.entry.is_dir() && item.source.entry.is_dir()));
            earlier.iter().for_each(|earlier| run.clash(&earlier.source.path, &item.source.path));
            items.insert(item.target.clone(), item);
            Ok(())
        };
        walk(tops, &run.reporter.progress(Work::Entries("listing")), visit, add).await?;
        let items = Vec::from_iter(items.into_values());
        self.check(parent, &items)?;
        if run.options.dry_run {
            items.iter().for_each(|item| item.report(run.options));
            return Ok(());
        }
        let (mut subdirs, files): (Vec<&Item>, Vec<&Item>) = items.iter().partition(|item| item.source.entry.is_dir());
        let existing = subdirs.iter().filter_map(|item| item.existing.as_ref()).chain([parent]);
        let sweep = async |dir: &Entry| Ok(self.uploader(dir).temporaries.sweep(dir.attr.ino, 0, &[]).await);
        pipeline(existing.map(&sweep)).await?;

        dirs.entry(names(&parent.path)?).or_insert((self.uploader(parent), parent.attr.ino, None));
        subdirs.sort_by_key(|item| item.target.len());
        for level in subdirs.chunk_by(|a, b| a.target.len() == b.target.len()) {
            let created = run.each(level, async |item| self.create_dir(item, dirs).await).await?;
            dirs.extend(created.into_iter().flatten());
        }
        for (from, target) in origins {
            run.failures.check(self.carry_git_marker(&from, &target, &items, dirs).await)?;
        }
        let bytes = files.iter().map(|item| item.source.entry.attr.allocated).sum();
        let bar = run.reporter.progress(Work::Transfer { files: files.len(), bytes });
        let copy = async |item: &Item| item.source.unless_vanished(self.copy_file(item, dirs, &bar).await).await;
        run.each(files, copy).await.map(drop)
    }

    /// Makes `kfs sync --gitignore` follow a project into a share. The next run of a mirror would delete the marker.
    async fn carry_git_marker(&self, from: &OsStr, target: &[Name], items: &[Item], dirs: &TargetDirs) -> Result<()> {
        if self.run.options.delete || !dirs.get(target).is_some_and(|(_, ino, _)| ino.namespace().is_share()) {
            return Ok(());
        }
        let inside = || items.iter().filter_map(|item| item.target.strip_prefix(target));
        let is_named = |name: &Name, text: &str| name.as_bytes() == text.as_bytes();
        let is_project = inside().flatten().any(|name| is_named(name, ".git") || is_named(name, ".gitignore"));
        let has_marker = inside().any(|path| matches!(path, [name] if is_named(name, GIT_MARKER)));
        let to = path_of(target);
        if is_project && !has_marker && git_marker::carry(self.home, from, &to).await? {
            self.run.reporter.notice(git_marker::notice(&to));
        }
        Ok(())
    }

    /// Returns the innermost existing directory that receives the copies, and an item for each source.
    async fn choose_targets(&self, sources: Vec<Source>, kind: Sources, to: &OsStr) -> Result<(Entry, Vec<Item>)> {
        let (options, to_names) = (self.run.options, names(to)?);
        let is_dir = self.home.kind_at(to).await?.map(|kind| kind == FileKind::Dir);
        let inside = is_inside(to, is_dir, kind, options)?;
        let mut dir = match inside || is_dir == Some(true) {
            true => to.to_owned(),
            false => path_of(&to_names[..to_names.len().saturating_sub(1)]),
        };
        if is_dir.is_none() && (inside || means_directory(to)) {
            if !options.dry_run {
                self.home.mkdir(&dir, true, 0o777 & !umask()).await?;
            }
            if inside {
                options.report(Effect::Create, to, true);
            }
            while options.dry_run && self.find(&dir).await?.is_none() {
                dir = Path::new(&dir).parent().map_or("/".into(), Into::into);
            }
        }
        let parent = self.find(&dir).await?.filter(Entry::is_dir).ok_or_else(|| no_directory(&dir))?;
        // As in `cp`, the content of `DIR/.` goes into the target.
        let has_name = |source: &Source| !source.path.as_os_str().as_encoded_bytes().ends_with(b"/.");
        let named = sources.iter().map(|source| if has_name(source) { &source.path } else { Path::new(".") });
        self.run.check_targets(&Vec::from_iter(named), kind, to.as_ref(), inside)?;
        let mut tops = Vec::new();
        for source in sources {
            let keeps_name = inside && has_name(&source);
            let mut target = to_names.clone();
            target.extend(names(source.path.as_os_str())?.pop().filter(|_| keeps_name));
            self.run.mirror.keep(|| path_of(&target).into());
            tops.push((source, target));
        }
        let pair = async |(index, (source, target)): (usize, (Source, Vec<Name>))| {
            Ok((index, Item { existing: self.find(&path_of(&target)).await?, source, target }))
        };
        // The order decides between sources with one target.
        let tops = BTreeMap::from_iter(self.run.each(tops.into_iter().enumerate(), pair).await?);
        Ok((parent, tops.into_values().collect()))
    }

    async fn find(&self, path: &OsStr) -> Result<Option<Entry>, RemoteError> {
        match self.home.open(path).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Checks an item, and lists it if it is a directory. A skipped item has no output.
    async fn visit(&self, item: Item) -> Result<Visited<Item, Item>> {
        let (Item { source, target, existing }, run) = (&item, &self.run);
        let (path, is_dir) = (path_of(target), source.entry.is_dir());
        if !source.entry.tree.is_past() {
            run.mirror.keep_source(source.entry.attr.ino);
        }
        let mut present = match existing {
            Some(old) if old.is_dir() && is_dir => BTreeMap::from_iter(old.children().await?),
            Some(old) if run.options.no_clobber || run.options.keep_newer && is_newer_file(old, &source.entry) => {
                run.options.skip(0, &ProgressBar::hidden());
                return Ok(Visited::leaf(None));
            }
            Some(old) if old.is_dir() || is_dir => {
                ensure!(
                    run.displace(source, path.as_ref()).await?,
                    "cannot replace {} with {}: only one of them is a directory",
                    shown(&old.path),
                    shown(&source.path)
                );
                self.displaced.borrow_mut().push(item);
                return Ok(Visited::leaf(None));
            }
            _ => BTreeMap::new(),
        };
        let entries = if is_dir { run.children(source, path.as_ref()).await? } else { Vec::new() };
        if let Some(old) = existing.as_ref().filter(|_| is_dir) {
            run.mirror.add_dir(&source.scope, &source.path, path.as_ref(), Some((&old.tree, old.attr.ino)));
        }
        let mut children = Vec::new();
        for (name, source) in entries {
            let existing = match present.remove(&name) {
                Some(old) => old.open().await.map(Some),
                None => Ok(None),
            };
            let target = [&target[..], &[name]].concat();
            children.extend(run.failures.check(existing)?.map(|existing| Item { source, target, existing }));
        }
        Ok(Visited { output: Some(item), children })
    }

    fn check(&self, parent: &Entry, items: &[Item]) -> Result<()> {
        // Compare inodes, because several paths lead into a share.
        let entries = items.iter().map(|item| &item.source.entry);
        let live = entries.clone().filter(|source| !source.tree.is_past());
        let sources = BTreeMap::from_iter(live.map(|source| (source.attr.ino, &source.path)));
        // An old version of a parent can hold a folder that is a share now.
        let may_be_private = self.is_before_sharing
            || !is_shared(parent) && entries.clone().any(|source| source.tree.is_past() && !is_shared(source));
        for target in [parent].into_iter().chain(items.iter().filter_map(|item| item.existing.as_ref())) {
            if let Some(source) = sources.get(&target.attr.ino) {
                bail!(
                    "cannot copy a source onto or into itself: {} is on both sides; choose another target",
                    shown(source)
                );
            }
            ensure!(
                !(may_be_private && is_shared(target)),
                "that version is from before the folder was shared, so a copy could publish private files; choose a \
                 target outside all shares, or use `kfs restore`"
            );
        }
        Ok(())
    }

    async fn create_dir(&self, item: &Item, dirs: &TargetDirs) -> Result<TargetDirs> {
        let attr = &item.source.entry.attr;
        let (uploader, ino) = match &item.existing {
            Some(dir) => {
                let change = AttrChange { mode: item.carried_mode(self.run.options), ..AttrChange::default() };
                self.uploader(dir).set_attributes(dir.attr.ino, change).await.map_err(RemoteError::call(&dir.path))?;
                (self.uploader(dir), dir.attr.ino)
            }
            None => {
                let Some((uploader, place)) = item.place(dirs) else { return Ok(TargetDirs::new()) };
                let created = uploader.create(place, FileKind::Dir, remote_mode(attr), None).await;
                (uploader.clone(), created.map_err(RemoteError::call(&path_of(&item.target)))?.ino)
            }
        };
        item.report(self.run.options);
        Ok(TargetDirs::from([(item.target.clone(), (uploader, ino, Some(attr.mtime)))]))
    }

    async fn copy_file(&self, item: &Item, dirs: &TargetDirs, bar: &ProgressBar) -> Result<()> {
        let (source, options) = (&item.source.entry, self.run.options);
        let Some((uploader, (dir, name))) = item.place(dirs) else { return Ok(()) };
        let carried = item.carried_mode(options);
        let target = Target {
            dir,
            name,
            mode: carried.unwrap_or(remote_mode(&source.attr)),
            mtime: options.preserve.then_some(source.attr.mtime),
            overwrite: if options.no_clobber { Overwrite::Never } else { Overwrite::Always },
            inherit: match carried {
                Some(_) => Inherit::AllButMode,
                None if item.existing.is_some() => Inherit::All,
                None => Inherit::Nothing,
            },
        };
        let copied = if source.attr.kind == FileKind::Symlink {
            uploader.symlink(&target, &source.tree.readlink(source.attr.ino).await?).await
        } else {
            uploader.copy(source, &target, bar).await
        };
        published(&path_of(&item.target), copied)?.iter().for_each(|_| item.report(options));
        Ok(())
    }

    fn uploader(&self, dir: &Entry) -> Uploader {
        self.uploaders.of(&Remote::of(dir.tree.clone()))
    }
}

impl Item {
    /// `None` if its directory could not be created.
    fn place<'d>(&self, dirs: &'d TargetDirs) -> Option<(&'d Uploader, (Ino, Name))> {
        let (name, parent) = self.target.split_last()?;
        dirs.get(parent).map(|(uploader, dir, _)| (uploader, (*dir, name.clone())))
    }

    fn carried_mode(&self, options: Options<'_>) -> Option<u32> {
        let source = &self.source.entry.attr;
        let old =
            self.existing.as_ref().filter(|old| old.attr.kind == source.kind && source.kind != FileKind::Symlink)?;
        let is_top_dir = self.source.is_top_dir() || old.attr.ino == old.tree.root;
        options.carried_mode(old.attr.mode, remote_mode(source), is_top_dir)
    }

    fn report(&self, options: Options<'_>) {
        match (self.source.entry.is_dir(), self.existing.is_some()) {
            (true, true) => {}
            (true, false) => options.report(Effect::Create, path_of(&self.target), true),
            (false, exists) => options.count(path_of(&self.target), exists, self.source.entry.attr.size),
        }
    }
}

fn is_newer_file(target: &Entry, source: &Entry) -> bool {
    !target.is_dir() && !source.is_dir() && target.attr.mtime > source.attr.mtime
}

fn is_shared(entry: &Entry) -> bool {
    entry.attr.ino.namespace().is_share()
}
