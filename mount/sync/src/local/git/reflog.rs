//! Merges two versions of a reflog. Each line has a ref's old id, its new id, and who moved it when and why.

use crate::model::EntrySet;
use std::collections::BTreeSet;

/// The lines of `first`, and then those that only `second` has.
pub fn merge(first: &[u8], second: &[u8]) -> Vec<u8> {
    union(first, second).concat()
}

/// Git resolves `stash@{1}` by the old ids, and expects the ref's value on top. The remote ref keeps its value.
pub fn merge_stashes(local: &[u8], remote: &[u8]) -> Vec<u8> {
    let top = entries(remote).next_back();
    let mut merged = Vec::from_iter(union(local, remote).into_iter().map(without_old_id));
    merged.sort_by_key(|entry| Some(*entry) == top);
    chain(&merged)
}

/// The stashes of both sides, without the `synced` entries that one side has dropped. `None` if there are none.
pub fn merge_dropped_stashes(local: &[u8], remote: &[u8], synced: &EntrySet) -> Option<Vec<u8>> {
    let [own, other] = [local, remote].map(|log| BTreeSet::from_iter(entries(log)));
    let dropped = BTreeSet::from_iter(own.symmetric_difference(&other).copied().filter(|it| synced.contains(it)));
    if dropped.is_empty() {
        return None;
    }
    let mut merged = Vec::from_iter(union(local, remote).into_iter().map(without_old_id));
    merged.retain(|entry| !dropped.contains(entry));
    Some(chain(&merged))
}

/// The lines without their old ids, which change when a stash is dropped.
pub fn entries(log: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    lines(log).map(without_old_id)
}

/// The value that the ref must have.
pub fn last_id(log: &[u8]) -> Option<&[u8]> {
    lines(log).next_back().map(|line| field(line, 1))
}

/// Whether the ref has had this value, and has been moved from there.
pub fn has_left(log: &[u8], id: &[u8]) -> bool {
    lines(log).rfind(|line| field(line, 0) == id || field(line, 1) == id).is_some_and(|line| field(line, 1) != id)
}

/// Gives each entry the id of the one before it as its old id.
fn chain(entries: &[&[u8]]) -> Vec<u8> {
    let null_id = vec![b'0'; entries.first().map_or(0, |entry| field(entry, 1).len())];
    let old_ids = std::iter::once(&null_id[..]).chain(entries.iter().map(|entry| field(entry, 1)));
    old_ids.zip(entries).flat_map(|(old_id, entry)| [old_id, *entry].concat()).collect()
}

fn union<'a>(first: &'a [u8], second: &'a [u8]) -> Vec<&'a [u8]> {
    // Dropping a stash changes the old id of the next one.
    let known = BTreeSet::from_iter(lines(first).map(without_old_id));
    lines(first).chain(lines(second).filter(|line| !known.contains(without_old_id(line)))).collect()
}

fn lines(log: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    log.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n"))
}

fn without_old_id(line: &[u8]) -> &[u8] {
    &line[field(line, 0).len()..]
}

fn field(line: &[u8], number: usize) -> &[u8] {
    line.split(|byte| *byte == b' ').nth(number).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_empty_remote_list_leaves_the_stashes_as_they_are() {
        let local = b"0000 1111 anna\tone\n1111 2222 anna\ttwo\n";
        assert_eq!(super::merge_stashes(local, b""), local);
    }
}
