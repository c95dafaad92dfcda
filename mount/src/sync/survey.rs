//! Runs the scans of a folder, and keeps what they find between rounds.

use super::disk::Disk;
use super::folder::Pairing;
use super::namespaces::Namespaces;
use super::node::{Items, Skip};
use super::path::{RelPath, Scope};
use super::plan::Plan;
use super::retry::Retries;
use super::rules::sources::Sources;
use super::rules::withheld::{Withheld, endangered};
use super::scan::{Scan, Scanner};
use super::state::{Snapshot, State};
use super::status::{List, Report};
use super::watcher::LocalWatcher;
use crate::report::Reporter;
use anyhow::Result;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Finds what inotify does not report, such as writes through other hard links.
const RESCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// Without inotify. A large folder is polled less often, to stay below a twentieth of the time.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub struct Survey {
    reporter: Arc<dyn Reporter>,
    watcher: Option<LocalWatcher>,
    sources: Sources,
    withheld: Withheld,
    conflicts: BTreeSet<RelPath>,
    skipped: BTreeMap<RelPath, &'static str>,
    /// For each tree that `--only` leaves out, the files that it keeps in the base.
    unselected: BTreeMap<RelPath, u64>,
    /// When the last full scan ended, and how long it took.
    full_scan: (Instant, Duration),
}

impl Survey {
    pub fn load(state: &mut State, reporter: Arc<dyn Reporter>, watcher: Option<LocalWatcher>) -> Result<Survey> {
        Ok(Survey {
            reporter,
            watcher,
            sources: Sources::default(),
            withheld: Withheld::load(state)?,
            conflicts: BTreeSet::new(),
            skipped: BTreeMap::new(),
            unselected: BTreeMap::new(),
            full_scan: (Instant::now(), Duration::ZERO),
        })
    }

    pub fn allow_uploads(&mut self, scope: &mut Scope) {
        self.withheld.release();
        scope.add_everything();
    }

    pub fn begin_round(&self, scope: &mut Scope) {
        if Instant::now() >= self.rescan_due() {
            scope.add_everything();
        }
        self.sources.begin_round(scope);
    }

    pub async fn scan(
        &mut self,
        scope: &mut Scope,
        disk: &Disk,
        pairing: &Pairing,
        remote: &mut Namespaces,
        state: &mut State,
        retries: &mut Retries,
    ) -> Result<Items> {
        let (started, is_full) = (Instant::now(), scope.is_everything());
        let (base, watcher, sources, withheld) =
            (state.snapshot()?, self.watcher.as_mut(), &self.sources, &self.withheld);
        let scanner = Scanner { disk, pairing, sources, withheld, base, watcher, scope, found: Scan::default() };
        let Scan { items, errors, skipped, conflicts, links } = scanner.run(remote, state.meta().root).await?;
        disk.check_root()?;
        if is_full {
            self.full_scan = (Instant::now(), started.elapsed());
        }
        retries.scanned(scope);
        errors.iter().for_each(|(path, error)| retries.fail(path, error, Duration::ZERO));
        for (path, reason) in skipped.iter().filter(|(path, _)| !self.skipped.contains_key(path)) {
            self.reporter.notice(format!("skipped {path}: {reason}"));
        }
        self.skipped.retain(|path, _| !scope.covers(path));
        self.skipped.extend(skipped);
        self.conflicts.retain(|path| !scope.covers(path));
        self.conflicts.extend(conflicts);
        self.sources.scanned(scope, links);
        self.count_unselected(scope, &items, &state.snapshot()?)?;
        Ok(items)
    }

    /// Keeps the plan from uploading files that are ignored now, or will be once their rules arrive.
    pub fn protect_ignored(
        &mut self,
        scope: &Scope,
        items: &Items,
        plan: &mut Plan,
        disk: &Disk,
        pairing: &Pairing,
        state: &mut State,
    ) -> Result<()> {
        self.sources.postpone_transfers(&mut plan.actions);
        self.withheld.record(scope, items, &endangered(plan, &self.sources), disk, pairing.syntax, state)
    }

    pub fn rescan_due(&self) -> Instant {
        let (ended, took) = self.full_scan;
        ended
            + if self.warning().is_some() { (took * 20).clamp(POLL_INTERVAL, RESCAN_INTERVAL) } else { RESCAN_INTERVAL }
    }

    /// Why sync has to poll.
    pub fn warning(&self) -> Option<&str> {
        self.watcher.as_ref()?.warning.as_deref()
    }

    pub fn selected_files(&self, state: &State) -> u64 {
        state.meta().files.saturating_sub(self.unselected.values().sum())
    }

    pub fn describe(&self, report: &mut Report) {
        let (ended, took) = self.full_scan;
        let started = humantime::format_rfc3339_seconds(SystemTime::now() - ended.elapsed() - took);
        report.polled_at = self.warning().map(|_| started.to_string());
        report.conflicts = List::of(self.conflicts.iter());
        report.skipped = List::with_reasons(self.skipped.iter().map(|(path, reason)| (path, *reason)));
    }

    fn count_unselected(&mut self, scope: &Scope, items: &Items, snapshot: &Snapshot) -> Result<()> {
        let kept = |path: &RelPath| {
            items
                .get(path)
                .filter(|item| item.skip == Some(Skip::Unselected) && item.now.local.is_some())?
                .base
                .as_deref()
        };
        self.unselected.retain(|path, _| !scope.covers(path) || kept(path).is_some());
        for (path, base) in items.keys().filter_map(|path| Some((path, kept(path)?))) {
            if let std::collections::btree_map::Entry::Vacant(count) = self.unselected.entry(path.clone()) {
                count.insert(snapshot.count_files(path, base)?);
            }
        }
        Ok(())
    }
}
