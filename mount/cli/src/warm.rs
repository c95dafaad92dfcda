//! `kfs warm`: downloads a tree into its mount's cache.

use super::terminal::Terminal;
use crate::location::Origin;
use indicatif::BinaryBytes;
use kfs_base::escape::shown;
use kfs_daemon::warm::{Warmed, warm};
use kfs_engines::error::{Context, Result, bail};
use std::path::PathBuf;

#[derive(clap::Args)]
pub(super) struct WarmArgs {
    /// Show no progress bar and no summary.
    #[arg(short, long)]
    quiet: bool,
    /// A file or directory in a mount.
    path: PathBuf,
}

pub(super) fn run(args: &WarmArgs) -> Result<()> {
    let Warmed { files, bytes, cache } =
        warm_path(args).with_context(|| format!("cannot warm {}", shown(&args.path)))?;
    if !args.quiet {
        let place = cache.map_or("", |cache| if cache.is_on_disk { " on disk" } else { " in memory" });
        kfs_base::outln!("{} in {files} file{} cached{place}", BinaryBytes(bytes), if files == 1 { "" } else { "s" })?;
    }
    Ok(())
}

fn warm_path(args: &WarmArgs) -> Result<Warmed> {
    let path = args.path.canonicalize()?;
    match Origin::containing(&path)? {
        Some(Origin::Mount(_)) => Ok(warm(&path, &Terminal::new(args.quiet))?),
        Some(Origin::Folder { .. }) => {
            bail!("it is in a synced folder, which has no cache; `kfs flush` brings it up to date")
        }
        None => bail!("it is not in a kfs mount; `kfs status` lists your mounts"),
    }
}
