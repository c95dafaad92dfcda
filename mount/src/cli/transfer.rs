//! `kfs put` and `kfs get`.

use super::connection::{check_paths, with_uploads};
use super::own_files;
use super::terminal::Terminal;
use crate::location::spelling::{Intent, explain_missing};
use anyhow::{Context, Result};
use kfs_client::connect::{Access, load_config};
use kfs_engines::remote::Tree;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::own_files::OwnFiles;
use kfs_engines::transfer::{self, Options, STANDARD};
use proto::config::Config;
use std::ffi::OsString;
use std::path::{Path, absolute};
use std::slice::from_ref;

/// What `put` and `get` take.
#[derive(clap::Args)]
pub(super) struct TransferArgs {
    #[command(flatten)]
    pub access: Access,
    /// Copy directories and their contents.
    #[arg(short, long)]
    pub recursive: bool,
    /// Keep modification times.
    #[arg(short, long)]
    preserve: bool,
    /// Skip files that exist at the target.
    #[arg(short, long)]
    no_clobber: bool,
    /// Transfer at most RATE bytes of content per second, such as 500K or 2M.
    #[arg(long, value_name = "RATE", default_value = "0", hide_default_value = true)]
    bwlimit: Rate,
    /// Hide the progress bar.
    #[arg(short, long)]
    quiet: bool,
    /// Sources, then the target file or directory. `-` is standard input or output; use `./-` for a file of that name.
    #[arg(required = true)]
    pub paths: Vec<OsString>,
}

impl TransferArgs {
    fn options<'a>(&self, own_files: &'a OwnFiles) -> Options<'a> {
        Options {
            recursive: self.recursive,
            preserve: self.preserve,
            no_clobber: self.no_clobber,
            bwlimit: self.bwlimit,
            own_files: Some(own_files),
            index: None,
        }
    }
}

pub(super) fn put(args: &TransferArgs) -> Result<()> {
    let (to, sources) = args.paths.split_last().context("there is nothing to upload")?;
    let config = load_config(&args.access.options())?;
    let own_files = own_files::list(Some(&config));
    // In `put NAME NAME`, the target cannot mean the local file.
    let intent = if sources.iter().any(|source| absolute(source).ok() == absolute(to).ok()) {
        Intent::Create
    } else {
        Intent::Change
    };
    with_uploads(&config, async |home, uploaders| {
        check_paths(home, from_ref(to), intent).await?;
        let result =
            transfer::put(home, uploaders, sources, to, args.options(&own_files), &Terminal::new(args.quiet)).await;
        result.map_err(|error| explain_missing(error, from_ref(to)))
    })
}

pub(super) async fn get(tree: &Tree, args: &TransferArgs, config: Option<&Config>) -> Result<()> {
    let (to, sources) = args.paths.split_last().context("there is nothing to download")?;
    if to != STANDARD {
        let own_files = own_files::list(config);
        return transfer::get(tree, sources, Path::new(to), args.options(&own_files), &Terminal::new(args.quiet)).await;
    }
    for source in sources {
        transfer::write_content(tree, source, args.bwlimit, std::io::stdout().lock()).await?;
    }
    Ok(())
}
