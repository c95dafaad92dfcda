//! Runs the commands that read the tree as it is now or with `--at`: `ls`, `find`, `stat`, `du`, `cat` and `get`.

use super::connection;
use super::find::FindArgs;
use super::history::print_deleted;
use super::list::{self, LsArgs, StatArgs};
use super::space::{self, DuArgs};
use super::terminal::Terminal;
use super::transfer::{self, Flags, GetArgs};
use crate::location::{Intent, Location, Spellings, default_path};
use futures_util::StreamExt;
use kfs_base::escape::shown;
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::concatenate;
use kfs_engines::error::{Result, bail, ensure};
use kfs_engines::history::when::{self, Moment};
use kfs_engines::history::{glob, past};
use kfs_engines::remote::{Entry, Remote, Tree};
use kfs_engines::report::Failures;
use proto::message::FileKind;
use std::ffi::{OsStr, OsString};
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
    pub async fn open(&self, home: &Tree, patterns: &[OsString]) -> Result<(Tree, Vec<OsString>)> {
        let paths = match &self.at {
            _ if self.no_glob => patterns.to_vec(),
            None => home.expand(patterns).await?,
            Some(at) => glob::expand(home, patterns, &[Some(at)]).await?,
        };
        let Some(at) = &self.at else { return Ok((home.clone(), paths)) };
        Ok((past::enter(home, &paths, at, &Terminal::default()).await?, paths))
    }

    fn locate(&self, access: &Access, paths: &[OsString], intent: Intent) -> Result<Location> {
        let location = Location::find(access, paths, intent)?;
        Ok(if self.at.is_some() { location.allowing_past_mount() } else { location })
    }

    /// Refuses to download a current file onto itself.
    pub fn check_download(&self, location: &Location, flags: &Flags, to: &OsStr) -> Result<()> {
        let mut current = location.translated().filter(|_| self.at.is_none());
        current.try_for_each(|(source, remote)| flags.refuse_same_file(source, to.as_ref(), remote))
    }

    /// Runs `work` on the tree as it is now or at WHEN, with the remote paths that the arguments match.
    fn read_metadata(
        &self,
        access: &Access,
        paths: &[OsString],
        work: impl AsyncFnOnce(&Tree, &[OsString], &Spellings) -> Result<()>,
    ) -> Result<()> {
        let paths = if paths.is_empty() { &[default_path(access)] } else { paths };
        let location = self.locate(access, paths, Intent::Read)?.tuned(Config::for_metadata_only)?;
        let spellings = location.spellings();
        connection::read(location, async |home, paths| {
            let (tree, paths) = self.open(home, paths).await?;
            work(&tree, &paths, &spellings).await
        })
    }

    /// In a synced folder, the current content is read once sync has sent it.
    fn read_content(&self, location: Location, work: impl AsyncFnOnce(&Tree, &[OsString]) -> Result<()>) -> Result<()> {
        let mut sync = location.folder_sync();
        if self.at.is_none() {
            sync = crate::sync::stopped::catch_up(sync, &location)?;
        }
        connection::read(location, async |home, paths| {
            if self.at.is_none() {
                sync.before_reading(paths, &Terminal::default()).await?;
            }
            let (tree, paths) = self.open(home, paths).await?;
            work(&tree, &paths).await
        })
    }
}

impl CatArgs {
    fn range(&self, size: u64) -> Range<u64> {
        let distance = self.offset.unsigned_abs();
        let (start, end) = if self.offset < 0 { (size.saturating_sub(distance), size) } else { (distance, u64::MAX) };
        start..end.min(start.saturating_add(self.count.unwrap_or(u64::MAX)))
    }
}

pub(super) fn ls(WithAt { args, view }: WithAt<LsArgs>) -> Result<()> {
    if args.deleted {
        ensure!(args.paths.len() <= 1, "--deleted takes one directory, or one pattern in quotes");
        let location = Location::for_history_or_default(&args.access, args.paths.first().cloned())?;
        return connection::read(location, async |home, paths| print_deleted(home, &paths[0], &args).await);
    }
    view.read_metadata(&args.access, &args.paths, async |tree, paths, spellings| {
        list::ls(tree, paths, args.format, spellings).await
    })
}

pub(super) fn find(WithAt { args, view }: WithAt<FindArgs>) -> Result<()> {
    let starts = args.paths()?;
    let intent = if args.delete { Intent::Change } else { Intent::Read };
    let location = view.locate(&args.access, &[&starts[..], args.newer.as_slice()].concat(), intent)?;
    args.check_starts(&location.paths()[..starts.len()])?;
    let spellings = location.spellings();
    let work = async |home: &Remote, paths: &[OsString]| {
        let (starts, newer) = paths.split_at(starts.len());
        let (tree, starts) = view.open(home, starts).await?;
        args.search(&tree, &starts, newer.first(), &spellings).await
    };
    let location = location.tuned(Config::for_metadata_only)?;
    if !args.delete {
        return connection::read(location, work);
    }
    connection::change(if args.picks_files() { location } else { location.removing(0..starts.len()) }, work)
}

pub(super) fn stat(WithAt { args, view }: WithAt<StatArgs>) -> Result<()> {
    view.read_metadata(&args.access, &args.paths, async |tree, paths, spellings| {
        let terminal = Terminal::default();
        let failures = Failures::new(&terminal);
        let mut entries = std::pin::pin!(tree.open_all(paths));
        while let Some(entry) = entries.next().await {
            if let Some(entry) = failures.check(entry)? {
                list::stat(&spellings.of(&entry.path), &entry.attr, &args)?;
            }
        }
        failures.finish()
    })
}

pub(super) fn du(WithAt { args, view }: WithAt<DuArgs>) -> Result<()> {
    view.read_metadata(&args.access, &args.paths, async |tree, paths, spellings| {
        space::du(tree, paths, &args, spellings).await
    })
}

pub(super) fn cat(WithAt { args, view }: WithAt<CatArgs>) -> Result<()> {
    let select = |entry: &Entry| match entry.attr.kind {
        FileKind::File => Ok(args.range(entry.attr.size)),
        kind => bail!("{} is a {}; `kfs cat` prints only files", shown(&entry.path), list::kind_name(kind)),
    };
    view.read_content(view.locate(&args.access, &args.paths, Intent::Read)?, async |tree, paths| {
        let terminal = Terminal::default();
        let failures = Failures::new(&terminal);
        concatenate::run(tree, paths, select, std::io::stdout().lock(), &failures).await?;
        failures.finish()
    })
}

pub(super) fn get(WithAt { args, view }: WithAt<GetArgs>) -> Result<()> {
    let (sources, to) = args.split()?;
    let location = view.locate(&args.access, sources, args.flags.download_intent())?;
    let location = location.previewing(args.flags.copy.dry_run);
    view.check_download(&location, &args.flags, to)?;
    let config = location.usable_config()?;
    view.read_content(location, async |tree, paths| {
        transfer::download(tree, &args.flags, paths, to, config.as_ref()).await
    })
}
