//! The flags that `put`, `get` and `cp` share.

use super::failure::Usage;
use super::terminal::Terminal;
use anyhow::{Context, Result, bail, ensure};
use kfs_engines::transfer::exclude::Pattern;
use kfs_engines::transfer::{Action, Change, FileList, Options, TargetMode};
use kfs_sys::text::shown;
use proto::print::PrintError;
use std::cell::Cell;
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::path::PathBuf;

#[derive(clap::Args)]
pub(super) struct CopyFlags {
    /// Copy directories and their contents.
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// Keep modification times.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target.
    #[arg(short, long)]
    no_clobber: bool,
    /// Copy what symlinks lead to, instead of the links.
    #[arg(short = 'L', long, alias = "copy-links")]
    dereference: bool,
    /// Skip files and directories that match, such as '*.tmp' or build/cache. Can be repeated.
    #[arg(long, value_name = "GLOB")]
    exclude: Vec<Pattern>,
    /// Copy only the paths in FILE, one per line, which are relative to the source directory. `-` is standard input.
    #[arg(long, value_name = "FILE")]
    pub files_from: Option<PathBuf>,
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
    delete: bool,
    /// Print what would be copied or deleted, and change nothing.
    #[arg(long)]
    pub dry_run: bool,
    /// Print each path that is copied or deleted.
    #[arg(short, long)]
    verbose: bool,
    /// Hide the progress bar and the summary.
    #[arg(short, long)]
    pub quiet: bool,
    /// Print each failure as a JSON object, with its kind.
    #[arg(id = "json", long = "json")]
    _json: bool,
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

    pub fn target(&self) -> TargetMode {
        match self.target_directory {
            _ if self.no_target_directory || self.files_from.is_some() => TargetMode::Exact,
            Some(_) => TargetMode::Inside,
            None => TargetMode::Auto,
        }
    }

    /// Runs a transfer with these flags.
    pub async fn run(&self, work: impl AsyncFnOnce(Options<'_>, &Terminal) -> Result<()>) -> Result<()> {
        let (list, terminal, unprinted) = (self.read_list()?, Terminal::new(self.quiet), Cell::new(None));
        // The transfer continues without its output.
        let print = |Change { action, path, is_dir }: Change<'_>| {
            let (verb, path) = (if action == Action::Delete { "deleting " } else { "" }, shown(path));
            let slash = if is_dir && !path.ends_with('/') { "/" } else { "" };
            if let Err(error @ PrintError::Failed(_)) = terminal.print(&format!("{verb}{path}{slash}")) {
                unprinted.set(Some(error));
            }
        };
        let options = Options {
            recursive: self.is_recursive(),
            preserve: self.preserve,
            no_clobber: self.no_clobber,
            target: self.target(),
            dereference: self.dereference,
            delete: self.delete,
            dry_run: self.dry_run,
            exclude: &self.exclude,
            files_from: list.as_ref(),
            on_change: if self.verbose || self.dry_run { Some(&print) } else { None },
            ..Options::default()
        };
        work(options, &terminal).await?;
        unprinted.take().map_or(Ok(()), |error| Err(error.into()))
    }

    fn read_list(&self) -> Result<Option<FileList>> {
        let read = |file: &PathBuf| {
            let mut text = Vec::new();
            proto::text::open_or_stdin(file)?.read_to_end(&mut text)?;
            FileList::parse(&text, self.from0, self.recursive)
        };
        self.files_from
            .as_ref()
            .map(|file| read(file).with_context(|| format!("cannot read the list {}", shown(file))))
            .transpose()
    }
}
