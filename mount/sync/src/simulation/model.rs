//! Remembers what users have done. It does not predict the resulting tree.
//!
//! A change stays open until all places agree on its files and names. Open changes from two places are concurrent.

use super::files::{self, Content, Files, contents, is_ignored, share_above, stem};
use super::script::{Edit, Place};
use crate::model::{IGNORE_FILE, RelPath};
use proto::Ino;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct Model {
    pub versions: BTreeMap<Content, Version>,
    pub open: Vec<Change>,
    /// The contents that a folder has ignored at some time since the last check.
    pub ignored: BTreeSet<(Place, Content)>,
}

/// Shared by a file's versions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lineage(usize);

pub struct Version {
    pub file: Lineage,
    /// A user has deleted or replaced it.
    pub is_discarded: bool,
    pub was_published: bool,
    /// It was written to an ignored path there, and that user has not uncovered it.
    pub secret_of: Option<Place>,
}

pub struct Change {
    pub place: Place,
    pub kind: Kind,
    pub subjects: Subjects,
    /// The versions whose last copy in this place it has destroyed, unless that was ignored.
    pub destroyed: Vec<(RelPath, Content)>,
    /// The old path of a move.
    source: RelPath,
    /// Its target is in or around a share.
    pub affects_share: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Edit,
    Move,
    /// Needs a copy: into or out of a share, or from an ignored path, which sync deletes nowhere.
    Transfer,
    /// `kfs share`, `restore` or `undelete`.
    Command,
    /// Sync has been told to disregard its base.
    Merge,
    /// Sync was ended while it changed them, which is concurrent with changes elsewhere.
    Interruption,
}

/// Names stand without their directories, because those move.
#[derive(Clone, Default)]
pub struct Subjects {
    pub files: BTreeSet<Lineage>,
    pub names: BTreeSet<String>,
}

impl Model {
    pub fn new(server: &Files) -> Model {
        let mut model = Model::default();
        for (_, content) in contents(server).filter(|(path, _)| !path.is_ignore_file()) {
            model.add(content.clone(), None, None);
        }
        model
    }

    /// `before` and `after` are the files of the place.
    pub fn edited(&mut self, place: Place, edit: &Edit, before: &Files, after: &Files) {
        self.apply_rules(place, before);
        let target = edit.target();
        let source = if let Edit::Move(from, _) = edit { from } else { target };
        if let Edit::Write { path, .. } = edit
            && !files::is_named(path, IGNORE_FILE)
        {
            let is_secret = place != Place::Server && is_ignored(after, path);
            self.add(after[path].content.clone().unwrap(), self.file_at(before, path), is_secret.then_some(place));
        }
        if target.is_ignore_file() && !before.contains_key(target) {
            self.finish_extraction(place, after);
        }
        let mut destroyed = Vec::new();
        for (path, content) in contents(before) {
            let Some(version) = self.versions.get_mut(content) else { continue };
            // On the server, a refused removal leaves files, and removing the link to Bob's share leaves that alone.
            let is_unlinked = |dir: RelPath| !after.contains_key(&dir) && Ino(before[&dir].ino).namespace().is_share();
            let is_spared = after.get(path) == before.get(path) || share_above(path).is_some_and(is_unlinked);
            if path.is_within(target) && !(place == Place::Server && is_spared) {
                version.is_discarded = true;
                let is_synced = place == Place::Server || !self.ignored.contains(&(place, content.clone()));
                destroyed.extend((is_synced && !files::has(after, content)).then(|| (path.clone(), content.clone())));
            }
            if version.secret_of == Some(place) && releases(edit, path, before) {
                version
                    .secret_of
                    .take_if(|_| files::copies(after, content).iter().any(|(at, _)| !is_ignored(after, at)));
            }
        }
        let kind = match edit {
            Edit::Move(..) if share_above(source) != share_above(target) => Kind::Transfer,
            Edit::Move(..) if is_ignored(before, source) => Kind::Transfer,
            Edit::Move(..) if !before.contains_key(target) => Kind::Move,
            _ => Kind::Edit,
        };
        let paths = Vec::from_iter(before.keys().filter(|path| path.is_within(source)).chain([target]));
        let affects_share = paths.iter().any(|path| share_above(path).is_some());
        self.open.push(Change {
            place,
            kind,
            subjects: self.subjects(&paths, [before, after]),
            destroyed,
            affects_share,
            source: source.clone(),
        });
        self.apply_rules(place, after);
    }

    /// Sync deletes an ignored path on neither side, even if the rule is newer than the change.
    pub fn apply_rules(&mut self, place: Place, files: &Files) {
        let ignored = contents(files).filter(|(path, _)| is_ignored(files, path));
        self.ignored.extend(ignored.map(|(_, content)| (place, content.clone())));
        for change in self.open.iter_mut().filter(|_| place != Place::Server) {
            change
                .destroyed
                .retain(|(_, content)| files::copies(files, content).iter().all(|(at, _)| !is_ignored(files, at)));
            if change.place != place {
                continue;
            }
            change.destroyed.retain(|(path, _)| !is_ignored(files, path));
            if change.kind == Kind::Move && is_ignored(files, &change.source) {
                change.kind = Kind::Transfer;
            }
        }
    }

    /// A command has changed the server's files.
    pub fn commanded(&mut self, before: &Files, after: &Files) {
        let all = before.keys().chain(after.keys());
        let paths = Vec::from_iter(all.filter(|path| before.get(*path) != after.get(*path)));
        self.discard(before, |_, content| !files::has(after, content));
        self.push(Place::Server, Kind::Command, self.subjects(&paths, [before, after]));
    }

    pub fn push(&mut self, place: Place, kind: Kind, subjects: Subjects) {
        self.open.push(Change {
            place,
            kind,
            subjects,
            destroyed: Vec::new(),
            source: RelPath::default(),
            affects_share: false,
        });
    }

    pub fn discard(&mut self, files: &Files, is_meant: impl Fn(&RelPath, &Content) -> bool) {
        for (_, content) in contents(files).filter(|(path, content)| is_meant(path, content)) {
            self.versions.entry(content.clone()).and_modify(|version| version.is_discarded = true);
        }
    }

    pub fn published(&mut self, server: &Files) {
        for (_, content) in contents(server) {
            self.versions.entry(content.clone()).and_modify(|version| version.was_published = true);
        }
    }

    pub fn release_secrets(&mut self, place: Place, files: &Files) {
        for (_, content) in contents(files).filter(|(path, _)| !is_ignored(files, path)) {
            self.versions.entry(content.clone()).and_modify(|version| _ = version.secret_of.take_if(|of| *of == place));
        }
    }

    pub fn subjects(&self, paths: &[&RelPath], trees: [&Files; 2]) -> Subjects {
        let files = paths.iter().flat_map(|path| trees.map(|tree| self.file_at(tree, path))).flatten().collect();
        Subjects { files, names: paths.iter().map(|path| stem(path)).collect() }
    }

    pub fn changes_of(&self, file: Lineage) -> impl Iterator<Item = &Change> {
        self.open.iter().filter(move |change| change.subjects.files.contains(&file))
    }

    /// Whether two places have changed these subjects, or the others in the same changes.
    pub fn is_contested(&self, subjects: &Subjects) -> bool {
        let mut wider = subjects.clone();
        for change in self.open.iter().filter(|change| change.subjects.overlaps(subjects)) {
            wider.add(change.subjects.clone());
        }
        let related = Vec::from_iter(self.open.iter().filter(|change| change.subjects.overlaps(&wider)));
        related.iter().any(|change| change.place != related[0].place || change.kind == Kind::Merge)
    }

    pub fn file_at(&self, files: &Files, path: &RelPath) -> Option<Lineage> {
        Some(self.versions.get(files.get(path)?.content.as_ref()?)?.file)
    }

    /// Makes a secret of the file that the last change has extracted, if its ignore file has now followed.
    fn finish_extraction(&mut self, place: Place, files: &Files) {
        if let Some(Change { source, .. }) = self.open.last().filter(|it| it.place == place)
            && files::is_named(source, files::EXTRACTED)
            && is_ignored(files, source)
            && let Some(version) = files.get(source).and_then(|it| self.versions.get_mut(it.content.as_ref()?))
            && self.open.iter().rev().nth(1).is_some_and(|mkdir| mkdir.source == source.parent())
        {
            version.secret_of = Some(place);
        }
    }

    fn add(&mut self, content: Content, file: Option<Lineage>, secret_of: Option<Place>) {
        let file = file.unwrap_or(Lineage(self.versions.len()));
        self.versions.insert(content, Version { file, is_discarded: false, was_published: false, secret_of });
    }
}

/// Whether the secret at `path` may be published if the edit uncovers it.
fn releases(edit: &Edit, path: &RelPath, before: &Files) -> bool {
    let Some(top) = path.ancestry().filter(|part| is_ignored(before, part)).last() else {
        // It is withheld, by its own name or by that of an ignored directory.
        let is_inside = |from: &RelPath| from.ancestry().any(|dir| files::is_named(&dir, "cache"));
        return matches!(edit, Edit::Move(from, _) if from == path || path.is_within(from) && is_inside(from));
    };
    match edit {
        Edit::Write { in_place, .. } => *in_place,
        Edit::Move(from, _) => from.is_within(&top),
        _ => false,
    }
}

impl Subjects {
    pub fn of(file: Lineage) -> Subjects {
        Subjects { files: BTreeSet::from([file]), names: BTreeSet::new() }
    }

    pub fn add(&mut self, other: Subjects) {
        self.files.extend(other.files);
        self.names.extend(other.names);
    }

    pub fn overlaps(&self, other: &Subjects) -> bool {
        !self.files.is_disjoint(&other.files) || !self.names.is_disjoint(&other.names)
    }
}
