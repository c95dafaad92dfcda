//! Searches the whole local folder for missing nodes, including its ignored and unselected parts.

use crate::local::{Disk, Walk};
use crate::model::{Node, Places, RelPath, host, is_build_name, is_desktop_trash};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirEntryExt;

const MAX_NAMESAKES: usize = 16;

#[derive(Default)]
pub(super) struct Found {
    pub places: Places,
    /// By name, other files that have a wanted name and have changed since the given time.
    pub namesakes: BTreeMap<Vec<u8>, Vec<(RelPath, Node)>>,
}

/// A node that moves meanwhile can be missed, so a deletion needs a second search.
pub(super) fn search(disk: &Disk, wanted: &Places, since_nanos: i64) -> Found {
    let numbers = BTreeSet::from_iter(wanted.keys().map(|key| key.id.ino));
    let names = BTreeSet::from_iter(wanted.values().map(RelPath::name));
    let (mut found, mut walk) = (Found::default(), Walk::new(disk, [(RelPath::default(), (false, false))]));
    while found.places.len() < wanted.len()
        && let Some((_, (lists_numbers, is_generated), entries)) = walk.next()
    {
        for listed in entries {
            let (path, number) = (&listed.path, listed.entry.ino());
            let is_namesake = !is_generated && names.contains(path.name());
            let may_match = listed.is_dir || is_namesake || !lists_numbers || numbers.contains(&number);
            let Some(Ok(meta)) = may_match.then(|| listed.entry.metadata()) else { continue };
            let node = Node::local(&meta);
            if !is_desktop_trash(path) {
                // Most filesystems list true inode numbers, which saves a stat for each file.
                let lists_numbers = number == node.id.ino && host::simulated().is_none();
                walk.enter(&listed, (lists_numbers, is_generated || is_build_name(path) || path.name() == b".git"));
            }
            if wanted.contains_key(&node.key()) {
                found.places.insert(node.key(), listed.path);
            } else if is_namesake && node.has_changed_since(since_nanos) {
                let others = found.namesakes.entry(path.name().to_vec()).or_default();
                others.extend((others.len() < MAX_NAMESAKES).then_some((listed.path, node)));
            }
        }
    }
    found
}
