//! Finds the targets that a transfer names, and creates the directories that lead to them.

use super::exclude::Root;
use super::get::unwritable;
use super::run::{Direction, Transfer};
use super::stream::{Stream, followed};
use super::target::{Sources, is_inside};
use super::unfinished::{Unfinished, identity};
use super::{Options, TargetMode, dir_of};
use crate::error::{self, Context, Error, Hint, Result, bail, ensure, message};
use crate::job::plan::Action;
use crate::job::{Effect, Node, Place, Source, Step, Top};
use crate::remote::place::may_link_to_share;
use crate::remote::{
    Destination, Entry, RemoteError, Tree, VISITS_IN_FLIGHT, means_directory, names, no_directory, path_of, umask,
};
use futures_util::{StreamExt, stream};
use kfs_base::escape::shown;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A path at the target.
#[derive(Clone, Default)]
pub(super) struct Located {
    /// See [`Top::dir`].
    dir: Option<Place>,
    node: Option<Node>,
}

impl Located {
    /// Looks up the target that `kfs cp` names.
    pub async fn for_copy(home: &Tree, to: &Path) -> Result<Located> {
        Located::remote(home, path_of(&names(to.as_os_str())?).as_ref()).await
    }

    async fn remote(home: &Tree, path: &Path) -> Result<Located> {
        match home.destination(path.as_os_str()).await {
            Ok(Some(Destination { tree, dir, existing, .. })) => {
                let node = existing.map(|attr| Entry { tree: tree.clone(), path: path.into(), attr }.into());
                Ok(Located { dir: Some(Place::Remote(tree, dir)), node })
            }
            Ok(None) => Ok(Located { dir: None, node: Some(home.open(path.as_os_str()).await?.into()) }),
            Err(RemoteError::NotFound { .. }) => Ok(Located::default()),
            Err(error) => Err(error.into()),
        }
    }
}

impl Transfer<'_> {
    pub(super) fn unfinished(&self, paths: &[OsString], first: &Source, to: &Path) -> Unfinished {
        let (kind, options) = (Sources::of(paths.len(), first.node.facts().is_dir()), self.options);
        let prefix = self.home.session.client().prefix();
        let (root, is_past) = (self.from.root.0, self.from.is_past());
        match self.direction {
            Direction::Put => Unfinished::of(&format!("put {prefix} {root}"), &first.path, to.as_ref(), kind, options),
            Direction::Get => Unfinished::of(&format!("get {root} {is_past}"), to, &paths[0], kind, options),
            Direction::Copy => {
                let source = Path::new("/").join(&first.path);
                Unfinished::of(&format!("cp {prefix} {root} {is_past}"), &source, to.as_ref(), kind, options)
            }
        }
    }

    /// Applies the rule for targets. `found` is `to`, if it was looked up. Also returns whether the sources go inside.
    pub(super) async fn choose_targets(
        &mut self,
        paths: &[OsString],
        sources: &[Source],
        (to, found): (&Path, Option<Located>),
        unfinished: &Unfinished,
    ) -> Result<(Vec<Top>, bool)> {
        let kind = Sources::of(paths.len(), sources[0].node.facts().is_dir());
        let path = match self.direction {
            // Only a symlink that the user names is followed: one from an earlier download could lead anywhere.
            Direction::Get if to.is_dir() || !self.options.recursive => followed(to),
            Direction::Get => to.to_owned(),
            Direction::Put if !to.as_os_str().is_empty() => to.to_owned(),
            _ => path_of(&names(to.as_os_str())?).into(),
        };
        let mut found = match found {
            Some(found) => found,
            None => self.locate(&path).await?,
        };
        if let Some(dir) = found.node.as_ref().filter(|node| node.facts().is_dir())
            && unfinished.resumes(dir, to.as_os_str(), self.job.reporter).await?
        {
            let update = self.direction != Direction::Copy;
            self.options = Options { update, target: TargetMode::Exact, ..self.options };
            self.job.policy = self.options.policy(self.direction);
        }
        let is_dir = found.node.as_ref().map(|node| node.facts().is_dir());
        let inside = is_inside(to.as_os_str(), is_dir, kind, self.options)?;
        let has_names = self.scopes.iter().all(|scope| scope.stream.is_none_or(|stream| stream == Stream::Special));
        ensure!(!inside || has_names, "{}: specify a target file name", shown(to));
        self.check_targets(paths, kind, to, inside)?;

        let may_add_parents = self.direction == Direction::Put || means_directory(to.as_os_str());
        if found.node.is_none() && inside {
            found = self.create_path(&path).await?;
            self.job.settings.report(Effect::Create, to, true, 0);
        } else if found.node.is_none() && found.dir.is_none() {
            ensure!(kind == Sources::Dir && may_add_parents, self.missing_parent(&path, kind));
            found.dir = self.create_path(dir_of(&path)).await?.node.as_ref().map(Node::place);
        }
        let target = |source: &Source| target_of(&source.path, &path, inside);
        let pairs = sources.iter().map(|source| (source.clone(), target(source))).collect();
        Ok((self.tops(pairs, BTreeMap::from([(path.clone(), found)])).await?, inside))
    }

    /// Fails if a mirror may mean another target.
    fn check_targets(&self, sources: &[OsString], kind: Sources, to: &Path, is_inside: bool) -> Result<()> {
        let Options { delete, update, target, .. } = self.options;
        if let Some(filter) = self.options.filter.filter(|_| delete) {
            let root = |path: &Path| Root::local(path, true, sources.len());
            let roots = Vec::from_iter(sources.iter().map(|source| root(source.as_ref())));
            filter.exclude.iter().try_for_each(|pattern| pattern.check_target(&roots, &root(to)))?;
        }
        // In rsync, a final slash makes the target itself the copy. So has the first run, if it created the target.
        let source = Path::new(&sources[0]);
        let copy = target_of(source, to, is_inside);
        if (kind, target) == (Sources::Dir, TargetMode::Auto)
            && (delete && to.file_name().is_some() || (delete || update) && means_directory(source.as_os_str()))
            && copy != to
        {
            let [source, copy, to] = [source, &copy, to].map(shown);
            let ambiguity = message!("the copy of {source} could be {to} or {copy}");
            bail!(ambiguity.with_hint(Hint::ChooseTarget { directory: to }));
        }
        Ok(())
    }

    /// Looks up the target of each source. Directories that `known` lacks are created if they are missing.
    pub(super) async fn tops(
        &mut self,
        pairs: Vec<(Source, PathBuf)>,
        mut known: BTreeMap<PathBuf, Located>,
    ) -> Result<Vec<Top>> {
        let is_dir = |source: &Source| source.node.facts().is_dir();
        let dirs = BTreeSet::from_iter(pairs.iter().filter(|(source, _)| is_dir(source)).map(|(_, to)| to.clone()));
        let (mut named, mut nested) = (BTreeMap::<PathBuf, Vec<Source>>::new(), BTreeMap::<_, Vec<_>>::new());
        for (source, target) in pairs {
            if self.job.failures.check(self.assign(&source, &target))? != Some(true) {
                continue;
            }
            match target.file_name().filter(|_| dirs.contains(dir_of(&target))) {
                Some(name) => nested.entry(dir_of(&target).into()).or_default().push((name.into(), Some(source))),
                None => named.entry(target).or_default().push(source),
            }
        }
        self.nested.replace(nested);

        let this = &*self;
        let unknown = named.keys().filter(|path| !known.contains_key(*path));
        let parents = BTreeSet::from_iter(unknown.map(|path| dir_of(path)).filter(|dir| !known.contains_key(*dir)));
        let create = |dir| async move { (dir, this.find_or_create(dir).await) };
        let mut created = stream::iter(parents).map(create).buffered(VISITS_IN_FLIGHT);
        while let Some((dir, found)) = created.next().await {
            known.extend(this.job.failures.check(found)?.map(|found| (dir.to_owned(), found)));
        }
        drop(created);

        let known = &known;
        let find = |(path, sources): (PathBuf, Vec<Source>)| async move {
            let Located { dir, node } = match (known.get(&path), known.get(dir_of(&path))) {
                (Some(found), _) => found.clone(),
                _ if path.file_name().is_none() => this.locate(&path).await?,
                (_, Some(Located { node: Some(dir), .. })) => match dir.place().find(&path).await? {
                    // A directory that the command names goes through a link to a share.
                    Some(Node::Remote(link)) if may_link_to_share(&link.attr) && sources.iter().any(is_dir) => {
                        this.locate(&path).await?
                    }
                    node => Located { dir: Some(dir.place()), node },
                },
                (_, Some(_)) => Located::default(),
                // The failure of its directory has been named.
                (_, None) => return error::ok(None),
            };
            Ok(Some(Top { path, dir, target: node, sources, origin: 0 }))
        };
        let (mut found, mut tops) = (stream::iter(named).map(find).buffered(VISITS_IN_FLIGHT), Vec::new());
        while let Some(top) = found.next().await {
            tops.extend(this.job.failures.check(top)?.flatten());
        }
        Ok(tops)
    }

    /// Notes where a named source goes. False if it is skipped.
    fn assign(&mut self, source: &Source, target: &Path) -> Result<bool> {
        let Options { recursive, no_clobber, own_files, .. } = self.options;
        let (is_dir, is_download) = (source.node.facts().is_dir(), self.direction == Direction::Get);
        let local = if is_download { target } else { &source.path };
        let scope = &mut self.scopes[source.origin];
        scope.target = target.to_owned();
        scope.own = (is_dir && self.direction != Direction::Copy)
            .then(|| own_files.map(|files| files.below(local)).unwrap_or_default());
        if is_download && !recursive && !no_clobber && target.is_symlink() {
            let link = shown(target);
            self.job
                .reporter
                .notice(format!("not following the symlink {link}; to write through it, name it as the target"));
        }
        self.mover.as_ref().map_or(Ok(true), |mover| mover.accepts(source, target))
    }

    /// Creates the directory that a single source becomes, so that a repeated command continues in it. False if another
    /// job has just created it.
    pub(super) async fn create_top(&self, steps: &mut [Step], to: &Path, unfinished: &Unfinished) -> Result<bool> {
        let is_due = |top: &&mut Step| top.action == Action::Create && top.has_dir_source() && !self.options.dry_run;
        let Some(top) = steps.first_mut().filter(is_due) else { return Ok(true) };
        let mode = self.job.policy.new_mode(&top.source.expect("a new directory has a source"));
        unfinished.begin(self.options, self.job.reporter);
        let created = top.parent().create_dir(&top.path, mode).await;
        match &created {
            Ok((dir, true)) => {
                unfinished.identify(&identity(dir), self.job.reporter);
                self.job.settings.report(Effect::Create, to, true, 0);
                top.adopt(dir.place());
            }
            // The request may still be executed.
            Err(error) if error.kind().is_connection_failure() => {}
            _ => unfinished.end(),
        }
        Ok(created?.1)
    }

    async fn locate(&self, path: &Path) -> Result<Located> {
        if self.direction == Direction::Get {
            let node = path.symlink_metadata().ok().map(Node::from);
            return Ok(Located { dir: dir_of(path).is_dir().then_some(Place::Local), node });
        }
        Located::remote(self.home, path).await
    }

    async fn find_or_create(&self, dir: &Path) -> Result<Located> {
        let dir = &if self.direction == Direction::Get { followed(dir) } else { dir.to_owned() };
        let found = self.locate(dir).await?;
        if found.node.as_ref().is_some_and(|node| node.facts().is_dir()) {
            Ok(found)
        } else {
            self.create_path(dir).await
        }
    }

    /// Creates a directory with its missing parents. A dry run finds nothing there.
    async fn create_path(&self, path: &Path) -> Result<Located> {
        match self.direction {
            _ if self.options.dry_run => return Ok(Located::default()),
            Direction::Get => fs::create_dir_all(path).with_context(|| format!("cannot create {}", shown(path)))?,
            _ => self.home.mkdir(path.as_os_str(), true, 0o777 & !umask()).await?,
        }
        let found = self.locate(path).await?;
        ensure!(found.node.is_some(), no_directory(path.as_os_str()));
        Ok(found)
    }

    fn missing_parent(&self, path: &Path, kind: Sources) -> Error {
        match (self.direction, dir_of(path).join(".").metadata()) {
            (Direction::Put, _) => RemoteError::NotFound { path: shown(path) }.into(),
            (Direction::Get, Err(error)) if kind == Sources::Dir => {
                Error::from(error).context(format!("cannot create {}", shown(path)))
            }
            (Direction::Get, Err(error)) => Error::from(error).context(unwritable(path)),
            _ => no_directory(dir_of(path).as_os_str()).into(),
        }
    }
}

fn target_of(source: &Path, to: &Path, is_inside: bool) -> PathBuf {
    // As in `cp`, the content of `DIR/.` goes into the target.
    let is_content = source.as_os_str().as_bytes().ends_with(b"/.");
    source.file_name().filter(|_| is_inside && !is_content).map_or(to.into(), |name| to.join(name))
}
