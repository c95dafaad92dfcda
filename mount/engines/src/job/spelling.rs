//! Pairs the names of a source with a local directory whose filesystem may ignore case or Unicode normalisation.
//!
//! The filesystem decides which names are the same: a lookup finds an entry that its listing spells differently. Inode
//! numbers cannot always say which entry that is, because FUSE drivers give each spelling its own.

use super::{Node, Top};
use crate::error::{Error, message};
use crate::report::Failures;
use kfs_base::escape::shown;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;
use unicode_normalization::UnicodeNormalization;

type Entries = BTreeMap<OsString, Node>;

/// Two names that lead to one entry of the target.
#[derive(Debug, PartialEq, Eq)]
pub struct Clash {
    pub skipped: OsString,
    pub kept: OsString,
}

/// Whether some filesystem would take two of the names for one.
pub fn may_clash<'n>(mut names: impl Iterator<Item = &'n OsString>) -> bool {
    let mut seen = HashSet::new();
    !names.all(|name| seen.insert(folded(name)))
}

/// Gives each listed entry the name under which a lookup has `found` it, so that it is no extra. `is_source` tells the
/// names that have a source.
pub fn respell(listed: &mut Entries, found: Entries, is_source: impl Fn(&OsStr) -> bool) -> Vec<Clash> {
    let mut clashes = Vec::new();
    if found.is_empty() {
        return clashes;
    }
    // The name that each listed entry has now.
    let mut by_folding = HashMap::<_, _>::from_iter(listed.keys().map(|name| (folded(name), name.clone())));
    let has_listing = !listed.is_empty();
    for (name, node) in found {
        if has_listing {
            let same = by_folding.get(&folded(&name)).cloned();
            match same {
                Some(kept) if is_source(&kept) => {
                    clashes.push(Clash { skipped: name, kept });
                    continue;
                }
                Some(other) => {
                    listed.remove(&other);
                    by_folding.insert(folded(&name), name.clone());
                }
                // The filesystem has a rule of its own, so any entry that looks the same may be this one.
                None => listed.retain(|other, entry| is_source(other) || !entry.facts().is_unchanged(&node.facts())),
            }
        }
        listed.insert(name, node);
    }
    clashes
}

/// Fails each named local target that exists only as another one's entry.
pub fn drop_clashing(tops: &mut Vec<Top>, failures: &Failures<'_>) {
    let key = |top: &Top| match (&top.target, top.path.parent(), top.path.file_name()) {
        (Some(Node::Local(_)), Some(dir), Some(name)) => Some(dir.join(folded(name))),
        _ => None,
    };
    let mut counts = HashMap::new();
    for key in tops.iter().filter_map(key) {
        *counts.entry(key).or_insert(0) += 1;
    }
    tops.retain(|top| {
        let has_twin = key(top).is_some_and(|key| counts[&key] > 1);
        !has_twin || ensure_spelled(&top.path).map_err(|clash| failures.add(clash)).is_ok()
    });
}

/// Fails if the entry that has just appeared at a local path is there under another spelling.
pub fn ensure_spelled(path: &Path) -> Result<(), Error> {
    let Some(name) = path.file_name() else { return Ok(()) };
    let entries = fs::read_dir(Path::new(".").join(path).with_file_name("")).into_iter().flatten().flatten();
    let names = Vec::from_iter(entries.map(|entry| entry.file_name()));
    if names.iter().any(|listed| listed == name) || path.symlink_metadata().is_err() {
        return Ok(());
    }
    let wanted = folded(name);
    match names.into_iter().find(|listed| folded(listed) == wanted) {
        Some(kept) => Err(clash(path, &kept)),
        None => Err(clash(path, "another name".as_ref())),
    }
}

pub fn clash(skipped: &Path, kept: &OsStr) -> Error {
    message!(
        "skipped {}: its filesystem cannot tell that name from {}; rename one of them",
        shown(skipped),
        shown(kept)
    )
}

/// Equal for the names that common filesystems take for one. Those of Windows also drop final dots and spaces.
fn folded(name: &OsStr) -> String {
    let text = name.to_string_lossy();
    text.trim_end_matches(['.', ' ']).nfd().flat_map(char::to_uppercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names that the target has for the job, and the clashes.
    fn pair(listed: &[&str], found: &[&str], sources: &[&str]) -> (Vec<String>, Vec<Clash>) {
        let dir = tempfile::tempdir().unwrap();
        // Entries look the same if their names have the same length.
        let entry = |name: &&str| {
            let path = dir.path().join(name.len().to_string());
            if !path.exists() {
                fs::write(&path, name).unwrap();
            }
            (OsString::from(name), Node::from(path.metadata().unwrap()))
        };
        let mut listed = listed.iter().map(entry).collect();
        let is_source = |name: &OsStr| sources.iter().any(|source| name == *source);
        let clashes = respell(&mut listed, found.iter().map(entry).collect(), is_source);
        (listed.into_keys().map(|name| name.into_string().unwrap()).collect(), clashes)
    }

    #[test]
    fn an_entry_that_a_source_leads_to_is_no_extra() {
        for (old, new) in [("album", "Album"), ("e\u{301}", "\u{c9}"), ("notes", "notes."), ("a_b", "a:b")] {
            let (names, clashes) = pair(&[old, "0 an extra"], &[new], &[new]);
            assert_eq!(names, ["0 an extra", new]);
            assert_eq!(clashes, []);
        }
    }

    #[test]
    fn two_sources_of_one_entry_clash() {
        let clash = |skipped: &str, kept: &str| vec![Clash { skipped: skipped.into(), kept: kept.into() }];
        let sources = ["Readme", "readme"];
        assert_eq!(pair(&["readme"], &["Readme"], &sources), (vec!["readme".into()], clash("Readme", "readme")));
        assert_eq!(pair(&["README"], &sources, &sources), (vec!["Readme".into()], clash("readme", "Readme")));
    }
}
