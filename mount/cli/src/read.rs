//! Runs the commands that read the tree as it is now or with `--at`: `ls`, `find`, `stat`, `du`, `cat` and `get`.

use super::connection;
use super::find::FindArgs;
use super::history::print_deleted;
use super::list::{self, LsArgs, StatArgs};
use super::space::{self, DuArgs};
use super::terminal::Terminal;
use super::transfer::{self, GetArgs};
use crate::location::Location;
use crate::location::spelling::Intent;
use futures_util::StreamExt;
use kfs_base::escape::shown;
use kfs_client::connect::{Access, load_config};
use kfs_config::Config;
use kfs_engines::concatenate;
use kfs_engines::history::when::{self, Moment};
use kfs_engines::history::{glob, past};
use kfs_engines::remote::{Entry, Tree};
use kfs_engines::report::Failures;
use proto::message::FileKind;
use std::ffi::OsString;
use std::ops::Range;

/// A command's arguments plus `--at` and `--no-glob`.
#[derive(clap::Args)]
pub(super) struct WithAt<T: clap::Args> {
    #[command(flatten)]
    pub args: T,
    #[command(flatten)]
    pub view: View,
}

/// Which tree a command reads, and how it finds its paths there.
#[derive(clap::Args)]
pub(super) struct View {
    #[arg(long, value_name = "WHEN", help = when::HELP)]
    at: Option<Moment>,
    /// Take remote paths literally, even if they contain * ? [ or {.
    #[arg(long)]
    no_glob: bool,
}

#[derive(clap::Args)]
pub(super) struct CatArgs {
    #[command(flatten)]
    access: Access,
    /// Start at this byte of each file. A negative offset counts from the end.
    #[arg(long, value_name = "BYTES", allow_negative_numbers = true, default_value = "0", hide_default_value = true)]
    offset: i64,
    /// Print at most this many bytes of each file.
    #[arg(long, value_name = "BYTES")]
    count: Option<u64>,
    /// Remote files or patterns.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

impl View {
    /// The tree as it is now or at WHEN, and the paths in it that match.
    pub async fn open(&self, home: &Tree, patterns: &[OsString]) -> anyhow::Result<(Tree, Vec<OsString>)> {
        let paths = match &self.at {
            _ if self.no_glob => patterns.to_vec(),
            None => home.expand(patterns).await?,
            Some(at) => glob::expand(home, patterns, &[Some(at)]).await?,
        };
        let Some(at) = &self.at else { return Ok((home.clone(), paths)) };
        Ok((past::enter(home, &paths, at, &Terminal::default()).await?, paths))
    }
}

impl CatArgs {
    fn range(&self, size: u64) -> Range<u64> {
        let distance = self.offset.unsigned_abs();
        let (start, end) = if self.offset < 0 { (size.saturating_sub(distance), size) } else { (distance, u64::MAX) };
        start..end.min(start.saturating_add(self.count.unwrap_or(u64::MAX)))
    }
}

pub(super) fn ls(WithAt { args, view }: WithAt<LsArgs>) -> anyhow::Result<()> {
    if args.deleted {
        anyhow::ensure!(args.paths.len() <= 1, "--deleted takes one directory, or one pattern in quotes");
        return connection::read(locate(&args.access, &args.paths)?, async |home, paths| {
            print_deleted(home, &paths[0], &args).await
        });
    }
    read(&args.access, &args.paths, view, Reads::Metadata, async |tree, paths, _| {
        list::ls(tree, paths, args.format).await
    })
}

pub(super) fn find(WithAt { args, view }: WithAt<FindArgs>) -> anyhow::Result<()> {
    let paths = &args.paths()?;
    if args.delete {
        return connection::with_paths(&args.access, paths, Intent::Change, async |home| {
            args.search(home, &view.open(home, paths).await?.1).await
        });
    }
    read(&args.access, paths, view, Reads::Metadata, async |tree, paths, _| args.search(tree, paths).await)
}

pub(super) fn stat(WithAt { args, view }: WithAt<StatArgs>) -> anyhow::Result<()> {
    read(&args.access, &args.paths, view, Reads::Metadata, async |tree, paths, _| {
        let terminal = Terminal::default();
        let failures = Failures::new(&terminal);
        let mut entries = std::pin::pin!(tree.open_all(paths));
        while let Some(entry) = entries.next().await {
            failures.check(entry)?.map_or(Ok(()), |entry| list::stat(&entry, &args))?;
        }
        failures.finish()
    })
}

pub(super) fn du(WithAt { args, view }: WithAt<DuArgs>) -> anyhow::Result<()> {
    read(&args.access, &args.paths, view, Reads::Metadata, async |tree, paths, _| space::du(tree, paths, &args).await)
}

pub(super) fn cat(WithAt { args, view }: WithAt<CatArgs>) -> anyhow::Result<()> {
    let select = |entry: &Entry| match entry.attr.kind {
        FileKind::File => Ok(args.range(entry.attr.size)),
        kind => anyhow::bail!("{} is a {}; `kfs cat` prints only files", shown(&entry.path), list::kind_name(kind)),
    };
    read(&args.access, &args.paths, view, Reads::Files, async |tree, paths, _| {
        let terminal = Terminal::default();
        let failures = Failures::new(&terminal);
        concatenate::run(tree, paths, select, std::io::stdout().lock(), &failures).await?;
        failures.finish()
    })
}

pub(super) fn get(WithAt { args, view }: WithAt<GetArgs>) -> anyhow::Result<()> {
    let ((sources, to), reads) =
        (args.split()?, if args.flags.copy.is_recursive() { Reads::Trees } else { Reads::Files });
    read(&args.access, sources, view, reads, async |tree, paths, config| {
        transfer::download(tree, &args.flags, paths, to, config).await
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reads {
    Metadata,
    Files,
    /// Needs the configuration, which names the files that a download must skip.
    Trees,
}

/// Runs `work` on the tree as it is now or at WHEN, with the remote paths that the arguments match.
fn read(
    access: &Access,
    paths: &[OsString],
    view: View,
    reads: Reads,
    work: impl AsyncFnOnce(&Tree, &[OsString], Option<&Config>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if view.at.is_none() {
        let config = load_config(&access.options())?;
        let config = if reads == Reads::Metadata { config.for_metadata_only() } else { config };
        return connection::with_config(&config, paths, Intent::Read, async |home| {
            let paths = if paths.is_empty() { vec!["/".into()] } else { view.open(home, paths).await?.1 };
            work(home, &paths, Some(&config)).await
        });
    }
    let location = locate(access, paths)?;
    // Ignore a configuration error here: a mount's login needs no configuration, and any other login reports the error.
    let config = (reads == Reads::Trees).then(|| location.config().ok().cloned()).flatten();
    connection::read(location, async |home, paths| {
        let (tree, paths) = view.open(home, paths).await?;
        work(&tree, &paths, config.as_ref()).await
    })
}

fn locate(access: &Access, paths: &[OsString]) -> anyhow::Result<Location> {
    if paths.is_empty() { Location::find_or_default(access, None) } else { Location::find(access, paths) }
}
