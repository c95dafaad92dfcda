//! Runs `kfs undelete` for many paths at once, and asks before it publishes what was deleted before sharing.

use super::remaining::Remaining;
use super::{find_source, refill, refuse_below_deleted_folder};
use crate::arguments::in_order;
use crate::history::before_sharing::{OriginalFolder, PUBLISHES, list_published};
use crate::history::original;
use crate::history::restore::{self, Mode, Source, Target};
use crate::history::when::version_id;
use crate::remote::Tree;
use crate::report::{Failures, Reporter};
use anyhow::{Context, Result};
use futures_util::StreamExt;
use kfs_base::escape::{quoted, shown};
use proto::NamespaceId;
use proto::message::FileKind;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::pin::pin;
use tokio::sync::{Mutex, RwLock};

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
    let shared = Shared::default();
    let start = |index| {
        let job = Job { home, options, shared: &shared, index, path: &paths[index], restored: &restored };
        job.run()
    };
    let mut results = pin!(in_order(0..paths.len(), |index| [&paths[*index]], start));
    let failures = Failures::new(home.reporter);
    while let Some(result) = results.next().await {
        if let Some(Some(remaining)) = failures.check(result)? {
            remaining.report(home.reporter);
        }
    }
    failures.finish()
}

#[derive(Default)]
struct Shared {
    /// The namespaces in which the command has set its mark.
    marked: Mutex<BTreeSet<NamespaceId>>,
    /// A question has this alone, so that no other question, notice or progress bar covers it.
    terminal: RwLock<()>,
}

/// The work for one path.
struct Job<'a> {
    home: Target<'a>,
    options: Options,
    shared: &'a Shared,
    index: usize,
    path: &'a OsStr,
    restored: &'a dyn Fn(usize, String),
}

impl Job<'_> {
    /// Returns the names that are still deleted below a directory.
    async fn run(self) -> Result<Option<Remaining>> {
        let Job { home, path, .. } = self;
        let live = home.live.enter(path).await?;
        self.set_mark(&live).await?;
        let source = Box::pin(self.find_source(&live)).await?;
        let kind = source.as_ref().map_or(FileKind::Dir, |source| source.attr.kind);
        if let Some(source) = source {
            self.restore(&live, path, source).await?;
        }
        // The path may have become the root of a share again.
        let entered = if kind == FileKind::Symlink { home.live.enter(path).await? } else { live.clone() };
        if kind != FileKind::Dir && entered.root == live.root {
            return Ok(None);
        }
        let terminal = self.shared.terminal.read().await;
        if !self.options.recursive {
            return Ok(Some(Box::pin(Remaining::find(home, &entered, path)).await?));
        }
        let count = Box::pin(refill(Target { live: &entered, ..home }, path)).await?;
        drop(terminal);
        let plural = if count == 1 { "" } else { "s" };
        (self.restored)(self.index, format!("{count} deleted name{plural} below {}", shown(path)));
        Box::pin(self.refill_from_before_sharing(&entered)).await?;
        Ok(None)
    }

    /// Makes the history include the deletions that mounts have not sent yet.
    async fn set_mark(&self, live: &Tree) -> Result<()> {
        let mut marked = self.shared.marked.lock().await;
        if !marked.contains(&live.root.namespace()) {
            live.session.mark_now().await?;
            marked.insert(live.root.namespace());
        }
        Ok(())
    }

    /// Searches the path's own history, and then that from before sharing.
    async fn find_source(&self, live: &Tree) -> Result<Option<Source>> {
        let Job { home: Target { live: home, reporter, .. }, path, options, .. } = *self;
        let terminal = self.shared.terminal.read().await;
        let (allowed, found) =
            tokio::join!(refuse_below_deleted_folder(live, path), find_source(live, path, options.recursive, reporter));
        allowed?;
        let Err(error) = found else { return found };
        let Some(folder) = OriginalFolder::open(home, live, path).await? else { return Err(error) };
        let source = folder.find_source(path).await?.ok_or(error)?;
        let notice =
            format!("{} was deleted before the folder was shared; members can read what you restore", shown(path));
        if source.attr.kind != FileKind::Dir {
            reporter.notice(notice);
            return Ok(Some(source));
        }
        drop(terminal);
        let _terminal = self.shared.terminal.write().await;
        reporter.notice(notice);
        list_published(live, path, &source, reporter).await?;
        let version = original::qualify(version_id(&source.mark), true);
        let remedy = format!("to confirm that, run `kfs restore {} --at {version}`", quoted(path));
        reporter.confirm(PUBLISHES.to_owned(), &remedy).await.context("nothing was restored")?;
        Ok(Some(source))
    }

    /// Offers to restore the names below the path that were deleted before sharing.
    async fn refill_from_before_sharing(&self, live: &Tree) -> Result<()> {
        let reporter = self.home.reporter;
        let Some(folder) = OriginalFolder::open(self.home.live, live, self.path).await? else { return Ok(()) };
        // A directory that comes back can have deleted names of its own.
        loop {
            let terminal = self.shared.terminal.read().await;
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
            drop(terminal);
            let terminal = self.shared.terminal.write().await;
            reporter.notice("these were deleted before the folder was shared:".to_owned());
            let mut sources = Vec::new();
            for (path, version) in deleted {
                let source = folder.source(&path, version).await?;
                list_published(live, &path, &source, reporter).await?;
                sources.push((path, source));
            }
            if reporter.confirm(PUBLISHES.to_owned(), "name each one").await.is_err() {
                reporter.notice(skipped);
                return Ok(());
            }
            drop(terminal);
            for (path, source) in sources {
                self.restore(live, &path, source).await?;
            }
        }
    }

    async fn restore(&self, live: &Tree, path: &OsStr, source: Source) -> Result<()> {
        let _terminal = self.shared.terminal.read().await;
        let text = format!("{} from version {}", shown(path), source.describe());
        let quiet = WithoutProgress(self.home.reporter);
        let reporter: &dyn Reporter = if source.attr.kind == FileKind::File { &quiet } else { self.home.reporter };
        Box::pin(restore::run(Target { live, reporter, ..self.home }, path, source, Mode::Keep)).await?;
        (self.restored)(self.index, text);
        Ok(())
    }
}

/// Keeps hundreds of concurrent files from drawing a progress bar each.
struct WithoutProgress<'a>(&'a dyn Reporter);

impl Reporter for WithoutProgress<'_> {
    fn notice(&self, text: String) {
        self.0.notice(text);
    }

    fn failure(&self, error: &anyhow::Error) {
        self.0.failure(error);
    }
}
