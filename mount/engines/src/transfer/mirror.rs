//! `--delete`: removes from a transfer's target directories what their sources lack.
//!
//! It runs after the files are copied, and only if no path has failed, except by vanishing. It follows no symlink and
//! enters no mount or synced folder by itself. A path that the filter omits stays, and so do the directories that lead
//! to it.

use super::own_files::STATE_DIR;
use super::run::{Run, Scope};
use super::{Effect, dir_of, mtime_of};
use crate::job::mass_deletion::is_mass_deletion;
use crate::remote::{Child, RESTORE_PREFIX, RemoteError, Tree, Visited, gather, is_moved, is_temporary};
use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::{Ino, Name, Time};
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

#[derive(Default)]
pub(super) struct Mirror {
    is_on: Cell<bool>,
    dirs: RefCell<Vec<Dir>>,
    /// The targets that have a source.
    kept: RefCell<BTreeSet<PathBuf>>,
    /// Sources that may lie inside the target.
    sources: RefCell<BTreeSet<Ino>>,
    /// Targets that are in the way of a source of the other type.
    displaced: RefCell<BTreeSet<PathBuf>>,
    /// The entries that wait until those sources are copied too.
    extras: RefCell<Extras>,
}

type Extras = BTreeMap<PathBuf, Stored>;

/// A directory at the target.
struct Dir {
    scope: Rc<Scope>,
    /// Where its source is or would be, for `--exclude`.
    source: PathBuf,
    target: PathBuf,
    remote: Option<(Tree, Ino)>,
}

/// An entry of a [`Dir`].
enum Stored {
    Local(Box<Metadata>),
    /// With its directory and name.
    Remote(Box<Child>, (Ino, Name)),
}

impl Mirror {
    pub fn new(is_on: bool) -> Mirror {
        Mirror { is_on: is_on.into(), ..Mirror::default() }
    }

    /// Adds a target directory that existed before the command, once its source is listed. It is local unless `remote`
    /// is given.
    pub fn add_dir(&self, scope: &Rc<Scope>, source: &Path, target: &Path, remote: Option<(&Tree, Ino)>) {
        if self.is_on.get() {
            let remote = remote.map(|(tree, ino)| (tree.clone(), ino));
            let dir = Dir { scope: Rc::clone(scope), source: source.into(), target: target.into(), remote };
            self.dirs.borrow_mut().push(dir);
        }
    }

    /// Notes a target that has a source, even if that is skipped.
    pub fn keep(&self, target: impl FnOnce() -> PathBuf) {
        self.kept.borrow_mut().extend(self.is_on.get().then(target));
    }

    pub fn keep_source(&self, ino: Ino) {
        self.sources.borrow_mut().extend(self.is_on.get().then_some(ino));
    }

    /// For a directory that is in the way of a file, or the reverse. If this returns true, [`Mirror::make_room`]
    /// deletes the entry, and the caller then copies its source.
    pub fn displace(&self, target: &Path) -> bool {
        self.dirs.borrow().iter().any(|dir| target.parent() == Some(&dir.target))
            && self.kept.borrow_mut().remove(target)
            && self.displaced.borrow_mut().insert(target.to_owned())
    }

    /// Finds all entries to delete, and deletes the displaced ones.
    pub async fn make_room(&self, run: &Run<'_>) -> Result<()> {
        if !self.is_on.take() {
            return Ok(());
        }
        let (dirs, mut extras, mut spared) = (self.dirs.take(), Extras::new(), BTreeSet::<PathBuf>::new());
        if run.failures.is_serious() {
            let outcome = if run.options.dry_run { "extra files are not listed" } else { "nothing was deleted" };
            run.reporter.notice(format!("{outcome}, because a path has failed"));
            return Ok(());
        }
        let visit = |dir: Dir| async move {
            let visited = run.failures.check(self.visit(&dir, run).await)?;
            anyhow::Ok(visited.unwrap_or_else(|| Visited::leaf(Some(vec![(dir.target, None)]))))
        };
        for (target, extra) in gather(dirs, &ProgressBar::hidden(), visit).await?.into_iter().flatten() {
            match extra {
                Some(extra) => drop(extras.insert(target, extra)),
                None => spared.extend(target.ancestors().map(Path::to_owned)),
            }
        }
        extras.retain(|target, _| !spared.contains(target));
        if run.failures.check(self.confirm(&extras, run).await)?.is_none() {
            return Ok(());
        }
        let displaced = self.displaced.take();
        let (in_the_way, rest): (Extras, Extras) =
            extras.into_iter().partition(|(target, _)| target.ancestors().any(|path| displaced.contains(path)));
        self.extras.replace(rest);
        Mirror::remove_all(&in_the_way, run).await
    }

    /// Fails unless `--max-delete` or the user allows these deletions.
    async fn confirm(&self, extras: &Extras, run: &Run<'_>) -> Result<()> {
        let options = run.options;
        let files = extras.values().filter(|extra| !extra.is_dir()).count() as u64;
        if let Some(max) = options.max_delete {
            let plural = if files == 1 { "" } else { "s" };
            let excess = format!("--delete would remove {files} file{plural}, and --max-delete allows {max}");
            ensure!(files <= max || options.dry_run, "nothing was deleted: {excess}; --dry-run lists them");
            if files > max {
                run.reporter.notice(format!("a real run would delete nothing: {excess}"));
            }
            return Ok(());
        }
        let (remaining, new) = options.totals.map_or((0, 0), |totals| {
            (totals.replaced.get() + totals.skipped.get(), totals.files.get() - totals.replaced.get())
        });
        // The sources of displaced targets are copied later.
        let new = new + self.displaced.borrow().len() as u64;
        let total = files + remaining;
        let is_wrong_source = remaining == 0 && files > 0 && 2 * new <= files;
        // A new file makes up for a deleted one, so that renames and builds with new names need no consent.
        if (is_wrong_source || is_mass_deletion(files.saturating_sub(new), total)) && !options.dry_run {
            let effect = format!("--delete removes {files} of the target's {total} files");
            let remedy = "check the source with --dry-run, then add --yes or --max-delete N";
            run.reporter.confirm(effect, remedy).await.context("nothing was deleted")?;
        }
        Ok(())
    }

    /// Deletes the entries that [`Mirror::make_room`] has left.
    pub async fn delete(&self, run: &Run<'_>) -> Result<()> {
        let extras = self.extras.take();
        if !extras.is_empty() && run.failures.is_serious() {
            run.reporter.notice("the extra files stay, because a path has failed".to_owned());
            return Ok(());
        }
        Mirror::remove_all(&extras, run).await
    }

    async fn remove_all(extras: &Extras, run: &Run<'_>) -> Result<()> {
        let mut extras = Vec::from_iter(extras);
        // All files go at once, and then the directories from the bottom up.
        let step = |(target, extra): &(&PathBuf, &Stored)| extra.is_dir().then(|| Reverse(target.iter().count()));
        extras.sort_by_key(step);
        let left = RefCell::new(BTreeSet::new());
        let remove = async |&(target, extra): &(&PathBuf, &Stored)| {
            // The failure below it has been named.
            if left.borrow().contains(target) {
                return Ok(());
            }
            if !run.options.dry_run {
                let keep_above = |_: &_| left.borrow_mut().extend(target.ancestors().map(Path::to_owned));
                extra.remove(target).await.inspect_err(keep_above)?;
            }
            run.options.report(Effect::Delete, target, extra.is_dir());
            if let Some(totals) = run.options.totals.filter(|_| !extra.is_dir()) {
                totals.deleted.update(|files| files + 1);
            }
            Ok(())
        };
        for batch in extras.chunk_by(|a, b| step(a) == step(b)) {
            run.each(batch, &remove).await?;
        }
        Ok(())
    }

    /// Outputs the entries of `dir` that have no source, with `None` for those that stay.
    async fn visit(&self, dir: &Dir, run: &Run<'_>) -> Result<Visited<Dir, Vec<(PathBuf, Option<Stored>)>>> {
        let (mut found, mut children) = (Vec::new(), Vec::new());
        let listed = dir.list().await.with_context(|| format!("cannot list {}", shown(&dir.target)))?;
        let respelled = if dir.remote.is_none() { self.respelled(&dir.target, &listed) } else { BTreeSet::new() };
        for (name, stored) in listed {
            let (source, target, name) = (dir.source.join(&name), dir.target.join(&name), name.as_bytes());
            if self.kept.borrow().contains(&target) {
                continue;
            }
            let is_protected = match &stored {
                Stored::Local(meta) => respelled.contains(&meta.ino()) || dir.scope.is_own_file(&target, meta),
                Stored::Remote(child, _) => self.sources.borrow().contains(&child.closed_attr().ino),
            };
            let is_in_use = is_temporary(name) || is_moved(name) || name.starts_with(RESTORE_PREFIX.as_bytes());
            let (size, mtime) = stored.size_and_mtime();
            let stays = is_protected
                || !stored.is_dir() && !run.options.picks(&dir.scope.top, &source, size, mtime)
                || is_in_use
                || dir.scope.is_own_path(&source)
                || run.options.excludes(&dir.scope.top, &source, stored.is_dir());
            let foreign = stored.foreign_kind(&target).filter(|_| !stays);
            foreign.inspect(|kind| run.reporter.notice(format!("not deleting {}: it is {kind}", shown(&target))));
            let stays = stays || foreign.is_some();
            if !stays && stored.is_dir() {
                let remote = match &stored {
                    Stored::Local(_) => None,
                    Stored::Remote(child, _) => Some(Child::clone(child).open().await?),
                };
                let remote = remote.map(|dir| (dir.tree, dir.attr.ino));
                children.push(Dir { scope: Rc::clone(&dir.scope), source, target: target.clone(), remote });
            }
            found.push((target, (!stays).then_some(stored)));
        }
        Ok(Visited { output: Some(found), children })
    }

    /// The inodes of the local targets in `dir` that are listed under another name, because the filesystem ignores case.
    fn respelled(&self, dir: &Path, listed: &[(OsString, Stored)]) -> BTreeSet<u64> {
        let kept = self.kept.borrow();
        let listed = BTreeSet::from_iter(listed.iter().map(|(name, _)| dir.join(name)));
        let below = kept.range(dir.to_path_buf()..).take_while(|path| path.starts_with(dir));
        let unlisted = below.filter(|path| path.parent() == Some(dir) && !listed.contains(path.as_path()));
        unlisted.filter_map(|path| path.symlink_metadata().ok()).map(|meta| meta.ino()).collect()
    }
}

impl Dir {
    async fn list(&self) -> Result<Vec<(OsString, Stored)>> {
        let Some((tree, dir)) = &self.remote else {
            let stored = |entry: fs::DirEntry| Ok((entry.file_name(), Stored::Local(Box::new(entry.metadata()?))));
            return fs::read_dir(&self.target)?.map(|entry| stored(entry?)).collect();
        };
        let mut entries = Vec::new();
        tree.scan(*dir, |entry| entries.push(entry)).await?;
        let stored = |(name, child): (Name, Child)| {
            (OsStr::from_bytes(name.as_bytes()).to_owned(), Stored::Remote(Box::new(child), (*dir, name)))
        };
        Ok(tree.classify(self.target.as_os_str(), entries).await?.into_iter().map(stored).collect())
    }
}

impl Stored {
    fn is_dir(&self) -> bool {
        match self {
            Stored::Local(meta) => meta.is_dir(),
            Stored::Remote(child, _) => child.is_dir(),
        }
    }

    fn size_and_mtime(&self) -> (u64, Time) {
        match self {
            Stored::Local(meta) => (meta.len(), mtime_of(meta)),
            Stored::Remote(child, _) => (child.listed.attr.size, child.listed.attr.mtime),
        }
    }

    /// Says what a local directory is, if deletions in it would reach a tree that the command does not name.
    fn foreign_kind(&self, path: &Path) -> Option<&'static str> {
        match self {
            Stored::Local(meta) if !meta.is_dir() => None,
            Stored::Local(meta) if dir_of(path).metadata().is_ok_and(|parent| parent.dev() != meta.dev()) => {
                Some("another filesystem")
            }
            Stored::Local(_) => path.join(STATE_DIR).is_dir().then_some("a synced folder"),
            Stored::Remote(..) => None,
        }
    }

    async fn remove(&self, path: &Path) -> Result<()> {
        let Stored::Remote(child, place) = self else {
            let removed = if self.is_dir() { fs::remove_dir(path) } else { fs::remove_file(path) };
            return removed.with_context(|| format!("cannot delete {}", shown(path)));
        };
        match child.remove(place.clone()).await {
            Ok(()) | Err(RemoteError::NotFound { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
