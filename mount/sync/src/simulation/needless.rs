//! Checks that something has happened which justifies each question.

use super::checker::{FolderState, Rule, Violation};
use super::files::{Files, contents, is_named, may_be_share};
use super::script::{Edit, Place, User};
use crate::model::{FEW_FILES, RelPath};
use std::collections::BTreeSet;

/// The events of a run that can justify a question.
#[derive(Default)]
pub struct Causes {
    /// A directory that has lost all its entries then looks like a new one.
    pub lacks_birth_times: bool,
    /// The devices that have held a single file. After a restart, such a hold can outlast its reason.
    has_held_file: BTreeSet<usize>,
    /// The files that have left their path in any place.
    departed: u64,
    /// A share's directory has been removed, moved or made.
    has_touched_share: bool,
    /// A restore or revert has deleted any number of files.
    has_bulk_change: bool,
    moved_in: BTreeSet<Place>,
}

impl Causes {
    pub fn edited(&mut self, place: Place, edit: &Edit, before: &Files) {
        self.has_touched_share |= may_be_share(edit.target());
        let (Edit::Move(tree, _) | Edit::Remove(tree)) = edit else { return };
        self.departed += contents(before).filter(|(path, _)| path.is_within(tree)).count() as u64;
        self.has_touched_share |= before.keys().any(|path| path.is_within(tree) && may_be_share(path));
        if matches!(edit, Edit::Move(..)) {
            self.moved_in.insert(place);
        }
    }

    pub fn changed_in_bulk(&mut self) {
        self.has_bulk_change = true;
    }

    pub fn check(&mut self, device: usize, folder: &FolderState) -> Result<(), Violation> {
        for question in folder.status.questions() {
            let (kind, paths) = question.split_once(": ").unwrap();
            let has_moved = self.moved_in.contains(&Place::Device(device));
            let is_justified = match kind {
                "mass_deletion" => {
                    let is_many = self.departed > FEW_FILES || self.departed >= folder.status.files().max(2);
                    is_many || self.has_touched_share || self.has_bulk_change || self.has_held_file.contains(&device)
                }
                "moved_to_unsynced" => has_moved && !folder.status.has_no_delete(),
                // An unrelated file may have got the missing one's name.
                "may_have_moved" => {
                    self.has_held_file.insert(device);
                    self.departed > 0 && !folder.status.has_no_delete()
                }
                "rule_ended" => paths.split(", ").all(|path| can_be_ignored(&path.into())),
                "private_copy" => folder.files.keys().any(can_be_ignored),
                "unselected" | "rename_waits" => !self.moved_in.is_empty() || self.has_bulk_change,
                "share_path" | "share_replaced" | "unshared" => {
                    let looks_new = self.lacks_birth_times && self.departed > 0;
                    (self.has_touched_share || looks_new) && folder.user == User::Alice
                }
                _ => false,
            };
            if !is_justified {
                return Rule::Needless.broken(format!("device {device} asks about {question}"));
            }
        }
        Ok(())
    }
}

/// Whether any rule that the generator writes matches the name.
fn can_be_ignored(path: &RelPath) -> bool {
    is_named(path, "cache") || [".key", ".log", ".pay"].iter().any(|suffix| path.name().ends_with(suffix.as_bytes()))
}
