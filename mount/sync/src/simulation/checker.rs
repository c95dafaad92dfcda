//! The rules that hold whenever all syncs are idle.
//!
//! `Returned`, `Copied` and `Conflict` exempt the cases in which sync merges by design: changes that a folder may not
//! send or that it ignores or withholds, `--undo-deletes`, `--revert` and new choices. A kill counts as a change of the
//! paths that the sync was working on.

use super::consent::Consent;
use super::device::Status;
use super::files::{self, Files, TEAM, copies, differences, has, is_ignored};
use super::model::{Kind, Model, Subjects};
use super::remote::ServerFiles;
use super::script::{Place, User};
use crate::Direction;
use crate::local::conflict::is_conflict_copy;
use crate::model::RelPath;
use proto::Ino;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// Content that no user deleted or replaced still exists, and stays current on the server once it is there.
    /// The server keeps some version of each file that no user deleted.
    Lost,
    /// Ignored content is not published, unless its own user edits the rule, moves it or allows that.
    Leaked,
    /// A share stays a share, one with members keeps its folder, and only users move files into or out of it.
    Unshared,
    /// Both sides are equal, except for paths that the status names, that are unselected, or that have always been
    /// ignored. A selection follows a rename.
    Unequal,
    /// Deleted content returns only through a concurrent change or a restore.
    Returned,
    /// A move within a home or share keeps the inode on every side. Moves from an ignored path, and those that look
    /// like an editor's save, are exempt.
    Copied,
    /// Only concurrent changes make conflict copies.
    Conflict,
    /// Sync asks only after something that can justify that question.
    Needless,
    /// Sync becomes idle and then sends no request, and a restart changes nothing.
    Restless,
    /// Sync catches up once it has access, space and consent to deletions.
    Stuck,
    /// Sync keeps running.
    Crashed,
}

#[derive(Debug, thiserror::Error)]
#[error("{rule:?}: {text}")]
pub struct Violation {
    pub rule: Rule,
    pub text: String,
}

/// All files at an idle moment.
#[derive(Default)]
pub struct Moment {
    pub server: ServerFiles,
    pub folders: Vec<FolderState>,
    /// Alice could not write to the share at some time since the last moment.
    pub was_read_only: bool,
}

pub struct FolderState {
    pub user: User,
    pub files: Files,
    pub status: Status,
}

#[derive(Default)]
pub struct Checker {
    last: Moment,
    /// What some folder did not agree on with the server at the last moment.
    unsettled: Subjects,
    /// The local files that have been synced at this path.
    synced: BTreeSet<(u64, RelPath)>,
    conflict_names: BTreeSet<Vec<u8>>,
    /// A receive-only folder has brought a moved share back, or a user has made a private directory of its name.
    has_copy_of_share: bool,
}

type Verdict = Result<(), Violation>;

impl Rule {
    pub fn broken(self, text: String) -> Verdict {
        Err(Violation { rule: self, text })
    }
}

impl Checker {
    pub fn check(&mut self, model: &mut Model, consent: &mut Consent, now: Moment) -> Verdict {
        now.places().for_each(|place| model.apply_rules(place, now.files(place)));
        for change in model.open.iter_mut().filter(|it| it.kind == Kind::Move && now.cannot_send(it.place, false)) {
            // The old name has returned, so the new one is a copy.
            change.kind = Kind::Transfer;
        }
        nothing_is_lost(model, &now)?;
        nothing_has_leaked(model, &now)?;
        self.has_copy_of_share |= consent.has_private_lookalike;
        self.folders_are_kept(&now)?;
        self.sharing_is_kept(model, consent, &now)?;
        self.statuses_are_true(&now)?;
        self.selections_follow(model, &now)?;
        self.nothing_has_returned(model, &now)?;
        self.moves_keep_identity(model, &now)?;
        self.conflicts_have_a_cause(model, &now)?;
        for (device, folder) in now.folders.iter().enumerate() {
            consent.causes.check(device, folder)?;
        }
        self.close_changes(model, &now);
        consent.check(model, &now.server.all)?;
        model.ignored.clear();
        self.last = now;
        Ok(())
    }

    /// A folder at the last check.
    pub fn last_files(&self, device: usize) -> &Files {
        self.last.files(Place::Device(device))
    }

    /// Alice can remove her link to Bob's share, but not the folder of her own.
    fn folders_are_kept(&self, now: &Moment) -> Verdict {
        for (path, entry) in &self.last.server.alice {
            let share = Ino(entry.ino).namespace();
            let is_link = files::is_named(path, TEAM);
            let is_gone = now.server.alice.values().all(|it| it.ino != entry.ino);
            if share.is_share() && Ino(entry.ino) == Ino::root(share) && is_gone && !is_link {
                return Rule::Unshared.broken(format!("the folder {path} is gone, although it has members"));
            }
        }
        Ok(())
    }

    fn sharing_is_kept(&mut self, model: &Model, consent: &Consent, now: &Moment) -> Verdict {
        self.has_copy_of_share |= now.folders.iter().any(|FolderState { files, status, .. }| {
            status.direction() == Direction::ReceiveOnly
                && files.keys().filter(|path| files::is_named(path, TEAM)).count() > 1
        });
        let is_private = |path: &RelPath, ino| files::is_named(path, TEAM) && !Ino(ino).namespace().is_share();
        if let Some((path, _)) = now.server.alice.iter().find(|(path, entry)| is_private(path, entry.ino)) {
            // As in a mount, a new directory is private if the share's folder is not at its path.
            let has_left = model.open.iter().any(|change| {
                let can_take_it = matches!(change.kind, Kind::Move | Kind::Transfer) || change.place == Place::Server;
                can_take_it && change.subjects.names.iter().any(|name| name.starts_with(TEAM))
            });
            self.has_copy_of_share |= consent.has_team_lookalike && has_left;
            if !self.has_copy_of_share {
                return Rule::Unshared.broken(format!("{path} has become a private directory"));
            }
        }
        for (content, version) in &model.versions {
            let before = copies(&self.last.server.all, content);
            let is_new = |ino| before.iter().all(|(_, old)| Ino(old.ino).namespace() != Ino(ino).namespace());
            if !before.is_empty()
                && model.changes_of(version.file).all(|change| !matches!(change.kind, Kind::Transfer | Kind::Command))
                && !model.is_contested(&Subjects::of(version.file))
                && let Some((path, _)) = copies(&now.server.all, content).iter().find(|(_, new)| is_new(new.ino))
            {
                return Rule::Unshared.broken(format!("{content:?} has left its home or share for {path}"));
            }
        }
        Ok(())
    }

    fn statuses_are_true(&mut self, now: &Moment) -> Verdict {
        for (device, FolderState { user, files, status }) in now.folders.iter().enumerate() {
            let (named, different) = (status.named(), differences(files, now.server.of(*user)));
            for &path in &different {
                let was_synced = files.get(path).is_some_and(|entry| self.synced.contains(&(entry.ino, path.clone())));
                let is_excluded = !status.selects(path) || is_ignored(files, path) && !was_synced;
                if !is_excluded && !named.iter().any(|named| path.is_within(named) || named.is_within(path)) {
                    return Rule::Unequal.broken(format!("{path} differs on device {device}, which says {status}"));
                }
            }
            for (path, entry) in files.iter().filter(|(path, entry)| !entry.is_dir() && !different.contains(path)) {
                if status.selects(path) && !is_ignored(files, path) {
                    self.synced.insert((entry.ino, path.clone()));
                }
            }
        }
        Ok(())
    }

    fn selections_follow(&self, model: &Model, now: &Moment) -> Verdict {
        // New choices replace the selection, and a directory that was deleted here or copied is no longer the same.
        let is_plain = |tree: &RelPath| {
            let has_it = |subjects: &Subjects| subjects.names.contains(&files::stem(tree));
            model.open.iter().all(|it| it.kind == Kind::Move || it.kind != Kind::Merge && !has_it(&it.subjects))
        };
        for (before, FolderState { user, status, .. }) in self.last.folders.iter().zip(&now.folders) {
            for tree in before.status.only().into_iter().filter(|tree| is_plain(tree) && status.named().is_empty()) {
                let ino = self.last.server.of(*user).get(&tree).map(|entry| entry.ino);
                if let Some((path, _)) = now.server.of(*user).iter().find(|(_, entry)| Some(entry.ino) == ino)
                    && !status.selects(path)
                {
                    return Rule::Unequal.broken(format!("the selection has not followed {tree} to {path}"));
                }
            }
        }
        Ok(())
    }

    fn nothing_has_returned(&self, model: &Model, now: &Moment) -> Verdict {
        for change in model.open.iter().filter(|change| !now.cannot_send(change.place, change.affects_share)) {
            // A withheld file is as unsynced as an ignored one.
            let skipped = match change.place {
                Place::Device(device) => BTreeSet::from_iter(self.last.folders[device].status.paths("skipped")),
                Place::Server => BTreeSet::new(),
            };
            for (_, content) in change.destroyed.iter().filter(|(path, _)| !path.is_within_any(&skipped)) {
                let file = model.versions[content].file;
                let is_restored = model.changes_of(file).any(|change| change.kind == Kind::Command);
                let was_refused = model.changes_of(file).any(|it| now.cannot_send(it.place, it.affects_share));
                if let Some((path, _)) = copies(now.files(change.place), content).first()
                    && copies(&self.last.server.all, content).len() <= 1
                    && !(is_restored || was_refused || model.is_contested(&Subjects::of(file)))
                {
                    return Rule::Returned.broken(format!("{content:?} is back at {path} on {:?}", change.place));
                }
            }
        }
        Ok(())
    }

    /// A transfer makes a new inode, so an equal inode shows that there was none, and that the versions stay. A file that
    /// was also edited must not be back under its old name.
    fn moves_keep_identity(&self, model: &Model, now: &Moment) -> Verdict {
        for (content, version) in &model.versions {
            let changes = Vec::from_iter(model.changes_of(version.file));
            let needs_no_copy = changes.iter().all(|it| {
                let is_own_edit = it.kind == Kind::Edit && it.subjects.files.len() == 1;
                (is_own_edit || matches!(it.kind, Kind::Move | Kind::Interruption))
                    && !now.cannot_send(it.place, it.affects_share)
            });
            if !needs_no_copy || self.unsettled.files.contains(&version.file) {
                continue;
            }
            // A move whose old or new name another file has had cannot be told from an editor's save.
            let is_save = changes.iter().any(|moved| {
                let mut others = model.open.iter().filter(|other| !other.subjects.files.contains(&version.file));
                others.any(|other| other.subjects.overlaps(&moved.subjects))
            });
            let paths_in = |tree: &Files| {
                let own = files::contents(tree)
                    .filter(|(_, it)| model.versions.get(*it).is_some_and(|it| it.file == version.file));
                Vec::from_iter(own.map(|(path, _)| path.clone()))
            };
            // A send-only folder repeats no move, and `--no-delete` guesses none.
            let can_follow = changes.iter().all(|it| match it.place {
                Place::Device(device) => {
                    let status = &now.folders[device].status;
                    status.direction() != Direction::SendOnly && !status.has_no_delete()
                }
                Place::Server => true,
            });
            let paths = paths_in(&now.server.all);
            if let [from] = &paths_in(&self.last.server.all)[..]
                && can_follow
                && !is_save
                && paths.contains(from)
                && let Some(to) = paths.iter().find(|to| *to != from && !is_conflict_copy(to))
            {
                return Rule::Copied.broken(format!("{from} has moved to {to}, and is back without a conflict"));
            }
            // Edits and conflicts need a transfer.
            let keeps_inode =
                changes.iter().all(|it| it.kind != Kind::Edit) && !model.is_contested(&Subjects::of(version.file));
            for place in self.last.places().filter(|_| keeps_inode && !is_save) {
                let is_synced = |path: &RelPath| match place {
                    Place::Device(device) => {
                        now.folders[device].status.selects(path) && !is_ignored(now.files(place), path)
                    }
                    Place::Server => true,
                };
                let after = copies(now.files(place), content);
                if let [(from, old)] = copies(self.last.files(place), content)[..]
                    && copies(&self.last.server.all, content).len() == 1
                    // Sync does not rename a file that the folder has begun to ignore.
                    && (place == Place::Server || !is_ignored(now.files(place), from))
                    && let Some((to, _)) = after.iter().find(|(to, new)| new.ino != old.ino && is_synced(to))
                {
                    return Rule::Copied.broken(format!("{from} was copied to {to} on {place:?}"));
                }
            }
        }
        Ok(())
    }

    fn conflicts_have_a_cause(&mut self, model: &Model, now: &Moment) -> Verdict {
        for (place, files) in now.places().map(|place| (place, now.files(place))) {
            for path in files.keys().filter(|path| is_conflict_copy(path)) {
                let subjects = model.subjects(&[path], [files, files]);
                // A change that cannot be sent conflicts with the version that the other side keeps.
                let mut changes = model.open.iter().filter(|change| change.subjects.overlaps(&subjects));
                let was_refused = changes.any(|change| now.cannot_send(change.place, change.affects_share));
                if self.conflict_names.insert(path.name().to_vec()) && !was_refused && !model.is_contested(&subjects) {
                    return Rule::Conflict.broken(format!("{path} on {place:?} has no concurrent change"));
                }
            }
        }
        Ok(())
    }

    fn close_changes(&mut self, model: &mut Model, now: &Moment) {
        let (mut unsettled, mut different) = (Subjects::default(), Subjects::default());
        for FolderState { user, files, status } in &now.folders {
            let trees = [files, now.server.of(*user)];
            let mut paths = differences(trees[0], trees[1]);
            different.add(model.subjects(&paths, trees));
            paths.retain(|path| files.contains_key(*path) || status.selects(path));
            // Equal content there says nothing about what sync has yet to see.
            let failed = ["errors", "pending", "differences"].into_iter().flat_map(|list| status.paths(list));
            let failed = BTreeSet::from_iter(failed.chain(status.paused()));
            paths.extend(files.keys().filter(|path| {
                path.is_within_any(&failed) || !status.selects(path) && !files[*path].is_dir() && !path.is_ignore_file()
            }));
            unsettled.add(model.subjects(&paths, trees));
        }
        model.open.retain(|change| change.subjects.overlaps(&unsettled));
        for change in &mut model.open {
            change.destroyed.retain(|(_, content)| !has(now.files(change.place), content));
        }
        // A version that has rightly returned is protected again.
        for (content, version) in &mut model.versions {
            version.is_discarded &= different.files.contains(&version.file) || !has(&now.server.alice, content);
        }
        self.unsettled = unsettled;
    }
}

impl Moment {
    fn places(&self) -> impl Iterator<Item = Place> + use<> {
        std::iter::once(Place::Server).chain((0..self.folders.len()).map(Place::Device))
    }

    fn files(&self, place: Place) -> &Files {
        if let Place::Device(device) = place { &self.folders[device].files } else { &self.server.all }
    }

    /// Whether sync brings back what a user removes there.
    fn cannot_send(&self, place: Place, affects_share: bool) -> bool {
        let Place::Device(device) = place else { return false };
        let FolderState { user, status, .. } = &self.folders[device];
        status.direction() == Direction::ReceiveOnly || affects_share && self.was_read_only && *user == User::Alice
    }
}

fn nothing_is_lost(model: &Model, now: &Moment) -> Verdict {
    for (content, version) in model.versions.iter().filter(|(_, version)| !version.is_discarded) {
        if !now.places().any(|place| has(now.files(place), content)) {
            return Rule::Lost.broken(format!("{content:?} is nowhere"));
        }
        if version.was_published && !has(&now.server.all, content) {
            return Rule::Lost.broken(format!("{content:?} is no longer on the server"));
        }
    }
    Ok(())
}

fn nothing_has_leaked(model: &Model, now: &Moment) -> Verdict {
    let leaked = model.versions.iter().find(|(_, version)| version.secret_of.is_some() && version.was_published);
    let Some((content, _)) = leaked else { return Ok(()) };
    let paths = Vec::from_iter(copies(&now.server.all, content).into_iter().map(|(path, _)| path));
    Rule::Leaked.broken(format!("the ignored {content:?} was published: {paths:?}"))
}
