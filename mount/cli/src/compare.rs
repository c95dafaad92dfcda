//! `kfs compare`: a dry run of `put --update --delete`, with the output and the exit code of a comparison.

use super::connection::{check_paths, with_uploads};
use super::failure::Differences;
use super::filter_flags::FilterFlags;
use super::list::with_path;
use super::own_files;
use super::terminal::Terminal;
use crate::location::spelling::{Intent, explain_missing};
use anyhow::{Result, ensure};
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_base::print::PrintError;
use kfs_client::connect::{Access, load_config};
use kfs_engines::job::{Change, Effect};
use kfs_engines::transfer::{self, Options, TargetMode};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::slice::from_ref;

#[derive(clap::Args)]
pub(super) struct CompareArgs {
    #[command(flatten)]
    access: Access,
    /// Compare what local symlinks lead to, instead of the links.
    #[arg(short = 'L', long)]
    dereference: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    /// A local file or directory.
    local: PathBuf,
    /// The remote file or directory.
    remote: OsString,
    #[command(flatten)]
    filter: FilterFlags,
}

pub(super) fn run(args: &CompareArgs) -> Result<()> {
    let (config, is_dir) = (load_config(&args.access.options())?, args.local.is_dir());
    ensure!(
        is_dir || args.local.is_file() || !args.local.exists(),
        "{} is not a file or directory",
        shown(&args.local)
    );
    let (own_files, found) = (own_files::list(Some(&config)), RefCell::new(BTreeMap::new()));
    let filter = args.filter.read()?;
    let note = |Change { effect, path, is_dir }: Change<'_>| {
        if is_dir && effect != Effect::Replace && filter.picks_files() {
            return;
        }
        let below = path.strip_prefix(&args.remote).ok().filter(|below| !below.as_os_str().is_empty());
        let name = below.or(path.file_name().map(Path::new)).unwrap_or(path).to_owned();
        // A file in place of a directory is deleted and created.
        found.borrow_mut().entry(name).and_modify(|earlier| *earlier = Effect::Replace).or_insert(effect);
    };
    let options = Options {
        recursive: is_dir,
        update: true,
        delete: true,
        dry_run: true,
        target: if is_dir { TargetMode::Exact } else { TargetMode::Auto },
        dereference: args.dereference,
        filter: Some(&filter),
        own_files: Some(&own_files),
        on_change: Some(&note),
        ..Options::default()
    };
    let local = match &args.local {
        local if local == Path::new(transfer::STANDARD) => Path::new(".").join(local),
        // The slash follows the link. Other sources keep their spelling, so that patterns mean the same as in `put`.
        local if is_dir && local.is_symlink() => local.join(""),
        local => local.clone(),
    };
    let compared = with_uploads(&config, async |home, uploaders| {
        check_paths(home, from_ref(&args.remote), Intent::Read).await?;
        home.open(&args.remote).await?;
        transfer::put(home, uploaders, &[local.into()], &args.remote, options, &Terminal::new(true)).await
    });
    let printed = found.borrow().iter().try_for_each(|(path, effect)| print(path, *effect, args.json));
    compared.map_err(|error| explain_missing(error, from_ref(&args.remote)))?;
    if let Err(error @ PrintError::Failed(_)) = printed {
        return Err(error.into());
    }
    ensure!(found.borrow().is_empty(), Differences);
    Ok(())
}

fn print(path: &Path, effect: Effect, is_json: bool) -> Result<(), PrintError> {
    let status = match effect {
        Effect::Create => "local-only",
        Effect::Replace => "differs",
        Effect::Delete => "remote-only",
    };
    match is_json {
        true => outln!("{}", with_path(serde_json::json!({ "status": status }), path.as_os_str())),
        false => outln!("{status}\t{}", shown(path)),
    }
}
