//! Finds the swap and backup files that editors keep beside a file. They have its content but their own history.

use super::deleted::Directory;
use super::versions;
use crate::error::Result;
use crate::remote::{Tree, child};
use proto::Name;
use proto::message::FormerEntry;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};

/// The prefixes and suffixes of copies made by Vim, Emacs, nano, Kate, JetBrains IDEs, `sed` and `patch`.
const AFFIXES: [(&str, &str); 11] = [
    ("", "~"),
    ("", ".bak"),
    ("", ".old"),
    ("", ".orig"),
    ("", ".save"),
    ("", ".tmp"),
    ("", "___jb_old___"),
    ("", "___jb_tmp___"),
    ("#", "#"),
    (".", ".un~"),
    (".", ".kate-swp"),
];

pub struct EditorFiles {
    /// The file's tree, and its folder from before sharing.
    trees: Vec<Tree>,
    /// All paths that the file has had.
    paths: BTreeSet<OsString>,
}

impl EditorFiles {
    /// Collects the paths that a file has had. Call this before a purge, which erases the former names.
    pub async fn of(home: &Tree, path: &OsStr) -> Result<EditorFiles> {
        let tree = home.enter(path).await?;
        let former = versions::list(&tree, path).await?.into_iter().map(|named| named.path);
        let paths = former.chain([path.to_owned()]).collect();
        let original = super::purge::before_sharing(home, &tree, path).await?;
        Ok(EditorFiles { trees: original.into_iter().chain([tree]).collect(), paths })
    }

    /// Lists the editor files that exist now or in history.
    pub async fn list(&self) -> Result<BTreeSet<OsString>> {
        let mut found = BTreeSet::new();
        for (tree, path) in self.trees.iter().flat_map(|tree| self.paths.iter().map(move |path| (tree, path))) {
            let names = tree.names(path)?;
            let Some((file, parents)) = names.split_last() else { continue };
            let dir = Directory::open(tree, path, parents).await?;
            let mut add = |name: &Name| {
                found.extend(belongs_to(name.as_bytes(), file.as_bytes()).then(|| child(&dir.path, name)));
            };
            let add_former = |entry: FormerEntry| {
                if !entry.was_renamed {
                    add(&entry.name);
                }
            };
            dir.each_former(tree, None, add_former).await?;
            if let Some(ino) = dir.live
                && tree.linked_inode(path, ino).await?.is_some()
            {
                tree.entries(ino).await?.keys().for_each(add);
            }
        }
        Ok(found)
    }
}

fn belongs_to(name: &[u8], file: &[u8]) -> bool {
    let rest = |prefix: &str| name.strip_prefix(prefix.as_bytes())?.strip_prefix(file);
    // Vim counts down from `.swp`, and adds no second dot to a hidden name.
    let is_swap = [rest("."), rest("")].iter().any(|rest| matches!(rest, Some([b'.', b's', b'w', b'a'..=b'z'])));
    let is_numbered = rest("").is_some_and(|rest| rest.starts_with(b".~") || rest.starts_with(b".save."));
    is_swap || is_numbered || AFFIXES.iter().any(|(prefix, suffix)| rest(prefix) == Some(suffix.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn editors_copies_are_told_from_similar_names() {
        for name in [".key.swp", ".key.swo", "key~", "#key#", "key.~12~", "key.save.1", ".key.un~"] {
            assert!(belongs_to(name.as_bytes(), b"key"), "{name}");
        }
        for name in ["key", ".key", "key.pub", "keys~", ".keys.swp", "key.swift"] {
            assert!(!belongs_to(name.as_bytes(), b"key"), "{name}");
        }
        assert!(belongs_to(b".env.swp", b".env"));
    }
}
