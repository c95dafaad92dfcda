//! The state that the steps of one `put`, `get` or `cp` share, and the listing of remote sources.

use super::exclude::Root;
use super::mirror::Mirror;
use super::own_files::{self, Exclusions};
use super::target::Sources;
use super::{Options, TargetMode, is_generated};
use crate::remote::place::{is_link_target, may_link_to_share};
use crate::remote::{Child, Entry, RemoteError, Tree, is_connection_failure, means_directory, pipeline};
use crate::report::{Failures, Reporter, Vanished};
use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::StreamExt;
use kfs_base::escape::{printable, shown};
use proto::message::FileKind;
use proto::{Ino, Name};
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

pub(super) const LOOP: &str = "it leads to a directory that contains it";
const MAX_NAMED_FILES: usize = 20;

pub(super) struct Run<'a> {
    pub options: Options<'a>,
    pub reporter: &'a dyn Reporter,
    pub failures: Failures<'a>,
    pub mirror: Mirror,
}

/// A source that the command names, and the files that must be skipped below it.
pub(super) struct Scope {
    pub top: Root,
    /// `None` if both ends are remote.
    own: Option<Exclusions>,
}

impl Scope {
    /// `local` is the local end of the transfer, if that is a tree.
    pub fn new(top: Root, local: Option<&Path>, options: Options<'_>) -> Rc<Scope> {
        let own = local.map(|local| options.own_files.map(|files| files.below(local)).unwrap_or_default());
        Rc::new(Scope { top, own })
    }

    pub fn is_own_path(&self, source: &Path) -> bool {
        self.own.as_ref().is_some_and(|own| own.has_path(self.below(source)))
    }

    pub fn is_own_file(&self, local: &Path, meta: &Metadata) -> bool {
        self.own.as_ref().is_some_and(|own| own.has_file(meta) || own.has_copy(meta, || local.to_owned()))
    }

    pub fn below<'p>(&self, source: &'p Path) -> &'p Path {
        source.strip_prefix(self.top.path()).unwrap_or(source)
    }
}

/// A remote entry to copy.
pub(super) struct Source {
    pub entry: Entry,
    /// Starts with the scope's top. The entry has another path if a symlink was followed.
    pub path: PathBuf,
    pub scope: Rc<Scope>,
    /// The directories above, if symlinks are followed.
    ancestors: Vec<Ino>,
}

impl Source {
    pub fn named(entry: Entry, top: Root) -> Source {
        Source {
            entry,
            path: top.path().into(),
            scope: Scope::new(top, None, Options::default()),
            ancestors: Vec::new(),
        }
    }

    /// Whether this is a directory that the command names, or the root of a share.
    pub fn is_top_dir(&self) -> bool {
        self.entry.is_dir() && (self.path == self.scope.top.path() || self.entry.attr.ino == self.entry.tree.root)
    }

    /// Marks the failure of an entry that was removed after it was listed.
    pub async fn unless_vanished<T>(&self, result: Result<T>) -> Result<T> {
        let Entry { tree, path, attr } = &self.entry;
        match result {
            Err(error)
                if !is_connection_failure(&error)
                    && !tree.is_past()
                    && self.path != self.scope.top.path()
                    && matches!(tree.linked_inode(path, attr.ino).await, Ok(None)) =>
            {
                Err(error.context(Vanished(shown(&self.path))))
            }
            result => result,
        }
    }
}

impl<'a> Run<'a> {
    pub fn new(options: Options<'a>, reporter: &'a dyn Reporter) -> Run<'a> {
        Run { options, reporter, failures: Failures::new(reporter), mirror: Mirror::new(options.delete) }
    }

    /// Opens the remote sources that can be copied.
    pub async fn open(&self, tree: &Tree, paths: &[OsString]) -> Result<Vec<Source>> {
        let (mut entries, mut sources) = (std::pin::pin!(tree.open_all(paths)), Vec::new());
        while let Some(entry) = entries.next().await {
            let source = async { self.accept(entry?, paths.len()).await };
            sources.extend(self.failures.check(source.await)?.flatten());
        }
        Ok(sources)
    }

    async fn accept(&self, entry: Entry, count: usize) -> Result<Option<Source>> {
        let (path, name) = (entry.path.clone(), shown(&entry.path));
        let entry = self.follow(entry).await;
        let is_dir = entry.as_ref().is_ok_and(Entry::is_dir);
        let top = Root::remote(path.as_ref(), is_dir, count);
        if self.options.excludes_source(&top, is_dir, self.reporter)? {
            return Ok(None);
        }
        let entry = entry?;
        match entry.attr.kind {
            _ if self.options.recursive => {}
            FileKind::File => {}
            FileKind::Dir => bail!("{name} is a directory; -r copies directories"),
            FileKind::Symlink => bail!(
                "{name} is a symlink to {}; -L copies its target, and -r the link itself",
                printable(&entry.tree.readlink(entry.attr.ino).await?)
            ),
            _ => bail!("{name} is not a file"),
        }
        let is_copied = self.picks(&top, top.path(), &entry) && self.is_copyable(&entry);
        Ok(is_copied.then(|| Source::named(entry, top)))
    }

    fn picks(&self, top: &Root, path: &Path, entry: &Entry) -> bool {
        entry.is_dir() || self.options.picks(top, path, entry.attr.size, entry.attr.mtime)
    }

    /// Checks where the command's sources go. `is_inside` is the result of the rule for targets. Fails if a mirror may
    /// mean another target.
    pub fn check_targets(&self, sources: &[impl AsRef<Path>], kind: Sources, to: &Path, is_inside: bool) -> Result<()> {
        let Options { delete, update, target, .. } = self.options;
        let target_of =
            |source: &Path| source.file_name().filter(|_| is_inside).map_or(to.into(), |name| to.join(name));
        if let Some(filter) = self.options.filter.filter(|_| delete) {
            let root = |path: &Path| Root::local(path, true, sources.len());
            let roots = Vec::from_iter(sources.iter().map(|source| root(source.as_ref())));
            filter.exclude.iter().try_for_each(|pattern| pattern.check_target(&roots, &root(to)))?;
        }
        // In rsync, a final slash makes the target itself the copy. So has the first run, if it created the target.
        if let (Sources::Dir, TargetMode::Auto, Some(source)) = (kind, target, sources.first().map(AsRef::as_ref))
            && (delete && to.file_name().is_some() || (delete || update) && means_directory(source.as_os_str()))
            && target_of(source) != to
        {
            let [source, copy, to] = [source, &target_of(source), to].map(shown);
            bail!("the copy of {source} could be {to} or {copy}; add -T for the first, or use -t {to} for the second");
        }
        Ok(())
    }

    /// Whether `--update` may replace these targets, which differ from their sources and are newer. If not, the
    /// command continues, and fails at its end.
    pub async fn may_replace_newer(&self, mut targets: Vec<&Path>) -> bool {
        targets.sort();
        let mut names = Vec::from_iter(targets.iter().take(MAX_NAMED_FILES).map(shown)).join(", ");
        if let others @ 1.. = targets.len().saturating_sub(MAX_NAMED_FILES) {
            names += &format!(" and {others} more");
        }
        let effect = format!("-u replaces files that are newer than their sources: {names}");
        let answer = self.reporter.confirm(effect, "add --keep-newer to skip them, or --yes to replace them").await;
        answer.map_err(|error| self.failures.add(error.context("the newer files were kept"))).is_ok()
    }

    /// The entries to copy from a remote directory to `target`.
    pub async fn children(&self, dir: &Source, target: &Path) -> Result<Vec<(Name, Source)>> {
        let listed = dir.entry.children().await.with_context(|| format!("cannot list {}", shown(&dir.path)));
        let listed = dir.unless_vanished(listed).await?;
        let own_ino = self.options.dereference.then_some(dir.entry.attr.ino);
        let ancestors = Vec::from_iter(dir.ancestors.iter().copied().chain(own_ino));
        let select = async |(name, child): (Name, Child)| {
            let file_name = OsStr::from_bytes(name.as_bytes());
            self.mirror.keep(|| target.join(file_name));
            let path = dir.path.join(file_name);
            let excludes = |is_dir: bool| {
                self.options.excludes(&dir.scope.top, &path, is_dir) || !is_dir && is_generated(name.as_bytes())
            };
            // Only a symlink that is followed has to be opened to learn its type.
            let is_followed =
                self.options.dereference && child.listed.attr.kind == FileKind::Symlink && !child.is_dir();
            if !is_followed && excludes(child.is_dir()) {
                return Ok(None);
            }
            let entry = async { self.follow(child.open().await?).await }.await;
            if is_followed && excludes(entry.as_ref().is_ok_and(Entry::is_dir)) {
                return Ok(None);
            }
            let entry = entry?;
            if !self.picks(&dir.scope.top, &path, &entry) {
                return Ok(None);
            }
            if dir.scope.is_own_path(&path) {
                self.reporter.notice(own_files::notice(&path));
                return Ok(None);
            }
            ensure!(!ancestors.contains(&entry.attr.ino), "cannot follow {}: {LOOP}", shown(&path));
            let source = Source { entry, path, scope: Rc::clone(&dir.scope), ancestors: ancestors.clone() };
            Ok(self.is_copyable(&source.entry).then_some((name, source)))
        };
        let children = self.each(listed, select).await?;
        Ok(children.into_iter().flatten().collect())
    }

    async fn follow(&self, entry: Entry) -> Result<Entry> {
        if !self.options.dereference {
            return Ok(entry);
        }
        let context = format!("cannot follow {}", shown(&entry.path));
        Box::pin(entry.follow()).await.context(context)
    }

    fn is_copyable(&self, entry: &Entry) -> bool {
        let is_copyable = matches!(entry.attr.kind, FileKind::File | FileKind::Dir | FileKind::Symlink);
        if !is_copyable {
            self.skip_special(entry.path.as_ref());
        }
        is_copyable
    }

    pub fn skip_special(&self, source: &Path) {
        self.reporter.notice(format!("skipped {}: not a file, directory or symlink", shown(source)));
    }

    /// [`Mirror::displace`] for a remote source. A link to a share does not displace the copy of that share's files.
    pub async fn displace(&self, Source { entry, .. }: &Source, target: &Path) -> Result<bool> {
        let is_share = may_link_to_share(&entry.attr) && is_link_target(&entry.tree.readlink(entry.attr.ino).await?);
        Ok(!is_share && self.mirror.displace(target))
    }

    /// Notes that a source has taken the target of an earlier one.
    pub fn clash(&self, earlier: &Path, later: &Path) {
        if earlier != later {
            let [earlier, later] = [earlier, later].map(shown);
            self.failures.add(anyhow!("skipped {earlier}: it and {later} have the same target; copy them separately"));
        }
    }

    /// Runs a job for each path, many at once. Returns the results of those that succeed, in no order.
    pub async fn each<P, T>(
        &self,
        paths: impl IntoIterator<Item = P>,
        job: impl AsyncFn(P) -> Result<T>,
    ) -> Result<Vec<T>> {
        let checked = async |path| self.failures.check(job(path).await);
        Ok(pipeline(paths.into_iter().map(&checked)).await?.into_iter().flatten().collect())
    }

    /// Call this once only displaced files are left to copy. It names the listed paths that `source` lacks, and then
    /// deletes what is in the way.
    pub async fn complete(&self, source: &OsStr) -> Result<()> {
        for path in self.options.files_from.iter().flat_map(|list| list.take_unseen()) {
            self.failures.add(RemoteError::NotFound { path: shown(Path::new(source).join(path)) }.into());
        }
        Box::pin(self.mirror.make_room(self)).await
    }

    /// Applies `--delete`. Call this once all files are copied.
    pub async fn delete_extras(&self) -> Result<()> {
        Box::pin(self.mirror.delete(self)).await
    }
}
