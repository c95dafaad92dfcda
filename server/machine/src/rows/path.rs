//! Finds the path of an inode, for administrators.

use super::schema::{DirentRow, InodeRow, Key, decode, inode_key, prefix_end, table};
use crate::kv::Kv;
use proto::Ino;

/// A table byte, the directory and the name's hash precede the name in an entry's key.
const NAME_OFFSET: usize = 17;
const MAX_PATH_BYTES: usize = 4096;

/// The path from the namespace's root, and the number of directory entries that the search has read. Gives up after
/// `max_entries`, and on an inode that is unlinked or has had names in several directories.
pub fn find_path(kv: &mut dyn Kv, ino: Ino, max_entries: usize) -> (Option<Vec<u8>>, usize) {
    let mut entries = 0;
    let mut search = || {
        let mut path = Vec::new();
        let mut child = ino;
        while child != Ino::root(ino.namespace()) {
            let dir = decode::<InodeRow>(&kv.get(&inode_key(child))?).attr.parent?;
            let prefix = Key::new(table::DIRENT).u64(dir.0).done();
            let mut name = None;
            kv.scan(&prefix, &prefix_end(&prefix), &mut |key, row| {
                entries += 1;
                name = (decode::<DirentRow>(row).ino == child).then(|| key[NAME_OFFSET..].to_vec());
                name.is_none() && entries < max_entries
            });
            path = [b"/".to_vec(), name.filter(|_| path.len() < MAX_PATH_BYTES)?, path].concat();
            child = dir;
        }
        Some(path)
    };
    (search(), entries)
}
