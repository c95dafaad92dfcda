//! Runs `put`, `get` and `cp` as jobs. They differ only in which of their ends are remote.

use super::copies::Copies;
use super::copy::Projects;
use super::delta::Index;
use super::flow::Flow;
use super::mirror::Mirror;
use super::put::{Mover, is_small};
use super::sources::{Named, Scope};
use super::stream::Stream;
use super::tops::Located;
use super::unfinished::Unfinished;
use super::unnamed::KfsMounts;
use super::{Options, STANDARD, TargetMode, Uploaders, dir_of};
use crate::error::{Context, Error, Result, ensure};
use crate::job::plan::{Action, Attributes, Kind};
use crate::job::{Carrier, Copied, Job, Node, Place, Step};
use crate::remote::{REQUESTS_IN_FLIGHT, RemoteError, Tree, files_in_flight, is_short_lived};
use crate::report::{Failures, Reporter};
use futures_util::future::{OptionFuture, join};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::FileKind;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Put,
    Get,
    Copy,
}

/// One command.
pub struct Transfer<'a> {
    pub(super) direction: Direction,
    /// Resolves remote targets.
    pub(super) home: &'a Tree,
    /// Resolves remote sources. It can be in the past.
    pub from: &'a Tree,
    /// The sources are versions from before their folder was shared, which members must not get by accident.
    pub is_before_sharing: bool,
    pub(super) uploaders: &'a Uploaders,
    pub(super) options: Options<'a>,
    pub(super) job: Job<'a>,
    pub(super) flow: Flow,
    slots: Semaphore,
    pub(super) mirror: Option<Mirror>,
    pub(super) index: Index,
    pub(super) copies: Copies,
    pub(super) mounts: KfsMounts,
    pub(super) mover: Option<Mover>,
    /// By [`crate::job::Source::origin`].
    pub(super) scopes: Vec<Scope>,
    /// Named sources whose targets lie in the copy of another, by their target directory.
    pub(super) nested: RefCell<BTreeMap<PathBuf, Named>>,
    /// The live sources of a mirror between remote trees, which may lie inside its target.
    pub(super) originals: RefCell<BTreeSet<Ino>>,
    pub(super) projects: Projects,
    /// Each step is a file that takes one request.
    pub(super) is_small: bool,
}

pub async fn put(
    home: &Tree,
    uploaders: &Uploaders,
    sources: &[OsString],
    to: &OsStr,
    options: Options<'_>,
    reporter: &dyn Reporter,
) -> Result<()> {
    let failures = Failures::new(reporter);
    Transfer::new(Direction::Put, home, uploaders, options, reporter, &failures).run(sources, to.as_ref()).await?;
    failures.finish()
}

pub async fn get(
    tree: &Tree,
    sources: &[OsString],
    to: &Path,
    options: Options<'_>,
    reporter: &dyn Reporter,
) -> Result<()> {
    let failures = Failures::new(reporter);
    Transfer::new(Direction::Get, tree, &Uploaders::default(), options, reporter, &failures).run(sources, to).await?;
    failures.finish()
}

/// Uploads one regular file over whatever file has the name now.
pub async fn put_one(
    home: &Tree,
    uploaders: &Uploaders,
    file: &Path,
    name: &OsStr,
    reporter: &dyn Reporter,
) -> Result<()> {
    ensure!(file.is_file() && Stream::at(as_name(file), 0).is_none(), "{} is not a file", shown(file));
    let options = Options { target: TargetMode::Exact, ..Options::default() };
    put(home, uploaders, &[as_name(file).into()], name, options, reporter).await
}

/// Downloads one file, into a directory if that is named. `name` is no pattern.
pub async fn get_one(tree: &Tree, name: &OsStr, file: &Path, reporter: &dyn Reporter) -> Result<()> {
    ensure!(tree.open(name).await?.attr.kind == FileKind::File, "{} is not a file", shown(name));
    get(tree, &[name.to_owned()], as_name(file), Options::default(), reporter).await
}

/// Keeps `-` from meaning a standard stream.
fn as_name(file: &Path) -> &Path {
    if file == Path::new(STANDARD) { Path::new("./-") } else { file }
}

impl<'a> Transfer<'a> {
    /// Bad entries go to `failures`, with which the caller fails at its end.
    pub fn new(
        direction: Direction,
        home: &'a Tree,
        uploaders: &'a Uploaders,
        options: Options<'a>,
        reporter: &'a dyn Reporter,
        failures: &'a Failures<'a>,
    ) -> Transfer<'a> {
        Transfer {
            direction,
            home,
            from: home,
            is_before_sharing: false,
            uploaders,
            options,
            job: Job { policy: options.policy(direction), settings: options.settings(), reporter, failures },
            flow: Flow::new(options.bwlimit),
            slots: Semaphore::new(files_in_flight()),
            mirror: None,
            index: options.index.cloned().unwrap_or_else(Index::of_user),
            copies: Copies::of_user(),
            mounts: KfsMounts::default(),
            mover: None,
            scopes: Vec::new(),
            nested: RefCell::default(),
            originals: RefCell::default(),
            projects: Projects::default(),
            is_small: false,
        }
    }

    /// Copies `paths` to or into `to`, by the rule of `cp`.
    pub async fn run(mut self, paths: &[OsString], to: &Path) -> Result<()> {
        if self.direction == Direction::Get
            && self.options.target != TargetMode::Inside
            && let Some(stream) = Stream::at(to, libc::STDOUT_FILENO)
        {
            return Box::pin(self.get_into_stream(paths, to, stream)).await;
        }
        self.mover = self.options.move_after.map(|min_age| Mover::new(paths, min_age, &self)).transpose()?;
        self.mirror = self.open_mirror(paths, to);
        let (home, is_copy) = (self.home, self.direction == Direction::Copy);
        let target = OptionFuture::from(is_copy.then(|| Box::pin(Located::for_copy(home, to))));
        let (sources, mut target) = join(Box::pin(self.open(paths)), target).await;
        let sources = Vec::from_iter(sources?.into_iter().flatten());
        let Some(first) = sources.first() else { return Ok(()) };
        let unfinished = self.unfinished(paths, first, to);
        let mut steps = Vec::new();
        // If another job creates the target first, this one acts as if it had started later.
        for _ in 0..2 {
            let (tops, is_inside) =
                Box::pin(self.choose_targets(paths, &sources, (to, target.take().transpose()?), &unfinished)).await?;
            steps = Box::pin(self.job.plan(tops, &self)).await?;
            self.check_copies(&mut steps)?;
            if is_inside || Box::pin(self.create_top(&mut steps, to, &unfinished)).await? {
                break;
            }
        }
        for path in self.options.files_from.iter().flat_map(|list| list.take_unseen()) {
            self.job.failures.add(RemoteError::NotFound { path: shown(Path::new(&paths[0]).join(path)) }.into());
        }
        Box::pin(self.execute(&steps)).await?;
        if !self.options.dry_run && self.job.failures.is_empty() {
            unfinished.complete(steps.first().and_then(Step::own_dir)).await;
        }
        Ok(())
    }

    /// The plan of a dry run for one source.
    pub async fn plan(mut self, path: &Path, to: &Path) -> Result<Vec<Step>> {
        let paths = [as_name(path).into()];
        let Some(source) = self.open(&paths).await?.pop().flatten() else { return Ok(Vec::new()) };
        let (tops, _) = Box::pin(self.choose_targets(&paths, &[source], (to, None), &Unfinished::default())).await?;
        Box::pin(self.job.plan(tops, &self)).await
    }

    /// Copies each source to exactly its target, and creates missing parents. Without [`Options::recursive`], the copy
    /// of a directory has only the entries that other pairs name.
    pub async fn pairs(mut self, pairs: Vec<(PathBuf, PathBuf)>) -> Result<()> {
        let (paths, targets): (Vec<_>, Vec<_>) =
            pairs.into_iter().map(|(source, target)| (as_name(&source).into(), target)).unzip();
        let named = BTreeSet::from_iter(paths.iter().map(Path::new));
        // The caller's walk has found these, so they may vanish as in any other tree.
        let is_passing = |path: &Path| {
            is_short_lived(path.file_name().unwrap_or_default().as_bytes()) && named.contains(dir_of(path))
        };
        let is_recursive = std::mem::replace(&mut self.options.recursive, true);
        let sources = Box::pin(self.open_passing(&paths, &is_passing)).await?;
        self.options.recursive = is_recursive;
        let pairs = sources.into_iter().zip(targets).filter_map(|(source, target)| Some((source?, target))).collect();
        let tops = Box::pin(self.tops(pairs, BTreeMap::new())).await?;
        let mut steps = Box::pin(self.job.plan(tops, &self)).await?;
        self.check_copies(&mut steps)?;
        Box::pin(self.execute(&steps)).await
    }

    /// Waits until one more file may be open. Take it before an allowance of [`Flow`], and never after one.
    pub(super) async fn slot(&self) -> SemaphorePermit<'_> {
        self.slots.acquire().await.expect("nothing closes the semaphore")
    }

    fn announce(&self, steps: &[Step]) {
        // A large file that replaces another may need only a delta.
        let is_whole = |step: &&Step| step.replaced().is_none() || !self.options.update || is_small(step);
        let files = steps.iter().filter(|step| step.writes()).filter(is_whole).filter_map(|step| step.source);
        let sizes = files.filter(|file| file.kind == Kind::File).map(|file| file.bytes);
        // A single file announces itself once it turns out to be more than a small edit.
        if sizes.clone().nth(1).is_none() {
            return;
        }
        match self.direction {
            Direction::Put => self.flow.announce_uploads(self.home.session.client(), sizes),
            Direction::Get => self.flow.announce_downloads(self.home.session.client(), sizes),
            Direction::Copy => {}
        }
    }

    async fn execute(&mut self, steps: &[Step]) -> Result<()> {
        self.is_small = steps.iter().all(is_small);
        if let Some(mirror) = &mut self.mirror {
            mirror.note_deletions(steps);
        }
        if !self.options.dry_run {
            self.announce(steps);
            match self.direction {
                Direction::Get => super::get::remove_leftovers(steps),
                _ if self.is_small => {}
                _ => self.remove_leftovers(steps).await?,
            }
            self.find_projects(steps).await?;
        }
        self.mover.iter().for_each(|mover| mover.begin(steps));
        self.job.run(steps, self, self).await?;
        self.mover.iter().for_each(|mover| mover.finish(&self.job, steps));
        Ok(())
    }
}

impl Carrier for Transfer<'_> {
    async fn create_dir(&self, step: &Step, mode: u32) -> Result<Place> {
        // Only a local symlink is replaced by a directory.
        if step.action == Action::Replace {
            std::fs::remove_file(&step.path).with_context(|| format!("cannot replace {}", shown(&step.path)))?;
        }
        let created = step.parent().create_dir(&step.path, mode).await?.0.place();
        self.carry_git_marker(&step.path, &created).await?;
        Ok(created)
    }

    async fn copy(&self, step: &Step, progress: &ProgressBar) -> Result<Copied> {
        match (self.direction, &self.mover) {
            (_, Some(mover)) => Box::pin(mover.move_file(self, step, progress)).await,
            (Direction::Put, _) => Box::pin(self.upload(step, progress)).await,
            (Direction::Get, _) => Box::pin(self.download(step, progress)).await,
            (Direction::Copy, _) => Box::pin(self.copy_file(step, progress)).await,
        }
    }

    async fn adjust(&self, step: &Step, attributes: Attributes) -> Result<()> {
        if self.mover.is_some() && !step.has_dir_source() {
            return match self.copy(step, &ProgressBar::hidden()).await? {
                Copied::Outdated(error) => Err(error),
                _ => Ok(()),
            };
        }
        let target = step.own_dir().cloned().or(step.ends.target.as_ref().map(Node::place));
        let target = target.expect("only an existing target is adjusted");
        target.set(&step.path, step.attribute_guards()?, attributes, self.job.reporter).await
    }

    fn in_flight(&self) -> usize {
        if self.mover.is_some() { files_in_flight() } else { REQUESTS_IN_FLIGHT }
    }

    fn round(&self, step: &Step) -> usize {
        self.mover.as_ref().map_or(0, |mover| mover.round(step))
    }

    fn can_repeat(&self, step: &Step) -> bool {
        self.stream(step.input()).is_none()
    }

    fn explain(&self, error: Error) -> Error {
        if self.mover.is_some() { Mover::explain(error) } else { error }
    }
}
