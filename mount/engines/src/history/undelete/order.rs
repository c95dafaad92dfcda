//! Puts each directory before the paths in it. Those would create it, and an existing directory is not undeleted.

use crate::remote::names;
use std::collections::BTreeMap;
use std::ffi::OsString;

#[derive(Clone, Copy)]
pub struct Argument {
    pub index: usize,
    /// Whether an earlier argument is this path or a directory above it.
    pub is_nested: bool,
}

/// Otherwise keeps the order of `paths`.
pub fn parents_first(paths: &[OsString]) -> Vec<Argument> {
    let mut first_index = BTreeMap::new();
    for (index, path) in paths.iter().enumerate() {
        if let Ok(names) = names(path) {
            first_index.entry(names).or_insert(index);
        }
    }
    let mut is_placed = vec![false; paths.len()];
    let mut arguments = Vec::new();
    for (own_index, path) in paths.iter().enumerate() {
        // An invalid path fails in its own turn.
        let names = names(path).unwrap_or_default();
        let enclosing = (0..=names.len()).filter_map(|depth| first_index.get(&names[..depth]).copied());
        for (level, index) in enclosing.chain([own_index]).enumerate() {
            if !is_placed[index] {
                is_placed[index] = true;
                arguments.push(Argument { index, is_nested: level > 0 });
            }
        }
    }
    arguments
}
