//! Splits a restore at the shared folders below its path, because each share has its own history.
//!
//! Every path that is a folder now or was one in the source is a *part*, which is restored after the tree around it. A
//! removed folder returns as the share's folder. One that has moved goes back if the restore would otherwise delete it;
//! if not, its old path gets a private copy.

use super::{Batch, Mode, Source, Target, hold, top_entry};
use crate::error::{self, Context, Result, ensure};
use crate::history::compare::find;
use crate::history::emptying;
use crate::job::Step;
use crate::remote::{Entry, Tree, names, pipeline};
use kfs_base::escape::shown;
use proto::NamespaceId;
use proto::message::{AttrChange, FileKind, Mark, Op, RenameHow, ShareInfo, Upload, View};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Changes are dated to the millisecond.
const CLOCK_TICK: Duration = Duration::from_millis(2);

pub struct Part {
    pub path: OsString,
    /// The tree that holds `path` once the folders are in place.
    live: Tree,
    /// `None` for a folder that the source lacks.
    source: Option<Source>,
    arrival: Option<Arrival>,
    undo: Mark,
}

/// How a folder gets back to its old path.
#[derive(Clone)]
enum Arrival {
    Create(Box<ShareInfo>),
    MoveFrom(PathBuf),
}

/// The folders by path.
type Folders = BTreeMap<PathBuf, NamespaceId>;

/// Finds and holds the parts, outermost first. Fails, without a change, if one cannot be restored.
pub async fn prepare(target: Target<'_>, path: &OsStr, source: &Source, mode: Mode) -> Result<Vec<Part>> {
    let (live, top) = (target.live, source.entry(target.live, path)?);
    let past = &top.tree.clone();
    let home = if live.root.namespace().is_share() { past } else { live };
    let shares = &if top.attr.kind == FileKind::File { Vec::new() } else { home.own_shares().await? };
    if shares.is_empty() {
        return Ok(Vec::new());
    }
    let find_current = async {
        let Some(attr) = live.find(path).await? else { return Ok(Folders::new()) };
        Entry { tree: live.clone(), path: path.to_owned(), attr }.folders().await
    };
    let (mut old, mut now) = tokio::try_join!(top.folders(), find_current)?;
    // The restore of the tree around a deleted share reports it.
    old.retain(|_, id| shares.iter().any(|share| share.namespace == *id));
    let mut arrivals = BTreeMap::new();
    for (path, id) in &old {
        let share = shares.iter().find(|share| share.namespace == *id).context("a share was deleted meanwhile")?;
        let moved = now.iter().find(|(_, other)| *other == id).map(|(path, _)| path.clone());
        let arrival = match moved {
            Some(current) if current == *path => continue,
            _ if !is_free(live, path).await => None,
            None => share.folder.link().is_none().then(|| Arrival::Create(Box::new(share.clone()))),
            Some(from) if mode == Mode::Exact && find(past, from.as_os_str()).await?.is_none() => {
                now.remove(&from);
                Some(Arrival::MoveFrom(from))
            }
            Some(_) => None,
        };
        match arrival {
            Some(arrival) => {
                now.insert(path.clone(), *id);
                arrivals.insert(path.clone(), arrival);
            }
            None => target.reporter.notice(format!(
                "{} is no longer the shared folder, so it gets a copy of the files; see `kfs shares`",
                shown(path)
            )),
        }
    }
    let (old, now, arrivals) = (&old, &now, &arrivals);
    let find_part = async |key: &PathBuf| {
        let path = key.as_os_str();
        let entry = match old.get(key) {
            Some(id) if mode == Mode::Keep => {
                let share = home.in_share(*id, names(path)?.len()).await?;
                Some(share.at(emptying::mark_in_share(&share, path, source.mark).await?).open(path).await?)
            }
            Some(id) => Some(past.enter_share(path, *id, names(path)?.len()).await?.open(path).await?),
            None => find(past, path).await?,
        };
        if entry.is_none() && mode != Mode::Exact {
            return Ok(None);
        }
        let tree = match now.iter().find(|(folder, _)| key.starts_with(folder)) {
            Some((folder, id)) => live.enter_share(path, *id, names(folder.as_os_str())?.len()).await?,
            None => live.clone(),
        };
        let source = entry.map(|entry| source_for(entry, &tree, shares)).transpose()?;
        let undo = hold::take(&tree.session, source.as_ref(), mode).await.with_context(|| shown(path))?;
        error::ok(Some(Part { path: path.to_owned(), live: tree, source, arrival: arrivals.get(key).cloned(), undo }))
    };
    let paths = BTreeSet::from_iter(old.keys().chain(now.keys()));
    let mut parts = Vec::from_iter(pipeline(paths.into_iter().map(&find_part)).await?.into_iter().flatten());
    parts.sort_by_key(|part| PathBuf::from(&part.path));
    if !parts.is_empty() && mode != Mode::Keep {
        // The home's undo mark selects the shares by its time, so its last change must lie between their holds and
        // their first changes.
        live.call(path, Op::Upload(Upload::Setattr { ino: live.root, change: AttrChange::default() })).await?;
        tokio::time::sleep(CLOCK_TICK).await;
    }
    Ok(parts)
}

/// Creates the folder of a share that has none.
pub async fn create(home: &Tree, path: &OsStr, share: &ShareInfo) -> Result<()> {
    let (dir, name) = home.parent(path).await?;
    let new = home.new_folder(share).await?;
    let guards = home.guard_parent(path, dir)?;
    Ok(home.change(path, Op::Upload(Upload::Create { dir, name, new }), None, guards).await.map(drop)?)
}

/// The reason to refuse a source that was never meant for the members.
pub fn was_elsewhere(path: &OsStr) -> String {
    format!("{} is shared now, but was something else in that version; move the shared folder away first", shown(path))
}

/// Only a share's own history and its original folder may be restored into it.
fn source_for(Entry { tree, path, attr }: Entry, live: &Tree, shares: &[ShareInfo]) -> Result<Source> {
    let namespace = live.root.namespace();
    let is_foreign = tree.root.namespace() != namespace;
    let is_origin = shares.iter().any(|share| (share.namespace, share.origin) == (namespace, attr.ino));
    ensure!(!namespace.is_share() || attr.kind == FileKind::Dir && (!is_foreign || is_origin), was_elsewhere(&path));
    let mark = tree.mark().expect("a source is in the past");
    Ok(Source { mark, attr, original: is_foreign.then_some(tree), in_shares: None })
}

/// Whether nothing is at `path`, and it is in the home.
async fn is_free(live: &Tree, path: &Path) -> bool {
    let missing = live.missing_dirs(path.as_os_str()).await;
    missing.is_ok_and(|missing| !missing.is_empty() && !missing.tree.root.namespace().is_share())
}

impl Part {
    /// Returns what [`Batch::restore`] does.
    pub async fn restore(self, home: Target<'_>, mode: Mode) -> Result<Vec<Step>> {
        let Part { path, live, source, arrival, undo } = self;
        if let Some(arrival) = arrival {
            arrival.apply(home.live, &path).await?;
        }
        let mut batch = Batch::new(Target { live: &live, ..home }, mode, undo);
        let Some(source) = source else {
            home.live.child_at(&path).await?.0.refuse_members().await?;
            batch.remove(&path, None).await?;
            batch.finish()?;
            home.live.remove_entry(&path).await?;
            return Ok(Vec::new());
        };
        batch.original.clone_from(&source.original);
        let kept = batch.restore(vec![top_entry(&live, &path, source).await?]).await?;
        batch.finish()?;
        Ok(kept)
    }
}

impl Arrival {
    /// Keeps the parent's mtime, which is restored already.
    async fn apply(self, home: &Tree, path: &OsStr) -> Result<()> {
        let (to_dir, to) = home.parent(path).await?;
        let parent = home.entry(path, Op::View(View::Getattr { ino: to_dir })).await?;
        match self {
            Arrival::Create(share) => create(home, path, &share).await?,
            Arrival::MoveFrom(old) => {
                let (from_dir, from) = home.parent(old.as_os_str()).await?;
                let rename = Upload::Rename { from_dir, from, to_dir, to, how: RenameHow::NoReplace };
                let guards = [home.guard_parent(old.as_os_str(), from_dir)?, home.guard_parent(path, to_dir)?].concat();
                home.change(path, Op::Upload(rename), None, guards).await?;
            }
        }
        let change = AttrChange { mtime: Some(parent.mtime), ..AttrChange::default() };
        let guards = home.guard_parent(path, to_dir)?;
        Ok(home.change(path, Op::Upload(Upload::Setattr { ino: to_dir, change }), None, guards).await.map(drop)?)
    }
}
