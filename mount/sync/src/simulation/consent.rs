//! Tracks what sync may publish or delete only with its user's consent, apart from ignored files.

use super::checker::{Rule, Violation};
use super::files::{self, Content, Files, contents, copies};
use super::model::{Lineage, Model};
use super::needless::Causes;
use super::script::{Edit, Place};
use crate::model::RelPath;
use proto::Ino;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Consent {
    pub causes: Causes,
    /// The folder whose deletions are no consent to delete on the server.
    pub no_delete: Option<Place>,
    /// The files that the server had at the last check and that nobody has deleted, with their path then.
    kept: BTreeMap<Lineage, RelPath>,
    /// Directories with the name of a share that a user has made.
    lookalikes: BTreeSet<u64>,
    /// Those of them that no sync has seen yet.
    unseen: BTreeSet<u64>,
    /// The contents of such a directory when another of its name was shared.
    private: BTreeMap<Content, Place>,
    /// A user has moved a lookalike away, which keeps it private.
    pub has_private_lookalike: bool,
    /// A user has made a directory with the name of Bob's share.
    pub has_team_lookalike: bool,
}

impl Consent {
    /// `model` already has the edit.
    pub fn edited(&mut self, model: &Model, place: Place, edit: &Edit, before: &Files, after: &Files) {
        self.causes.edited(place, edit, before);
        if self.no_delete == Some(place) {
            if matches!(edit, Edit::Remove(_)) {
                return;
            }
            // A file that is moved to a freed file's path becomes that file's next version.
            let arrived = Vec::from_iter(after.keys().filter(|path| path.is_within(edit.target())));
            self.kept.retain(|_, old| before.contains_key(old) || !arrived.contains(&&*old));
        }
        let (target, written) = (edit.target(), model.file_at(after, edit.target()));
        for path in before.keys().filter(|path| path.is_within(target) && after.get(*path) != before.get(*path)) {
            self.kept.retain(|file, _| Some(*file) == written || Some(*file) != model.file_at(before, path));
        }
        // Another file at the old name is a save of that name.
        self.kept.retain(|file, old| written.is_none_or(|new| new == *file) || old.name() != target.name());
        match edit {
            Edit::Mkdir(dir) if files::may_be_share(dir) => {
                self.has_team_lookalike |= files::is_named(dir, files::TEAM);
                self.lookalikes.insert(after[dir].ino);
                self.unseen.insert(after[dir].ino);
            }
            Edit::Move(..) => {
                for (_, entry) in after.iter().filter(|(path, _)| path.is_within(target)) {
                    self.has_private_lookalike |= self.lookalikes.contains(&entry.ino);
                    self.private.retain(|content, _| entry.content.as_ref() != Some(content));
                }
            }
            _ => {}
        }
    }

    /// A sync has run, or may have.
    pub fn scanned(&mut self, local: &Files) {
        local.values().for_each(|entry| _ = self.unseen.remove(&entry.ino));
    }

    pub fn shared(&mut self, dir: &RelPath, place: Place, local: &Files) {
        if local.get(dir).is_some_and(|entry| self.unseen.contains(&entry.ino)) {
            let inside = contents(local).filter(|(path, _)| path.is_within(dir) && !files::is_named(path, "."));
            self.private.extend(inside.map(|(_, content)| (content.clone(), place)));
        }
    }

    pub fn allow_uploads(&mut self, place: Place) {
        self.private.retain(|_, owner| *owner != place);
    }

    pub fn allow_deletes(&mut self) {
        self.kept.clear();
    }

    pub fn check(&mut self, model: &Model, server: &Files) -> Result<(), Violation> {
        for (content, _) in self.private.extract_if(.., |content, _| files::has(server, content)) {
            if copies(server, &content).iter().all(|(_, entry)| Ino(entry.ino).namespace().is_share()) {
                return Rule::Unshared.broken(format!("the private {content:?} has joined a share"));
            }
        }
        let current = contents(server).filter_map(|(path, _)| Some((model.file_at(server, path)?, path.clone())));
        let mut current = BTreeMap::from_iter(current);
        if let Some((_, path)) = self.kept.iter().find(|(file, _)| !current.contains_key(file)) {
            return Rule::Lost.broken(format!("the server has no version of {path}, which nobody has deleted"));
        }
        current.retain(|file, _| self.kept.contains_key(file) || model.changes_of(*file).next().is_none());
        self.kept = current;
        Ok(())
    }
}
