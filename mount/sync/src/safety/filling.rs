//! Delays the uploads from a new directory while it grows, because its ignore file may come last.

use crate::local::Disk;
use crate::model::{Item, Items, RelPath, Scope, Side, Stamp, host, is_git_metadata};
use crate::plan::{Action, Step};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const QUIET: Duration = Duration::from_secs(1);
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The topmost new directories, whose uploads may have to wait.
#[derive(Default)]
pub struct Filling(BTreeMap<RelPath, NewDir>);

struct NewDir {
    deadline: Instant,
    quiet_at: Instant,
    /// The paths seen below the directory, with their sizes.
    entries: BTreeMap<RelPath, u64>,
}

impl Filling {
    /// Removes the uploads that have to wait.
    pub fn filter(&mut self, scope: &Scope, items: &Items, actions: &mut Vec<Action>, disk: &Disk) {
        let now = Instant::now();
        self.0.retain(|_, dir| !dir.entries.is_empty() || now < dir.deadline);
        let renames = actions.iter().filter(|action| matches!(action.step, Step::Rename { .. }));
        let needed = BTreeSet::from_iter(renames.flat_map(|rename| rename.path.ancestry()));
        let is_new = |Action { path, step }: &Action| {
            matches!(step, Step::Mkdir(Side::Remote) | Step::Copy(Side::Remote)) && items[path].base.is_none()
        };
        for Action { path, step } in actions.iter().filter(|action| is_new(action)) {
            // Git's refs must not overtake a new directory of objects.
            let is_git = || is_git_metadata(path, |part| disk.join(part).exists());
            if *step == Step::Mkdir(Side::Remote)
                && !self.0.contains_key(path)
                && self.top_of(path).is_none()
                && !is_git()
            {
                let quiet_at = now + QUIET.saturating_sub(age(path, items));
                let entries = path.below(items).map(|(entry, item)| (entry.clone(), size(item))).collect();
                self.0.insert(path.clone(), NewDir { deadline: now + MAX_WAIT, quiet_at, entries });
            }
        }
        self.0.retain(|top, dir| {
            let sizes = top.below(items).map(|(path, item)| (path.clone(), size(item)));
            let was_empty = dir.entries.is_empty();
            if sizes.filter(|(path, bytes)| dir.entries.insert(path.clone(), *bytes) < Some(*bytes)).count() > 0 {
                if was_empty {
                    dir.deadline = now + MAX_WAIT;
                }
                dir.quiet_at = (now + QUIET).min(dir.deadline);
            }
            dir.entries.is_empty() || now < dir.quiet_at || !scope.covers_tree(top)
        });
        actions
            .retain(|action| !is_new(action) || needed.contains(&action.path) || self.top_of(&action.path).is_none());
    }

    /// The directories that need another scan, and when.
    pub fn waiting(&self) -> impl Iterator<Item = (&RelPath, Instant)> {
        self.0.iter().filter(|(_, dir)| !dir.entries.is_empty()).map(|(top, dir)| (top, dir.quiet_at))
    }

    fn top_of(&self, path: &RelPath) -> Option<RelPath> {
        path.parent().ancestry().find(|dir| self.0.contains_key(dir))
    }
}

fn size(item: &Item) -> u64 {
    item.now.local.map_or(0, |node| node.size)
}

/// The time since a file in the directory last changed; zero if it has none.
fn age(dir: &RelPath, items: &Items) -> Duration {
    let times = dir.below(items).filter_map(|(_, item)| match item.now.local?.stamp {
        Stamp::Ctime(time) | Stamp::RecentCtime(time) => Some(Duration::new(time.secs.max(0) as u64, time.nanos)),
        _ => None,
    });
    times.max().map_or(Duration::ZERO, |newest| Duration::from_nanos(host::now_nanos() as u64).saturating_sub(newest))
}
