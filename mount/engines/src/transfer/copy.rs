//! `kfs cp`: lists the sources and their targets, creates the directories level by level, then copies all files.
//!
//! A copy that would overwrite one of its own sources is refused before any file changes.

use super::attributes::remote_mode;
use super::upload::{Inherit, Overwrite, Target, Uploader};
use super::{Uploaders, published};
use crate::remote::place::unfollowed_warning;
use crate::remote::{
    Entry, Remote, RemoteError, Tree, Visited, child, is_generated, means_directory, names, no_directory, pipeline,
    umask, walk,
};
use crate::report::{Reporter, Work};
use anyhow::{Result, bail, ensure};
use futures_util::TryStreamExt;
use indicatif::ProgressBar;
use kfs_sys::text::{printable, shown};
use proto::message::{AttrChange, FileKind};
use proto::{Ino, Name};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

#[derive(Clone, Copy, Default)]
pub struct CopyOptions {
    pub recursive: bool,
    /// Keep modification times.
    pub preserve: bool,
    /// Skip files that exist at the target.
    pub no_clobber: bool,
    /// The target names the copy, even if it is a directory.
    pub no_target_directory: bool,
    /// The sources are versions from before their folder was shared, which members must not get by accident.
    pub is_before_sharing: bool,
}

pub struct Copier<'a> {
    pub home: &'a Remote,
    pub uploaders: &'a Uploaders,
    pub options: CopyOptions,
    pub reporter: &'a dyn Reporter,
}

struct Item {
    source: Entry,
    /// The names from the user's root.
    target: Vec<Name>,
    existing: Option<Entry>,
}

/// The directories that receive entries, by their names from the user's root.
type TargetDirs = BTreeMap<Vec<Name>, (Uploader, Ino)>;

impl Copier<'_> {
    /// Copies `sources` from a live or past tree.
    pub async fn run(&self, from: &Tree, sources: &[OsString], to: &OsStr) -> Result<()> {
        let (parent, tops) = self.choose_targets(from.open_all(sources).try_collect().await?, to).await?;
        let mut items = Vec::new();
        let add = |item: Item| {
            items.push(item);
            Ok(())
        };
        walk(tops, &self.reporter.progress(Work::Entries("listing")), |item| self.visit(item), add).await?;
        self.check(&parent, &items)?;
        let (mut subdirs, files): (Vec<&Item>, Vec<&Item>) = items.iter().partition(|item| is_dir(&item.source));
        let existing = subdirs.iter().filter_map(|item| item.existing.as_ref()).chain([&parent]);
        let sweep = async |dir: &Entry| Ok(self.uploader(dir).temporaries.sweep(dir.attr.ino, 0, &[]).await);
        pipeline(existing.map(&sweep)).await?;

        let mut dirs = TargetDirs::from([(names(&parent.path)?, (self.uploader(&parent), parent.attr.ino))]);
        subdirs.sort_by_key(|item| item.target.len());
        for level in subdirs.chunk_by(|a, b| a.target.len() == b.target.len()) {
            let created = pipeline(level.iter().map(|item| self.create_dir(item, &dirs))).await?;
            dirs.extend(created);
        }
        let bytes = files.iter().map(|item| item.source.attr.allocated).sum();
        let bar = self.reporter.progress(Work::Transfer { files: files.len(), bytes });
        pipeline(files.iter().map(|item| self.copy_file(item, &dirs, &bar))).await?;
        let set_mtime = async |item: &Item| {
            let (uploader, ino) = &dirs[&item.target[..]];
            let change = AttrChange { mtime: Some(item.source.attr.mtime), ..AttrChange::default() };
            Ok(uploader.set_attributes(*ino, change).await.map_err(RemoteError::call(&path_of(&item.target)))?)
        };
        pipeline(subdirs.iter().copied().filter(|_| self.options.preserve).map(&set_mtime)).await?;
        for client in self.uploaders.clients() {
            client.sync(&client.patience()).await.map_err(RemoteError::call(to))?;
        }
        Ok(())
    }

    /// Returns the innermost existing directory that receives the copies, and an item for each source.
    async fn choose_targets(&self, sources: Vec<Entry>, to: &OsStr) -> Result<(Entry, Vec<Item>)> {
        if let Some(dir) = sources.iter().find(|source| is_dir(source) && !self.options.recursive) {
            bail!("{} is a directory; -r copies directories", shown(&dir.path));
        }
        let (kind, to_names) = (self.home.kind_at(to).await?, names(to)?);
        let is_one_dir = matches!(&sources[..], [source] if is_dir(source));
        let must_be_dir = sources.len() > 1 || means_directory(to) && !is_one_dir;
        let into_dir = !self.options.no_target_directory && (must_be_dir || kind == Some(FileKind::Dir));
        ensure!(into_dir || !must_be_dir, "-T takes one source and the name of its copy");
        let dir = match into_dir || kind == Some(FileKind::Dir) {
            true => to.to_owned(),
            false => path_of(&to_names[..to_names.len().saturating_sub(1)]),
        };
        if kind.is_none() && means_directory(to) {
            self.home.mkdir(&dir, true, 0o777 & !umask()).await?;
        }
        let parent = self.find(&dir).await?.filter(is_dir).ok_or_else(|| no_directory(&dir))?;
        let pair = async |source: Entry| {
            // As in `cp`, the content of `DIR/.` goes into the target.
            let keeps_name = into_dir && !source.path.as_encoded_bytes().ends_with(b"/.");
            let mut target = to_names.clone();
            target.extend(names(&source.path)?.pop().filter(|_| keeps_name));
            Ok(Item { existing: self.find(&path_of(&target)).await?, source, target })
        };
        Ok((parent, pipeline(sources.into_iter().map(&pair)).await?))
    }

    async fn find(&self, path: &OsStr) -> Result<Option<Entry>, RemoteError> {
        match self.home.open(path).await {
            Err(RemoteError::NotFound { .. }) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Checks an item, and lists it if it is a directory. A skipped item has no output.
    async fn visit(&self, item: Item) -> Result<Visited<Item, Item>> {
        let Item { source, target, existing } = &item;
        let name = shown(&source.path);
        match source.attr.kind {
            FileKind::Symlink if !self.options.recursive => bail!(
                "{name} is a symlink to {}; copy its target, or the link itself with -r",
                printable(&source.tree.readlink(source.attr.ino).await?)
            ),
            FileKind::File | FileKind::Dir | FileKind::Symlink => {}
            _ => {
                ensure!(self.options.recursive, "{name} is not a file");
                self.reporter.notice(format!("skipped {name}: not a file, directory or symlink"));
                return Ok(Visited::leaf(None));
            }
        }
        let mut present = match existing {
            Some(old) if is_dir(old) && is_dir(source) => BTreeMap::from_iter(old.children().await?),
            Some(_) if self.options.no_clobber => return Ok(Visited::leaf(None)),
            Some(old) if is_dir(old) || is_dir(source) => {
                bail!("cannot replace {} with {name}: only one of them is a directory", shown(&old.path))
            }
            _ => BTreeMap::new(),
        };
        let mut entries = if is_dir(source) { source.children().await? } else { Vec::new() };
        entries.retain(|(name, entry)| is_dir(entry) || !is_generated(name.as_bytes()));
        let pair = |(name, source): (Name, Entry)| Item {
            source,
            existing: present.remove(&name),
            target: [&target[..], &[name]].concat(),
        };
        let children = entries.into_iter().map(pair).collect();
        Ok(Visited { output: Some(item), children })
    }

    fn check(&self, parent: &Entry, items: &[Item]) -> Result<()> {
        let mut targets = BTreeSet::new();
        if let Some(item) = items.iter().find(|item| !targets.insert(&item.target)) {
            bail!("several sources would become {}; copy them separately", shown(path_of(&item.target)));
        }
        // Compare inodes, because several paths lead into a share.
        let live = items.iter().map(|item| &item.source).filter(|source| !source.tree.is_past());
        let sources = BTreeMap::from_iter(live.map(|source| (source.attr.ino, &source.path)));
        // An old version of a parent can hold a folder that is a share now.
        let may_be_private = self.options.is_before_sharing
            || !is_shared(parent) && items.iter().any(|item| item.source.tree.is_past() && !is_shared(&item.source));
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

    async fn create_dir(&self, item: &Item, dirs: &TargetDirs) -> Result<(Vec<Name>, (Uploader, Ino))> {
        if let Some(dir) = &item.existing {
            return Ok((item.target.clone(), (self.uploader(dir), dir.attr.ino)));
        }
        let (uploader, place) = item.place(dirs);
        let created = uploader.create(place, FileKind::Dir, remote_mode(&item.source.attr), None).await;
        let ino = created.map_err(RemoteError::call(&path_of(&item.target)))?.ino;
        Ok((item.target.clone(), (uploader.clone(), ino)))
    }

    async fn copy_file(&self, item: &Item, dirs: &TargetDirs, bar: &ProgressBar) -> Result<()> {
        let (source, (uploader, (dir, name))) = (&item.source, item.place(dirs));
        let target = Target {
            dir,
            name,
            mode: remote_mode(&source.attr),
            mtime: self.options.preserve.then_some(source.attr.mtime),
            overwrite: if self.options.no_clobber { Overwrite::Never } else { Overwrite::Always },
            inherit: if item.existing.is_some() { Inherit::All } else { Inherit::Nothing },
        };
        let copied = if source.attr.kind == FileKind::Symlink {
            let link = source.tree.readlink(source.attr.ino).await?;
            if let Some(warning) = unfollowed_warning(&link).filter(|_| source.tree.is_past()) {
                self.reporter.notice(warning);
            }
            uploader.symlink(&target, &link).await
        } else {
            uploader.copy(source, &target, bar).await
        };
        published(&path_of(&item.target), copied).map(drop)
    }

    fn uploader(&self, dir: &Entry) -> Uploader {
        self.uploaders.of(&Remote::of(dir.tree.clone()))
    }
}

impl Item {
    fn place<'d>(&self, dirs: &'d TargetDirs) -> (&'d Uploader, (Ino, Name)) {
        let (name, parent) = self.target.split_last().expect("the root is never created or replaced");
        let (uploader, dir) = &dirs[parent];
        (uploader, (*dir, name.clone()))
    }
}

fn is_dir(entry: &Entry) -> bool {
    entry.attr.kind == FileKind::Dir
}

fn is_shared(entry: &Entry) -> bool {
    entry.attr.ino.namespace().is_share()
}

fn path_of(names: &[Name]) -> OsString {
    names.iter().fold("/".into(), |dir: OsString, name| child(&dir, name))
}
