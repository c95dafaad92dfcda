//! Opens the remote tree as it was at WHEN.

use super::compare::same_content;
use super::original;
use super::versions::{NamedVersion, not_in_history};
use super::when::{Moment, describe, part_name, version_id};
use crate::error::{Context, Hint, Kind, Result, bail, ensure, message};
use crate::remote::place::Place;
use crate::remote::{Tree, names};
use crate::report::{Reporter, Silent};
use kfs_base::escape::shown;
use proto::Ino;
use proto::message::{Attr, FileKind, Mark, When};
use std::ffi::{OsStr, OsString};

/// Like [`open`], for commands that only read. If a share lacks the version, tries the same id in the home.
pub async fn enter(home: &Tree, paths: &[OsString], at: &Moment, reporter: &dyn Reporter) -> Result<Tree> {
    let entered = home.enter_all(paths).await?;
    // At a share's root, the home's version may be only the symlink, which has none of the files.
    let is_root = paths.first().is_some_and(|path| entered.names(path).is_ok_and(|names| names.is_empty()));
    let is_content = |attr: Attr| !is_root || attr.kind != FileKind::Symlink;
    match open(home, &entered, paths, at, reporter).await {
        Err(error) if entered.root != home.root => match open(home, home, paths, at, reporter).await {
            Ok(tree) if tree.find(&paths[0]).await?.is_some_and(is_content) => Ok(tree),
            _ => Err(error),
        },
        tree => tree,
    }
}

/// [`select`] that reports the mark, because a time can round down.
pub async fn open(home: &Tree, live: &Tree, paths: &[OsString], at: &Moment, reporter: &dyn Reporter) -> Result<Tree> {
    let (tree, mark) = match elsewhere(home, live, paths, at).await? {
        Some(found) => found,
        None => select(home, live, paths, at, reporter).await?,
    };
    if matches!(at.readings(), [.., When::Time(_)]) {
        let is_before_sharing = live.root.namespace().is_share() && !tree.root.namespace().is_share();
        reporter.notice(format!("using version {}", original::qualify(describe(&mark), is_before_sharing)));
    }
    Ok(tree)
}

/// The tree with the last version of a file from before the write or deletion that `mark` shows.
pub async fn previous(
    home: &Tree,
    live: &Tree,
    mark: Mark,
    path: &OsStr,
    reporter: &dyn Reporter,
) -> Result<Option<Tree>> {
    let now = &live.at(mark);
    let (current, versions) = (now.find(path).await?, original::all_versions(home, live, path).await?);
    match current.as_ref().or(versions.last().map(|named| &named.version.attr)) {
        None => return Err(not_in_history(live, path).await),
        Some(attr) if attr.kind == FileKind::Dir => {
            bail!(message!("{} is a directory", shown(path)).with_hint(Hint::ChooseVersion))
        }
        Some(_) => {}
    }
    for NamedVersion { version, .. } in versions.iter().rev() {
        let is_before_sharing = version.attr.ino.namespace() != live.root.namespace();
        let tree = if is_before_sharing { home } else { live }.at(version.first);
        let is_newer = !is_before_sharing && mark.at < version.first.at;
        match &current {
            _ if is_newer => continue,
            Some(current) if same_content(path, (&tree, &version.attr), (now, current)).await? => continue,
            _ => {}
        }
        reporter.notice(format!("using version {}", original::qualify(describe(&version.first), is_before_sharing)));
        return Ok(Some(tree.rooted_at(path, version.attr.ino)?));
    }
    Ok(None)
}

/// The WHEN that selects the [`previous`] version of a file.
pub async fn previous_moment(home: &Tree, path: &OsStr) -> Result<Moment> {
    let live = home.enter(path).await?;
    let tree = previous(home, &live, live.session.mark_now().await?, path, &Silent).await?;
    let found = tree.and_then(|tree| Some((tree.mark()?, tree.root.namespace() != live.root.namespace())));
    let (mark, is_before_sharing) =
        found.with_context(|| format!("history has no earlier version of {}", shown(path)))?;
    Ok(original::qualify(version_id(&mark), is_before_sharing).into())
}

/// The tree that held `paths` at WHEN: `live`, or `home` before the folder was shared. A single path follows renames.
pub async fn select(
    home: &Tree,
    live: &Tree,
    paths: &[OsString],
    at: &Moment,
    reporter: &dyn Reporter,
) -> Result<(Tree, Mark)> {
    let own = in_tree(home, live, at).await?;
    if live.root != home.root
        && let Some(earlier) = at.in_home()
        && own.find(&live.session).await?.is_none()
        && let Some(mark) = earlier.find(&home.session).await?
    {
        let is_id = matches!(earlier.readings(), [When::Mark(_) | When::Legacy(_)]);
        if let Some(tree) = original::open(home, live, paths, mark, is_id, reporter).await? {
            return Ok((tree, mark));
        }
        ensure!(
            !matches!(at.readings(), [When::Snapshot(_)]),
            message!(
                "your snapshot of that name does not contain {} as part of this shared folder; use an id from \
                 `kfs versions`, or a name from `kfs snapshot list --share PATH`",
                shown(&paths[0])
            )
            .with_kind(Kind::Expired)
        );
    }
    let mark = own.resolve(&live.session).await?;
    let past = with_shares(live, mark, at).await?;
    match paths {
        [path] => Ok((follow(live, past, path, mark, reporter).await?, mark)),
        _ => Ok((past, mark)),
    }
}

/// The home at WHEN, if a single path that is in the share `live` now named something else then.
pub async fn elsewhere(home: &Tree, live: &Tree, paths: &[OsString], at: &Moment) -> Result<Option<(Tree, Mark)>> {
    let is_id = !matches!(at.readings(), [When::Time(_) | When::Snapshot(_), ..]);
    let ([path], false) = (paths, is_id || live.root == home.root) else { return Ok(None) };
    let Some(mark) = at.find(&home.session).await? else { return Ok(None) };
    let past = with_shares(home, mark, at).await?;
    if let Place::Share { share, depth } = past.place(path, &names(path)?).await?
        && (Ino::root(share.namespace), depth) == live.entrance()
    {
        return Ok(None);
    }
    // Before the share began, the path means its original folder.
    let had_share = in_tree(home, live, at).await?.find(&live.session).await?.is_some();
    Ok((had_share && past.kind_at(path).await?.is_some()).then_some((past, mark)))
}

/// The moment that WHEN selects in `live`. In a share of the user's, the name of a home's snapshot selects its part.
async fn in_tree(home: &Tree, live: &Tree, at: &Moment) -> Result<Moment> {
    let is_name = live.root != home.root && matches!(at.readings(), [When::Snapshot(_), ..]);
    if is_name && home.own_shares().await?.iter().any(|share| share.namespace == live.root.namespace()) {
        return Ok(at.clone().in_share_of(&home.session.own_key().name));
    }
    Ok(at.clone())
}

/// The tree at `mark`, which `at` has selected. Its folders show their shares at the same WHEN.
async fn with_shares(tree: &Tree, mark: Mark, at: &Moment) -> Result<Tree> {
    let session = &tree.session;
    let in_shares = match at.readings() {
        _ if tree.root.namespace().is_share() => None,
        [snapshot @ When::Snapshot(name), others @ ..]
            if others.is_empty() || session.find_mark(snapshot.clone()).await?.is_some() =>
        {
            Some(When::Snapshot(part_name(&session.own_key().name, name)))
        }
        [.., time @ When::Time(_)] => Some(at.selector(time)),
        _ => None,
    };
    Ok(tree.at_with_shares(mark, in_shares))
}

/// Returns `past`, the tree at `mark`. If the file had another name then, it still resolves `path` to that file.
async fn follow(tree: &Tree, past: Tree, path: &OsStr, mark: Mark, reporter: &dyn Reporter) -> Result<Tree> {
    if past.find(path).await?.is_some() || past.enter(path).await?.root != past.root {
        return Ok(past);
    }
    // Set a mark, because the path may have been renamed since the last one.
    tree.session.mark_now().await?;
    let Some(former) = super::versions::at_mark(tree, path, mark).await? else { return Ok(past) };
    reporter.notice(format!("{} was named {} in that version", shown(path), shown(former.path)));
    match past.folder_of(path, &former.version.attr).await? {
        Some(share) => Ok(past.enter_share(path, share, names(path)?.len()).await?),
        None => Ok(past.rooted_at(path, former.version.attr.ino)?),
    }
}
