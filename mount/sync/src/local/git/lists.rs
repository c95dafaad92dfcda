//! The files of a repository that are merged entry by entry against their base: `packed-refs` and the stashes.

use super::{STASH_LOG, read_start, reflog};
use crate::local::Disk;
use crate::model::{Content, EntrySet, RelPath, hash};
use proto::chunk::CHUNK_BYTES;

/// About 100,000 refs. A longer list keeps the entries of both sides.
const MAX_BYTES: u64 = 8 << 20;

/// The entries of such a file, if it still has this content.
pub fn read(disk: &Disk, path: &RelPath, content: &Content) -> Option<EntrySet> {
    let is_stash_log = path.as_path().ends_with(STASH_LOG);
    if !is_stash_log && path.name() != b"packed-refs" || content.blocks.len() * CHUNK_BYTES > MAX_BYTES as usize {
        return None;
    }
    let text = read_start(&disk.join(path), MAX_BYTES).ok()?;
    if !text.chunks(CHUNK_BYTES).map(hash).eq(content.blocks.iter().copied()) {
        return None;
    }
    if is_stash_log {
        return Some(EntrySet::of(reflog::entries(&text)));
    }
    let lines = text.split(|byte| *byte == b'\n');
    let names = lines.clone().filter_map(|line| line.splitn(2, |byte| *byte == b' ').nth(1));
    Some(EntrySet::of(lines.chain(names)))
}

/// Whether `packed-refs` gave the ref this value, or none.
pub fn had_ref(packed: &EntrySet, name: &RelPath, id: Option<&[u8]>) -> bool {
    match id {
        Some(id) => packed.contains(&[id, b" ", name.bytes()].concat()),
        None => !packed.contains(name.bytes()),
    }
}
