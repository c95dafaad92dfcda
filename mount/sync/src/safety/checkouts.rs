//! Recognises git's own work, which can delete most of a folder without losing anything.
//!
//! Sync never runs git: a synced repository's configuration can name any program.

use crate::local::Disk;
use crate::local::git::{Index, MAX_INDEX_BYTES, dot_git, may_have_removed, repository};
use crate::model::{Item, Items, Node, RelPath, Side, Sides, WINDOW};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const MAX_REMOVED_FILES: usize = 200_000;

#[derive(Default)]
pub struct Checkouts {
    /// The files that have recently left a repository's index, as in a checkout, a merge or `git rm`.
    removed: BTreeMap<RelPath, Instant>,
    /// The plan's deletions in shares that a repository around the share may have made.
    from_shares: BTreeSet<RelPath>,
}

impl Checkouts {
    /// Compares both versions of each index that is about to be replaced. An unreadable one exempts no deletion.
    pub async fn observe(
        &mut self,
        items: &Items,
        actions: &[Action],
        has_pending: bool,
        complete_nanos: i64,
        disk: &Disk,
        remote: &Namespaces,
    ) {
        self.removed.retain(|_, at| at.elapsed() < WINDOW);
        // Git deletes files before it writes the index, but other machines receive the index first.
        let is_deleting = has_pending || actions.iter().any(Action::is_delete);
        for Action { path, step } in actions {
            if let Step::Copy(old) = *step
                && path.as_path().ends_with(".git/index")
                && (old == Side::Local || is_deleting)
                && let Some(nodes) = items[path].both()
                && let Some(listed) = read_both(path, nodes, disk, remote).await
            {
                let (work_tree, now) = (path.parent().parent(), Instant::now());
                listed[old.other()].iter().for_each(|file| _ = self.removed.remove(&work_tree.join(file.bytes())));
                let removed = listed[old].difference(&listed[old.other()]).take(MAX_REMOVED_FILES - self.removed.len());
                self.removed.extend(removed.map(|file| (work_tree.join(file.bytes()), now)));
            }
        }
        let is_taken = |path: &RelPath| {
            let share = path.ancestry().find(|dir| items.get(dir).is_some_and(Item::is_share));
            let share = share.or_else(|| remote.top.client.namespace().is_share().then(RelPath::default));
            let file = disk.join(path);
            let outer = share.and_then(|share| dot_git(&file).filter(|git| !git.starts_with(disk.join(&share))));
            let written = items[path].before(Side::Local).and_then(|node| node.ctime_nanos()).unwrap_or(0);
            let seen = SystemTime::UNIX_EPOCH + Duration::from_nanos(written.max(complete_nanos).max(0) as u64);
            outer.is_some_and(|dot_git| self.has_removed(path) || may_have_removed(&repository(dot_git), seen))
        };
        let deleted = actions.iter().filter(|action| action.step == Step::Delete(Side::Remote));
        self.from_shares = deleted.map(|action| action.path.clone()).filter(is_taken).collect();
    }

    /// The members of that share do not have the repository, so they would lose the file.
    pub fn has_taken_from_share(&self, path: &RelPath) -> bool {
        self.from_shares.contains(path)
    }

    pub fn has_removed(&self, path: &RelPath) -> bool {
        self.removed.contains_key(path)
    }
}

async fn read_both(
    path: &RelPath,
    nodes: Sides<Node>,
    disk: &Disk,
    remote: &Namespaces,
) -> Option<Sides<BTreeSet<RelPath>>> {
    if nodes.local.size.max(nodes.remote.size) > MAX_INDEX_BYTES {
        return None;
    }
    let paths = |index: Index| index.files.into_keys().collect();
    let local = paths(Index::read(&disk.locate(path).ok()?)?);
    let mut bytes = Vec::new();
    remote.of(nodes.remote.ino()).read_blocks(path, nodes.remote, |block| bytes.extend(block)).await.ok()?;
    Some(Sides { local, remote: paths(Index::parse(&bytes, &disk.join(path))?) })
}
