//! Runs a plan in batches, and commits each batch to the base.

use super::Syncer;
use crate::apply::Executor;
use crate::apply::journal::Journal;
use crate::local::conflict;
use crate::model::{Busy, Items, Node, RelPath, Scope, Side, Sides};
use crate::plan::{Action, Plan, Step};
use crate::state::Update;
use crate::status::{List, Phase};
use kfs_engines::error::{self, Result};
use kfs_engines::report::Work;
use kfs_engines::transfer::is_large;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::Instant;

/// Actions that share a commit. A crash makes sync compare at most these again.
const BATCH_ACTIONS: usize = 8192;
const BATCH_BYTES: u64 = 64 << 20;

impl Syncer<'_> {
    pub(super) async fn execute(&mut self, items: &Items, Plan { mut actions, deferred, .. }: Plan) -> Result<()> {
        // Large files go last.
        actions.sort_by_cached_key(|action| (action.stage(), action.bytes(items) >> 20));
        let is_new = |action: &Action| self.transfers.duration(&action.path).is_none();
        let sizes = Vec::from_iter(actions.iter().map(|action| if is_new(action) { action.bytes(items) } else { 0 }));
        let bytes = sizes.iter().copied().fold(0, u64::saturating_add);
        let work = Work::Transfer { files: sizes.iter().filter(|size| **size > 0).count(), bytes };
        let new_bar = || if bytes == 0 { work.counter() } else { self.monitor.reporter.progress(work) };
        let bar = self.transfers.progress(bytes, new_bar);
        self.monitor.set_progress(&bar);
        let Syncer { disk, ledger, monitor, retries, remote, transfers, overwrites, survey, .. } = self;
        overwrites.forget_closed(disk);
        let journal = &Journal::default();
        let new_dirs =
            RefCell::new(ledger.state.meta().root.map(|ino| (RelPath::default(), ino)).into_iter().collect());
        let base = ledger.state.snapshot()?;
        let (progress, unprotected) = (&bar, RefCell::default());
        let mut executor =
            Executor { disk, remote, transfers, journal, overwrites, base, items, progress, new_dirs, unprotected };
        let background = Vec::from_iter(transfers.paths().into_iter().filter(|path| !items.contains_key(path)));
        let (mut next, mut renamed, mut has_freed_space) = (0, Vec::new(), false);
        while next < actions.len() {
            let pending = List::of(actions[next..].iter().map(|action| &action.path).chain(&background));
            monitor.update(|report| (report.state, report.pending) = (Phase::Syncing, pending));
            let (batch, started) = (&actions[next..][..batch_len(&sizes[next..])], Instant::now());
            ledger.prepare(batch, items)?;
            journal.begin_batch(disk, ledger.state.meta(), ledger.epoch());
            let done = |action: &Action, result: Result<Update>| match result {
                Err(error) if error.kind() == error::Kind::InBackground => retries.suspend(&action.path),
                Err(error) if error.kind() == error::Kind::HasMembers => {
                    monitor.reporter.notice(format!("{error}"));
                    // Without a base, the empty directory counts as new, and returns with those above it.
                    ledger.add(disk, action, Update::Remove(action.path.clone()));
                    self.differences.done(action);
                    monitor.events.rescan(action.path.clone());
                }
                Err(error) => {
                    // Only a scan of both paths can repeat the guess. Any other would delete the old name.
                    if let Step::Rename { from, .. } = &action.step
                        && items[from].is_guessed_move
                        && !matches!(error.kind(), error::Kind::Busy(_))
                    {
                        survey.unfinished.add(from.clone(), action.path.clone());
                    }
                    retries.fail(&action.path, &error, transfers.duration(&action.path).unwrap_or(started.elapsed()))
                }
                Ok(update) => {
                    // The conflict copy of a send-only folder is remote, and `--once` follows no feed.
                    if matches!(action.step, Step::MoveAside | Step::Compare)
                        && items[&action.path].frozen == Some(Side::Local)
                    {
                        monitor.events.rescan(conflict::directory(&disk.root, &action.path));
                    }
                    if let Update::Move { from, to } = &update {
                        renamed.push((from.clone(), to.clone()));
                    }
                    if let Some(source) = survey.unfinished.source_of(&action.path) {
                        monitor.events.rescan(source.clone());
                    }
                    let is_linked = action.step == Step::Mkdir(Side::Remote)
                        && matches!(&update, Update::Set(_, base) if base.share().is_some());
                    if is_linked {
                        monitor.reporter.notice(format!("{} is back, and is shared as before", action.path));
                    }
                    journal.done(action, &update);
                    ledger.add(disk, action, update);
                    self.dependencies.done(&action.path);
                    self.differences.done(action);
                    self.growing.done(action, &items[&action.path]);
                    // Until it ends, an upload needs space for both versions.
                    let frees = |now: Sides<Node>| now.local.size < now.remote.size || is_large(now.remote.size);
                    has_freed_space |= action.step == Step::Delete(Side::Remote)
                        || action.step == Step::Copy(Side::Remote) && items[&action.path].both().is_some_and(frees);
                    // The path may need a second step, and a new local directory needs a watch.
                    let add = if action.step == Step::Mkdir(Side::Local) || is_linked {
                        Scope::add_tree
                    } else {
                        Scope::add_entry
                    };
                    if !matches!(action.step, Step::Record | Step::Forget) {
                        monitor.events.push(|queue| add(&mut queue.scope, action.path.clone()));
                    }
                }
            };
            executor.run(batch, done).await?;
            for copy in disk.take_conflict_copies()? {
                monitor.reporter.notice(format!("a file changed on both sides; the local version is now {copy}"));
                monitor.events.push(|queue| queue.scope.add_tree(copy));
            }
            ledger.commit(disk, remote).await?;
            journal.end_batch(disk);
            executor.base = ledger.state.snapshot()?;
            next += batch.len();
        }
        retries.may_fit(has_freed_space, transfers.paths()).into_iter().for_each(|path| monitor.events.rescan(path));
        let has_renamed = !renamed.is_empty();
        for path in deferred {
            match has_renamed {
                true => monitor.events.push(|queue| queue.scope.add_tree(path)),
                false => retries.fail(&path, &Busy::Blocked.into(), Duration::ZERO),
            }
        }
        self.deletions.end_round(has_renamed);
        renamed.into_iter().for_each(|(from, to)| self.follow_rename(items, &from, to));
        self.save_selection()
    }

    fn follow_rename(&mut self, items: &Items, from: &RelPath, to: RelPath) {
        let (source, only) = (&items[from], &mut self.pairing.choices.only);
        only.follow(from, &to);
        // A file's name stays selected, because an editor may be about to write it again.
        let is_vacant = Side::BOTH.into_iter().all(|side| source.now[side].is_none() || source.has_same_id(side));
        if is_vacant && source.before(Side::Local).is_some_and(|node| node.is_dir()) {
            only.leave(from);
        }
        self.survey.unfinished.follow(from, &to);
        self.survey.freshness.moved(from, &to, source.is_pruned);
        self.monitor.events.rescan(to);
    }
}

fn batch_len(sizes: &[u64]) -> usize {
    let totals = sizes.iter().take(BATCH_ACTIONS).scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= BATCH_BYTES).count().max(1)
}
