//! Walks the source and the target together, and asks the planner about each path. It changes nothing.

use super::node::Listing;
use super::plan::{Action, Facts, Obstacle};
use super::{Dir, Ends, Extra, Fate, Job, MAX_ATTEMPTS, Node, Place, Selection, Source, Step, Top, spelling};
use crate::error::{self, Context, Result, message};
use crate::remote::{RemoteError, VISITS_IN_FLIGHT, Visited, walk};
use crate::report::Work;
use futures_util::future::{OptionFuture, try_join_all};
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use proto::Name;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A job that deletes nothing first lists this much of a target directory.
const FIRST_LISTED: usize = 128;
/// A job lists at most this many entries of a target directory for each source, and looks up the rest by name.
const LISTED_PER_SOURCE: usize = 8;
/// Starts the names of all temporary files.
const OWN_PREFIX: &[u8] = b".kfs-";

pub(super) struct Survey<'a, S> {
    job: &'a Job<'a>,
    selection: &'a S,
}

/// One path on both sides.
pub(super) struct Pair {
    path: PathBuf,
    dir: Rc<Dir>,
    sources: Vec<Source>,
    target: Option<Node>,
    /// The target as its directory lists it, if it is a shared folder.
    folder: Option<Node>,
    origins: Rc<[usize]>,
    /// The action for its directory. `None` if the command names it.
    above: Option<Action>,
    is_in_the_way: bool,
}

/// The sources of each name in a directory. An omitted name has none.
type Names = BTreeMap<OsString, Vec<Source>>;

impl Job<'_> {
    pub async fn plan(&self, tops: Vec<Top>, selection: &impl Selection) -> Result<Vec<Step>> {
        let mut steps = Vec::new();
        let add = |step, _: &ProgressBar| {
            steps.push(step);
            Ok(())
        };
        self.visit_all(tops, selection, add).await?;
        Ok(steps)
    }

    /// A plan without sources. One spared entry keeps its directory, so the plan omits those that follow it.
    pub(super) async fn plan_removal(&self, tops: Vec<Top>, selection: &impl Selection) -> Result<Vec<Step>> {
        let mut steps = Vec::<Step>::new();
        let is_leaf = |step: &Step| step.action == Action::Spare && step.target.is_none();
        let add = |step: Step, _: &ProgressBar| {
            let follows_leaf =
                steps.last().is_some_and(|last| is_leaf(last) && last.path.parent() == step.path.parent());
            if !(follows_leaf && is_leaf(&step)) {
                steps.push(step);
            }
            Ok(())
        };
        self.visit_all(tops, selection, add).await?;
        Ok(steps)
    }

    /// Passes the plan to `emit` step by step, without keeping it.
    pub async fn survey(
        &self,
        tops: Vec<Top>,
        selection: &impl Selection,
        mut emit: impl FnMut(Step) -> Result<()>,
    ) -> Result<()> {
        let emit = |step: Step, progress: &ProgressBar| match step.is_reported() {
            true => progress.suspend(|| emit(step)),
            false => emit(step),
        };
        self.visit_all(tops, selection, emit).await
    }

    async fn visit_all(
        &self,
        mut tops: Vec<Top>,
        selection: &impl Selection,
        mut emit: impl FnMut(Step, &ProgressBar) -> Result<()>,
    ) -> Result<()> {
        spelling::drop_clashing(&mut tops, self.failures);
        let pairs = Vec::from_iter(tops.into_iter().map(Pair::named));
        let nodes = pairs.iter().flat_map(|top| top.sources.iter().map(|source| &source.node).chain(&top.target));
        let work = Work::Entries("listing");
        let has_tree = nodes.into_iter().any(|node| node.facts().is_dir());
        let progress = if has_tree { self.reporter.progress(work) } else { work.counter() };
        progress.set_length(pairs.len() as u64);
        let survey = Survey::new(self, selection);
        walk(pairs, &progress, |pair| survey.visit(pair), |step| emit(step, &progress)).await
    }
}

impl Step {
    /// Whether a caller of [`Job::survey`] may print it.
    fn is_reported(&self) -> bool {
        self.ends.source.is_some() || self.ends.target.is_some()
    }
}

impl Pair {
    fn named(Top { path, dir, target, sources, origin }: Top) -> Pair {
        let dir = Dir { place: dir.map_or_else(Default::default, Into::into), is_ready: true.into(), ..Dir::default() };
        Pair {
            path,
            dir: Rc::new(dir),
            sources,
            target,
            folder: None,
            origins: Rc::new([origin]),
            above: None,
            is_in_the_way: false,
        }
    }

    /// The path of a step that copies a file, with the source and the target that it has now.
    pub fn again(step: &Step, source: Source, target: Option<Node>) -> Pair {
        let top = Top { path: step.path.clone(), dir: None, target, sources: vec![source], origin: 0 };
        Pair { dir: Rc::clone(&step.ends.dir), ..Pair::named(top) }
    }
}

impl<'a, S: Selection> Survey<'a, S> {
    pub fn new(job: &'a Job<'a>, selection: &'a S) -> Self {
        Survey { job, selection }
    }

    async fn visit(&self, pair: Pair) -> Result<Visited<Pair, Step>> {
        let path = pair.path.clone();
        let is_extra = pair.sources.is_empty();
        match self.examine(pair).await {
            Ok((step, children)) => return Ok(Visited { output: Some(step), children }),
            // Another client has deleted it first.
            Err(error) if is_extra && error.kind() == error::Kind::NotFound => {
                return Ok(Visited::leaf(None));
            }
            Err(error) => self.job.failures.check::<()>(Err(error))?,
        };
        Ok(Visited::leaf(Some(spared(path))))
    }

    pub async fn examine(&self, mut pair: Pair) -> Result<(Step, Vec<Pair>)> {
        for _ in 1..MAX_ATTEMPTS {
            let error = match self.examine_once(&mut pair).await {
                Ok(examined) => return Ok(examined),
                Err(error) => error,
            };
            let Some(source) = pair.sources.last_mut() else { return Err(error) };
            *source = Box::pin(source.successor(&error)).await?.ok_or(error)?;
        }
        Box::pin(self.examine_once(&mut pair)).await
    }

    async fn examine_once(&self, pair: &mut Pair) -> Result<(Step, Vec<Pair>)> {
        let policy = &self.job.policy;
        let mut nodes = pair.sources.iter().map(|source| &source.node).chain(&pair.target);
        let is_skipped = policy.skips_folders && nodes.any(|node| matches!(node, Node::Folder(_)));
        let mut fate = pair.sources.is_empty().then(|| self.fate(pair)).flatten();
        if let Some(Node::Folder(folder)) = pair.sources.last().map(|source| &source.node) {
            folder.check_share()?;
        }
        if is_skipped || fate == Some(Fate::Spare) {
            return Ok((spared(pair.path.clone()), Vec::new()));
        }
        self.resolve_clashes(&mut pair.sources);
        if matches!(pair.target, Some(Node::Folder(_))) {
            pair.folder = pair.target.clone();
        }
        let folder = pair.folder.clone();
        for node in pair.sources.iter_mut().map(|source| &mut source.node).chain(&mut pair.target) {
            *node = node.clone().open().await?;
        }
        if folder.is_some() && fate.is_some() {
            // Only the open folder has its own attributes.
            fate = self.fate(pair);
        }
        let target = pair.target.as_ref().map(Node::facts);
        let (mut action, source) = match pair.sources.last() {
            Some(source) => {
                let (action, facts) = source.unless_vanished(self.decide(pair, source).await).await?;
                (action, Some(facts))
            }
            None if fate > Some(Fate::Delete) => (Action::Spare, None),
            None => (Action::Delete, None),
        };
        if action == Action::Displace {
            action = Box::pin(self.obstacle(pair, folder.as_ref())).await?.map_or(action, Action::Refuse);
        }
        let is_in_the_way = pair.is_in_the_way || action == Action::Displace;
        let ends = Ends { folder, is_named: pair.above.is_none(), dir: Rc::clone(&pair.dir), ..Ends::default() };
        let mut step = Step { path: pair.path.clone(), action, source, target, is_in_the_way, ends };
        let is_entered = match action {
            Action::Merge => true,
            Action::Equal | Action::Skip | Action::Refuse(_) => false,
            _ => !policy.is_shallow && (step.has_dir_source() || step.has_dir_target()),
        };
        let children = if is_entered { Box::pin(self.enter(pair, &mut step)).await? } else { Vec::new() };
        if let (Action::Merge | Action::Equal, Some(source), Some(target)) = (action, pair.sources.last(), &pair.target)
        {
            step.ends.is_outdated = self.selection.is_outdated(&source.node, target);
        }
        // Most files of a mirror are unchanged, and should take little memory.
        let is_idle = action == Action::Skip || action == Action::Equal && !self.job.adjusts(&step);
        if !is_idle {
            step.ends.source = pair.sources.pop().map(Box::new);
            step.ends.target = pair.target.take();
        }
        Ok((step, children))
    }

    /// Whether the target may be deleted. Of merged sources, the most careful decides.
    fn fate(&self, pair: &Pair) -> Option<Fate> {
        let node = pair.target.as_ref()?;
        let is_nested = pair.above.is_some_and(|action| action != Action::Merge);
        let extra = |origin: &usize| Extra { origin: *origin, path: &pair.path, node, is_nested };
        let fate = pair.origins.iter().map(|origin| self.selection.fate(extra(origin))).max()?;
        let is_root = pair.dir.place.get().is_none();
        Some(if is_root { fate.max(Fate::Search) } else { fate })
    }

    fn resolve_clashes(&self, sources: &mut Vec<Source>) {
        sources.sort_by_key(|source| source.origin);
        let Some(last) = sources.pop() else { return };
        sources.retain(|earlier| {
            let merges = earlier.node.facts().is_dir() && last.node.facts().is_dir();
            if !merges && earlier.path != last.path {
                let [earlier, last] = [earlier, &last].map(|source| shown(&source.path));
                let clash = message!("skipped {earlier}: it and {last} have the same target; copy them separately");
                self.job.failures.add(clash);
            }
            merges && earlier.path != last.path
        });
        sources.push(last);
    }

    async fn decide(&self, pair: &Pair, source: &Source) -> Result<(Action, Facts)> {
        let facts = self.selection.facts(source)?;
        let mut target = pair.target.as_ref().map(Node::facts);
        if let (Some(old), Some(node)) = (&mut target, &pair.target)
            && old.mtime > facts.mtime
            && !old.is_dir()
            && self.job.policy.protects(old)
            && self.selection.is_earlier_copy(source, node)
        {
            old.mtime = facts.mtime;
        }
        let decide = |is_equal| self.job.policy.decide(&facts, target.as_ref(), pair.above.is_none(), is_equal);
        let is_equal = match &pair.target {
            Some(target) if decide(true) != decide(false) => {
                Box::pin(self.selection.is_equal(source, &pair.path, target)).await?
            }
            _ => false,
        };
        Ok((decide(is_equal), facts))
    }

    /// What keeps a mirror from displacing the target. `folder` is that target before it was opened.
    async fn obstacle(&self, pair: &Pair, folder: Option<&Node>) -> Result<Option<Obstacle>> {
        let Some((source, target)) = pair.sources.last().zip(pair.target.as_ref()) else { return Ok(None) };
        if !self.job.policy.is_exact && (source.node.links_to_share().await? || target.links_to_share().await?) {
            return Ok(Some(Obstacle::ShareLink));
        }
        let has_members = match folder {
            Some(Node::Folder(child)) => match child.refuse_members().await {
                Err(RemoteError::HasMembers { .. }) => true,
                checked => checked.map(|()| false)?,
            },
            _ => false,
        };
        // What is spared as an extra is spared as an obstacle too.
        Ok((has_members || self.fate(pair) != Some(Fate::Delete)).then(|| Obstacle::of(&target.facts())))
    }

    /// Lists the sides that are directories, and pairs their entries.
    async fn enter(&self, pair: &Pair, step: &mut Step) -> Result<Vec<Pair>> {
        let existing = pair.target.as_ref().filter(|_| step.has_dir_target()).map(Node::place);
        let deletes = self.job.policy.deletes();
        let limit = if deletes { usize::MAX } else { FIRST_LISTED };
        let dirs = pair.sources.iter().filter(|_| step.has_dir_source());
        let listing = OptionFuture::from(existing.as_ref().map(|dir| self.list(dir, &pair.path, limit)));
        let (names, listing) = tokio::join!(self.list_sources(dirs, &pair.path), listing);
        let mut names = names?;
        let mut targets = BTreeMap::new();
        if let Some((dir, listing)) = existing.as_ref().zip(listing) {
            // A local directory can take files although it cannot be listed.
            let listing = match (dir, step.action) {
                (Place::Local, Action::Merge) => self.job.failures.check(listing)?.unwrap_or_default(),
                _ => listing?,
            };
            targets = self.find_targets(dir, &pair.path, listing, &mut names).await?;
        }
        let litter = targets.keys().filter(|name| name.as_bytes().starts_with(OWN_PREFIX));
        step.ends.litter = litter.filter_map(|name| Name::new(name.as_bytes()).ok()).collect();
        let own = Rc::new(Dir { place: existing.map_or_else(Default::default, Into::into), ..Dir::default() });
        step.ends.own = Some(Rc::clone(&own));

        targets.retain(|name, _| names.get(name).map_or(deletes, |sources| !sources.is_empty()));
        names.retain(|_, sources| !sources.is_empty());
        targets.keys().for_each(|name| _ = names.entry(name.clone()).or_default());
        let origins = match pair.sources.is_empty() {
            true => Rc::clone(&pair.origins),
            false => pair.sources.iter().map(|source| source.origin).collect(),
        };
        let child = |(name, sources): (OsString, Vec<Source>)| Pair {
            path: pair.path.join(&name),
            dir: Rc::clone(&own),
            sources,
            target: targets.remove(&name),
            folder: None,
            origins: Rc::clone(&origins),
            above: Some(step.action),
            is_in_the_way: step.is_in_the_way,
        };
        Ok(names.into_iter().map(child).collect())
    }

    async fn list_sources(&self, dirs: impl Iterator<Item = &Source>, target: &Path) -> Result<Names> {
        let list = |dir| async move { Source::unless_vanished(dir, self.selection.sources(dir, target).await).await };
        let mut names = Names::new();
        for (name, source) in try_join_all(dirs.map(list)).await?.into_iter().flatten() {
            names.entry(name).or_insert_with(|| Vec::with_capacity(1)).extend(source);
        }
        Ok(names)
    }

    /// Completes a listing with the targets of `names`. A name that cannot be looked up fails, and loses its sources.
    async fn find_targets(
        &self,
        dir: &Place,
        path: &Path,
        mut listing: Listing,
        names: &mut Names,
    ) -> Result<BTreeMap<OsString, Node>> {
        let is_local = matches!(dir, Place::Local);
        if !listing.is_complete && LISTED_PER_SOURCE * names.len() > FIRST_LISTED {
            listing = self.list(dir, path, LISTED_PER_SOURCE * names.len()).await?;
        }
        if is_local && !listing.is_complete && spelling::may_clash(names.keys()) {
            listing = self.job.failures.check(self.list(dir, path, usize::MAX).await)?.unwrap_or_default();
        }
        // A local filesystem may ignore case, so its listing can have a target under another name.
        let is_unknown = |name: &OsString| (is_local || !listing.is_complete) && !listing.entries.contains_key(name);
        let unknown = Vec::from_iter(names.iter_mut().filter(|(name, _)| is_unknown(name)));
        let mut found = stream::iter(unknown)
            .map(|(name, sources)| async move { (name, sources, dir.find(&path.join(name)).await) })
            .buffer_unordered(VISITS_IN_FLIGHT);
        let mut unlisted = BTreeMap::new();
        while let Some((name, sources, target)) = found.next().await {
            match self.job.failures.check(target)? {
                Some(target) => unlisted.extend(target.map(|target| (name.clone(), target))),
                None => sources.clear(),
            }
        }
        drop(found);
        if !is_local {
            listing.entries.append(&mut unlisted);
            return Ok(listing.entries);
        }
        let is_source = |name: &OsStr| names.contains_key(name);
        for spelling::Clash { skipped, kept } in spelling::respell(&mut listing.entries, unlisted, is_source) {
            // An omitted name only keeps its target.
            if names.remove(&skipped).is_some_and(|sources| !sources.is_empty()) {
                self.job.failures.add(spelling::clash(&path.join(skipped), &kept));
            }
        }
        Ok(listing.entries)
    }

    async fn list(&self, dir: &Place, path: &Path, limit: usize) -> Result<Listing> {
        dir.list(path, limit, self.selection.listings()).await.with_context(|| format!("cannot list {}", shown(path)))
    }
}

fn spared(path: PathBuf) -> Step {
    Step { path, action: Action::Spare, source: None, target: None, is_in_the_way: false, ends: Ends::default() }
}
