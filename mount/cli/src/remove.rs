//! `kfs rm`.

use super::connection;
use super::failure::Usage;
use super::filter_flags::{FilterFlags, NOTHING_INCLUDED};
use super::terminal::Terminal;
use crate::location::{Intent, Location};
use futures_util::{StreamExt, stream};
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::error::{Error, Kind, Result, bail, ensure};
use kfs_engines::job::{Change, Extra, Fate, Removal, Settings, Top};
use kfs_engines::remote::{Pattern, RemoteError, Tree, VISITS_IN_FLIGHT};
use kfs_engines::report::{Failures, Reporter};
use kfs_engines::transfer::Filter;
use kfs_engines::transfer::exclude::Root;
use std::cell::Cell;
use std::ffi::{OsStr, OsString};

#[derive(clap::Args)]
pub(super) struct RmArgs {
    #[command(flatten)]
    access: Access,
    /// Remove directories and their contents.
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Ignore paths that do not exist.
    #[arg(short, long)]
    force: bool,
    /// Expand * ? [ and { in the paths. Quote them.
    #[arg(long)]
    glob: bool,
    /// Print what would be removed, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Print each path that is removed.
    #[arg(short, long)]
    verbose: bool,
    /// Remote paths.
    #[arg(required_unless_present = "force")]
    paths: Vec<OsString>,
    #[command(flatten)]
    filter: FilterFlags,
}

pub(super) fn run(args: &RmArgs) -> Result<()> {
    let filter = &args.filter.read()?;
    // An unset variable would otherwise mean the root.
    let has_empty = args.paths.iter().any(|path| path.is_empty());
    ensure!(!has_empty || filter.is_empty(), Usage("a path is empty; name a file or directory"));
    ensure!(
        !filter.exclude.iter().any(|pattern| pattern.is_empty()),
        Usage("a pattern of --exclude is empty and would keep nothing; name what to keep, or omit the flag")
    );
    let location = Location::find(&args.access, &args.paths, Intent::Change)?.previewing(args.dry_run);
    let location = if filter.picks_files() { location } else { location.removing(0..args.paths.len()) };
    connection::change(location.tuned(Config::for_metadata_only)?, async |home, paths| {
        let terminal = &Terminal::new(!args.recursive);
        let (failures, has_removed) = (Failures::new(terminal), Cell::new(false));
        let paths = if args.glob { home.expand(paths).await? } else { paths.to_vec() };
        let count = if args.glob { usize::MAX } else { paths.len() };
        let root = |origin: usize, is_dir| Root::remote(paths[origin].as_ref(), is_dir, count);
        let roots = Vec::from_iter((0..paths.len()).map(|origin| [root(origin, false), root(origin, true)]));
        let select = |extra: Extra<'_>| fate(filter, &roots[extra.origin], extra);
        let on_change = |change: Change<'_>| {
            has_removed.set(true);
            if args.verbose || args.dry_run {
                terminal.print_change(change);
            }
        };
        let removal = Removal {
            recursive: args.recursive,
            is_expanded: args.glob,
            select: if filter.is_empty() { None } else { Some(&select) },
            settings: Settings { dry_run: args.dry_run, on_change: Some(&on_change), ..Settings::default() },
        };
        let find = async |origin: usize| {
            filter.check(&roots[origin][1])?;
            match removal.find(home, &paths[origin], origin).await {
                Err(error @ RemoteError::NotFound { .. }) => check_missing(home, args, &paths[origin], error).await,
                top => Ok(Some(top?)),
            }
        };
        let mut found = stream::iter(0..paths.len()).map(find).buffered(VISITS_IN_FLIGHT);
        let mut tops = Vec::new();
        while let Some(top) = found.next().await {
            tops.extend(failures.check(top)?.flatten());
        }
        removal.run(home, tops, terminal, &failures).await?;
        failures.finish()?;
        if !filter.include.is_empty() && !has_removed.get() && !args.force {
            terminal.notice(NOTHING_INCLUDED.to_owned());
        }
        terminal.check_output()
    })
}

/// Fails if a missing path is a pattern that has matches.
pub(super) async fn suggest_glob(home: &Tree, path: &OsStr, command: &str) -> Result<()> {
    if Pattern::base_dir(path).is_some() && !home.matches(path).await?.is_empty() {
        let advice = format!("`kfs {command}` expands patterns only with --glob");
        bail!(Error::new(Kind::NotFound, format!("{}: no such file or directory; {advice}", shown(path))));
    }
    Ok(())
}

/// Even with -f, a missing path fails if it is a pattern that has matches.
async fn check_missing(home: &Tree, args: &RmArgs, top: &OsString, missing: RemoteError) -> Result<Option<Top>> {
    suggest_glob(home, top, "rm").await?;
    if args.force { Ok(None) } else { Err(missing.into()) }
}

/// The roots are those of the command's path as a file and as a directory.
fn fate(filter: &Filter, [file, dir]: &[Root; 2], Extra { path, node, .. }: Extra<'_>) -> Fate {
    let facts = node.facts();
    let top = if path == dir.path() && !facts.is_dir() { file } else { dir };
    match facts.is_dir() {
        is_dir if filter.excludes(top, path, is_dir) => Fate::Spare,
        true if filter.picks_files() => Fate::Search,
        false if !filter.picks(top, path, node.size(), facts.mtime) => Fate::Spare,
        _ => Fate::Delete,
    }
}
