//! `kfs-server check`: the invariants of a data directory, offline.

mod unreadable;

use crate::state::check::Report;
use crate::storage::data::DataDir;
use crate::storage::disk::Disk;
use crate::storage::packs;
use crate::storage::packs::LeftoverPack;
use crate::storage::unreadable::UnreadableFile;
use anyhow::bail;
use kfs_base::outln;
use kfs_config::{Config, Options, ServerOptions};
use std::path::PathBuf;
use unreadable::unreadable_files;

#[derive(clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    directory: Directory,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
}

/// The data directory, for commands that need no Kafka.
#[derive(clap::Args)]
pub(super) struct Directory {
    /// The data directory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Read this file instead of /etc/kfs/config.toml and ~/.config/kfs/config.toml.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The cluster key, if it is not in the data directory.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Directory {
    /// The directory and its key file, from the flags and the configuration.
    pub fn resolve(&self) -> anyhow::Result<(PathBuf, Option<PathBuf>)> {
        let server = ServerOptions { data: self.data.clone(), key_file: self.key_file.clone(), metrics: None };
        let config = Config::load(&Options { config: self.config.clone(), server, ..Options::default() })?;
        let Some(data) = config.server.data else {
            bail!("no data directory is given; set one with --data DIR, or `data` in [server] of the configuration");
        };
        Ok((data, config.server.key_file))
    }
}

#[derive(serde::Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    report: &'a Report,
    unreadable_files: &'a [UnreadableFile],
    leftover_packs: &'a [LeftoverPack],
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let (data, key_file) = args.directory.resolve()?;
    let report = crate::state::check::check(&data, key_file.as_deref(), &Disk::default())?;
    let unreadable = unreadable_files(&data, key_file.as_deref(), &Disk::default(), &report)?;
    let leftovers = {
        let data = DataDir::open(&data, key_file.as_deref())?;
        packs::leftovers(&data.packs(), data.identity.cluster_key.id())?
    };
    let json = Json { report: &report, unreadable_files: &unreadable, leftover_packs: &leftovers };
    let advice = match report.violations().count + report.packs.awaited {
        0 => "no file needs it, so you can delete it",
        _ => "keep it, because content is missing and the index may be an outdated copy",
    };
    let leftover_lines = leftovers.iter().map(|pack| format!("{pack}; {advice}"));
    let mut lines = unreadable.iter().map(ToString::to_string).chain(leftover_lines);
    let printed = match args.json {
        true => outln!("{}", serde_json::to_string_pretty(&json)?),
        false => lines.try_for_each(|line| outln!("{line}")).and_then(|()| outln!("{report}")),
    };
    report.ensure_sound(&data)?;
    Ok(printed?)
}
