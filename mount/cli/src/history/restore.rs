//! `kfs restore` and `kfs undelete`.

use crate::connection;
use crate::location::{Intent, Location};
use crate::terminal::Terminal;
use kfs_base::consent::can_ask;
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_engines::error::{Context, Hint, Result};
use kfs_engines::history::before_sharing::{PUBLISHES, list_published};
use kfs_engines::history::restore::{self, Leftovers, Mode, Source, Target};
use kfs_engines::history::when::{self, Moment, version_id};
use kfs_engines::history::{past, undelete};
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::report::Reporter;
use proto::message::{FileKind, Mark, When};
use std::cell::RefCell;
use std::ffi::{OsStr, OsString};

#[derive(clap::Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    access: Access,
    #[arg(long, value_name = "WHEN", help = format!("{} [default: the previous version of a file]", when::HELP))]
    at: Option<Moment>,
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
struct Line {
    /// The index of its path.
    index: usize,
    restored: String,
    undo: Option<Mark>,
}

type Output = RefCell<Vec<Line>>;

pub fn restore(RestoreArgs { access, at, delete, dry_run, path }: RestoreArgs) -> Result<()> {
    let location = Location::for_history(&access, &[path])?;
    let mode = if delete { Mode::Exact } else { Mode::Replace };
    let choose = async |home: &Tree, path: &OsStr| match &at {
        Some(at) => Ok(at.clone()),
        None => past::previous_moment(home, path).await,
    };
    if dry_run {
        let sync = location.nearest_folder_sync();
        return connection::read(location, async |home, paths| {
            sync.before_reading(paths, &Terminal::default()).await?;
            print_plan(home, &paths[0], &choose(home, &paths[0]).await?, mode).await
        });
    }
    change(location, mode, async |home, paths, output| {
        let path = &paths[0];
        let live = &home.live.enter(path).await?;
        let at = choose(home.live, path).await?;
        let source = Source::find(home.live, live, path, &at, home.reporter).await?;
        confirm_publishing(live, path, &source, &at, home.reporter).await?;
        let restored = format!("{} from version {}", shown(path), source.describe());
        let undo = restore::run(Target { live, ..home }, path, source, mode).await?;
        output.borrow_mut().push(Line { index: 0, restored, undo });
        Ok(())
    })
}

pub fn undelete(args: &UndeleteArgs) -> Result<()> {
    let options = undelete::Options { recursive: args.recursive, can_ask: can_ask() };
    change(Location::for_history(&args.access, &args.paths)?, Mode::Keep, async |home, paths, output| {
        let add = |index, restored| output.borrow_mut().push(Line { index, restored, undo: None });
        undelete::run(home, paths, options, add).await
    })
}

/// Runs `work` on the home, between the waits for a synced folder, and prints its lines in the order of the paths.
fn change(
    location: Location,
    mode: Mode,
    work: impl AsyncFnOnce(Target<'_>, &[OsString], &Output) -> Result<()>,
) -> Result<()> {
    let (leftovers, terminal) = (Leftovers::default(), Terminal::default());
    let (sync, output) = (location.nearest_folder_sync(), Output::default());
    let mut is_everywhere = !sync.is_in_folder();
    let work = async |home: &Remote, paths: &[OsString]| {
        match mode {
            Mode::Keep => sync.before_reading(paths, &terminal).await?,
            Mode::Replace | Mode::Exact => sync.before_replacing(paths, &terminal).await?,
        }
        work(Target { live: home, leftovers: &leftovers, reporter: &terminal }, paths, &output).await?;
        is_everywhere = sync.after_restoring(paths, &terminal).await?;
        Ok(())
    };
    let clean_up = async || leftovers.remove(&terminal).await;
    let result = connection::with_cleanup(location.changing(Intent::Change)?, work, clean_up);
    let mut lines = output.take();
    lines.sort_by_key(|line| line.index);
    let place = if is_everywhere { "" } else { " on the server" };
    for Line { restored, undo, .. } in lines {
        outln!("restored {restored}{place}")?;
        if let Some(undo) = undo {
            outln!("the state before this restore is version {}", version_id(&undo))?;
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
    let remedy = Hint::ConsentToVersion(source.describe());
    reporter.confirm(PUBLISHES.to_owned(), remedy).await.context("nothing was restored")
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
