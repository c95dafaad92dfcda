//! Restores a path from a mark.
//!
//! A restore first holds its source and the current tree, and replaces or deletes only what the latter shows, so it can
//! be undone. Running it again skips what is already restored.

mod batch;
mod crossing;
pub mod folders;
mod hold;
mod leftovers;
mod plan;
mod restorer;
mod top;

pub(super) use batch::{Batch, Entry};
pub use crossing::{is_unfinished_move, move_across};
pub use leftovers::{Leftovers, is_leftover};
pub use plan::{Step, plan};

use super::when::{Moment, describe, version_id};
use super::{original, past, renames};
use crate::error::{self, Context, Error, Hint, Kind, Result, ensure};
use crate::job::plan::{Existing, Extras, Policy};
use crate::remote::{self, RemoteError, Tree, pipeline};
use crate::report::{Failures, Reporter};
use kfs_base::escape::shown;
use proto::message::{Attr, FileKind, Mark, Op, SessionOp, ShareInfo, When};
use std::ffi::OsStr;
use top::top_entry;

/// What a restore may do to existing names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    Keep,
    Replace,
    /// Also deletes what the source lacks.
    Exact,
}

impl Mode {
    fn policy(self) -> Policy {
        Policy {
            existing: if self == Mode::Keep { Existing::Refuse } else { Existing::Update },
            extras: if self == Mode::Exact { Extras::DeleteFirst } else { Extras::Keep },
            preserves: true,
            is_exact: true,
            skips_folders: true,
            ..Policy::default()
        }
    }
}

impl Step {
    pub fn verb(self) -> &'static str {
        match self {
            Step::Create => "create",
            Step::Replace => "replace",
            Step::Delete => "delete",
            Step::Skip => "skip",
        }
    }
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
    /// The tree that has the source, if that is in another namespace, as before its folder was shared.
    pub original: Option<Tree>,
    /// See [`Tree::at_with_shares`].
    pub in_shares: Option<When>,
}

impl Source {
    pub fn new(mark: Mark, attr: Attr) -> Source {
        Source { mark, attr, original: None, in_shares: None }
    }

    /// Finds the inode that had the path at WHEN, or got it later by a rename.
    pub async fn find(home: &Tree, live: &Tree, path: &OsStr, at: &Moment, reporter: &dyn Reporter) -> Result<Source> {
        let paths = &[path.to_owned()];
        ensure!(past::elsewhere(home, live, paths, at).await?.is_none(), folders::was_elsewhere(path));
        let (tree, mark) = past::select(home, live, paths, at, reporter).await?;
        // A folder at the path itself stays a link here, so that it can return as the share's folder.
        let (entered, found) = tokio::join!(tree.enter_parent(path), tree.find(path));
        let entered = entered?;
        let found = if entered.entrance() == tree.entrance() { found } else { entered.find(path).await };
        let tree = entered;
        let missing = || format!("{} did not exist in version {}; see `kfs versions`", shown(path), describe(&mark));
        let attr = found?.ok_or_else(|| Error::new(Kind::NotFound, missing()))?;
        let (mark, in_shares) = (tree.mark().unwrap_or(mark), tree.in_shares());
        let original = (tree.root.namespace() != live.root.namespace()).then_some(tree);
        let source = Source { mark, attr, original, in_shares };
        if source.is_before_sharing() {
            reporter.notice(
                "this version is from before the folder was shared; members can read what you restore".to_owned(),
            );
        }
        Ok(source)
    }

    pub fn is_before_sharing(&self) -> bool {
        self.original.is_some() && !self.attr.ino.namespace().is_share()
    }

    /// Whether the restore of a private directory reaches a folder in it that was not shared yet in this version.
    pub async fn has_unshared_folder(&self, live: &Tree, path: &OsStr) -> Result<bool> {
        if self.attr.kind != FileKind::Dir || self.original.is_some() {
            return Ok(false);
        }
        let find = async |share: ShareInfo| {
            let past = live.at(self.mark).rooted_at(path, self.attr.ino)?;
            let Some(origin) = past.linked_inode(path, share.origin).await? else { return Ok(false) };
            let Some(old_path) = renames::path_of(&past, path, origin).await? else { return Ok(false) };
            error::ok(live.enter(&old_path).await?.root.namespace() == share.namespace)
        };
        let created = live.own_shares().await?.into_iter().filter(|it| it.origin.namespace() == live.root.namespace());
        Ok(pipeline(created.map(&find)).await?.contains(&true))
    }

    pub fn describe(&self) -> String {
        original::qualify(describe(&self.mark), self.is_before_sharing())
    }

    /// The source under the name `path`, in a tree that enters its folders.
    fn entry(&self, live: &Tree, path: &OsStr) -> Result<remote::Entry, RemoteError> {
        let past = self.original.as_ref().unwrap_or(live).at_with_shares(self.mark, self.in_shares.clone());
        Ok(remote::Entry { tree: past.rooted_at(path, self.attr.ino)?, path: path.to_owned(), attr: self.attr.clone() })
    }
}

/// Restores `path` from `source`. Returns the mark that undoes the restore, if the path existed.
pub async fn run(target: Target<'_>, path: &OsStr, source: Source, mode: Mode) -> Result<Option<Mark>> {
    let unchanged = || format!("cannot restore {}; nothing was changed", shown(path));
    let (place, parts) =
        tokio::join!(top::existing_place(target.live, path), Box::pin(folders::prepare(target, path, &source, mode)));
    let place = place?.filter(|_| source.attr.kind != FileKind::Dir);
    let parts = parts.with_context(unchanged)?;
    let sweep = async {
        let Some((dir, name)) = &place else { return Ok(()) };
        target.leftovers.sweep(target.live, *dir, name).await
    };
    let (undo, swept) = tokio::join!(hold::take(&target.live.session, Some(&source), mode), sweep);
    let undo = undo.with_context(unchanged)?;
    swept.with_context(unchanged)?;
    // No id selects the same state of the shares.
    let has_id = parts.is_empty() && (source.original.is_none() || source.is_before_sharing());
    let source_id = has_id.then(|| original::qualify(version_id(&source.mark), source.is_before_sharing()));
    let restored = async {
        let mut batch = Batch::new(target, mode, undo);
        batch.original.clone_from(&source.original);
        let top = top_entry(target.live, path, source).await?;
        let existed = top.current.is_some();
        let mut around_folders = batch.restore(vec![top]).await?;
        let failures = Failures::new(target.reporter);
        failures.check(batch.finish())?;
        let has_parts = !parts.is_empty();
        for part in parts {
            around_folders.extend(failures.check(Box::pin(part.restore(target, mode)).await)?.unwrap_or_default());
        }
        if has_parts {
            // No job has confirmed the folders that have arrived or left.
            target.live.call(path, Op::Session(SessionOp::Sync)).await?;
        }
        failures.finish()?;
        let batch = Batch::new(target, mode, undo);
        batch.remove_planned(&around_folders).await?;
        batch.finish().map(|()| existed.then_some(undo))
    };
    restored.await.map_err(|error| {
        if mode == Mode::Keep {
            return super::undelete::unfinished(error, path);
        }
        let hint = Hint::FinishOrUndoRestore { source: source_id, undo: version_id(&undo) };
        error.context(format!("{} is not fully restored", shown(path))).with_hint(hint)
    })
}
