//! Runs the rounds of one folder, and decides when the next is due.

mod commands;
mod execute;
pub mod folder;
mod overlap;
mod resume;
pub mod start;

use crate::Options;
use crate::apply::ledger::Ledger;
use crate::apply::transfers::Transfers;
use crate::apply::unclosed::Overwrites;
use crate::events::{LocalWatcher, Queue, Request, Retries, Waiters};
use crate::local::{Disk, conflict};
use crate::model::{Decision, Direction, Items, Pause, RelPath, Scope, Selection, Sides, fatal};
use crate::plan::{Action, Plan, plan};
use crate::privacy::{Exposed, Reloader};
use crate::remote::{Namespaces, own_suspension};
use crate::safety::{Deletions, Dependencies, Differences, Filling, Repositories, held_message};
use crate::scan::moves::unfinished::Unfinished;
use crate::scan::survey::{Findings, Survey};
use crate::scan::{markers, relocated};
use crate::state::{Merge, Pairing, State, Update};
use crate::status::growing::Growing;
use crate::status::outcome::{Goal, judge};
use crate::status::{List, Monitor, Phase, Question};
use kfs_base::escape::shown;
use kfs_client::CallError;
use kfs_engines::error::{self, Error, Result, bail, ensure};
use kfs_engines::remote::Remote;
use kfs_sys::socket::Channel;
use resume::Resume;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const ERROR_DELAY: Duration = Duration::from_secs(5);
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// Ends `--once` in a folder that never stops changing.
const MAX_ROUNDS: usize = 1000;
/// Further additions to the selection appear only in the status.
const MAX_NOTICES: usize = 20;
const READ_ONLY: &str = "the share is read-only; ask its owner for write access, or discard the change with --revert";
const GIT_CONFLICT: &str = "two machines have changed one git repository; in it, run `git reset` and commit what \
    `git status` shows, merge each ref that `git for-each-ref | grep kfs-conflict` lists, and then delete the conflict \
    copies; `git update-ref -d REF` deletes a ref";

pub struct Syncer<'a> {
    args: &'a Options,
    pairing: Pairing,
    saved_selection: Selection,
    remote: Namespaces,
    disk: Disk,
    ledger: Ledger,
    monitor: Arc<Monitor>,
    survey: Survey,
    deletions: Deletions,
    dependencies: Dependencies,
    filling: Filling,
    differences: Differences,
    exposed: Exposed,
    reloader: Reloader,
    retries: Retries,
    transfers: Transfers,
    overwrites: Overwrites,
    merge: Option<Merge>,
    flushes: Waiters,
    /// The `kfs status` commands that wait for this round.
    askers: Vec<(Channel, RelPath)>,
    growing: Growing,
}

impl<'a> Syncer<'a> {
    pub async fn new(
        args: &'a Options,
        disk: Disk,
        pairing: Pairing,
        remote: &Remote,
        mut state: State,
        merge: Option<Merge>,
        monitor: Arc<Monitor>,
    ) -> Result<Syncer<'a>> {
        monitor.set_client(remote.client.clone());
        let events = args.keeps_running().then(|| Arc::clone(&monitor.events));
        let watcher = events.clone().map(|events| LocalWatcher::new(&disk.root, events));
        Ok(Syncer {
            args,
            remote: Namespaces::open(remote, &pairing, args.init.is_some(), &mut state, events).await?,
            transfers: Transfers::new(pairing.bwlimit, args.once, &monitor.events),
            saved_selection: pairing.choices.only.clone(),
            pairing,
            survey: Survey::load(&mut state, &disk, &monitor.events, &monitor.lookout, &monitor.reporter, watcher)?,
            disk,
            deletions: Deletions::load(&mut state, args.requests.contains(&Request::AllowDeletes))?,
            ledger: Ledger::new(state)?,
            retries: Retries::new(Arc::clone(&monitor.reporter)),
            monitor,
            dependencies: Dependencies::default(),
            filling: Filling::default(),
            differences: Differences::default(),
            exposed: Exposed::default(),
            reloader: Reloader::default(),
            overwrites: Overwrites::default(),
            merge,
            flushes: Waiters::default(),
            askers: Vec::new(),
            growing: Growing::default(),
        })
    }

    /// With `--once`, the monitor then has the result for [`judge`].
    pub async fn run(&mut self) -> Result<()> {
        if !self.args.once {
            self.monitor.reporter.notice(format!(
                "syncing {} with {}",
                shown(&self.disk.root),
                shown(&self.pairing.remote)
            ));
        }
        self.ledger.recover(&self.disk, &self.remote).await?;
        let resume = if self.args.once { Some(self.resume().await?) } else { None };
        let (mut rounds, lookout) = (0, Arc::clone(&self.monitor.lookout));
        let unsent = Rc::clone(&self.survey.unsent);
        loop {
            let result = unsent.during(lookout.during(self.round())).await;
            if result.is_ok() && self.is_settled() {
                unsent.clear()
            } else {
                unsent.save()
            }
            self.disk.trash.end_round();
            if result.is_err() {
                self.monitor.events.rescan(RelPath::default());
            }
            self.publish();
            match result {
                Ok(()) => {
                    self.monitor.set_problem(None);
                    self.serve_commands();
                }
                Err(error) => unsent.during(lookout.during(self.recover(error))).await?,
            }
            if !self.flushes.is_empty() && self.is_flushed() {
                let durable = self.make_durable().await.map_err(|error| format!("{error:#}"));
                let pending = List::of(self.pending(&[]).filter(|path| !self.growing.has_caught_up(path)));
                self.monitor.update(|report| report.pending = pending);
                self.flushes.answer(&durable.and_then(|()| judge(&self.monitor, Goal::Flushed)));
                self.publish();
            }
            if self.is_settled() && self.retries.paths().next().is_none() {
                self.survey.freshness.idle(self.ledger.feed_numbers(self.remote.top.client.namespace()));
            }
            let due = self.retries.next_due(!self.args.once).into_iter().chain(self.deletions.guard.due()).min();
            if self.args.once && self.is_settled() {
                break;
            }
            rounds += usize::from(self.args.once && self.transfers.is_empty());
            ensure!(rounds < MAX_ROUNDS, "the files keep changing; run sync without --once");
            self.monitor.events.wait(due.into_iter().fold(self.survey.rescan_due(), Instant::min)).await;
        }
        self.make_durable().await?;
        let differences = self.differences.paths().count();
        if differences > 0 && self.pairing.choices.direction != Direction::TwoWay {
            self.monitor.reporter.notice(format!(
                "differences in this one-way folder: {differences}; `kfs status` with its path lists them"
            ));
        }
        let is_complete = self.pending(&[]).next().is_none() && self.survey.skipped.is_empty();
        if let Some(resume) = resume.filter(|_| is_complete && !self.remote.has_unfollowed_link) {
            let hidden = self.survey.freshness.hidden().chain(&self.survey.ignored).chain(self.differences.paths());
            resume.save(hidden.cloned().collect(), &mut self.ledger.state)?;
        }
        Ok(())
    }

    async fn resume(&mut self) -> Result<Resume> {
        let tree = &self.remote.top.tree;
        let root = tree.feed_path(&self.pairing.remote)?;
        let (resume, hidden) = Resume::begin(&tree.session, root, &mut self.ledger.state).await?;
        self.survey.freshness.resumed = hidden.filter(|_| self.merge.is_none() && self.args.requests.is_empty());
        Ok(resume)
    }

    /// Passes the next step of each path to `print`.
    pub async fn dry_run(&mut self, print: impl Fn(String) -> Result<()>) -> Result<()> {
        if let Err(error) = self.ledger.verify(&self.remote).await {
            ensure!(error.kind() == error::Kind::RolledBack, error);
            self.monitor.reporter.notice(format!("{error}"));
            let mut state = State::open(None)?;
            state.reset(self.ledger.state.meta().root)?;
            self.ledger = Ledger::new(state)?;
        }
        let mut scope = self.next_scope();
        let (items, mut plan, _) = self.plan(&mut scope).await?;
        plan.actions.iter().filter_map(Action::describe).try_for_each(print)?;
        self.guard_deletions(&scope, &items, &mut plan).await?;
        self.publish();
        Ok(())
    }

    /// Records what an interrupted round has finished. If that fails, the next start compares those files.
    pub async fn stop(mut self, error: Option<&Error>) {
        self.survey.unsent.save();
        let finish = async {
            tokio::join!(self.ledger.commit(&self.disk, &self.remote), self.remote.clean_up(), self.transfers.stop())
        };
        let _ = tokio::time::timeout(STOP_TIMEOUT, finish).await;
        self.monitor.update(|report| {
            report.problem = error.filter(|error| error.kind() == error::Kind::Fatal).map(ToString::to_string)
        });
        self.monitor.save(&self.disk.root);
    }

    /// Whether only reported failures and held deletions are left.
    fn is_settled(&self) -> bool {
        let due = self.retries.next_due(false).or(self.deletions.guard.due());
        due.is_none() && self.transfers.is_empty() && self.monitor.events.is_empty()
    }

    /// Like [`Syncer::is_settled`], but disregards a busy file once it is synced as of the start of the flush.
    fn is_flushed(&self) -> bool {
        let (queue, transfers) = (self.monitor.events.queue(), self.transfers.paths());
        let mut busy = queue.scope.paths().chain(&transfers).chain(self.retries.unreported());
        queue.requests.is_empty()
            && self.deletions.guard.due().is_none()
            && busy.all(|it| self.growing.has_caught_up(it))
    }

    fn pending<'b>(&'b self, transfers: &'b [RelPath]) -> impl Iterator<Item = &'b RelPath> {
        let deletions = self.deletions.guard.pending();
        let moves = self.survey.unfinished.pending();
        deletions.chain(self.retries.paths()).chain(transfers).chain(moves).chain(self.dependencies.paths())
    }

    async fn make_durable(&self) -> Result<()> {
        for namespace in self.remote.all() {
            namespace.client.durability().sync(&namespace.client.patience()).await?;
        }
        Ok(())
    }

    async fn round(&mut self) -> Result<()> {
        let mut scope = self.next_scope();
        if scope.is_everything() {
            self.remote.refresh().await?;
        }
        self.ledger.commit(&self.disk, &self.remote).await?;
        let (items, mut plan, corrections) = self.plan(&mut scope).await?;
        self.remote.clean_up().await;
        // Both checks follow the scan, so that they cover everything that it saw.
        if !plan.actions.is_empty() || !corrections.is_empty() {
            self.ledger.verify(&self.remote).await?;
        }
        if plan.actions.iter().any(Action::is_delete) {
            self.check_remote_root().await?;
        }
        self.save_selection()?;
        self.remote.save(&mut self.ledger.state)?;
        self.ledger.correct(&corrections)?;
        // A pending rename or an unreadable root can hide deletions from the merge.
        self.merge.take_if(|_| plan.deferred.is_empty() && !self.retries.paths().any(RelPath::is_root));
        self.protect_repositories(&items, &mut plan.actions).await?;
        self.guard_deletions(&scope, &items, &mut plan).await?;
        let state = &mut self.ledger.state;
        state.change_meta(|meta| meta.merge = self.merge)?;
        self.deletions.save(state)?;
        self.survey.unfinished.save(state)?;
        self.survey.protect_ignored(&scope, &items, &mut plan, &self.pairing, state)?;
        for path in self.dependencies.filter(&scope, &items, &mut plan) {
            self.monitor.events.rescan(path);
        }
        self.filling.filter(&scope, &items, &mut plan.actions, &self.disk);
        let root = self.ledger.state.meta().root;
        self.deletions.deliberate.record(&self.remote, root).await;
        self.execute(&items, plan).await?;
        // The deletions may have freed the quota for it.
        self.deletions.deliberate.record(&self.remote, root).await;
        self.filling.waiting().for_each(|(dir, due)| self.retries.defer(dir, due));
        self.transfers.end_round(&scope, &self.retries, &self.disk, &self.remote).await;
        if self.is_settled() {
            if self.retries.paths().next().is_none() {
                self.survey.settled(&mut self.ledger.state)?;
            }
            // Any other failure can hide a missing file.
            if self.retries.paths().eq(self.retries.lacking_space()) {
                self.deletions.settled(&mut self.ledger.state)?;
            }
        }
        Ok(())
    }

    fn save_selection(&mut self) -> Result<()> {
        let only = &self.pairing.choices.only;
        // The pairing in use can have connection flags that the folder must not remember.
        if *only != self.saved_selection
            && let Some(mut stored) = Pairing::load(&self.disk.root)?
        {
            stored.choices.only = only.clone();
            stored.save(&self.disk.root)?;
            for path in only.paths().difference(self.saved_selection.paths()).take(MAX_NOTICES) {
                self.monitor
                    .reporter
                    .notice(format!("--only now includes {path}, because synced files have moved there"));
            }
            self.monitor.update(|report| report.only = only.paths().iter().map(RelPath::to_string).collect());
            self.saved_selection = stored.choices.only;
        }
        Ok(())
    }

    async fn recover(&mut self, error: Error) -> Result<()> {
        if error.kind() == error::Kind::RolledBack {
            self.monitor.reporter.notice(format!("{error}"));
            self.transfers.stop().await;
            return self.ledger.reset();
        }
        ensure!(
            !self.args.once && error.kind() != error::Kind::Fatal && error.kind() != error::Kind::RootShared,
            error
        );
        self.disk.check_root()?;
        let is_shut_out = matches!(self.remote.top.client.requests().feed_head().await, Err(CallError::ShutOut));
        let suspension = if is_shut_out { self.check_access().await? } else { None };
        self.monitor.set_problem(Some(suspension.unwrap_or_else(|| format!("{error:#}"))));
        tokio::time::sleep(ERROR_DELAY).await;
        Ok(())
    }

    /// Ends sync if the login or the share is still inaccessible. Access may have returned since the server refused it.
    /// A suspended member keeps trying, and gets the reason.
    async fn check_access(&self) -> Result<Option<String>> {
        let (client, path) = (&self.remote.top.client, shown(&self.pairing.remote));
        let shares = match client.home().account().shares().await {
            Ok(shares) => shares,
            Err(error) if error.is_revoked() => bail!(fatal(
                "access has been revoked, the user is disabled or the password has changed; the local files are kept: \
                 start sync again with a valid login"
                    .to_owned()
            )),
            // The next round asks again.
            Err(_) => return Ok(None),
        };
        let share = shares.iter().find(|share| share.namespace == client.namespace() && share.role.is_some());
        ensure!(
            share.is_some() || !client.namespace().is_share(),
            fatal(format!(
                "{path} is no longer shared with you; the local files are kept, and replaced ones are in .kfs/trash: \
                 ask its owner for access"
            ))
        );
        Ok(share.and_then(own_suspension))
    }

    fn next_scope(&mut self) -> Scope {
        self.monitor.update(|report| report.state = Phase::Scanning);
        let Queue { mut scope, requests, flushes, has_new_waiter, askers, feed, .. } =
            std::mem::take(&mut *self.monitor.events.queue());
        let is_awaited = !self.flushes.is_empty() || self.monitor.commands.has_waiters();
        if !is_awaited || !flushes.is_empty() || has_new_waiter {
            self.growing = Growing::default();
        }
        self.flushes.add(flushes);
        self.askers = askers;
        for request in requests {
            match request {
                Request::AllowDeletes => self.deletions.decision = Some(Decision::Allow),
                Request::UndoDeletes => {
                    self.deletions.decision = Some(Decision::Undo);
                    self.survey.answer(&RelPath::default(), Decision::Undo);
                    scope.add_everything();
                }
                Request::AllowUploads => self.survey.allow_uploads(&mut scope),
                Request::Revert => self.differences.revert(&mut scope),
            }
        }
        if self.merge.is_some() || Instant::now() >= self.survey.rescan_due() {
            scope.add_everything();
        }
        self.deletions.begin_round(&mut scope);
        self.retries.begin_round(&mut scope, !self.args.once);
        self.survey.begin_round(&mut scope, feed, &self.disk);
        self.monitor.update(|report| report.pending = List::of(scope.paths()));
        scope
    }

    /// Scans and plans. Also returns the corrections of the base that the plan assumes.
    async fn plan(&mut self, scope: &mut Scope) -> Result<(Items, Plan, Vec<Update>)> {
        self.disk.check_root()?;
        if scope.is_everything() {
            self.check_remote_root().await?;
            self.follow_git_marker().await?;
        }
        self.remember_gitignore()?;
        self.reloader.refresh(&self.args.config_files, &self.args.own_files, &mut self.disk, scope.is_everything());
        let Syncer { disk, pairing, remote, ledger, retries, .. } = self;
        let Findings { mut items, moves, mut corrections } =
            self.survey.scan(scope, disk, pairing, remote, &mut ledger.state, retries).await?;
        corrections.extend(relocated::adopt(&mut items, disk, remote).await?);
        self.exposed
            .check(scope, &items, &disk.own_files, &remote.top.tree, &pairing.remote, &*self.monitor.reporter)
            .await;
        self.differences.mark_reverts(&mut items);
        corrections.extend(Unfinished::protect(&mut items, &moves));
        let plan = match self.merge {
            Some(merge) => merge.plan(&mut items, &self.deletions.guard, &mut corrections),
            None => plan(&items),
        };
        for path in &plan.freed {
            corrections.push(Update::Pause(path.clone(), Some(Pause::Freed)));
            self.monitor.events.rescan(path.clone());
        }
        self.survey.planned(scope, &items, &plan, moves);
        self.differences.planned(scope, &items, &plan);
        if pairing.choices.direction == Direction::TwoWay {
            plan.differences.iter().for_each(|path| retries.fail(path, &READ_ONLY.into(), Duration::ZERO));
        }
        Ok((items, plan, corrections))
    }

    async fn check_remote_root(&self) -> Result<()> {
        let (tree, path) = (&self.remote.top.tree, &self.pairing.remote);
        let root = tree.find(path).await?.map(|attr| attr.ino);
        if root != self.ledger.state.meta().root || root.is_none() && !self.args.dry_run {
            ensure!(!tree.enter(path).await.is_ok_and(|now| now.root != tree.root), root_shared());
            ensure!(!self.follow_renamed_parent().await?, root_shared());
            bail!(fatal(format!(
                "the remote directory {} was deleted, moved, replaced or shared, or this is another account; the local files are kept: pair them again with --init REMOTE",
                shown(&self.pairing.remote)
            )));
        }
        Ok(())
    }

    /// Obeys git's marker above the remote directory. The pairing remembers it for the time without a connection.
    async fn follow_git_marker(&mut self) -> Result<()> {
        let is_below_git_marker = self.remote.find_git_marker().await?;
        if is_below_git_marker != self.pairing.is_below_git_marker
            && let Some(mut stored) = Pairing::load(&self.disk.root)?.filter(|_| !self.args.dry_run)
        {
            stored.is_below_git_marker = is_below_git_marker;
            stored.save(&self.disk.root)?;
        }
        self.pairing.is_below_git_marker = is_below_git_marker;
        Ok(())
    }

    /// A marker at the folder's top counts as `--gitignore`. It may come from another machine or an earlier release.
    fn remember_gitignore(&mut self) -> Result<()> {
        let is_decided = self.pairing.gitignore || self.args.ends_gitignore;
        if is_decided || !markers::is_top_marked(&self.disk, &mut self.ledger.state)? {
            return Ok(());
        }
        if !self.args.dry_run
            && let Some(mut stored) = Pairing::load(&self.disk.root)?
        {
            stored.gitignore = true;
            stored.save(&self.disk.root)?;
        }
        self.pairing.gitignore = true;
        Ok(())
    }

    /// Stores the new path of the remote directory, if it has kept its name. The next syncer continues there.
    async fn follow_renamed_parent(&self) -> Result<bool> {
        let old = &self.pairing.remote;
        let Some(root) = self.ledger.state.meta().root.filter(|_| !self.args.dry_run) else { return Ok(false) };
        let path = self.remote.moved_root(root).await?;
        let stored = Pairing::load(&self.disk.root)?.filter(|stored| stored.remote == *old);
        let Some((path, mut stored)) = path.zip(stored) else { return Ok(false) };
        stored.remote = path;
        stored.save(&self.disk.root)?;
        self.monitor.reporter.notice(format!("{} has moved to {}", shown(old), shown(&stored.remote)));
        self.monitor.update(|report| report.remote = shown(&stored.remote));
        Ok(true)
    }

    async fn protect_repositories(&mut self, items: &Items, actions: &mut Vec<Action>) -> Result<()> {
        let repairs = Repositories { items, disk: &self.disk, remote: &self.remote }.protect(actions).await;
        repairs.failed.iter().for_each(|(repository, error)| self.retries.fail(repository, error, Duration::ZERO));
        repairs.rescans.into_iter().for_each(|path| self.monitor.events.rescan(path));
        self.ledger.correct(&repairs.corrections)
    }

    async fn guard_deletions(&mut self, scope: &Scope, items: &Items, plan: &mut Plan) -> Result<()> {
        self.deletions.observe(items, &plan.actions, &self.disk, &self.remote).await?;
        let (base, total) = (self.ledger.state.snapshot()?, self.survey.selected_files(&self.ledger.state));
        for action in self.deletions.filter(scope, items, plan, &base, total, &self.monitor.events) {
            // A held deletion waits for the user, not for a retry.
            if !self.deletions.guard.holds(&action.path) {
                self.retries.postpone(&action.path);
            }
        }
        Ok(())
    }

    /// Updates the status after a round, and logs what is new in it.
    fn publish(&self) {
        let (held, warning) = (self.deletions.guard.held_files(), self.survey.warning().map(str::to_owned));
        let background = self.transfers.paths();
        let phase = if background.is_empty() { Phase::Synced } else { Phase::Syncing };
        let has_git_conflict = self.survey.conflicts.iter().any(conflict::is_in_repository);
        let is_settled = self.is_settled();
        let news = self.monitor.update(|report| {
            // Until sync settles, another machine's deletion of the copies may be on its way.
            let advice =
                (has_git_conflict && (is_settled || report.conflict_advice.is_some())).then(|| GIT_CONFLICT.to_owned());
            let news = [
                (held > 0 && report.held_deletions == 0 && (!self.args.once || self.args.dry_run))
                    .then(|| held_message(held)),
                warning.clone().filter(|_| report.warning.is_none()),
                advice.clone().filter(|_| report.conflict_advice.is_none()),
            ];
            report.conflict_advice = advice;
            report.is_out_of_space = self.retries.is_out_of_space();
            (report.state, report.files) = (phase, self.survey.selected_files(&self.ledger.state));
            (report.held_deletions, report.warning) = (held, warning);
            report.holds = List::of_holds(self.deletions.holds());
            report.pending = List::of(self.pending(&background));
            report.waiting = List::with_reasons(self.retries.waiting());
            report.other_shares = List::of(self.remote.other_shares().iter());
            report.differences = List::of(self.differences.paths());
            report.read_only = self.remote.all().any(|namespace| namespace.is_read_only);
            report.errors = List::with_reasons(self.retries.reported());
            report.exposed = List::with_reasons(self.exposed.advice());
            let survey = &self.survey;
            report.polled_at =
                survey.warning().and(jiff::Timestamp::try_from(survey.scanned_at()).ok()).map(|at| format!("{at:.0}"));
            report.conflicts = List::of(survey.conflicts.iter());
            report.freed = List::of(survey.freed.iter());
            report.ignored = List::of(survey.ignored.iter());
            let skipped =
                || survey.skipped.iter().map(|(path, reason)| (path, *reason)).chain(survey.unfinished.stuck());
            report.skipped = List::of_verdicts(skipped());
            let sides = Sides { local: self.disk.root.as_path(), remote: self.pairing.remote.as_ref() };
            report.questions = Question::group(sides, self.deletions.questions().chain(skipped()));
            news
        });
        news.into_iter().flatten().for_each(|line| self.monitor.reporter.notice(line));
    }
}

fn root_shared() -> error::Error {
    error::Error::new(error::Kind::RootShared, "the remote directory has become a share or has moved; start sync again")
}
