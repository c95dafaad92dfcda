//! Records a log and a data directory of this version, for `tests/recorded`. See `README.md`.

use anyhow::Result;
use clap::Parser;
use harness::Scratch;
use harness::recorded::Recording;
use std::path::PathBuf;

/// Records a cluster of this version at work, for later versions to replay.
#[derive(Parser)]
struct Args {
    /// The file to write.
    file: PathBuf,
    /// Record locks, quotas and a killed mount instead of every kind of file.
    #[arg(long)]
    busy: bool,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    anyhow::ensure!(
        !args.file.exists(),
        "{} exists, and recordings are never replaced; choose a new name",
        args.file.display()
    );
    let scratch = Scratch::new("recording");
    let recording = if args.busy { Recording::make_busy(&scratch).await? } else { Recording::make(&scratch).await? };
    recording.save(&args.file)?;
    println!("{} has {} entries of a tree", args.file.display(), recording.tree.len());
    Ok(())
}
