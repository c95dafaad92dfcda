//! Chooses what `kfs undelete` brings back, and from which marks.

mod command;
mod remaining;

pub use command::{Options, run};

use super::deleted::Directory;
use super::restore::{Batch, Entry, Mode, Source, Target, folders};
use super::{emptying, versions};
use crate::remote::place::{lookup, may_link_to_share};
use crate::remote::{Advised, Fetch, RemoteError, Tree, Visited, child, is_connection_failure, names, path_of, walk};
use crate::report::{Reporter, Work};
use anyhow::{Context, Result, bail, ensure};
use indicatif::ProgressBar;
use kfs_base::escape::{quoted, shown};
use proto::message::{Attr, FileKind, Mark, Version};
use proto::{Ino, Name, NamespaceId};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

/// The suffixes of SQLite's journals. SQLite would apply an undeleted old journal to the current database.
pub(super) const JOURNAL_SUFFIXES: [&[u8]; 3] = [b"-journal", b"-wal", b"-shm"];

/// A name that `undelete -r` looks at.
struct Candidate {
    place: (Ino, Name),
    /// The entry's path, and the directories that have had that path.
    dir: Directory,
    state: State,
}

enum State {
    Present(Box<Attr>),
    Deleted(Box<Version>),
    /// The entry was passed to the restore, which may have skipped it.
    Restored,
}

enum Finding {
    Missing(Box<Entry>, Candidate),
    /// A current or deleted shared folder.
    Folder(OsString, NamespaceId),
    Notice(String),
}

/// Fails if `path` is below a deleted shared folder. There the home's history has only the files from before sharing.
async fn refuse_below_deleted_folder(tree: &Tree, path: &OsStr) -> Result<()> {
    if tree.root.namespace().is_share() {
        return Ok(());
    }
    let mut parents = names(path)?;
    parents.pop();
    let descend =
        async |tree: &Tree| tree.descend(tree.root, &parents, Fetch::Attributes).await.map_err(RemoteError::call(path));
    let mut depth = parents.len() - descend(tree).await?.missing;
    while depth < parents.len() {
        depth += 1;
        let Some(Version { last, mut attr, .. }) = versions::of_path(tree, &path_of(&parents[..depth])).await?.pop()
        else {
            break;
        };
        let past = tree.at(last);
        // The last mark that shows a directory is also the last for the names that it shows below it.
        if attr.kind == FileKind::Dir {
            let found = descend(&past).await?;
            depth = depth.max(parents.len() - found.missing);
            attr = found.last.unwrap_or(attr);
        }
        if may_link_to_share(&attr) {
            let link = path_of(&parents[..depth]);
            ensure!(
                past.folder_of(&link, &attr).await?.is_none(),
                "{} was in a shared folder that is gone; run `kfs undelete {}` first",
                shown(path),
                quoted(&link)
            );
        }
    }
    Ok(())
}

/// The state of a path before it was deleted or emptied. `None` for an existing directory that is to be refilled.
pub async fn find_source(tree: &Tree, path: &OsStr, refills: bool, reporter: &dyn Reporter) -> Result<Option<Source>> {
    let find = async { anyhow::Ok(tree.find(path).await?) };
    let (current, deleted) = tokio::try_join!(find, last_version(tree, path))?;
    let progress = reporter.progress(Work::Entries("searching"));
    let advice = match (current, deleted) {
        (None, Some(version)) => return Ok(Some(source_of(tree, path, version, &progress).await?)),
        (None, None) => return Err(versions::not_in_history(tree, path).await),
        (Some(Attr { kind: FileKind::Dir, .. }), _) if refills => return Ok(None),
        (Some(Attr { kind: FileKind::Dir, ino, mode, uid, gid, rights, .. }), _) => {
            if let Some(version) = emptying::last_filled(tree, path, ino).await? {
                let Source { mark, attr, .. } = source_of(tree, path, version, &progress).await?;
                // The directory itself was not deleted, so its permissions stay.
                return Ok(Some(Source::new(mark, Attr { mode, uid, gid, rights, ..attr })));
            }
            "`kfs undelete -r` brings back what was deleted in it"
        }
        (Some(_), _) => "see `kfs versions` and `kfs restore`",
    };
    bail!("{} exists, and undelete never overwrites; {advice}", shown(path))
}

async fn last_version(tree: &Tree, path: &OsStr) -> Result<Option<Version>> {
    let names = tree.names(path)?;
    let Some((name, parents)) = names.split_last() else { return Ok(None) };
    // The name may have been deleted before its directory was renamed.
    let in_parent = async { Directory::open(tree, path, parents).await?.former_names(tree, Some(name)).await };
    let (mut at_path, in_parent) = tokio::try_join!(versions::of_path(tree, path), in_parent)?;
    let in_parent = in_parent.deleted(&BTreeMap::new()).into_iter().map(|(_, version)| version);
    Ok(at_path.pop().into_iter().chain(in_parent).max_by_key(|version| version.last.at))
}

/// Brings back the deleted names in a directory and below it. Returns their number.
pub async fn refill(target: Target<'_>, path: &OsStr) -> Result<usize> {
    let tree = target.live;
    let mut shared = Vec::new();
    let refilled = async {
        let batch = Batch::new(target, Mode::Keep, tree.session.mark_now().await?);
        let top = Directory::open(tree, path, &tree.names(path)?).await?;
        let (mut candidates, mut count) = (candidates_in(target, &top).await?, 0);
        // A directory that comes back can have deleted names of its own.
        while !candidates.is_empty() {
            let (mut missing, mut restored) = (Vec::new(), Vec::new());
            let note = |finding| {
                match finding {
                    Finding::Notice(text) => target.reporter.notice(text),
                    Finding::Folder(path, share) => shared.push((path, share)),
                    Finding::Missing(entry, candidate) => {
                        restored.extend((entry.old.kind != FileKind::File).then_some(candidate));
                        missing.push(*entry);
                    }
                }
                Ok(())
            };
            let progress = target.reporter.progress(Work::Entries("searching"));
            progress.set_length(candidates.len() as u64);
            walk(candidates, &progress, |candidate| examine(target, candidate, &progress), note).await?;
            drop(progress);
            count += missing.len();
            batch.restore(missing).await?;
            candidates = restored;
        }
        batch.finish(path).await?;
        anyhow::Ok(count)
    };
    let mut count = refilled.await.map_err(|error| unfinished(error, path))?;
    for (path, id) in shared {
        if tree.find(&path).await?.is_none() {
            // A folder that is elsewhere now has only moved.
            let mut vacant = tree.own_shares().await?.into_iter().filter(|it| it.folder.link().is_none());
            let Some(share) = &vacant.find(|it| it.namespace == id) else { continue };
            folders::create(tree, &path, share).await?;
            count += 1;
        }
        let share = tree.enter_share(&path, id, names(&path)?.len()).await?;
        count += Box::pin(refill(Target { live: &share, ..target }, &path)).await?;
    }
    Ok(count)
}

/// Puts the advice after the cause, because a retry fails again until the user has removed that.
pub(super) fn unfinished(error: anyhow::Error, path: &OsStr) -> anyhow::Error {
    let advice = format!("{} is not fully restored (retry with `kfs undelete -r`)", shown(path));
    // `Advised` would hide an outage from the command's other paths.
    if is_connection_failure(&error) { error.context(advice) } else { Advised::wrap(error, advice) }
}

async fn examine(
    target: Target<'_>,
    candidate: Candidate,
    progress: &ProgressBar,
) -> Result<Visited<Candidate, Finding>> {
    let (live, Candidate { place, mut dir, state }) = (target.live, candidate);
    let current = match state {
        State::Present(attr) => Some(*attr),
        State::Restored => lookup(&live.session, place.0, &place.1).await?,
        State::Deleted(version) => {
            if let Some(share) = live.at(version.last).folder_of(&dir.path, &version.attr).await? {
                return Ok(Visited::leaf(Some(Finding::Folder(dir.path, share))));
            }
            let Source { mark, attr, .. } = source_of(live, &dir.path, *version, progress).await?;
            let entry = Entry { path: dir.path.clone(), place: Some(place.clone()), mark, old: attr, current: None };
            let restored = Candidate { place, dir, state: State::Restored };
            return Ok(Visited::leaf(Some(Finding::Missing(Box::new(entry), restored))));
        }
    };
    if let Some(attr) = &current
        && let Some(share) = live.folder_of(&dir.path, attr).await?
    {
        return Ok(Visited::leaf(Some(Finding::Folder(dir.path, share))));
    }
    let reason = match current {
        Some(Attr { kind: FileKind::Dir, .. }) if place.1.as_bytes() == b".git" => {
            "old locks and refs would damage it; use `kfs restore --at WHEN`"
        }
        Some(Attr { kind: FileKind::Dir, ino, .. }) if !super::is_internal(&place.1) => {
            dir.live = Some(ino);
            return Ok(Visited { output: None, children: candidates_in(target, &dir).await? });
        }
        _ => return Ok(Visited::leaf(None)),
    };
    Ok(Visited::leaf(Some(Finding::Notice(format!("skipped the deleted names in {}: {reason}", shown(&dir.path))))))
}

/// The deleted names of a directory, and the current ones that may have more below them.
async fn candidates_in(Target { live, leftovers, reporter }: Target<'_>, dir: &Directory) -> Result<Vec<Candidate>> {
    let ino = dir.live.with_context(|| format!("{} was deleted meanwhile", shown(&dir.path)))?;
    let (mut former, mut names) = tokio::try_join!(dir.former_names(live, None), live.entries(ino))?;
    leftovers.discard(&live.session, ino, names.keys()).await;
    let present = names.iter().filter(|(_, attr)| attr.kind != FileKind::File);
    let mut states = Vec::from_iter(present.map(|(name, attr)| (name.clone(), State::Present(Box::new(attr.clone())))));
    let deleted = former.deleted(&names);
    names.extend(deleted.iter().map(|(name, version)| (name.clone(), version.attr.clone())));
    for (name, version) in deleted {
        if is_stale_journal(live, dir, &name, version.last, &names).await? {
            let path = shown(child(&dir.path, &name));
            reporter.notice(format!("skipped {path}: an old journal would damage its database"));
        } else {
            states.push((name, State::Deleted(Box::new(version))));
        }
    }
    let candidate = |(name, state)| Candidate {
        dir: former.directory(child(&dir.path, &name), &name, None),
        place: (ino, name),
        state,
    };
    Ok(states.into_iter().map(candidate).collect())
}

/// Whether `name` is the journal of one of `names`, and was not deleted together with it.
async fn is_stale_journal(
    tree: &Tree,
    dir: &Directory,
    name: &Name,
    mark: Mark,
    names: &BTreeMap<Name, Attr>,
) -> Result<bool> {
    let stem = JOURNAL_SUFFIXES.iter().find_map(|suffix| Name::new(name.as_bytes().strip_suffix(*suffix)?).ok());
    let Some(database) = stem.and_then(|stem| names.get(&stem)).filter(|attr| attr.kind == FileKind::File) else {
        return Ok(false);
    };
    // SQLite commits by deleting a rollback journal, even if the database does not change again.
    let is_rollback = name.as_bytes().ends_with(JOURNAL_SUFFIXES[0]);
    Ok(is_rollback || database.version >= mark.at || tree.linked_inode(&dir.path, database.ino).await?.is_some())
}

/// The state to undelete. For a directory, that is the state before the removals that emptied it.
pub(super) async fn source_of(tree: &Tree, path: &OsStr, version: Version, progress: &ProgressBar) -> Result<Source> {
    let Version { last, attr, .. } = version;
    if attr.kind != FileKind::Dir {
        return Ok(Source::new(last, attr));
    }
    let directory = tree.rooted_at(path, attr.ino)?;
    let mark = Box::pin(emptying::mark_before(tree, path, attr, last, progress)).await?;
    Ok(Source::new(mark, directory.at(mark).resolve(path).await?))
}
