//! Records a log and a data directory of this version, for `tests/recorded`. See `README.md`.

use anyhow::Result;
use clap::Parser;
use harness::Scratch;
use harness::programs::Programs;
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
    /// Record `tests/recorded/record.sh` with the programs in this directory. Needs root and Java.
    #[arg(long, value_name = "DIR", conflicts_with = "busy")]
    team: Option<PathBuf>,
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
    let recording = match args.team {
        Some(dir) => Recording::make_team(&scratch, Programs::at(std::path::absolute(dir)?)).await?,
        None if args.busy => Recording::make_busy(&scratch).await?,
        None => Recording::make(&scratch).await?,
    };
    recording.save(&args.file)?;
    println!("{} has {} entries of a tree", args.file.display(), recording.tree.len());
    Ok(())
}
