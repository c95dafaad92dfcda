//! The flags that `put`, `get` and `cp` share.

use super::failure::Usage;
use super::filter_flags::{FilterFlags, NOTHING_INCLUDED};
use super::terminal::Terminal;
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_engines::error::{Context, Result, bail, ensure};
use kfs_engines::job::{Change, Totals};
use kfs_engines::report::Reporter;
use kfs_engines::transfer::{FileList, Options, TargetMode, is_standard_input};
use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Read, stderr};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// In rsync and rclone, `-n` is a dry run.
const NOT_A_PREVIEW: &str = "-n keeps existing files and is no preview, so --delete will delete";

/// The command that has the flags.
#[derive(Clone, Copy)]
pub(super) enum Transfer {
    /// `put`, with the home that it writes to.
    Upload,
    /// `put --move`, whose `--min-age` has a meaning of its own.
    Move,
    Copy,
    Download,
    /// `get` to standard output.
    Print,
}

#[derive(clap::Args)]
pub(super) struct CopyFlags {
    /// Copy directories and their contents.
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Keep modification times. In a mirror, also give existing targets the modes of their sources.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target. This is no dry run.
    #[arg(short, long)]
    pub no_clobber: bool,
    /// Skip files whose target was modified later than the source.
    #[arg(long)]
    keep_newer: bool,
    /// Copy what symlinks lead to, instead of the links.
    #[arg(short = 'L', long, alias = "copy-links")]
    dereference: bool,
    /// Copy only the paths in FILE, one per line, which are relative to the source directory. `-` is standard input.
    #[arg(long, value_name = "FILE")]
    files_from: Option<PathBuf>,
    /// The paths in --files-from end with NUL, as `find -print0` writes them.
    #[arg(short = '0', long, alias = "null", requires = "files_from")]
    from0: bool,
    /// Copy all paths into DIR, which is created if it is missing.
    #[arg(short, long, value_name = "DIR", conflicts_with = "no_target_directory")]
    target_directory: Option<OsString>,
    /// Make the target a copy of the source, instead of copying into it.
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Afterwards, delete what the source's directories lack, except excluded paths. Deletes nothing after a failure.
    #[arg(long, requires = "recursive")]
    pub delete: bool,
    /// If --delete would remove more than N files, remove none and fail.
    #[arg(long, value_name = "N", requires = "delete")]
    max_delete: Option<u64>,
    /// Confirm a large deletion, -n with --delete, and that -u replaces newer files.
    #[arg(short, long)]
    pub yes: bool,
    /// Print what would be copied or deleted, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Print each path that is copied or deleted.
    #[arg(short, long)]
    verbose: bool,
    /// Hide the progress bar and the summary.
    #[arg(short, long)]
    quiet: bool,
    /// Print each failure as a JSON object, with its kind.
    #[arg(id = "json", long = "json")]
    _json: bool,
    #[command(flatten)]
    pub filter: FilterFlags,
}

impl CopyFlags {
    /// The sources and the target. A single path is a source if the command has a `default` target.
    pub fn split<'a>(&'a self, paths: &'a [OsString], default: Option<&'a str>) -> Result<(&'a [OsString], &'a OsStr)> {
        let (sources, to) = match (&self.target_directory, paths, default) {
            (Some(dir), ..) => (paths, dir.as_os_str()),
            (_, [sources @ .., to], _) if !sources.is_empty() => (sources, to.as_os_str()),
            _ if self.no_target_directory => bail!(Usage("-T needs a target; name it after the source")),
            (.., Some(default)) if !self.delete && self.files_from.is_none() => (paths, default.as_ref()),
            _ => bail!(Usage("the source or the target is missing; name both")),
        };
        ensure!(!self.no_target_directory || sources.len() == 1, Usage("-T takes one source; omit it to copy several"));
        ensure!(self.files_from.is_none() || sources.len() == 1, Usage("--files-from takes one source directory"));
        // An unset variable would otherwise mean the remote root.
        let has_empty = to.is_empty() || sources.iter().any(|source| source.is_empty());
        ensure!(
            !has_empty || !self.delete && self.target_directory.is_none(),
            Usage("a path is empty; name a file or directory")
        );
        Ok((sources, to))
    }

    pub fn is_recursive(&self) -> bool {
        self.recursive || self.files_from.is_some()
    }

    pub fn mirrors_onto_target(&self) -> bool {
        self.delete && self.target() != TargetMode::Inside
    }

    pub fn target(&self) -> TargetMode {
        match self.target_directory {
            _ if self.no_target_directory || self.files_from.is_some() => TargetMode::Exact,
            Some(_) => TargetMode::Inside,
            None => TargetMode::Auto,
        }
    }

    /// The files that the flags name, each of which may be standard input.
    pub fn inputs(&self) -> impl Iterator<Item = &OsStr> {
        self.files_from.iter().chain(&self.filter.exclude_from).map(|file| file.as_os_str())
    }

    /// Runs a transfer with these flags. On a terminal, it then prints a summary.
    pub async fn run(
        &self,
        transfer: Transfer,
        work: impl AsyncFnOnce(Options<'_>, &Terminal) -> Result<()>,
    ) -> Result<()> {
        let input_count = self.inputs().filter(|file| is_standard_input(file)).count();
        ensure!(input_count <= 1, Usage("only one flag can read standard input; name a file for the other"));
        let list = self.read_list()?;
        let mut filter = self.filter.read()?;
        filter.max_mtime.take_if(|_| matches!(transfer, Transfer::Move));
        let terminal = Terminal::new(self.quiet).with_yes(self.yes);
        if self.no_clobber && self.delete && !self.dry_run {
            let remedy = "use --dry-run for a preview, or add --yes";
            terminal.ask(NOT_A_PREVIEW.to_owned(), remedy).await.context("nothing was changed")?;
        }
        let print = |change: Change<'_>| terminal.print_change(change);
        let totals = Totals::default();
        let options = Options {
            recursive: self.is_recursive(),
            preserve: self.preserve,
            no_clobber: self.no_clobber,
            keep_newer: self.keep_newer,
            target: self.target(),
            dereference: self.dereference,
            delete: self.delete,
            max_delete: self.max_delete,
            dry_run: self.dry_run,
            filter: Some(&filter),
            files_from: list.as_ref(),
            on_change: if self.verbose || self.dry_run { Some(&print) } else { None },
            totals: Some(&totals),
            ..Options::default()
        };
        let started = Instant::now();
        let result = Box::pin(work(options, &terminal)).await;
        let has_changed = totals.files.get() + totals.deleted.get() > 0;
        let is_shown = !self.quiet && !self.dry_run && stderr().is_terminal() && (result.is_ok() || has_changed);
        if let Some(verb) = transfer.verb().filter(|_| is_shown) {
            kfs_base::errln!("kfs: {verb} {}", summary(&totals, started.elapsed()));
        }
        result?;
        if !filter.include.is_empty() && totals.files.get() + totals.skipped.get() == 0 && !self.quiet {
            terminal.notice(NOTHING_INCLUDED.to_owned());
        }
        terminal.check_output()
    }

    fn read_list(&self) -> Result<Option<FileList>> {
        let read = |file: &PathBuf| {
            let mut text = Vec::new();
            kfs_base::text::open_or_stdin(file)?.read_to_end(&mut text)?;
            FileList::parse(&text, self.from0, self.recursive)
        };
        self.files_from
            .as_ref()
            .map(|file| read(file).with_context(|| format!("cannot read the list {}", shown(file))))
            .transpose()
    }
}

/// Refuses a cluster of flags in which a user of rsync means `-t` to keep times. `words` start with the command's name.
pub(super) fn check_clusters(words: &[OsString]) -> Result<(), String> {
    let Some((command, args)) = words.split_first() else { return Ok(()) };
    let is_misread = |cluster: &&str| match cluster.split_once('t') {
        _ if !cluster.chars().all(|c| c.is_ascii_alphanumeric()) => false,
        // Only in `cp` does the target of `-rt A B` usually exist as a source, so that it would be copied backwards.
        Some((before, "")) => !before.is_empty() && command == "cp",
        Some(_) => command == "put" || command == "get" || command == "cp",
        None => false,
    };
    let mut clusters = args.iter().take_while(|arg| *arg != "--").filter_map(|arg| arg.to_str()?.strip_prefix('-'));
    clusters.find(is_misread).map_or(Ok(()), |cluster| {
        Err(format!("'-{cluster}' is ambiguous. Use -p to keep times, or write -t DIR apart from other flags."))
    })
}

impl Transfer {
    fn verb(self) -> Option<&'static str> {
        match self {
            Transfer::Upload | Transfer::Move => Some("uploaded"),
            Transfer::Copy => Some("copied"),
            Transfer::Download => Some("downloaded"),
            Transfer::Print => None,
        }
    }
}

fn summary(totals: &Totals, elapsed: Duration) -> String {
    let files = |count: u64| format!("{count} file{}", if count == 1 { "" } else { "s" });
    let seconds = elapsed.as_secs_f64();
    let rate = BinaryBytes((totals.bytes.get() as f64 / seconds) as u64);
    let mut text =
        format!("{}, {} in {seconds:.1} s ({rate}/s)", files(totals.files.get()), BinaryBytes(totals.bytes.get()));
    if let skipped @ 1.. = totals.skipped.get() {
        text += &format!("; skipped {skipped} already at the target");
    }
    if let deleted @ 1.. = totals.deleted.get() {
        text += &format!("; deleted {}", files(deleted));
    }
    text
}
