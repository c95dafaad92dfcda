//! Names conflict copies.

use super::git::{Kind, classify};
use crate::model::{RelPath, host, is_git_metadata};
use proto::Name;
use std::path::Path;

const MARK: &str = " (conflict ";
/// Git fails on a ref whose name has a space. A valid name also keeps the ref's commits from being pruned.
const GIT_MARK: &str = ".kfs-conflict-";
const MAX_EXTENSION_BYTES: usize = 16;

/// The paths to try for a copy of `path` in the folder `root`. `origin` says where that version was made.
pub fn candidates<'a>(root: &Path, path: &'a RelPath, origin: &str) -> impl Iterator<Item = RelPath> + use<'a> {
    let exists = |path: &RelPath| root.join(path.as_path()).exists();
    let is_git = is_git_metadata(path, exists) || classify(path, exists).is_some();
    let label = format!("{origin} {}", host::local_time().strftime("%Y-%m-%d %H%M%S"));
    let labels = std::iter::once(label.clone()).chain((2..1000).map(move |number| format!("{label} {number}")));
    let dir = directory(root, path);
    labels.map(move |label| dir.join(&conflict_name(path.name(), &label, is_git)))
}

/// Where the copies of `path` lie. Directly in `refs`, a ref is neither a branch nor a tag, so git does not push it.
pub fn directory(root: &Path, path: &RelPath) -> RelPath {
    match classify(path, |part| root.join(part.as_path()).exists()) {
        Some((repository, Kind::Ref)) if path.parent() != repository => repository.join(b"refs"),
        _ => path.parent(),
    }
}

/// The conflict copy of a ref that has no file of its own.
pub fn rescued_ref(repository: &RelPath, name: &[u8], label: &str) -> RelPath {
    repository.join(b"refs").join(&conflict_name(name, label, true))
}

pub fn host_name() -> String {
    if host::simulated().is_some() {
        return "simulated".to_owned();
    }
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().replace(['/', '\n'], "")
}

pub fn is_conflict_copy(path: &RelPath) -> bool {
    let shape = String::from_utf8_lossy(path.name()).replace(|letter: char| letter.is_ascii_digit(), "0");
    shape.contains(GIT_MARK) || shape.split_once(MARK).is_some_and(|(_, label)| label.contains(" 0000-00-00 000000"))
}

/// Whether it is a conflict copy inside a git repository.
pub fn is_in_repository(copy: &RelPath) -> bool {
    String::from_utf8_lossy(copy.name()).contains(GIT_MARK)
}

fn conflict_name(name: &[u8], label: &str, is_git: bool) -> Vec<u8> {
    let dot =
        name.iter().rposition(|byte| *byte == b'.').filter(|dot| *dot > 0 && name.len() - dot <= MAX_EXTENSION_BYTES);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let mark = match is_git {
        true => format!("{GIT_MARK}{}", label.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-")),
        false => format!("{MARK}{label})"),
    };
    let room = stem.len().min(Name::MAX_BYTES - mark.len() - extension.len());
    let kept = std::str::from_utf8(stem).map_or(room, |text| text.floor_char_boundary(room));
    [&stem[..kept], mark.as_bytes(), extension].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mark_with_a_time_is_a_conflict_copy() {
        assert!(candidates(Path::new("/none"), &"a.txt".into(), "pc").take(2).all(|path| is_conflict_copy(&path)));
        assert!(!is_conflict_copy(&"minutes (conflict of interest).txt".into()));
    }

    #[test]
    fn conflict_names_keep_the_extension_and_fit() {
        let name = |name: &str| String::from_utf8(conflict_name(name.as_bytes(), "pc 1", false)).unwrap();
        assert_eq!(name("a.b.txt"), "a.b (conflict pc 1).txt");
        assert_eq!(name(".profile"), ".profile (conflict pc 1)");
        assert_eq!(name(&format!("{}.txt", "ä".repeat(125))).len(), 254);
        assert_eq!(conflict_name(b"main", "pc..~ 1", true), b"main.kfs-conflict-pc----1");
    }
}
