//! Snapshots of a local or remote tree. They use none of sync's own scanning or matching.

use super::users::{FILLER_BYTES, PADDING, fill};
use crate::model::{Hash, IGNORE_FILE, RelPath, hash};
use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fmt, fs};

/// Renames keep these prefixes, so a name tells whether a directory is Bob's share, or the one that Alice may share.
pub const TEAM: &str = "team";
pub const CLUB: &str = "club";
/// The target of a linked ignore file. A snapshot has it as the content of the link.
pub const LINKED_RULES: &str = ".kfsignore-linked";
/// Starts the name of a file whose ignore file comes after it.
pub const EXTRACTED: &str = "extracted";
/// Starts the text of an edit that keeps none of the content.
pub const REWRITTEN: &str = "W";

pub type Files = BTreeMap<RelPath, Entry>;

#[derive(Clone, PartialEq)]
pub struct Entry {
    /// Never reused. A link to a share has that of the share's root.
    pub ino: u64,
    /// `None` for a directory.
    pub content: Option<Content>,
}

/// Each write has its own text, except in ignore files.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content {
    text: String,
    hash: Hash,
    /// The line that fills the rest of the file. An edit keeps it.
    filler: Vec<u8>,
}

impl Entry {
    pub fn is_rewritten(&self) -> bool {
        self.content.as_ref().is_some_and(|content| content.text.starts_with(REWRITTEN))
    }

    pub fn is_dir(&self) -> bool {
        self.content.is_none()
    }
}

impl Content {
    pub fn of(bytes: &[u8]) -> Content {
        let text = bytes.split(|byte| *byte == PADDING).next().unwrap_or_default();
        let filler = bytes.iter().skip(text.len() + 2).take(FILLER_BYTES).copied().collect();
        Content { text: String::from_utf8_lossy(text).into_owned(), hash: hash(bytes), filler }
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.40}", self.text.replace('\n', ";"))
    }
}

/// The bytes of a new file, or of an edit of `old`.
pub fn padded(text: &str, size: usize, old: Option<&Entry>) -> Vec<u8> {
    let old = old.filter(|_| !text.starts_with(REWRITTEN));
    let kept = old.and_then(|entry| entry.content.as_ref()).map(|content| content.filler.clone());
    fill(text, size, kept)
}

pub fn read(root: &Path) -> Files {
    let (mut files, mut dirs) = (Files::new(), vec![RelPath::default()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(root.join(dir.as_path())).unwrap().map(Result::unwrap) {
            let (path, meta) = (dir.join(entry.file_name().as_bytes()), entry.metadata().unwrap());
            if !is_reserved(&path) {
                let bytes = || if meta.is_symlink() { LINKED_RULES.into() } else { fs::read(entry.path()).unwrap() };
                let content = (!meta.is_dir()).then(|| Content::of(&bytes()));
                dirs.extend(meta.is_dir().then(|| path.clone()));
                files.insert(path, Entry { ino: meta.ino(), content });
            }
        }
    }
    files
}

pub fn contents(files: &Files) -> impl Iterator<Item = (&RelPath, &Content)> {
    files.iter().filter_map(|(path, entry)| Some((path, entry.content.as_ref()?)))
}

pub fn copies<'a>(files: &'a Files, content: &Content) -> Vec<(&'a RelPath, &'a Entry)> {
    files.iter().filter(|(_, entry)| entry.content.as_ref() == Some(content)).collect()
}

pub fn has(files: &Files, content: &Content) -> bool {
    files.values().any(|entry| entry.content.as_ref() == Some(content))
}

pub fn differences<'a>(one: &'a Files, other: &'a Files) -> Vec<&'a RelPath> {
    let changed = one.iter().filter(|(path, entry)| other.get(*path).is_none_or(|it| it.content != entry.content));
    changed.map(|(path, _)| path).chain(other.keys().filter(|path| !one.contains_key(*path))).collect()
}

/// Knows only the patterns `*SUFFIX` and `PREFIX*`, and their anchored forms such as `/DIR/*SUFFIX`.
pub fn is_ignored(files: &Files, path: &RelPath) -> bool {
    path.ancestry().any(|part| {
        part.ancestry().map(|at| at.parent()).any(|dir| {
            let rules = files.get(&rules_of(files, &dir)).and_then(|entry| entry.content.as_ref());
            rules.into_iter().flat_map(|content| content.text.lines()).any(|line| {
                let (anchor, glob) = line.rsplit_once('/').unwrap_or(("", line));
                let fits = |(start, end): (&str, &str)| is_named(&part, start) && part.name().ends_with(end.as_bytes());
                glob.split_once('*').is_some_and(fits)
                    && anchor.strip_prefix('/').is_none_or(|name| part.parent() == dir.join(name.as_bytes()))
            })
        })
    })
}

/// The file that would have a directory's rules.
pub fn rules_of(files: &Files, dir: &RelPath) -> RelPath {
    let file = dir.join(IGNORE_FILE.as_bytes());
    let content = files.get(&file).and_then(|entry| entry.content.as_ref());
    if content.is_some_and(|it| it.text == LINKED_RULES) { dir.join(LINKED_RULES.as_bytes()) } else { file }
}

pub fn is_reserved(path: &RelPath) -> bool {
    is_named(path, ".kfs") && !is_named(path, IGNORE_FILE)
}

pub fn is_named(path: &RelPath, prefix: &str) -> bool {
    path.name().starts_with(prefix.as_bytes())
}

pub fn may_be_share(path: &RelPath) -> bool {
    is_named(path, TEAM) || is_named(path, CLUB)
}

pub fn share_above(path: &RelPath) -> Option<RelPath> {
    path.parent().ancestry().find(may_be_share)
}

/// The last name, without an extension or the mark of a conflict copy.
pub fn stem(path: &RelPath) -> String {
    String::from_utf8_lossy(path.name()).split(['.', ' ']).find(|part| !part.is_empty()).unwrap_or_default().to_owned()
}

pub fn describe(files: &Files) -> String {
    let show = |(path, entry): (&RelPath, &Entry)| match &entry.content {
        Some(content) => format!("{path}={content:?} "),
        None => format!("{path}/ "),
    };
    files.iter().map(show).collect()
}
