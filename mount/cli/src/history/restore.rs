//! `kfs restore` and `kfs undelete`.

use super::before_sharing;
use crate::connection;
use crate::location::Location;
use crate::terminal::Terminal;
use anyhow::{Context, Result};
use kfs_base::consent::can_ask;
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Step, Target};
use kfs_engines::history::undelete;
use kfs_engines::history::when::{self, Moment, version_id};
use kfs_engines::remote::Tree;
use kfs_engines::report::{Failures, Reporter};
use proto::message::{FileKind, When};
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};

pub(super) const PUBLISHES: &str =
    "these versions are from before the folder was shared, so this could publish private files";

#[derive(clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    access: Access,
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    at: Moment,
    /// Also delete the files that the directory did not have then.
    #[arg(long)]
    delete: bool,
    /// Print what would change, and change nothing.
    #[arg(short = 'n', long)]
    dry_run: bool,
    #[arg(help = super::PATH_HELP)]
    path: OsString,
}

#[derive(clap::Args)]
pub struct UndeleteArgs {
    #[command(flatten)]
    access: Access,
    /// Bring back everything that was deleted below a directory, which may exist.
    #[arg(short, long)]
    recursive: bool,
    #[arg(required = true, help = super::PATH_HELP)]
    paths: Vec<OsString>,
}

/// A line of output. It waits until a synced folder has caught up, so that "restored" is true there.
enum Line {
    Restored(String),
    Undo(String),
}

type Output = RefCell<Vec<Line>>;

pub fn restore(RestoreArgs { access, at, delete, dry_run, path }: RestoreArgs) -> Result<()> {
    let location = Location::find(&access, &[path])?;
    let (location, mode) = if delete { (location.without_fallback(), Mode::Exact) } else { (location, Mode::Replace) };
    if dry_run {
        let sync = location.folder_sync();
        return connection::read(location, async |home, paths| {
            sync.before_reading(paths, &Terminal::default()).await?;
            print_plan(home, &paths[0], &at, mode).await
        });
    }
    for_each_path(location, mode, async |home, target, path, output| {
        let source = Source::find(home, target.live, path, &at, target.reporter).await?;
        confirm_publishing(target.live, path, &source, &at).await?;
        restore_path(target, path, source, mode, output).await
    })
}

pub fn undelete(args: &UndeleteArgs) -> Result<()> {
    for_each_path(Location::find(&args.access, &args.paths)?, Mode::Keep, async |home, target, path, output| {
        undelete::refuse_below_deleted_folder(target.live, path).await?;
        let source = match undelete::find_source(target.live, path, args.recursive, target.reporter).await {
            Err(error) => Some(before_sharing::find_source(home, target, path, error).await?),
            Ok(source) => source,
        };
        let kind = source.as_ref().map_or(FileKind::Dir, |source| source.attr.kind);
        if let Some(source) = source {
            restore_path(target, path, source, Mode::Keep, output).await?;
        }
        // The path may have become the root of a share again.
        let entered = if kind == FileKind::Symlink { home.enter(path).await? } else { target.live.clone() };
        let is_directory = kind == FileKind::Dir || entered.root != target.live.root;
        let target = Target { live: &entered, ..target };
        if is_directory && args.recursive {
            let count = undelete::refill(target, path).await?;
            let text = format!("{count} deleted name{} below {}", if count == 1 { "" } else { "s" }, shown(path));
            output.borrow_mut().push(Line::Restored(text));
            let restore = async |path: &OsStr, source| restore_path(target, path, source, Mode::Keep, output).await;
            before_sharing::refill(home, target, path, restore).await?;
        } else if is_directory {
            undelete::report_remaining(target, path).await?;
        }
        Ok(())
    })
}

fn for_each_path(
    location: Location,
    mode: Mode,
    work: impl AsyncFn(&Tree, Target<'_>, &OsStr, &Output) -> Result<()>,
) -> Result<()> {
    let (leftovers, terminal) = (Leftovers::default(), Terminal::default());
    let (sync, output) = (location.folder_sync(), Output::default());
    let mut is_everywhere = !sync.is_in_folder();
    let work = async |home: &Tree, paths: &[OsString]| {
        match mode {
            Mode::Keep => sync.before_reading(paths, &terminal).await?,
            Mode::Replace | Mode::Exact => sync.before_replacing(paths, &terminal).await?,
        }
        let failures = Failures::new(&terminal);
        for path in paths {
            let Some(live) = &failures.check(home.enter(path).await)? else { continue };
            failures
                .check(work(home, Target { live, leftovers: &leftovers, reporter: &terminal }, path, &output).await)?;
        }
        failures.finish()?;
        is_everywhere = sync.after_restoring(paths, &terminal).await?;
        Ok(())
    };
    let result = connection::change_with_cleanup(location, work, async || leftovers.remove(&terminal).await);
    for line in output.take() {
        match line {
            Line::Restored(text) => outln!("restored {text}{}", if is_everywhere { "" } else { " on the server" })?,
            Line::Undo(id) => outln!("the state before this restore is version {id}")?,
        }
    }
    result
}

/// Asks before restoring a directory from before sharing, which may hold files that were deleted to hide them from
/// members.
async fn confirm_publishing(live: &Tree, path: &OsStr, source: &Source, at: &Moment) -> Result<()> {
    // A script consents by naming the exact version. A snapshot counts only if the path shows that a share is meant.
    let is_consent = match at.readings() {
        [.., When::Time(_)] => false,
        [When::Snapshot(_)] => source.is_before_sharing(),
        _ => true,
    };
    if source.attr.kind != FileKind::Dir || !can_ask() && is_consent {
        return Ok(());
    }
    if !source.is_before_sharing() && !source.has_unshared_folder(live, path).await? {
        return Ok(());
    }
    list_published(live, path, source).await?;
    let remedy = format!("to confirm that, pass --at with the id of version {}", source.describe());
    Terminal::default().confirm(PUBLISHES.to_owned(), &remedy).await.context("nothing was restored")
}

/// Prints the paths that a restore from before sharing would reveal to members.
pub(super) async fn list_published(live: &Tree, path: &OsStr, source: &Source) -> Result<()> {
    restore::plan(live, path, source, Mode::Replace, &Terminal::default(), |step, path| {
        kfs_base::errln!("{:<8} {}", verb(step), shown(path));
        Ok(())
    })
    .await
}

async fn restore_path(target: Target<'_>, path: &OsStr, source: Source, mode: Mode, output: &Output) -> Result<()> {
    let version = source.describe();
    let undo = restore::run(target, path, source, mode).await?;
    output.borrow_mut().push(Line::Restored(format!("{} from version {version}", shown(path))));
    output.borrow_mut().extend(undo.map(|undo| Line::Undo(version_id(&undo))));
    Ok(())
}

async fn print_plan(home: &Tree, path: &OsStr, at: &Moment, mode: Mode) -> Result<()> {
    let tree = home.enter(path).await?;
    let source = Source::find(home, &tree, path, at, &Terminal::default()).await?;
    kfs_base::errln!("kfs: dry run: restoring {} from version {}", shown(path), source.describe());
    restore::plan(&tree, path, &source, mode, &Terminal::default(), |step, path| {
        Ok(outln!("{:<8} {}", verb(step), shown(path))?)
    })
    .await
}

fn verb(step: Step) -> &'static str {
    match step {
        Step::Create => "create",
        Step::Replace => "replace",
        Step::Delete => "delete",
        Step::Skip => "skip",
    }
}
