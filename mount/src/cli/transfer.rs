//! `kfs put` and `kfs get`.

use super::connection::{check_paths, with_uploads};
use super::own_files;
use super::terminal::{Terminal, ask};
use crate::location::spelling::{Intent, explain_missing};
use crate::location::{from_root, looks_local};
use anyhow::{Result, ensure};
use indicatif::BinaryBytes;
use kfs_client::connect::{Access, load_config};
use kfs_engines::remote::{self, Remote, Tree, means_directory};
use kfs_engines::transfer::exclude::Pattern;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::{self, Options, STANDARD, Totals, Uploaders};
use kfs_sys::text::shown;
use proto::config::Config;
use proto::message::FileKind;
use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, stderr, stdin};
use std::path::{Path, absolute};
use std::time::{Duration, Instant};

const ONE_PATH: &str = "the source or the target is missing; name both";

#[derive(clap::Args)]
pub(super) struct PutArgs {
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    flags: Flags,
    /// Delete each file once a server has it on disk, unless it has changed or is open for writing. Directories stay.
    #[arg(long = "move")]
    moves: bool,
    /// Move only files that were last written or renamed at least this long ago, such as 30s or 5m.
    #[arg(long, value_name = "TIME", requires = "moves", value_parser = humantime::parse_duration)]
    min_age: Option<Duration>,
    /// Local sources, then the remote target, which is created if it ends in `/`. A single path is uploaded to the
    /// root. `-` is standard input.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct GetArgs {
    #[command(flatten)]
    pub access: Access,
    #[command(flatten)]
    pub flags: Flags,
    /// Remote sources, then the local target, which is created if it ends in `/`. A single path is downloaded to the
    /// working directory. `-` is standard output.
    #[arg(required = true)]
    paths: Vec<OsString>,
}

#[derive(clap::Args)]
pub(super) struct Flags {
    /// Copy directories and their contents.
    #[arg(short, long)]
    pub recursive: bool,
    /// Keep modification times.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target.
    #[arg(short, long)]
    no_clobber: bool,
    /// Skip files whose content equals the target's. A target that differs is replaced, even if it is newer.
    #[arg(short, long)]
    update: bool,
    /// Skip files and directories that match, such as '*.tmp' or build/cache. Can be repeated.
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<Pattern>,
    /// Make the target a copy of the source, instead of copying into it.
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Transfer at most RATE bytes of content per second, such as 500K or 2M.
    #[arg(long, value_name = "RATE", default_value = "0", hide_default_value = true)]
    bwlimit: Rate,
    /// Hide the progress bar and the summary.
    #[arg(short, long)]
    quiet: bool,
}

impl GetArgs {
    pub fn sources(&self) -> &[OsString] {
        split_target(&self.paths, ".".as_ref()).0
    }
}

pub(super) fn put(args: &PutArgs) -> Result<()> {
    args.flags.check_paths(&args.paths)?;
    // If a local glob matches nothing, the target is the only path.
    ensure!(args.paths.len() > 1 || !args.moves && Path::new(&args.paths[0]) != Path::new("/"), ONE_PATH);
    // Below the top of a mount or synced folder, `.` is refused as ambiguous.
    let root = if args.paths.len() == 1 && looks_local(".".as_ref()) { "." } else { "/" };
    let (sources, to) = split_target(&args.paths, root.as_ref());
    let config = load_config(&args.access.options())?;
    // In `put NAME NAME`, the target cannot mean the local file.
    let is_source = sources.iter().any(|source| absolute(source).ok() == absolute(to).ok());
    let may_ask = stdin().is_terminal() && stderr().is_terminal();
    let move_after = args.moves.then(|| args.min_age.unwrap_or_default());
    with_uploads(&config, async |home, uploaders| {
        check_paths(home, &[to.into()], if is_source { Intent::Create } else { Intent::Change }).await?;
        if (may_ask || args.moves) && !is_source && !args.flags.no_target_directory {
            confirm_target(home, sources, to, may_ask).await?;
        }
        upload(home, uploaders, &args.flags, sources, to, move_after, &config)
            .await
            .map_err(|error| explain_missing(error, &[to.into()]))
    })
}

/// `sources` are the remote paths for [`GetArgs::sources`].
pub(super) async fn get(tree: &Tree, args: &GetArgs, sources: &[OsString], config: Option<&Config>) -> Result<()> {
    args.flags.check_paths(&args.paths)?;
    ensure!(args.paths.len() > 1 || Path::new(&args.paths[0]) != Path::new("."), ONE_PATH);
    download(tree, &args.flags, args.sources(), sources, split_target(&args.paths, ".".as_ref()).1, config).await
}

pub(super) async fn upload(
    home: &Remote,
    uploaders: &Uploaders,
    flags: &Flags,
    sources: &[OsString],
    to: &OsStr,
    move_after: Option<Duration>,
    config: &Config,
) -> Result<()> {
    let work = async |options: Options<'_>, terminal: &Terminal| {
        transfer::put(home, uploaders, sources, to, Options { move_after, ..options }, terminal).await
    };
    flags.run("uploaded", sources, Some(config), work).await
}

/// `sources` are the remote paths that the `typed` ones match.
pub(super) async fn download(
    tree: &Tree,
    flags: &Flags,
    typed: &[OsString],
    sources: &[OsString],
    to: &OsStr,
    config: Option<&Config>,
) -> Result<()> {
    if to != STANDARD {
        // The user has not chosen the order of a pattern's matches, so none may win.
        let refuses_clashes =
            typed.iter().any(|path| remote::Pattern::base_dir(path).is_some() && !sources.contains(path));
        let work = async |options: Options<'_>, terminal: &Terminal| {
            transfer::get(tree, sources, Path::new(to), Options { refuses_clashes, ..options }, terminal).await
        };
        return flags.run("downloaded", sources, config, work).await;
    }
    for source in sources {
        if !flags.exclude.iter().any(|pattern| pattern.matches(source.as_ref(), source.as_ref(), false)) {
            transfer::write_content(tree, source, flags.bwlimit, std::io::stdout().lock()).await?;
        }
    }
    Ok(())
}

/// The sources and the target. A single path is a source.
pub(super) fn split_target<'a>(paths: &'a [OsString], default: &'a OsStr) -> (&'a [OsString], &'a OsStr) {
    match paths {
        [sources @ .., to] if !sources.is_empty() => (sources, to),
        _ => (paths, default),
    }
}

impl Flags {
    pub fn check_paths(&self, paths: &[OsString]) -> Result<()> {
        ensure!(!self.no_target_directory || paths.len() > 1, "-T needs a target; name it after the source");
        Ok(())
    }

    /// Runs a transfer, and prints its summary on a terminal.
    async fn run(
        &self,
        verb: &str,
        sources: &[OsString],
        config: Option<&Config>,
        work: impl AsyncFnOnce(Options<'_>, &Terminal) -> Result<()>,
    ) -> Result<()> {
        ensure!(!self.no_target_directory || sources.len() == 1, "-T takes one source; omit it to copy several");
        let (own_files, totals, started) = (own_files::list(config), Totals::default(), Instant::now());
        let options = Options {
            recursive: self.recursive,
            preserve: self.preserve,
            no_clobber: self.no_clobber,
            update: self.update,
            no_target_directory: self.no_target_directory,
            exclude: &self.exclude,
            totals: Some(&totals),
            bwlimit: self.bwlimit,
            own_files: Some(&own_files),
            ..Options::default()
        };
        let result = work(options, &Terminal::new(self.quiet)).await;
        if !self.quiet && stderr().is_terminal() && (result.is_ok() || totals.files.get() > 0) {
            proto::errln!("kfs: {verb} {}", summary(&totals, started.elapsed()));
        }
        result
    }
}

fn summary(totals: &Totals, elapsed: Duration) -> String {
    let (files, bytes, seconds) = (totals.files.get(), totals.bytes.get(), elapsed.as_secs_f64());
    let (plural, rate) = (if files == 1 { "" } else { "s" }, BinaryBytes((bytes as f64 / seconds) as u64));
    let done = format!("{files} file{plural}, {} in {seconds:.1} s ({rate}/s)", BinaryBytes(bytes));
    match totals.skipped.get() {
        0 => done,
        skipped => format!("{done}; skipped {skipped} already at the target"),
    }
}

/// Whether the path starts like scp's `HOST:` or `USER@HOST:`.
pub(super) fn looks_like_address(path: &OsStr) -> bool {
    let is_address = |head: &str| head.ends_with(':') || head.split_once('@').is_some_and(|(_, at)| at.contains(':'));
    path.to_string_lossy().split('/').next().is_some_and(is_address)
}

/// Asks, or else refuses, if the target looks like scp's address, or like the last match of a local glob.
async fn confirm_target(home: &Tree, sources: &[OsString], to: &OsStr, may_ask: bool) -> Result<()> {
    let local = Path::new(to);
    let is_like = |source: &Path| {
        (!means_directory(to) || means_directory(source.as_os_str()))
            && (local.is_relative() || source.iter().nth(1) == local.iter().nth(1))
    };
    let (doubt, advice) = match sources {
        // The answer would be taken from the data.
        [source] if source == STANDARD => return Ok(()),
        _ if looks_like_address(to) => {
            ("looks like an address", "choose the server with `kfs login`, and give only a path as the target")
        }
        [source] if is_like(source.as_ref()) && local.symlink_metadata().is_ok() => {
            ("also exists locally", "to upload both, add a target directory such as /")
        }
        _ => return Ok(()),
    };
    let action = match home.open(to).await {
        Ok(entry) if entry.attr.kind == FileKind::Dir => return Ok(()),
        Ok(_) => "Replace",
        Err(_) => "Create",
    };
    ensure!(may_ask, "the target {} {doubt}; {advice}, or confirm it with -T", shown(to));
    let (remote, source) = (shown(from_root(to)), shown(&sources[0]));
    let question = format!("The target {} {doubt}. {action} the remote {remote} with {source}?", shown(to));
    ensure!(ask(&question).await?, "nothing was uploaded; {advice}");
    Ok(())
}
