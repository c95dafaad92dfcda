//! Finds the copies of ignored files that came about as a side effect: backups, and the files of a copied directory.
//!
//! Any other copy of a file that is still ignored is deliberate, and so counts as consent.

use crate::local::Disk;
use crate::model::{IGNORE_FILE, Item, Items, RelPath, Scope, Sketch, Skip, has_extension};
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

/// An ignored file is often made from a public one with such a suffix.
const TEMPLATES: [&str; 5] = ["example", "sample", "template", "dist", "in"];

/// The entries that scans have found ignored: for each name, its directories.
#[derive(Default)]
pub struct Ignored(BTreeMap<Vec<u8>, BTreeSet<RelPath>>);

impl Ignored {
    pub fn scanned(&mut self, scope: &Scope, items: &Items) {
        if scope.is_everything() {
            self.0.clear();
        }
        for (path, item) in items {
            if item.skip() == Some(Skip::Ignored) && item.now.local.is_some() {
                self.0.entry(path.name().to_vec()).or_default().insert(path.parent());
            } else if let Some(dirs) = self.0.get_mut(path.name()) {
                dirs.remove(&path.parent());
            }
        }
    }

    /// The entries to withhold because of these new files.
    pub fn find_copies(&self, files: &[(&RelPath, u64)], items: &Items, disk: &Disk) -> BTreeSet<RelPath> {
        let mut found = BTreeSet::new();
        for (file, _) in files.iter().take_while(|_| !self.0.is_empty()) {
            if !file.is_within_any(&found) {
                found.extend(self.copied_entry(file, items, disk));
            }
        }
        found
    }

    /// The file if it is such a copy, or the copy of an ignored directory that contains it.
    fn copied_entry(&self, file: &RelPath, items: &Items, disk: &Disk) -> Option<RelPath> {
        let sketch = LazyCell::new(|| Sketch::read(&disk.join(file)));
        let is_file = |original: &RelPath| disk.join(original).is_file();
        let is_like = |original: &RelPath| Sketch::read(&disk.join(original)).similarity(&sketch).is_some();
        let (dir, name) = (file.parent(), file.name());
        let mut prefixes = (1..name.len()).map(|end| &name[..end]).take_while(|_| !has_extension(file, &TEMPLATES));
        if prefixes.any(|it| {
            self.0.get(it).is_some_and(|dirs| dirs.contains(&dir)) && is_file(&dir.join(it)) && is_like(&dir.join(it))
        }) {
            return Some(file.clone());
        }
        let is_new = |path: &RelPath| items.get(path).is_some_and(Item::is_new_locally);
        let entry = file.ancestry().find(|entry| {
            self.0.get(entry.name()).into_iter().flatten().any(|source| {
                let (original, target) = (file.moved(entry, &source.join(entry.name())), entry.parent());
                // In a new directory, the copy may be incomplete or already edited.
                is_file(&original) && (is_new(&target) || is_like(&original)) && is_in_copy_of(source, entry, disk)
            })
        })?;
        Some(if is_new(&entry) { entry } else { file.clone() })
    }
}

/// Whether the entry's directory has another name in common with `source`, or has nothing else yet and no other rules.
fn is_in_copy_of(source: &RelPath, entry: &RelPath, disk: &Disk) -> bool {
    let names = disk.join(&entry.parent()).read_dir().into_iter().flatten().flatten().map(|it| it.file_name());
    let mut others = names.filter(|name| name.as_encoded_bytes() != entry.name() && name != IGNORE_FILE).peekable();
    let rules = |dir: &RelPath| std::fs::read(disk.join(dir).join(IGNORE_FILE)).ok();
    let has_other_rules = || rules(&entry.parent()).is_some_and(|own| Some(own) != rules(source));
    others.peek().is_none() && !has_other_rules()
        || others.any(|name| disk.join(source).join(name).symlink_metadata().is_ok())
}
