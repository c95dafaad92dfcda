//! `kfs compare`: the plan of `put --update --delete`, with the output and the exit code of a comparison.

use super::connection;
use super::filter_flags::FilterFlags;
use super::list::with_path;
use super::own_files;
use super::terminal::Terminal;
use crate::location::{Intent, Location};
use kfs_base::escape::shown;
use kfs_base::outln;
use kfs_base::print::PrintError;
use kfs_client::connect::Access;
use kfs_engines::error::{self, Error, Result, ensure};
use kfs_engines::job::Step;
use kfs_engines::job::plan::{self, Action};
use kfs_engines::report::Failures;
use kfs_engines::transfer::{Direction, Options, TargetMode, Transfer};
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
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
    let location = Location::find(&args.access, from_ref(&args.remote), Intent::Read)?.previewing(true);
    let remote = &location.paths()[0].clone();
    let (config, is_dir) = (location.usable_config()?, args.local.is_dir());
    ensure!(
        is_dir || args.local.is_file() || !args.local.exists(),
        "{} is not a file or directory",
        shown(&args.local)
    );
    let (own_files, filter) = (own_files::list(config.as_ref()), args.filter.read()?);
    let options = Options {
        recursive: is_dir,
        update: true,
        delete: true,
        dry_run: true,
        target: if is_dir { TargetMode::Exact } else { TargetMode::Auto },
        dereference: args.dereference,
        filter: Some(&filter),
        own_files: Some(&own_files),
        ..Options::default()
    };
    // The slash follows the link. Other sources keep their spelling, so that patterns mean the same as in `put`.
    let local = if is_dir && args.local.is_symlink() { args.local.join("") } else { args.local.clone() };
    let terminal = Terminal::new(true);
    let failures = Failures::new(&terminal);
    let mut steps = Vec::new();
    connection::upload(location, async |home, uploaders, _| {
        home.open(remote).await?;
        let transfer = Transfer::new(Direction::Put, home, uploaders, options, &terminal, &failures);
        steps = transfer.plan(&local, remote.as_ref()).await?;
        Ok(())
    })?;
    let extras = HashSet::<&Path>::from_iter(plan::removals(&steps).into_iter().map(|step| &*step.path));
    let status = |step: &Step| match step.action {
        Action::Create | Action::Delete if filter.picks_files() && (step.has_dir_source() || step.has_dir_target()) => {
            None
        }
        Action::Create => Some("local-only"),
        Action::Delete => extras.contains(&*step.path).then_some("remote-only"),
        Action::Replace | Action::ReplaceNewer | Action::Displace | Action::Refuse(_) => Some("differs"),
        Action::Merge | Action::Equal | Action::Skip | Action::Spare => None,
    };
    let found = Vec::from_iter(steps.iter().filter_map(|step| Some((&step.path, status(step)?))));
    let printed = found.iter().try_for_each(|(path, status)| print(args, remote, path, status));
    failures.finish()?;
    if let Err(error @ PrintError::Failed(_)) = printed {
        return Err(error.into());
    }
    ensure!(found.is_empty(), Error::new(error::Kind::Differs, "the trees differ"));
    Ok(())
}

fn print(args: &CompareArgs, top: &OsStr, target: &Path, status: &str) -> Result<(), PrintError> {
    let below = target.strip_prefix(top).ok().filter(|below| !below.as_os_str().is_empty());
    let path = below.or(target.file_name().map(Path::new)).unwrap_or(target);
    match args.json {
        true => outln!("{}", with_path(serde_json::json!({ "status": status }), path.as_os_str())),
        false => outln!("{status}\t{}", shown(path)),
    }
}
