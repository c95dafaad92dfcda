//! `kfs rm`.

use super::connection::with_paths;
use super::failure::Usage;
use super::filter_flags::{FilterFlags, NOTHING_INCLUDED};
use super::terminal::Terminal;
use crate::location::spelling::{Intent, explain_missing};
use anyhow::{Result, bail, ensure};
use futures_util::{StreamExt, stream};
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_engines::remote::{Advised, Pattern, RemoteError, Removal, Removed, Selection, Tree};
use kfs_engines::report::{Failures, Reporter, Work};
use kfs_engines::transfer::exclude::Root;
use kfs_engines::transfer::{Action, Change, Filter};
use proto::message::Attr;
use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::slice::from_ref;

const FILES_IN_FLIGHT: usize = 64;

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

struct Remover<'a> {
    home: &'a Tree,
    args: &'a RmArgs,
    filter: &'a Filter,
    terminal: &'a Terminal,
    failures: Failures<'a>,
    has_removed: Cell<bool>,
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
    with_paths(&args.access, &args.paths, Intent::Change, async |home| {
        let terminal = &Terminal::new(!args.recursive);
        let remover =
            Remover { home, args, filter, terminal, failures: Failures::new(terminal), has_removed: false.into() };
        let paths = if args.glob { home.expand(&args.paths).await? } else { args.paths.clone() };
        // Trees go one by one, because they may overlap.
        let in_flight = if args.recursive { 1 } else { FILES_IN_FLIGHT };
        let mut removals = stream::iter(&paths).map(|path| remover.remove(path)).buffered(in_flight);
        while let Some(removed) = removals.next().await {
            remover.failures.check(removed)?;
        }
        remover.failures.finish()?;
        if !filter.include.is_empty() && !remover.has_removed.get() && !args.force {
            terminal.notice(NOTHING_INCLUDED.to_owned());
        }
        terminal.check_output()
    })
}

/// Fails if a missing path is a pattern that has matches.
pub(super) async fn suggest_glob(home: &Tree, path: &OsStr, command: &str) -> Result<()> {
    if Pattern::base_dir(path).is_some() && !home.matches(path).await?.is_empty() {
        bail!("{}: no such file or directory; `kfs {command}` expands patterns only with --glob", shown(path));
    }
    Ok(())
}

impl Remover<'_> {
    async fn remove(&self, top: &OsString) -> Result<()> {
        let Remover { home, args, filter, .. } = *self;
        let count = if args.glob { usize::MAX } else { args.paths.len() };
        let [file, dir] = [false, true].map(|is_dir| Root::remote(top.as_ref(), is_dir, count));
        filter.check(&dir)?;
        let select = |path: &Path, attr: &Attr, is_dir: bool| {
            self.select(if path == top && !is_dir { &file } else { &dir }, path, attr, is_dir)
        };
        let select = Some(select).filter(|_| !filter.is_empty());
        let removal = Removal { recursive: args.recursive, dry_run: args.dry_run, select };
        let progress = self.terminal.progress(Work::Entries("removing"));
        let missing = match home.remove_with(top, &removal, &progress, |path, removed| self.report(path, removed)).await
        {
            Err(error @ RemoteError::NotFound { .. }) => error,
            removed => return Ok(removed?),
        };
        // Even with -f, do not report success if the user means files that still exist.
        suggest_glob(home, top, "rm").await?;
        let error = explain_missing(missing.into(), from_ref(top));
        let is_local = !error.is::<RemoteError>();
        if is_local && Pattern::base_dir(top).is_some() {
            return Err(if args.glob { error } else { Advised::wrap(error, "patterns expand only with --glob") });
        }
        let exists_locally = is_local && std::fs::symlink_metadata(top).is_ok();
        if args.force && !exists_locally { Ok(()) } else { Err(error) }
    }

    fn select(&self, top: &Root, path: &Path, attr: &Attr, is_dir: bool) -> Selection {
        match is_dir {
            _ if self.filter.excludes(top, path, is_dir) => Selection::Keep,
            true if self.filter.picks_files() => Selection::Search,
            false if !self.filter.picks(top, path, attr.size, attr.mtime) => Selection::Keep,
            _ => Selection::Remove,
        }
    }

    fn report(&self, path: &OsStr, removed: Removed) {
        let is_dir = matches!(removed, Removed::Dir);
        if let Removed::Failed(error) = removed {
            return self.failures.add(error.into());
        }
        self.has_removed.set(true);
        if self.args.verbose || self.args.dry_run {
            self.terminal.print_change(Change { action: Action::Delete, path: path.as_ref(), is_dir });
        }
    }
}
