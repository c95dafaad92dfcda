//! Recognises git's own work, which can delete most of a folder without losing anything.
//!
//! Sync never runs git: a synced repository's configuration can name any program.

use crate::local::git::{dot_git, may_have_removed, repository};
use crate::local::{Disk, disk};
use crate::model::{Item, Items, Node, RelPath, Side, Sides, WINDOW};
use crate::plan::{Action, Step};
use crate::remote::Namespaces;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

const MAX_INDEX_BYTES: u64 = 32 << 20;
const MAX_REMOVED_FILES: usize = 200_000;
/// An index entry starts with ten numbers from `stat`, then has an object id, flags and the path.
const STAT_BYTES: usize = 40;
const OBJECT_ID_BYTES: [usize; 2] = [20, 32];
const EXTENDED_FLAG: u16 = 0x4000;
const LENGTH_MASK: usize = 0xfff;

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
                listed[old.other()].iter().for_each(|file| _ = self.removed.remove(&work_tree.join(file)));
                let removed = listed[old].difference(&listed[old.other()]).take(MAX_REMOVED_FILES - self.removed.len());
                self.removed.extend(removed.map(|file| (work_tree.join(file), now)));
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
) -> Option<Sides<BTreeSet<Vec<u8>>>> {
    if nodes.local.size.max(nodes.remote.size) > MAX_INDEX_BYTES {
        return None;
    }
    let mut bytes = Sides::<Vec<u8>>::default();
    disk::open(&disk.locate(path).ok()?).ok()?.take(MAX_INDEX_BYTES).read_to_end(&mut bytes.local).ok()?;
    remote.of(nodes.remote.ino()).read_blocks(path, nodes.remote, |block| bytes.remote.extend(block)).await.ok()?;
    Some(Sides { local: index_paths(&bytes.local)?, remote: index_paths(&bytes.remote)? })
}

/// The index does not name its hash function. With the wrong one, the paths do not have their stated lengths.
fn index_paths(index: &[u8]) -> Option<BTreeSet<Vec<u8>>> {
    OBJECT_ID_BYTES.into_iter().find_map(|id_bytes| parse_index(index, id_bytes))
}

fn parse_index(index: &[u8], id_bytes: usize) -> Option<BTreeSet<Vec<u8>>> {
    let (version, rest) = index.strip_prefix(b"DIRC\0\0\0")?.split_first()?;
    let (count, mut rest) = rest.split_first_chunk().filter(|_| (2..=4).contains(version))?;
    let (mut paths, mut path, mut budget) = (BTreeSet::new(), Vec::new(), MAX_INDEX_BYTES as usize);
    for _ in 0..u32::from_be_bytes(*count) {
        let flags = u16::from_be_bytes(*rest.get(STAT_BYTES + id_bytes..)?.first_chunk()?);
        let mut start = STAT_BYTES + id_bytes + if flags & EXTENDED_FLAG == 0 { 2 } else { 4 };
        // Version 4 has no padding, and a varint replaces what the path shares with the previous one.
        if *version == 4 {
            start += rest.get(start..)?.iter().position(|byte| byte & 0x80 == 0)? + 1;
        }
        let end = start + rest.get(start..)?.iter().position(|byte| *byte == 0)?;
        let length = usize::from(flags) & LENGTH_MASK;
        path.truncate(if *version == 4 { length.checked_sub(end - start)? } else { 0 });
        path.extend(&rest[start..end]);
        budget = budget.checked_sub(length).filter(|_| length > 0 && length == path.len())?;
        paths.insert(path.clone());
        rest = rest.get(if *version == 4 { end + 1 } else { (end + 1).next_multiple_of(8) }..)?;
    }
    // A split index keeps its other entries in a second file.
    (!rest.starts_with(b"link")).then_some(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_index_format_gives_its_paths() {
        for (hash, version) in [("sha1", 2), ("sha1", 3), ("sha1", 4), ("sha256", 2), ("sha256", 4)] {
            let (dir, intent) = (tempfile::tempdir().unwrap(), if version > 2 { "-N" } else { "" });
            let script = format!(
                "git init -q --object-format={hash}; mkdir d; touch ab d/one d/other
                git add d; git add {intent} ab; git update-index --index-version {version}"
            );
            assert!(
                std::process::Command::new("sh")
                    .args(["-ec", &script])
                    .current_dir(&dir)
                    .output()
                    .unwrap()
                    .status
                    .success()
            );
            let index = std::fs::read(dir.path().join(".git/index")).unwrap();
            assert_eq!(index_paths(&index), Some(["ab", "d/one", "d/other"].map(Vec::from).into()), "{hash} {version}");
            assert!((0..200).all(|length| index_paths(&index[..length]).is_none()));
        }
    }
}
