//! Keeps changes from overtaking a copy that they depend on, while that copy runs or fails.
//!
//! Otherwise, the other side would have a broken repository or database, or no copy of a moved file.

use crate::model::{Items, Node, Prerequisite, RelPath, Scope, Side, journals_of, provided_by, required_by};
use crate::plan::{Action, Plan, Step};
use proto::message::FileKind;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Dependencies {
    /// The prerequisites that each unfinished copy brings to a side.
    copies: BTreeMap<RelPath, Vec<(Side, Need)>>,
    waiting: BTreeMap<RelPath, (Side, Need)>,
    /// Journals whose database has arrived. They must follow it, even if it has changed again.
    released: BTreeSet<RelPath>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// A move between shares keeps the size and the time, but not the inode.
    MovedFile {
        size: u64,
        mtime: (i64, u32),
    },
    Content(Prerequisite),
}

impl Dependencies {
    /// Removes the actions that have to wait. Returns the paths whose wait has ended, which need a scan.
    pub fn filter(&mut self, scope: &Scope, items: &Items, Plan { actions, deferred, .. }: &mut Plan) -> Vec<RelPath> {
        self.copies.retain(|path, _| !scope.covers(path) || path.is_within_any(deferred));
        self.copies.extend(actions.iter().filter_map(|action| Some((action.path.clone(), provides(action, items)?))));
        self.waiting.retain(|path, _| !scope.covers(path));
        self.released.retain(|path| !scope.covers(path) || items.contains_key(path));
        let missing = BTreeSet::from_iter(self.copies.values().flatten());
        let ready = self.waiting.extract_if(.., |path, need| !missing.contains(&*need) || self.released.contains(path));
        let ready = Vec::from_iter(ready.map(|(path, _)| path));
        // A directory's deletion comes after those of its entries.
        actions.retain(|action| {
            let own = needs(action, items).into_iter().find(|need| missing.contains(need));
            let below = action.path.below(&self.waiting).next().filter(|_| action.is_delete());
            let need = own.or(below.map(|(_, need)| need.clone())).filter(|_| !self.released.contains(&action.path));
            let Some(need) = need else { return true };
            self.waiting.insert(action.path.clone(), need);
            false
        });
        ready
    }

    /// Notes that the path's action has succeeded.
    pub fn done(&mut self, path: &RelPath) {
        self.released.remove(path);
        if self.copies.remove(path).is_some() {
            let journals = journals_of(path);
            self.released.extend(journals.into_iter().filter(|journal| self.waiting.contains_key(journal)));
        }
    }

    pub fn paths(&self) -> impl Iterator<Item = &RelPath> {
        self.waiting.keys()
    }
}

fn provides(Action { path, step }: &Action, items: &Items) -> Option<Vec<(Side, Need)>> {
    let Step::Copy(side) = *step else { return None };
    let source = items[path].now[side.other()]?;
    let content = provided_by(path, source.size, items[path].now[side].is_some());
    Some(content.map(Need::Content).chain(moved(source)).map(|need| (side, need)).collect())
}

fn needs(action: &Action, items: &Items) -> Vec<(Side, Need)> {
    let (Step::Copy(side) | Step::Delete(side)) = action.step else { return Vec::new() };
    let path = &action.path;
    let file = items[path].before(side.other()).filter(|_| action.is_delete()).and_then(moved);
    let content = required_by(path, action.is_delete()).into_iter().map(Need::Content);
    content.chain(file).map(|need| (side, need)).collect()
}

fn moved(Node { kind, size, mtime, .. }: Node) -> Option<Need> {
    (kind == FileKind::File && size > 0).then_some(Need::MovedFile { size, mtime: (mtime.secs, mtime.nanos) })
}
