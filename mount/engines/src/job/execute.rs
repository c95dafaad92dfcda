//! Applies a plan. This is the one place that keeps these guarantees, outside sync and mounts:
//!
//! * A job ends only when its changes are stored.
//! * The server applies each change only at its path, and deletes only the versions that the job has selected.
//! * A bad entry is named, and stops only what lies in it.
//! * A directory has its mode before it gets entries.
//! * A mirror's mass deletion and the loss of a later edit need consent.

use super::deletions::Deletions;
use super::moved::MovedDirs;
use super::plan::{self, Action, Attributes, Extras, Kept, Loss, Obstacle};
use super::survey::{Pair, Survey};
use super::{Carrier, Check, Copied, Effect, Job, MAX_ATTEMPTS, Node, Place, Selection, Source, Step, quota};
use crate::error::{Context, Error, Hint, Result, bail, ensure, message};
use crate::remote::session::SessionError;
use crate::remote::{REQUESTS_IN_FLIGHT, RemoteError, Tree, VISITS_IN_FLIGHT};
use crate::report::Work;
use futures_util::{StreamExt, stream};
use indicatif::ProgressBar;
use kfs_base::escape::shown;
use kfs_client::{LossMark, Unconfirmed};
use proto::NamespaceId;
use proto::message::Refusal;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use tokio::task::coop::{consume_budget, unconstrained};

/// Files that exceed the quota together are tried again this many at a time, and then alone.
const RETRIES_IN_FLIGHT: usize = 8;
const MAX_NAMED_FILES: usize = 20;

/// The changes of one run.
struct Run<'a> {
    job: &'a Job<'a>,
    explain: &'a dyn Fn(Error) -> Error,
    check: Check<'a>,
    moved: MovedDirs,
    /// Each changed namespace, with a mark from before its first change.
    changed: RefCell<BTreeMap<NamespaceId, (Tree, LossMark)>>,
}

/// The steps of a [`Run`] that have a source.
struct Writes<'a, S, C> {
    run: &'a Run<'a>,
    survey: Survey<'a, S>,
    carrier: &'a C,
}

impl Job<'_> {
    /// Fails only after an outage, or if no file fits the quota. Bad entries go to [`Job::failures`].
    pub async fn run(&self, steps: &[Step], selection: &impl Selection, carrier: &impl Carrier) -> Result<()> {
        let explain = |error| carrier.explain(error);
        let run = Run::new(self, Check::Version, &explain);
        let writes = Writes { run: &run, survey: Survey::new(self, selection), carrier };
        for step in steps {
            match step.action {
                Action::Refuse(obstacle) => run.check(Err(refusal(step, obstacle)))?,
                Action::Skip | Action::Equal => self.settings.skip(),
                _ => {}
            }
        }
        let Deletions { steps: removals, refusals } = Box::pin(Deletions::of(steps)).await?;
        let has_work = |step: &&Step| step.writes() || step.action == Action::Merge || self.adjusts(step);
        let mut waiting = Vec::from_iter(steps.iter().filter(has_work));
        let mut loss = Loss::of(steps, &removals);
        if self.policy.extras == Extras::DeleteFirst {
            run.remove(removals.clone()).await?;
        } else if loss.needs_consent && loss.files == loss.total && self.settings.max_delete.is_none() {
            // One copied file would make a wrong source look like the right one to the next run.
            if self.failures.check(run.confirm_loss(loss, "nothing was deleted or copied").await)?.is_none() {
                return Ok(());
            }
            loss.needs_consent = false;
        }
        waiting = Box::pin(writes.write(waiting)).await?;
        if self.policy.extras == Extras::DeleteLast && run.may_delete(loss).await? {
            let (in_the_way, rest): (Vec<_>, Vec<_>) = removals.into_iter().partition(|step| step.is_in_the_way);
            run.remove(in_the_way).await?;
            waiting = Box::pin(writes.write(waiting)).await?;
            if !self.failures.is_serious() && waiting.is_empty() {
                run.remove(rest).await?;
            } else if !rest.is_empty() {
                self.reporter.notice("the extra files stay, because a path has failed".to_owned());
            }
        }
        for step in waiting.iter().filter(|step| step.action == Action::Displace && step.ends.dir.is_ready.get()) {
            step.target.iter().try_for_each(|target| run.check(Err(refusal(step, Obstacle::of(target)))))?;
        }
        refusals.into_iter().try_for_each(|refusal| run.check(Err(refusal.into())))?;
        writes.finish_dirs(steps).await?;
        run.confirm().await
    }

    /// [`Job::run`] for a plan without sources.
    pub async fn remove(&self, steps: &[Step], check: Check<'_>, explain: &dyn Fn(Error) -> Error) -> Result<()> {
        Run::new(self, check, explain).remove_all(steps).await
    }

    pub fn attributes(&self, step: &Step) -> Attributes {
        let attributes = |source| self.policy.attributes(step.action, source, step.replaced());
        step.source.as_ref().map(attributes).unwrap_or_default()
    }

    /// Whether a file that has its source's content needs the carrier.
    pub(super) fn adjusts(&self, step: &Step) -> bool {
        step.action == Action::Equal && (step.ends.is_outdated || self.attributes(step) != Attributes::default())
    }
}

impl<'a> Run<'a> {
    fn new(job: &'a Job<'a>, check: Check<'a>, explain: &'a dyn Fn(Error) -> Error) -> Run<'a> {
        Run { job, explain, check, moved: MovedDirs::default(), changed: RefCell::default() }
    }

    async fn remove_all(&self, steps: &[Step]) -> Result<()> {
        let Deletions { steps, refusals } = Box::pin(Deletions::of(steps)).await?;
        self.remove(steps).await?;
        refusals.into_iter().try_for_each(|refusal| self.check(Err(refusal.into())))?;
        self.confirm().await
    }

    async fn remove(&self, steps: Vec<&Step>) -> Result<()> {
        let work = Work::Entries("removing");
        let progress = if steps.len() > 1 { self.job.reporter.progress(work) } else { work.counter() };
        progress.set_length(steps.len() as u64);
        let mut kept = Kept::default();
        for mut batch in plan::bottom_up(steps) {
            // The failure below a kept directory has been named.
            batch.retain(|step| !kept.contains(&step.path));
            let remove = |step| async move { (step, self.moved.unless_moved(step, self.remove_one(step)).await) };
            let mut results = stream::iter(batch).map(remove).map(unconstrained).buffered(REQUESTS_IN_FLIGHT);
            while let Some((step, result)) = results.next().await {
                consume_budget().await;
                progress.inc(1);
                step.ends.is_removed.set(matches!(result, Ok(Some(_))));
                match result {
                    Ok(Some(true)) => self.job.settings.report(Effect::Delete, &step.path, step.has_dir_target(), 0),
                    Ok(Some(false)) => {}
                    Ok(None) => kept.add(&step.path),
                    Err(error) => {
                        kept.add(&step.path);
                        self.check(Err(error))?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn remove_one(&self, step: &Step) -> Result<bool> {
        let node = step.ends.folder.as_ref().or(step.ends.target.as_ref());
        let (node, dir) = node.zip(step.dir()).expect("only a listed entry is deleted");
        if self.will_change(step) {
            return node.remove(dir, &step.path, self.check).await;
        }
        if let Node::Folder(child) = node {
            child.refuse_members().await?;
        }
        Ok(true)
    }

    /// Whether a mirror may delete. If not, the job has failed.
    async fn may_delete(&self, loss: Loss) -> Result<bool> {
        let Job { settings, reporter, failures, .. } = self.job;
        if failures.is_serious() {
            let outcome = if settings.dry_run { "extra files are not listed" } else { "nothing was deleted" };
            reporter.notice(format!("{outcome}, because a path has failed"));
            return Ok(false);
        }
        Ok(failures.check(self.confirm_loss(loss, "nothing was deleted").await)?.is_some())
    }

    async fn confirm_loss(&self, Loss { files, total, needs_consent }: Loss, refused: &'static str) -> Result<()> {
        let Job { settings, reporter, .. } = self.job;
        match settings.max_delete {
            Some(max) if files > max => {
                let plural = if files == 1 { "" } else { "s" };
                let excess = format!("the mirror would remove {files} file{plural}, and the limit allows {max}");
                ensure!(
                    settings.dry_run,
                    message!("nothing was deleted: {excess}").with_hint(Hint::RaiseDeletionLimit)
                );
                reporter.notice(format!("a real run would delete nothing: {excess}"));
                Ok(())
            }
            None if needs_consent => {
                let effect = format!("the mirror removes {files} of the target's {total} files");
                if settings.dry_run {
                    reporter.notice(format!("a real run needs consent: {effect}"));
                    return Ok(());
                }
                reporter.confirm(effect, Hint::ConsentToDeletions).await.context(refused)
            }
            _ => Ok(()),
        }
    }

    /// Whether these files may replace their newer targets. If not, the job continues, and fails at its end.
    async fn may_replace_newer(&self, steps: &[&Step]) -> bool {
        let mut names = Vec::from_iter(steps.iter().take(MAX_NAMED_FILES).map(|step| shown(&step.path))).join(", ");
        if let others @ 1.. = steps.len().saturating_sub(MAX_NAMED_FILES) {
            names += &format!(" and {others} more");
        }
        let effect = format!("the update would replace files that are newer than their sources: {names}");
        if self.job.settings.dry_run {
            self.job.reporter.notice(format!("a real run needs consent: {effect}"));
            return true;
        }
        let answer = self.job.reporter.confirm(effect, Hint::ConsentToOlderFiles).await;
        answer.map_err(|error| self.job.failures.add(error.context("the newer files were kept"))).is_ok()
    }

    /// Call this before each change of a step's target. False in a dry run.
    fn will_change(&self, step: &Step) -> bool {
        if self.job.settings.dry_run {
            return false;
        }
        if !matches!(step.action, Action::Merge | Action::Equal) {
            step.ends.dir.has_changed.set(true);
        }
        for place in step.dir().into_iter().chain(step.own_dir()) {
            if let Place::Remote(tree, ino) = place {
                let since = || (tree.clone(), tree.session.client().durability().mark());
                self.changed.borrow_mut().entry(ino.namespace()).or_insert_with(since);
            }
        }
        true
    }

    /// Waits like `fsync` for all changes.
    async fn confirm(&self) -> Result<()> {
        for (tree, since) in self.changed.take().into_values() {
            let client = tree.session.client();
            match client.durability().confirm(since, &client.patience()).await {
                Err(Unconfirmed::Call(error)) => bail!(SessionError::from(error)),
                Err(Unconfirmed::Lost(changes)) => bail!(changes),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Runs `work` for many steps at once, and continues past the bad ones.
    async fn each<'s, F: Future<Output = Result<()>>>(
        &self,
        steps: impl IntoIterator<Item = &'s Step>,
        in_flight: usize,
        work: impl Fn(&'s Step) -> F,
    ) -> Result<()> {
        let attempt = |step| self.moved.unless_moved(step, work(step));
        let mut results = stream::iter(steps).map(attempt).map(unconstrained).buffer_unordered(in_flight);
        while let Some(result) = results.next().await {
            self.check(result.map(drop))?;
            consume_budget().await;
        }
        Ok(())
    }

    fn check(&self, result: Result<()>) -> Result<()> {
        self.job.failures.check(result.map_err(self.explain)).map(drop)
    }
}

impl<S: Selection, C: Carrier> Writes<'_, S, C> {
    /// Returns the steps that lack their directory, or whose target is still in the way.
    async fn write<'s>(&self, steps: Vec<&'s Step>) -> Result<Vec<&'s Step>> {
        let (run, in_flight) = (self.run, self.carrier.in_flight());
        let mut waiting = Vec::new();
        let mut ready = |steps: Vec<&'s Step>| {
            let is_free = |step: &Step| step.action != Action::Displace || step.ends.is_removed.get();
            let (ready, rest): (Vec<_>, Vec<_>) =
                steps.into_iter().partition(|step| step.ends.dir.is_ready.get() && is_free(step));
            waiting.extend(rest);
            ready
        };
        let (dirs, files): (Vec<_>, Vec<_>) = steps.into_iter().partition(|step| step.has_dir_source());
        for level in plan::top_down(dirs) {
            run.each(ready(level), in_flight, |step| self.prepare_dir(step)).await?;
        }
        for files in plan::batches(ready(files), |step| self.carrier.round(step)) {
            self.write_files(files).await?;
        }
        Ok(waiting)
    }

    async fn write_files(&self, files: Vec<&Step>) -> Result<()> {
        let run = self.run;
        let (equal, files): (Vec<_>, Vec<_>) = files.into_iter().partition(|it| it.action == Action::Equal);
        run.each(equal, self.carrier.in_flight(), |step| self.adjust(step, run.job.attributes(step))).await?;
        let asks = |step: &&Step| step.action == Action::ReplaceNewer;
        let (newer, files): (Vec<_>, Vec<_>) = files.into_iter().partition(asks);
        self.copy_all(files).await?;
        if !newer.is_empty() && run.may_replace_newer(&newer).await {
            self.copy_all(newer).await?;
        }
        Ok(())
    }

    async fn prepare_dir(&self, step: &Step) -> Result<()> {
        let job = self.run.job;
        let (own, source) = step.ends.own.as_ref().zip(step.source).expect("a directory is entered");
        if step.action != Action::Merge {
            if self.run.will_change(step) {
                let created = self.carrier.create_dir(step, job.policy.new_mode(&source)).await?;
                own.place.get_or_init(|| created);
                own.has_changed.set(true);
            }
            job.settings.report(Effect::Create, &step.path, true, 0);
        } else if let mode @ Some(_) = job.attributes(step).mode {
            // The old mode may expose the new files.
            self.adjust(step, Attributes { mode, mtime: None }).await?;
        }
        own.is_ready.set(true);
        Ok(())
    }

    /// This comes last, because each change of an entry sets its directory's mtime.
    async fn finish_dirs(&self, steps: &[Step]) -> Result<()> {
        let job = self.run.job;
        let needs_times = |step: &&Step| {
            let Some(own) = step.ends.own.as_ref().filter(|own| own.is_ready.get()) else { return false };
            let [new, old] = [step.source, step.target].map(|side| side.map(|facts| facts.mtime));
            let is_outdated = step.ends.is_outdated || own.has_changed.get() || !step.ends.litter.is_empty();
            step.has_dir_source() && (job.policy.preserves || job.policy.is_exact) && (is_outdated || new != old)
        };
        let finish = |step| self.adjust(step, Attributes { mode: None, ..job.attributes(step) });
        self.run.each(steps.iter().filter(needs_times), self.carrier.in_flight(), finish).await
    }

    async fn adjust(&self, step: &Step, attributes: Attributes) -> Result<()> {
        if self.run.will_change(step) { self.carrier.adjust(step, attributes).await } else { Ok(()) }
    }

    async fn copy_all(&self, files: Vec<&Step>) -> Result<()> {
        let run = self.run;
        let bytes = files.iter().filter_map(|step| step.source).fold(0, |sum, file| file.bytes.saturating_add(sum));
        let work = Work::Transfer { files: files.len(), bytes };
        let progress = &if files.is_empty() { work.counter() } else { run.job.reporter.progress(work) };
        if !run.job.policy.is_exact {
            return self.copy_at_once(files, progress).await;
        }
        // Retrying within each group keeps the order roughly intact.
        for group in plan::thriftily(files).iter().flat_map(|files| files.chunks(VISITS_IN_FLIGHT)) {
            let refused = self.copy_within_quota(group, VISITS_IN_FLIGHT, progress).await?;
            for step in self.copy_within_quota(&refused, RETRIES_IN_FLIGHT, progress).await? {
                let wait = quota::Wait::start();
                while !self.copy_within_quota(&[step], 1, progress).await?.is_empty() {
                    wait.until_free(step).await?;
                }
            }
        }
        Ok(())
    }

    /// A replacement holds both versions for a while, so the quota can refuse files that fit one at a time.
    async fn copy_at_once(&self, files: Vec<&Step>, progress: &ProgressBar) -> Result<()> {
        let run = self.run;
        let mut may_fit = files.len() > 1 && files.iter().any(|step| step.replaced().is_some());
        let refused = &RefCell::new(Vec::new());
        let copy = |step| async move {
            match self.copy(step, progress).await {
                Err(error) if may_fit && quota::is_exceeded(&error) && self.carrier.can_repeat(step) => {
                    refused.borrow_mut().push((step, error));
                    Ok(())
                }
                copied => copied,
            }
        };
        run.each(files, self.carrier.in_flight(), copy).await?;
        let mut refused = refused.take();
        let bytes = |facts: Option<&plan::Facts>| i128::from(facts.map_or(0, |facts| facts.bytes));
        refused.sort_by_key(|(step, _)| bytes(step.source.as_ref()) - bytes(step.replaced()));
        for (step, error) in refused {
            let copied =
                if may_fit { run.moved.unless_moved(step, self.copy(step, progress)).await } else { Err(error) };
            may_fit &= !copied.as_ref().is_err_and(quota::is_exceeded);
            run.check(copied.map(drop))?;
        }
        Ok(())
    }

    /// Returns the files that exceed the quota.
    async fn copy_within_quota<'s>(
        &self,
        files: &[&'s Step],
        in_flight: usize,
        progress: &ProgressBar,
    ) -> Result<Vec<&'s Step>> {
        let copy = |step: &&'s Step| {
            let step = *step;
            async move { (step, self.run.moved.unless_moved(step, self.copy(step, progress)).await) }
        };
        let mut results = stream::iter(files).map(copy).buffered(in_flight);
        let mut refused = Vec::new();
        while let Some((step, result)) = results.next().await {
            match result {
                Err(error) if quota::is_exceeded(&error) => refused.push(step),
                result => self.run.check(result.map(drop))?,
            }
        }
        Ok(refused)
    }

    async fn copy(&self, step: &Step, progress: &ProgressBar) -> Result<()> {
        step.input().unless_vanished(self.copy_current(step, progress).await).await
    }

    /// Plans the file again whenever one of its sides has changed.
    async fn copy_current(&self, planned: &Step, progress: &ProgressBar) -> Result<()> {
        let job = self.run.job;
        let mut source = Cow::Borrowed(planned.input());
        let mut replanned = None;
        for attempt in 1.. {
            let step = replanned.as_ref().unwrap_or(planned);
            let effect = if step.replaced().is_some() { Effect::Replace } else { Effect::Create };
            let copied = match step.action {
                Action::Refuse(obstacle) => return Err(refusal(step, obstacle)),
                Action::ReplaceNewer if step.target != planned.target => {
                    bail!("{} was edited during the command, so it stays; repeat the command", shown(&step.path))
                }
                _ if job.adjusts(step) => self.adjust(step, job.attributes(step)).await.map(|()| Copied::Skipped)?,
                _ if !step.writes() => Copied::Skipped,
                _ if self.run.will_change(step) => match self.carrier.copy(step, progress).await {
                    Ok(copied) => copied,
                    Err(error) => {
                        let Some(successor) = Box::pin(step.input().successor(&error)).await? else {
                            return Err(error);
                        };
                        source = Cow::Owned(successor);
                        Copied::Outdated(error)
                    }
                },
                _ => Copied::Bytes(0),
            };
            match copied {
                Copied::Bytes(bytes) => job.settings.report(effect, &step.path, false, bytes),
                Copied::Skipped => job.settings.skip(),
                Copied::Outdated(error) if attempt == MAX_ATTEMPTS => return Err(error),
                Copied::Outdated(_) => {
                    replanned = Some(Box::pin(self.replan(planned, &source)).await?);
                    continue;
                }
            }
            break;
        }
        Ok(())
    }

    async fn replan(&self, step: &Step, source: &Source) -> Result<Step> {
        let target = step.parent().find(&step.path).await?;
        Ok(self.survey.examine(Pair::again(step, source.clone(), target)).await?.0)
    }
}

fn refusal(step: &Step, obstacle: Obstacle) -> Error {
    let path = shown(&step.path);
    let refusal = match obstacle {
        Obstacle::IsSpecial => return message!("{path} is not a file; refusing to overwrite it"),
        Obstacle::ShareLink => {
            return message!(
                "{path} is a directory on one side and a link to a share on the other; exclude it, and name the share \
                 in a command of its own"
            );
        }
        Obstacle::Differs => return RemoteError::Refused { path, refusal: Refusal::Exists }.into(),
        Obstacle::IsDirectory => Refusal::IsDirectory,
        Obstacle::NotDirectory => Refusal::NotDirectory,
    };
    let advice = format!("move it away to copy {} there", shown(&step.input().path));
    Error::from(RemoteError::Refused { path, refusal }).with_advice(advice)
}
