//! `kfs restore` and `kfs undelete`.

use crate::connection;
use crate::location::Location;
use crate::terminal::Terminal;
use anyhow::{Context, Result};
use kfs_base::consent::can_ask;
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::history::before_sharing::{PUBLISHES, list_published};
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::history::undelete;
use kfs_engines::history::when::{self, Moment, version_id};
use kfs_engines::remote::Tree;
use kfs_engines::report::Reporter;
use proto::message::{FileKind, When};
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};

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

/// The lines, each with the index of its path.
type Output = RefCell<Vec<(usize, Line)>>;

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
    change(location, mode, async |home, paths, output| {
        let path = &paths[0];
        let live = &home.live.enter(path).await?;
        let source = Source::find(home.live, live, path, &at, home.reporter).await?;
        confirm_publishing(live, path, &source, &at, home.reporter).await?;
        let text = format!("{} from version {}", shown(path), source.describe());
        let undo = restore::run(Target { live, ..home }, path, source, mode).await?;
        output.borrow_mut().push((0, Line::Restored(text)));
        output.borrow_mut().extend(undo.map(|undo| (0, Line::Undo(version_id(&undo)))));
        Ok(())
    })
}

pub fn undelete(args: &UndeleteArgs) -> Result<()> {
    let options = undelete::Options { recursive: args.recursive, can_ask: can_ask() };
    change(Location::find(&args.access, &args.paths)?, Mode::Keep, async |home, paths, output| {
        undelete::run(home, paths, options, |index, text| output.borrow_mut().push((index, Line::Restored(text)))).await
    })
}

/// Runs `work` on the home, between the waits for a synced folder, and prints its lines in the order of the paths.
fn change(
    location: Location,
    mode: Mode,
    work: impl AsyncFnOnce(Target<'_>, &[OsString], &Output) -> Result<()>,
) -> Result<()> {
    let (leftovers, terminal) = (Leftovers::default(), Terminal::default());
    let (sync, output) = (location.folder_sync(), Output::default());
    let mut is_everywhere = !sync.is_in_folder();
    let work = async |home: &Tree, paths: &[OsString]| {
        match mode {
            Mode::Keep => sync.before_reading(paths, &terminal).await?,
            Mode::Replace | Mode::Exact => sync.before_replacing(paths, &terminal).await?,
        }
        work(Target { live: home, leftovers: &leftovers, reporter: &terminal }, paths, &output).await?;
        is_everywhere = sync.after_restoring(paths, &terminal).await?;
        Ok(())
    };
    let result = connection::change_with_cleanup(location, work, async || leftovers.remove(&terminal).await);
    let mut lines = output.take();
    lines.sort_by_key(|(index, _)| *index);
    for (_, line) in lines {
        match line {
            Line::Restored(text) => outln!("restored {text}{}", if is_everywhere { "" } else { " on the server" })?,
            Line::Undo(id) => outln!("the state before this restore is version {id}")?,
        }
    }
    result
}

/// Asks before restoring a directory from before sharing, which may hold files that were deleted to hide them from
/// members.
async fn confirm_publishing(
    live: &Tree,
    path: &OsStr,
    source: &Source,
    at: &Moment,
    reporter: &dyn Reporter,
) -> Result<()> {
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
    list_published(live, path, source, reporter).await?;
    let remedy = format!("to confirm that, pass --at with the id of version {}", source.describe());
    reporter.confirm(PUBLISHES.to_owned(), &remedy).await.context("nothing was restored")
}

async fn print_plan(home: &Tree, path: &OsStr, at: &Moment, mode: Mode) -> Result<()> {
    let tree = home.enter(path).await?;
    let source = Source::find(home, &tree, path, at, &Terminal::default()).await?;
    kfs_base::errln!("kfs: dry run: restoring {} from version {}", shown(path), source.describe());
    restore::plan(&tree, path, &source, mode, &Terminal::default(), |step, path| {
        Ok(outln!("{:<8} {}", step.verb(), shown(path))?)
    })
    .await
}
