//! Runs `kfs undelete` for many paths at once, and asks before it publishes what was deleted before sharing.

use super::order::{Argument, parents_first};
use super::turn::Turn;
use super::{find_source, refill, refuse_below_deleted_folder, remaining};
use crate::arguments::in_order;
use crate::error::{self, Context, Hint, Result};
use crate::history::before_sharing::{OriginalFolder, PUBLISHES, list_published};
use crate::history::original;
use crate::history::restore::{self, Mode, Source, Target};
use crate::history::when::version_id;
use crate::remote::{Tree, pipeline};
use crate::report::Failures;
use futures_util::StreamExt;
use kfs_base::escape::{quoted, shown};
use proto::NamespaceId;
use proto::message::{FileKind, Mark};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::pin::pin;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, watch};

#[derive(Clone, Copy, Default)]
pub struct Options {
    /// Brings back everything that was deleted below a directory.
    pub recursive: bool,
    /// Whether a person answers questions. A script publishes only the names that it gives.
    pub can_ask: bool,
}

/// Brings back `paths` in the home `home.live`. A path that fails does not stop the others.
///
/// `restored` gets the index of a path and a description of what is back. It is called at once, so that an interrupted
/// command can tell what it has done.
pub async fn run(
    home: Target<'_>,
    paths: &[OsString],
    options: Options,
    restored: impl Fn(usize, String),
) -> Result<()> {
    let marks = &Marks::default();
    let finished = &watch::Sender::new(0);
    let restored = &restored;
    let arguments = &parents_first(paths);
    let find_missing = async |argument: &Argument| {
        let path = &paths[argument.index];
        let exists = matches!(async { home.live.enter(path).await?.find(path).await }.await, Ok(Some(_)));
        error::ok((!exists).then_some(argument.index))
    };
    let missing = &pipeline(arguments.iter().filter(|argument| argument.is_nested).map(&find_missing)).await?;
    let missing = &BTreeSet::from_iter(missing.iter().flatten());
    let start = |position: usize| async move {
        let index = arguments[position].index;
        let may_come_with_parent = missing.contains(&index);
        let turn = Turn::new(home.reporter, finished, position);
        let home = Target { reporter: &turn, ..home };
        let result =
            Job { home, options, marks, index, may_come_with_parent, path: &paths[index], restored }.run().await;
        (turn, result)
    };
    let mut results = pin!(in_order(0..paths.len(), |position| [&paths[arguments[*position].index]], start));
    let failures = Failures::new(home.reporter);
    while let Some((turn, result)) = results.next().await {
        drop(turn);
        failures.check(result)?;
        finished.send_modify(|count| *count += 1);
    }
    failures.finish()
}

/// The work for one path.
struct Job<'a> {
    home: Target<'a>,
    options: Options,
    marks: &'a Marks,
    index: usize,
    may_come_with_parent: bool,
    path: &'a OsStr,
    restored: &'a dyn Fn(usize, String),
}

impl Job<'_> {
    async fn run(self) -> Result<()> {
        let Job { home, path, .. } = self;
        let live = home.live.enter(path).await?;
        self.marks.set(&live).await?;
        let found = Box::pin(self.find_source(&live)).await;
        if found.is_err() && self.may_come_with_parent && live.find(path).await?.is_some() {
            return Ok(());
        }
        let source = found?;
        let kind = source.as_ref().map_or(FileKind::Dir, |source| source.attr.kind);
        if let Some(source) = source {
            self.restore(&live, path, source).await?;
        }
        // The path may have become the root of a share again.
        let entered = if kind == FileKind::Symlink { home.live.enter(path).await? } else { live.clone() };
        if kind != FileKind::Dir && entered.root == live.root {
            return Ok(());
        }
        if !self.options.recursive {
            return Box::pin(remaining::report(home, &entered, path)).await;
        }
        let count = Box::pin(refill(Target { live: &entered, ..home }, path)).await?;
        let plural = if count == 1 { "" } else { "s" };
        (self.restored)(self.index, format!("{count} deleted name{plural} below {}", shown(path)));
        Box::pin(self.refill_from_before_sharing(&entered)).await
    }

    /// Searches the path's own history, and then that from before sharing.
    async fn find_source(&self, live: &Tree) -> Result<Option<Source>> {
        let Job { home: Target { live: home, reporter, .. }, path, options, .. } = *self;
        let (allowed, found) =
            tokio::join!(refuse_below_deleted_folder(live, path), find_source(live, path, options.recursive, reporter));
        allowed?;
        let Err(error) = found else { return found };
        let Some(folder) = OriginalFolder::open(home, live, path).await? else { return Err(error) };
        let source = folder.find_source(path).await?.ok_or(error)?;
        reporter.notice(format!(
            "{} was deleted before the folder was shared; members can read what you restore",
            shown(path)
        ));
        if source.attr.kind != FileKind::Dir {
            return Ok(Some(source));
        }
        list_published(live, path, &source, reporter).await?;
        let version = original::qualify(version_id(&source.mark), true);
        let remedy = Hint::ConsentBy(format!("kfs restore {} --at {version}", quoted(path)));
        reporter.confirm(PUBLISHES.to_owned(), remedy).await.context("nothing was restored")?;
        Ok(Some(source))
    }

    /// Offers to restore the names below the path that were deleted before sharing.
    async fn refill_from_before_sharing(&self, live: &Tree) -> Result<()> {
        let reporter = self.home.reporter;
        let Some(folder) = OriginalFolder::open(self.home.live, live, self.path).await? else { return Ok(()) };
        // A directory that comes back can have deleted names of its own.
        loop {
            let deleted = folder.deleted_below(self.path, reporter).await?;
            if deleted.is_empty() {
                return Ok(());
            }
            let skipped =
                format!("skipped the names that were deleted before the folder was shared ({})", deleted.len());
            if !self.options.can_ask {
                reporter.notice(format!("{skipped}; to publish them, name each one or use a terminal"));
                return Ok(());
            }
            reporter.notice("these were deleted before the folder was shared:".to_owned());
            let mut sources = Vec::new();
            for (path, version) in deleted {
                let source = folder.source(&path, version).await?;
                list_published(live, &path, &source, reporter).await?;
                sources.push((path, source));
            }
            if reporter.confirm(PUBLISHES.to_owned(), Hint::Consent { alternative: None }).await.is_err() {
                reporter.notice(skipped);
                return Ok(());
            }
            for (path, source) in sources {
                self.restore(live, &path, source).await?;
            }
        }
    }

    async fn restore(&self, live: &Tree, path: &OsStr, source: Source) -> Result<()> {
        let text = format!("{} from version {}", shown(path), source.describe());
        let _held =
            if source.attr.kind == FileKind::Dir { Some(self.marks.share_hold(source.mark).await) } else { None };
        Box::pin(restore::run(Target { live, ..self.home }, path, source, Mode::Keep)).await?;
        (self.restored)(self.index, text);
        Ok(())
    }
}

/// The marks that the paths of one command share.
#[derive(Default)]
struct Marks {
    /// The namespaces in which the command has set its mark.
    marked: Mutex<BTreeSet<NamespaceId>>,
    /// The source of the directories that are being restored.
    held: RwLock<Option<Mark>>,
}

impl Marks {
    /// Makes the history include the deletions that mounts have not sent yet.
    async fn set(&self, live: &Tree) -> Result<()> {
        let mut marked = self.marked.lock().await;
        if !marked.contains(&live.root.namespace()) {
            live.session.mark_now().await?;
            marked.insert(live.root.namespace());
        }
        Ok(())
    }

    /// Waits for the directories that come from other marks. A session has one hold, so they would lose theirs.
    async fn share_hold(&self, source: Mark) -> RwLockReadGuard<'_, Option<Mark>> {
        let held = self.held.read().await;
        if *held == Some(source) {
            return held;
        }
        drop(held);
        let mut held = self.held.write().await;
        *held = Some(source);
        held.downgrade()
    }
}
