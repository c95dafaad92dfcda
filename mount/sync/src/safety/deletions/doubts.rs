//! Keeps a missing file on the server while it may have become a file that is not uploaded.
//!
//! Such a postponed deletion is a *doubt*, and the new file is its *successor*. The stored [`Checkpoints`] do not
//! advance while a doubt exists, so a restarted sync finds the doubt again.

use crate::events::Events;
use crate::events::departures::Departure;
use crate::events::retry::Retries;
use crate::events::watcher::LocalWatcher;
use crate::local::Disk;
use crate::model::{Item, Items, Node, RelPath, Scope, Side, host, with_path};
use crate::plan::{Action, Plan, Step};
use crate::safety::guard::{Deletion, Paths};
use crate::scan::moves::successors::{self, Loss, NewFile, Place};
use crate::state::{Checkpoints, Note, Pairing, Snapshot, State, Stored};
use anyhow::Result;
use kfs_engines::report::Reporter;
use proto::message::FileKind;
use std::collections::{BTreeMap, BTreeSet};

/// The margin for comparing file timestamps with the current time, because they come from a coarser clock.
const TICK_NANOS: i64 = 20_000_000;
/// The most doubts that one round logs. The status lists the others too.
const MAX_NOTICES: usize = 20;
/// The most new files to read only in order to name the likeliest successor.
const MAX_RANKED: usize = 256;

pub struct Doubts {
    kept: BTreeMap<RelPath, Doubt>,
    /// This round's deletions that may really be moves. [`Deletion::Routine`] marks files that have left git's index.
    unexplained: Paths,
    pub checkpoints: Checkpoints,
    full_scan_nanos: Option<i64>,
    /// The missing files that inotify reported as moved. They are stored, so their doubts survive a restart.
    watched: Stored<BTreeSet<RelPath>>,
    /// The paths whose last upload did not fit on the server.
    oversized: BTreeSet<RelPath>,
}

pub struct Context<'a> {
    pub disk: &'a Disk,
    pub pairing: &'a Pairing,
    pub base: &'a Snapshot,
    pub watcher: Option<&'a LocalWatcher>,
    pub events: &'a Events,
    pub reporter: &'a dyn Reporter,
}

struct Doubt {
    successor: RelPath,
    question: String,
    /// Whether the successor's upload is planned. Before its first scan, whether its path is synced.
    expects_upload: bool,
    /// Whether the doubt needs the user's answer, because no upload will resolve it.
    is_stuck: bool,
    noticed_nanos: i64,
}

impl Doubts {
    pub fn load(state: &mut State) -> Result<Doubts> {
        let checkpoints = state.load(Note::Checkpoints)?;
        Ok(Doubts {
            watched: Stored::load(state, Note::WatchedMoves)?,
            oversized: BTreeSet::new(),
            kept: BTreeMap::new(),
            unexplained: Paths::new(),
            checkpoints,
            full_scan_nanos: None,
        })
    }

    /// Adds a doubtful deletion to `scope` if the user has answered, or a scan of its successor may resolve it. It
    /// never adds the successor, because that would repeat a failing upload forever.
    pub fn begin_round(&mut self, scope: &mut Scope, has_answer: bool) {
        if scope.is_everything() {
            self.full_scan_nanos = Some(host::now_nanos() - TICK_NANOS);
        }
        for (path, Doubt { successor, is_stuck, .. }) in &self.kept {
            // A stuck doubt skips plain writes to its successor, because each check searches the whole folder.
            if has_answer || scope.covers_tree(successor) || !is_stuck && scope.covers(successor) {
                scope.add_entry(path.clone());
            }
        }
    }

    /// Adds the paths that an earlier process has seen moved.
    pub fn inherit_moves<'a>(&mut self, paths: impl Iterator<Item = &'a RelPath>) {
        self.watched.extend(paths.cloned());
    }

    /// Checks a doubt again once its successor turns out not to fit, because the deletion may be meant to make room.
    pub fn end_round(&mut self, retries: &Retries, events: &Events) {
        let earlier = std::mem::replace(&mut self.oversized, retries.lacking_space().cloned().collect());
        for (path, Doubt { successor, .. }) in &self.kept {
            if successor.is_within_any(&self.oversized) && !successor.is_within_any(&earlier) {
                events.rescan(path.clone());
            }
        }
    }

    pub fn save(&mut self, state: &mut State) -> Result<()> {
        self.watched.save(state)
    }

    fn keeps(&self, path: &RelPath) -> bool {
        self.kept.contains_key(path) || path.below(&self.kept).next().is_some()
    }

    pub fn planned(&mut self, scope: &Scope, unexplained: Paths) {
        self.kept.retain(|path, _| !scope.covers(path) || unexplained.contains_key(path));
        self.watched.retain(|path| !scope.covers(path) || unexplained.contains_key(path));
        self.unexplained = unexplained;
    }

    /// Removes from `plan` each remote deletion whose file has a possible successor, and records it as a doubt.
    pub fn filter(&mut self, scope: &Scope, items: &Items, plan: &mut Plan, context: &Context) -> Result<()> {
        let (missing, now) = (self.missing(items, &plan.actions, context)?, host::now_nanos());
        let uploads = plan.actions.iter().filter(|it| matches!(it.step, Step::Copy(Side::Remote) | Step::Compare));
        let uploads = BTreeSet::from_iter(uploads.map(|action| action.path.clone()));
        let is_planned = |path: &RelPath| uploads.contains(path) || path.is_within_any(&plan.deferred);
        for doubt in self.kept.values_mut().filter(|doubt| scope.covers(&doubt.successor)) {
            doubt.expects_upload = is_planned(&doubt.successor);
        }
        if let Some(oldest) = missing.iter().map(|(_, node)| node.id.birth_nanos).min() {
            let since = oldest.max(self.checkpoints.uploaded_nanos.min(now));
            let mut files = successors::search(context.disk, context.pairing, context.base, since)?;
            files.retain(|file| !needs_no_wait(&file.path, items));
            let by_name = BTreeMap::from_iter(files.iter().map(|file| (file.path.name(), file)));
            let mut notices = Vec::new();
            for (path, old) in missing {
                let earlier = self.kept.remove(&path);
                let has_birth = |it: &RelPath| items[it].before(Side::Local).is_some_and(|node| node.id.has_birth());
                let departure = path.ancestry().take_while(has_birth).find_map(|it| context.watcher?.departure(&it));
                let loss = match departure {
                    _ if context.has_seen_deletion(&path) => Loss::Deleted,
                    Some(Departure::Left { .. } | Departure::Renamed(_)) => Loss::Moved,
                    _ if self.watched.contains(&path) => Loss::Moved,
                    _ if self.unexplained[&path] != Deletion::File => Loss::Untracked,
                    _ => Loss::Unseen,
                };
                let seen_nanos = match departure {
                    Some(Departure::Left { after_nanos }) => self.checkpoints.complete_nanos.max(after_nanos),
                    _ => self.checkpoints.complete_nanos,
                };
                let fits = |file: &&NewFile| {
                    let is_oversized = file.path.is_within_any(&self.oversized);
                    file.may_continue(old, seen_nanos.min(now))
                        && file.may_hold(&path, &items[&path], loss, is_oversized, context.disk)
                        && earlier.as_ref().is_none_or(|doubt| doubt.admits(file, &path, items))
                };
                // The likeliest files come first, because the question names the successor.
                let is_likely = |file: &&NewFile| match &departure {
                    Some(Departure::Renamed(to)) => file.path == *to,
                    _ => file.may_hold(&path, &items[&path], Loss::Unseen, true, context.disk),
                };
                let likely = files.iter().take(MAX_RANKED).filter(is_likely);
                let Some(file) = by_name.get(path.name()).copied().into_iter().chain(likely).chain(&files).find(fits)
                else {
                    continue;
                };
                self.watched.extend((loss == Loss::Moved).then(|| path.clone()));
                let to = &file.path;
                let known = earlier.as_ref().filter(|doubt| doubt.successor == *to);
                let expects_upload = known.map_or(file.place == Place::Synced, |doubt| doubt.expects_upload);
                if known.is_none() && expects_upload && !is_planned(to) {
                    context.events.rescan(to.clone());
                }
                let is_stuck = !expects_upload;
                let question = format!(
                    "it may have become {to}, which is not uploaded, so the server keeps it; run kfs sync with \
                     --allow-deletes --hold PATH to delete it, or with --undo-deletes --hold PATH to get it back"
                );
                if is_stuck && earlier.as_ref().is_none_or(|doubt| !doubt.is_stuck) {
                    notices.push(format!("skipped {path}: {}", with_path(&question, &path)));
                }
                let noticed_nanos = earlier.map_or(now + TICK_NANOS, |doubt| doubt.noticed_nanos);
                self.kept
                    .insert(path, Doubt { successor: to.clone(), question, expects_upload, is_stuck, noticed_nanos });
            }
            notices.into_iter().take(MAX_NOTICES).for_each(|line| context.reporter.notice(line));
        }
        plan.actions.retain(|action| action.step != Step::Delete(Side::Remote) || !self.keeps(&action.path));
        Ok(())
    }

    /// Advances the checkpoints to the last full scan, unless a doubt remains. Call this when all deletions but the
    /// doubtful ones are done. With `has_failures`, uploads may be missing, so `uploaded_nanos` does not advance.
    pub fn settled(&mut self, state: &mut State, has_failures: bool) -> Result<()> {
        if let Some(complete_nanos) = self.full_scan_nanos.take_if(|_| self.kept.is_empty()) {
            let uploaded_nanos = if has_failures { self.checkpoints.uploaded_nanos } else { complete_nanos };
            self.checkpoints = Checkpoints { complete_nanos, uploaded_nanos };
            state.store(Note::Checkpoints, &self.checkpoints)?;
        }
        Ok(())
    }

    pub fn paths(&self) -> impl Iterator<Item = &RelPath> {
        self.kept.keys()
    }

    /// The deletions that wait for an upload.
    pub fn pending(&self) -> impl Iterator<Item = &RelPath> {
        self.kept.iter().filter(|(_, doubt)| !doubt.is_stuck).map(|(path, _)| path)
    }

    /// The deletions that wait for the user, or for an upload that has failed.
    pub fn questions(&self, retries: &Retries) -> Vec<(&RelPath, &str)> {
        let failed = BTreeSet::from_iter(retries.reported().map(|(path, _)| path));
        let stuck = self.kept.iter().filter(|(_, doubt)| doubt.is_stuck || failed.contains(&doubt.successor));
        stuck.map(|(path, doubt)| (path, doubt.question.as_str())).collect()
    }

    /// The files that are about to be deleted on the server, and that neither git nor another hard link keeps.
    fn missing(&mut self, items: &Items, actions: &[Action], context: &Context) -> Result<Vec<(RelPath, Node)>> {
        let mut missing = Vec::new();
        for Action { path, .. } in actions.iter().filter(|action| action.step == Step::Delete(Side::Remote)) {
            if let Some(old) = items[path].before(Side::Local).filter(|node| node.kind == FileKind::File)
                && self
                    .unexplained
                    .get(path)
                    .is_some_and(|kind| *kind == Deletion::File || !context.has_seen_deletion(path))
                && context
                    .base
                    .paths_of(Side::Local, old)?
                    .iter()
                    .all(|it| it == path || self.unexplained.contains_key(it))
            {
                missing.push((path.clone(), old));
            } else {
                self.kept.remove(path);
            }
        }
        Ok(missing)
    }
}

impl Context<'_> {
    fn has_seen_deletion(&self, path: &RelPath) -> bool {
        self.watcher.and_then(|watcher| watcher.departure(path)) == Some(Departure::Deleted)
    }
}

impl Doubt {
    /// Whether `file` can be the successor. A file created at a synced path after the doubt arose counts only if it
    /// looks like another save of the same file. Otherwise, a busy folder would delete nothing.
    fn admits(&self, file: &NewFile, missing: &RelPath, items: &Items) -> bool {
        let is_unsent = items.get(&file.path).is_none_or(|item| item.base.is_none());
        file.node.id.birth_nanos <= self.noticed_nanos
            || file.place != Place::Synced
            || is_unsent && [self.successor.name(), missing.name()].contains(&file.path.name())
    }
}

/// Whether a new file must not delay deletions: the server has its content, or its upload needs a deleted name.
fn needs_no_wait(path: &RelPath, items: &Items) -> bool {
    let scanned = |path: &RelPath| items.get(path).filter(|item| item.skip.is_none());
    scanned(path).is_some_and(|item| item.is_unchanged(Side::Local))
        || path.ancestry().any(|above| scanned(&above).is_some_and(Item::has_two_kinds))
}
