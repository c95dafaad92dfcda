//! Searches the whole local folder for nodes, including its ignored and unselected parts.

use crate::local::{Disk, is_mountpoint};
use crate::model::{Node, Places, RelPath, STATE_DIR, host, policy};
use std::collections::{BTreeSet, VecDeque};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirEntryExt;

/// The current paths of `wanted`. A node that moves meanwhile can be missed, so a deletion needs a second search.
pub(super) fn search(disk: &Disk, wanted: &Places) -> Places {
    let numbers = BTreeSet::from_iter(wanted.keys().map(|key| key.id.ino));
    let (mut found, mut dirs) = (Places::new(), VecDeque::from([(RelPath::default(), false)]));
    while found.len() < wanted.len()
        && let Some((dir, lists_numbers)) = dirs.pop_front()
    {
        let may_match = |entry: &std::fs::DirEntry| {
            !lists_numbers || numbers.contains(&entry.ino()) || entry.file_type().is_ok_and(|kind| kind.is_dir())
        };
        let mut entries =
            Vec::from_iter(std::fs::read_dir(disk.join(&dir)).into_iter().flatten().flatten().filter(may_match));
        entries.sort_by_cached_key(std::fs::DirEntry::file_name);
        for entry in entries.iter().filter(|entry| entry.file_name() != STATE_DIR) {
            let Ok(meta) = entry.metadata() else { continue };
            let (node, path) = (Node::local(&meta), dir.join(entry.file_name().as_bytes()));
            if node.is_dir() && !policy::is_desktop_trash(&path) && !is_mountpoint(&entry.path()) {
                // Most filesystems list true inode numbers, which saves a stat for each file.
                dirs.push_back((path.clone(), entry.ino() == node.id.ino && host::simulated().is_none()));
            }
            if wanted.contains_key(&node.key()) {
                found.insert(node.key(), path);
            }
        }
    }
    found
}
