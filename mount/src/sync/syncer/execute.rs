//! Runs a plan in batches, and commits each batch to the base.

use super::Syncer;
use crate::report::Work;
use crate::sync::apply::Executor;
use crate::sync::node::{Items, Side};
use crate::sync::path::{RelPath, Scope};
use crate::sync::plan::{Action, Plan, Step};
use crate::sync::retry::Busy;
use crate::sync::status::{List, Phase};
use crate::sync::transfers::InBackground;
use anyhow::Result;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::Instant;

/// Actions that share a commit. A crash makes sync compare at most these again.
const BATCH_ACTIONS: usize = 2048;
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
        let Syncer { disk, ledger, monitor, retries, remote, transfers, dependencies, .. } = self;
        let new_dirs =
            RefCell::new(ledger.state.meta().root.map(|ino| (RelPath::default(), ino)).into_iter().collect());
        let base = ledger.state.snapshot()?;
        let mut executor = Executor {
            disk,
            remote,
            transfers,
            base,
            items,
            progress: &bar,
            new_dirs,
            unprotected: RefCell::default(),
        };
        let background = Vec::from_iter(transfers.paths().into_iter().filter(|path| !items.contains_key(path)));
        let (mut next, mut has_renamed) = (0, false);
        while next < actions.len() {
            let pending = List::of(actions[next..].iter().map(|action| &action.path).chain(&background));
            monitor.update(|report| (report.state, report.pending) = (Phase::Syncing, pending));
            let (batch, started) = (&actions[next..][..batch_len(&sizes[next..])], Instant::now());
            ledger.prepare(batch, items)?;
            let done = |action: &Action, result: Result<_>| match result {
                Err(error) if error.is::<InBackground>() => retries.suspend(&action.path),
                Err(error) => {
                    retries.fail(&action.path, &error, transfers.duration(&action.path).unwrap_or(started.elapsed()))
                }
                Ok(update) => {
                    // The conflict copy of a send-only folder is remote, and `--once` follows no feed.
                    if matches!(action.step, Step::MoveAside | Step::Compare)
                        && items[&action.path].frozen == Some(Side::Local)
                    {
                        monitor.events.rescan(action.path.parent());
                    }
                    ledger.add(disk, action, update);
                    dependencies.done(&action.path);
                    has_renamed |= matches!(action.step, Step::Rename { .. });
                    // The path may need a second step, and a new local directory needs a watch.
                    let add = if action.step == Step::Mkdir(Side::Local) { Scope::add_tree } else { Scope::add_entry };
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
            executor.base = ledger.state.snapshot()?;
            next += batch.len();
        }
        for path in deferred {
            match has_renamed {
                true => monitor.events.push(|queue| queue.scope.add_tree(path)),
                false => retries.fail(&path, &Busy::Blocked.into(), Duration::ZERO),
            }
        }
        self.deletions.end_round(has_renamed);
        Ok(())
    }
}

fn batch_len(sizes: &[u64]) -> usize {
    let totals = sizes.iter().take(BATCH_ACTIONS).scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= BATCH_BYTES).count().max(1)
}
