//! `kfs-server check`: the invariants of a data directory, offline.

mod unreadable;

use crate::check::Report;
use crate::disk::Disk;
use anyhow::bail;
use proto::config::{Config, Options, ServerOptions};
use proto::outln;
use std::path::PathBuf;
use unreadable::{UnreadableFile, unreadable_files};

#[derive(clap::Args)]
pub(super) struct Args {
    /// The data directory.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Read this file instead of /etc/kfs/config.toml and ~/.config/kfs/config.toml.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The cluster key, if it is not in the data directory.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(serde::Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    report: &'a Report,
    unreadable_files: &'a [UnreadableFile],
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let server = ServerOptions { data: args.data.clone(), key_file: args.key_file.clone() };
    let config = Config::load(&Options { config: args.config.clone(), server, ..Options::default() })?;
    let Some(data) = config.server.data else {
        bail!("no data directory is given; set one with --data DIR, or `data` in [server] of the configuration");
    };
    let report = crate::check::check(&data, config.server.key_file.as_deref(), &Disk::default())?;
    let unreadable = unreadable_files(&data, config.server.key_file.as_deref(), &Disk::default(), &report)?;
    let printed = match args.json {
        true => outln!("{}", serde_json::to_string_pretty(&Json { report: &report, unreadable_files: &unreadable })?),
        false => unreadable.iter().try_for_each(|file| outln!("{file}")).and_then(|()| outln!("{report}")),
    };
    report.ensure_sound(&data)?;
    Ok(printed?)
}
