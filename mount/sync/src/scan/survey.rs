//! Runs the scans of a folder, and keeps what they find between rounds.

use super::inspect::{Inspected, Inspector};
use super::joins::{self, Joins};
use super::moves::unfinished::Unfinished;
use super::moves::unsent::UnsentMoves;
use super::moves::{Coverage, Finder, Move};
use super::{Scan, Scanner, freed, markers};
use crate::events::{Events, FeedEvents, Freshness, LocalWatcher, Retries};
use crate::local::{Disk, stat};
use crate::model::host::{Fault, has_fault};
use crate::model::{
    Decision, Direction, Facts, GIT_MARKER, Item, Items, Pause, RelPath, Scope, Selection, Side, Skip, Verdict, decide,
    is_reserved, with_path,
};
use crate::plan::Plan;
use crate::privacy::{Lookout, Sources, Withheld, WorkTrees, pauses};
use crate::remote::Namespaces;
use crate::state::{Checkpoints, Merge, Note, Pairing, Snapshot, State, Update};
use kfs_engines::error::Result;
use kfs_engines::report::Reporter;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Finds what inotify does not report, such as writes through other hard links.
const RESCAN_INTERVAL: Duration = Duration::from_secs(3600);
/// The time between scans without inotify. It grows so that scans take at most a twentieth of the time.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A round scans again while it finds moves that it has seen only one end of.
const MAX_SCANS: usize = 5;
/// Further skipped paths of one round appear only in the status.
const MAX_NOTICES: usize = 20;

/// The result of a round's scans.
pub struct Findings {
    pub items: Items,
    pub moves: Vec<Move>,
    /// Changes of the base that the items already have.
    pub corrections: Vec<Update>,
}

pub struct Survey {
    pub freshness: Freshness,
    pub unfinished: Unfinished,
    pub unsent: Rc<UnsentMoves>,
    /// Ignored paths that were synced before, and deleted ones that stay for the sake of ignored files.
    pub ignored: BTreeSet<RelPath>,
    /// The local deletions that `--no-delete` has not passed on.
    pub freed: BTreeSet<RelPath>,
    reporter: Arc<dyn Reporter>,
    watcher: Option<LocalWatcher>,
    sources: Sources,
    work_trees: WorkTrees,
    withheld: Withheld,
    joins: Joins,
    pub conflicts: BTreeSet<RelPath>,
    pub skipped: BTreeMap<RelPath, Verdict>,
    /// For each paused tree, the files that it keeps in the base.
    paused: BTreeMap<RelPath, u64>,
    /// When the last full scan ended, and how long it took.
    full_scan: (Instant, Duration),
}

impl Survey {
    pub fn load(
        state: &mut State,
        disk: &Disk,
        events: &Arc<Events>,
        lookout: &Arc<Lookout>,
        reporter: &Arc<dyn Reporter>,
        watcher: Option<LocalWatcher>,
    ) -> Result<Survey> {
        Ok(Survey {
            reporter: Arc::clone(reporter),
            watcher,
            sources: Sources::default(),
            work_trees: WorkTrees::default(),
            withheld: Withheld::load(state, Arc::clone(lookout))?,
            joins: Joins::default(),
            conflicts: BTreeSet::new(),
            skipped: BTreeMap::new(),
            paused: BTreeMap::new(),
            freshness: Freshness::default(),
            unfinished: Unfinished::load(state)?,
            unsent: Rc::new(UnsentMoves::load(&disk.root, Arc::clone(events))),
            ignored: BTreeSet::new(),
            freed: BTreeSet::new(),
            full_scan: (Instant::now(), Duration::ZERO),
        })
    }

    pub fn allow_uploads(&mut self, scope: &mut Scope) {
        self.withheld.release_all();
        self.joins.answer(RelPath::default(), Decision::Upload);
        scope.add_everything();
    }

    /// Answers the questions at and below a path, which the next round has to scan.
    pub fn answer(&mut self, tree: &RelPath, decision: Decision) {
        if decision == Decision::Upload {
            self.reporter.notice(if self.skipped.keys().any(|path| path.is_within(tree)) {
                format!("uploading what was withheld at {tree}")
            } else {
                format!("no upload is held at {tree}; give a path that the status lists as skipped")
            });
            self.withheld.release(tree);
        }
        self.joins.answer(tree.clone(), decision);
    }

    pub fn begin_round(&mut self, scope: &mut Scope, feed: FeedEvents, disk: &Disk) {
        self.unfinished.begin_round(scope);
        self.work_trees.begin_round(scope, disk);
        self.sources.begin_round(scope);
        self.freshness.begin_round(scope, feed);
    }

    /// Extends the scope and the selection to where nodes have moved.
    pub async fn scan(
        &mut self,
        scope: &mut Scope,
        disk: &Disk,
        pairing: &mut Pairing,
        remote: &mut Namespaces,
        state: &mut State,
        retries: &mut Retries,
    ) -> Result<Findings> {
        let (started, is_full) = (Instant::now(), scope.is_everything());
        let (base, meta) = (&state.snapshot()?, state.meta());
        let complete_nanos = state.load::<Checkpoints>(Note::Checkpoints)?.complete_nanos;
        let inherited = &self.unsent.inherited().clone();
        // A merge has to see every deletion.
        let (mut prunes, mut scans) = (meta.merge.is_none(), 0);
        let (scan, moves) = loop {
            let Survey { watcher, sources, withheld, freshness, .. } = &mut *self;
            let (watcher, found) = (watcher.as_mut(), Scan::default());
            let scanner = Scanner { disk, pairing, sources, withheld, base, freshness, prunes, watcher, scope, found };
            let mut scan = scanner.run(remote, meta.root).await?;
            if self.freshness.ends_resume(&scan.items) {
                continue;
            }
            remote.links.scanned(&scan.items);
            self.sources.scanned(scope, std::mem::take(&mut scan.links), std::mem::take(&mut scan.git_dirs));
            scan.corrections.extend(pauses::apply(&mut scan.items, &self.sources, disk, base));
            let (unfinished, watcher) = (&self.unfinished, self.watcher.as_ref());
            let finder =
                Finder { disk, unfinished, inherited, watcher, remote, base, scope, meta, pairing, complete_nanos };
            let mut moves = finder.run(&mut scan.items).await?;
            if has_fault(Fault::UnselectedMoveDeletes) {
                moves.retain(|found| found.target(&scan) != Coverage::Skipped(Skip::Unselected));
            }
            if pairing.choices.no_delete {
                freed::follow(&mut scan, &mut moves, base)?;
            }
            let mut unscanned =
                BTreeSet::from_iter(self.work_trees.scanned(scope, std::mem::take(&mut scan.work_trees)));
            if !disk.is_dry_run && pairing.choices.direction != Direction::ReceiveOnly {
                for dir in markers::create(&mut scan, disk) {
                    let marker = dir.join(GIT_MARKER.as_bytes());
                    self.reporter
                        .notice(format!("created {marker}, so that every machine obeys git's ignore rules there"));
                    unscanned.insert(dir);
                }
                unscanned.extend(markers::create_in_projects(&scan, scope, &self.sources, disk));
            }
            for found in &moves {
                let ends = [found.source(&scan), found.target(&scan)];
                prunes &= !ends.contains(&Coverage::Pruned);
                let is_missed = ends.iter().any(|end| matches!(end, Coverage::Pruned | Coverage::Missed));
                if !is_missed && would_publish(&pairing.choices.only, found, disk) {
                    // The old path stays, so that each scan finds the move and asks again.
                    scan.leave_out(&found.from, |facts| facts.would_select_private = true);
                    scan.list(&found.to, decide(&Facts { would_select_private: true, ..Facts::default() }));
                } else if is_missed || follow(&mut pairing.choices.only, found, ends) {
                    unscanned.extend([found.from.clone(), found.to.clone()]);
                }
            }
            // A new file may be a copy of one that has just lost its rule in a moved directory.
            let is_new_file = |item: &Item| item.is_new_locally() && item.now.local.is_some_and(|node| !node.is_dir());
            if scan.items.values().any(is_new_file) {
                for (dir, _) in scan.items.iter().filter(|(_, item)| item.is_pruned) {
                    prunes = false;
                    unscanned.insert(dir.clone());
                }
            }
            scans += 1;
            if unscanned.is_empty() || scans == MAX_SCANS {
                unscanned.iter().for_each(|tree| scan.postpone(tree));
                let (is_copy, withheld) = (meta.merge == Some(Merge::CopiedFolder), &mut self.withheld);
                self.joins.ask(&mut scan, joins::Context { disk, base, remote, withheld, state, is_copy })?;
                let moved = BTreeSet::from_iter(moves.iter().map(|found| &found.to));
                for copy in withheld.find_copies(scope, &scan.items, &moved, disk) {
                    if scan.items.contains_key(&copy) {
                        scan.leave_out(&copy, |facts| facts.is_private_copy = true);
                    }
                }
                moves.retain(|found| found.source(&scan) == Coverage::Scanned);
                break (scan, moves);
            }
            unscanned.into_iter().for_each(|tree| scope.add_tree(tree));
        };
        let Scan { mut items, errors, mut skipped, conflicts, corrections, .. } = scan;
        disk.check_root()?;
        if !disk.is_dry_run {
            self.withheld.look_beyond(&items);
        }
        self.sources.mark_needed(&mut items, pairing.choices.direction.frozen());
        if is_full {
            self.full_scan = (Instant::now(), started.elapsed());
        }
        retries.scanned(scope);
        errors.iter().for_each(|(path, error)| retries.fail(path, error, Duration::ZERO));
        self.ignored.retain(|path| !scope.covers(path));
        for (path, item) in
            items.iter_mut().filter(|(_, item)| item.skip() == Some(Skip::Ignored) && item.base.is_some())
        {
            // Everyone who uses git expects its rules to change.
            let is_foreign =
                item.pause == Some(Pause::ForeignRule) && item.both().is_some() && !self.sources.obeys_git(path);
            item.decided.note(|facts| facts.is_rule_foreign = is_foreign);
            if item.decided.verdict().is_listed() {
                skipped.insert(path.clone(), item.decided.verdict());
            } else {
                self.ignored.insert(path.clone());
            }
        }
        for (path, reason) in skipped.iter().filter(|(path, _)| !self.skipped.contains_key(path)).take(MAX_NOTICES) {
            self.reporter.notice(format!("skipped {path}: {}", with_path(reason, path)));
        }
        self.skipped.retain(|path, _| !scope.covers(path));
        self.skipped.extend(skipped);
        self.freed.retain(|path| !scope.covers(path));
        let freed = items.iter().filter(|(_, item)| item.skip() == Some(Skip::Freed));
        self.freed.extend(freed.map(|(path, _)| path.clone()));
        self.conflicts.retain(|path| !scope.covers(path));
        self.conflicts.extend(conflicts);
        self.freshness.scanned(scope, &items);
        self.count_paused(scope, &items, base)?;
        Ok(Findings { items, moves, corrections })
    }

    pub fn inspect(&mut self, path: &RelPath, disk: &Disk, pairing: &Pairing, state: &mut State) -> Result<Inspected> {
        Inspector::new(disk, pairing, &mut self.withheld, &state.snapshot()?).path(path)
    }

    pub fn planned(&mut self, scope: &Scope, items: &Items, plan: &Plan, moves: Vec<Move>) {
        let kept = BTreeSet::from_iter(plan.kept.iter().cloned());
        self.ignored.extend(kept.iter().filter(|path| !kept.contains(&path.parent())).cloned());
        for path in self.unfinished.planned(scope, items, plan, moves) {
            self.reporter.notice(format!("skipped {path}: {}", Unfinished::verdict()));
        }
    }

    /// Keeps the plan from uploading files that are ignored now, or will be once their rules arrive.
    pub fn protect_ignored(
        &mut self,
        scope: &Scope,
        items: &Items,
        plan: &mut Plan,
        pairing: &Pairing,
        state: &mut State,
    ) -> Result<()> {
        self.work_trees.postpone_uploads(&mut plan.actions, |path| self.sources.obeys_git(path));
        self.sources.postpone_transfers(&mut plan.actions);
        self.withheld.add_unselected(plan, items, &pairing.choices.only);
        self.withheld.record(scope, items, state)
    }

    /// Sync has nothing left to do, and no path has failed.
    pub fn settled(&mut self, state: &mut State) -> Result<()> {
        self.withheld.end_merge(state)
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
        state.meta().files.saturating_sub(self.paused.values().sum())
    }

    /// When the last full scan began.
    pub fn scanned_at(&self) -> SystemTime {
        let (ended, took) = self.full_scan;
        SystemTime::now() - ended.elapsed() - took
    }

    fn count_paused(&mut self, scope: &Scope, items: &Items, snapshot: &Snapshot) -> Result<()> {
        let kept =
            |path: &RelPath| items.get(path).filter(|item| item.pause.is_some() && item.keeps_base())?.base.as_deref();
        self.paused.retain(|path, _| !scope.covers(path) || kept(path).is_some());
        for (path, base) in items.keys().filter_map(|path| Some((path, kept(path)?))) {
            if let std::collections::btree_map::Entry::Vacant(count) = self.paused.entry(path.clone()) {
                count.insert(snapshot.count_files(path, base)?);
            }
        }
        Ok(())
    }
}

/// Makes the selection follow a move. Returns whether it has grown.
fn follow(only: &mut Selection, Move { side, from, to, .. }: &Move, ends: [Coverage; 2]) -> bool {
    let can_sync = matches!(ends, [Coverage::Scanned, Coverage::Scanned | Coverage::Skipped(Skip::Unselected)]);
    if !can_sync || to.ancestry().any(|path| is_reserved(path.name())) {
        return false;
    }
    // What others move out of a selected directory leaves this machine, but the user's own moves have to be sent.
    if *side == Side::Local && only.includes(from, false) { only.add(to) } else { only.follow(from, to) }
}

/// Whether following a remote move would select local files that the user has left out.
fn would_publish(only: &Selection, Move { side, from, to, .. }: &Move, disk: &Disk) -> bool {
    let is_private = |path: RelPath| !only.includes(&path, false) && stat(&disk.join(&path)).is_ok();
    *side == Side::Remote && only.within(from).map(|path| path.moved(from, to)).any(is_private)
}
