//! Restores a path from a mark.
//!
//! A restore first holds its source and the current tree, and replaces or deletes only what the latter shows, so it can
//! be undone. Running it again skips what is already restored.

mod entry;
mod hold;
mod leftovers;
mod links;
mod plan;
mod progress;
mod prune;
mod schedule;

pub(super) use entry::Entry;
pub use leftovers::{Leftovers, is_leftover};
pub use plan::{Step, plan};

use super::deleted::Directory;
use super::when::{Moment, describe, version_id};
use super::{emptied_share, original, past};
use crate::remote::place::lookup;
use crate::remote::{RemoteError, Tree, child, no_directory};
use crate::report::Reporter;
use anyhow::{Context, Result, ensure};
use entry::Restorer;
use kfs_sys::text::shown;
use links::Links;
use progress::Progress;
use proto::message::{Attr, FileKind, Mark, Op, SessionOp};
use std::ffi::OsStr;

/// What a restore may do to existing names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Keep,
    Replace,
    /// Also deletes what the source lacks.
    Exact,
}

/// The settings that all restores of one command share.
#[derive(Clone, Copy)]
pub struct Target<'a> {
    pub live: &'a Tree,
    pub leftovers: &'a Leftovers,
    pub reporter: &'a dyn Reporter,
}

/// An inode as a mark shows it.
pub struct Source {
    pub mark: Mark,
    pub attr: Attr,
    /// The tree at `mark` in the user's home, if the source is from before its folder was shared.
    pub original: Option<Tree>,
}

impl Source {
    /// Finds the inode that had the path at WHEN, or got it later by a rename.
    pub async fn find(home: &Tree, live: &Tree, path: &OsStr, at: &Moment, reporter: &dyn Reporter) -> Result<Source> {
        let (tree, mark) = past::select(home, live, &[path.to_owned()], at, reporter).await?;
        let missing = || format!("{} did not exist in version {}; see `kfs versions`", shown(path), describe(&mark));
        let attr = tree.find(path).await?.with_context(missing)?;
        let original = (tree.root.namespace() != live.root.namespace()).then_some(tree);
        if original.is_some() {
            reporter.notice(
                "this version is from before the folder was shared; members can read what you restore".to_owned(),
            );
        }
        Ok(Source { mark, attr, original })
    }

    pub fn describe(&self) -> String {
        original::qualify(describe(&self.mark), self.original.is_some())
    }
}

/// Restores `path` from `source`. Returns the mark that undoes the restore, if the path existed.
pub async fn run(target: Target<'_>, path: &OsStr, source: Source, mode: Mode) -> Result<Option<Mark>> {
    refuse_dead_link(target.live, path).await?;
    let held = hold::take(target, &source, mode).await;
    let undo = held.with_context(|| format!("cannot restore {}; nothing was changed", shown(path)))?;
    let (mut batch, retry) =
        (Batch::new(target, mode, undo), original::qualify(version_id(&source.mark), source.original.is_some()));
    batch.restorer.original.clone_from(&source.original);
    let restored = async {
        let mut top = top_entry(&batch.restorer, path, source).await?;
        let existed = top.current.is_some();
        if top.current.as_ref().is_some_and(|current| current.kind == FileKind::Dir) {
            // Print the undo id now, in case the restore is killed.
            target.reporter.notice(format!("keeping the current state as version {}", version_id(&undo)));
        }
        batch.restorer.links.top = Some(top.path.clone());
        let mut around_shares = Vec::new();
        if mode == Mode::Exact {
            around_shares = prune::run(&batch.restorer, &top, &batch.progress).await?;
            top.current = target.live.find(path).await?;
        }
        batch.restore(vec![top]).await?;
        prune::remove_directories(&batch.restorer, around_shares, &batch.progress).await?;
        batch.finish(path).await?;
        anyhow::Ok(existed.then_some(undo))
    };
    restored.await.map_err(|error| {
        if mode == Mode::Keep {
            return super::undelete::unfinished(error, path);
        }
        let (path, undo) = (shown(path), version_id(&undo));
        error.context(format!(
            "{path} is not fully restored (restore it with --at {retry} to finish, or with --at {undo} to go back)"
        ))
    })
}

/// Fails if `path` crosses a link to a deleted or inaccessible share. The caller has already followed any working link.
async fn refuse_dead_link(live: &Tree, path: &OsStr) -> Result<()> {
    let (mut reached, mut dir) = (live.root_path(path)?, live.root);
    for name in live.names(path)? {
        let Some(attr) = lookup(&live.session, dir, &name).await? else { break };
        (reached, dir) = (child(&reached, &name), attr.ino);
        ensure!(
            !live.is_share_link(&attr).await?,
            "{} links to a share that you no longer have; remove the link with `kfs rm`, then try again",
            shown(&reached)
        );
        if attr.kind != FileKind::Dir {
            break;
        }
    }
    Ok(())
}

/// Restores entries and counts their failures.
pub(super) struct Batch<'a> {
    restorer: Restorer<'a>,
    progress: Progress<'a>,
    reporter: &'a dyn Reporter,
}

impl<'a> Batch<'a> {
    pub fn new(Target { live, leftovers, reporter }: Target<'a>, mode: Mode, undo: Mark) -> Batch<'a> {
        let restorer = Restorer {
            live,
            leftovers,
            links: Links::default(),
            mode,
            undo,
            original: None,
            has_old_server: Default::default(),
        };
        Batch { restorer, progress: Progress::new(reporter), reporter }
    }

    pub async fn restore(&self, entries: Vec<Entry>) -> Result<()> {
        schedule::run(&self.restorer, entries, &self.progress).await
    }

    /// Refills the shares whose links are back, and waits until the changes are durable. Fails if an entry was skipped.
    pub async fn finish(self, path: &OsStr) -> Result<()> {
        let Batch { restorer: Restorer { live, links, mode, .. }, progress, reporter } = self;
        live.call(path, Op::Session(SessionOp::Sync)).await?;
        let mut result = progress.finish().and(links.report(mode, reporter));
        for link in links.take_recreated() {
            result = result.and(Box::pin(emptied_share::refill(live, &link.path, link.mark, reporter)).await);
            if mode != Mode::Keep {
                let path = shown(&link.path);
                reporter.notice(format!(
                    "undeleted the share {path}; for earlier versions of its files, restore that path"
                ));
            }
        }
        result
    }
}

/// The entry for `path`, after recreating its missing parents.
async fn top_entry(
    restorer: &Restorer<'_>,
    path: &OsStr,
    Source { mark, attr, .. }: Source,
) -> Result<Entry, RemoteError> {
    let live = restorer.live;
    let (mut reached, mut place) = (live.root_path(path)?, None);
    for name in live.names(path)? {
        let dir = match live.find(&reached).await? {
            Some(current) => current.ino,
            None => {
                let old = missing_parent(restorer, &reached, mark).await?;
                if old.kind != FileKind::Dir {
                    return Err(no_directory(&reached));
                }
                let parent = Entry { path: reached.clone(), place, mark, old, current: None };
                let dir = restorer.directory(&parent).await?;
                restorer.finish_directory(&parent, dir).await?;
                dir
            }
        };
        (reached, place) = (child(&reached, &name), Some((dir, name)));
    }
    if let Some((dir, name)) = place.as_ref().filter(|_| attr.kind != FileKind::Dir) {
        restorer.leftovers.sweep(live, *dir, name).await?;
    }
    Ok(Entry { current: live.find(&reached).await?, path: reached, place, mark, old: attr })
}

/// The directory to recreate at `path`. It had another path at `mark` if a directory above it was renamed since.
async fn missing_parent(restorer: &Restorer<'_>, path: &OsStr, mark: Mark) -> Result<Attr, RemoteError> {
    let (live, past) = (restorer.live, restorer.past(mark));
    if restorer.original.is_none()
        && let Some(deleted) = Directory::open(live, path, &live.names(path)?).await?.predecessor_in(&past).await?
    {
        return Ok(deleted);
    }
    past.resolve(path).await
}
