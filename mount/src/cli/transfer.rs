//! `kfs put` and `kfs get`.

use super::connection::check_paths;
use super::terminal::Terminal;
use crate::connect::Access;
use crate::location::spelling::{Intent, explain_missing};
use crate::remote::{Remote, Tree};
use crate::transfer::flow::Rate;
use crate::transfer::{self, Options, STANDARD, Uploaders};
use anyhow::{Context, Result};
use std::ffi::OsString;
use std::path::Path;
use std::slice::from_ref;

/// What `put` and `get` take.
#[derive(clap::Args)]
pub(super) struct TransferArgs {
    #[command(flatten)]
    pub access: Access,
    /// Copy directories and their contents.
    #[arg(short, long)]
    recursive: bool,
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
    #[arg(required = true, num_args = 2..)]
    pub paths: Vec<OsString>,
}

impl TransferArgs {
    fn options(&self) -> Options {
        Options {
            recursive: self.recursive,
            preserve: self.preserve,
            no_clobber: self.no_clobber,
            bwlimit: self.bwlimit,
        }
    }
}

pub(super) async fn put(home: &Remote, uploaders: &Uploaders, args: &TransferArgs) -> Result<()> {
    let (to, sources) = args.paths.split_last().context("there is nothing to upload")?;
    check_paths(home, from_ref(to), Intent::Change).await?;
    let result = transfer::put(home, uploaders, sources, to, args.options(), &Terminal::new(args.quiet)).await;
    result.map_err(|error| explain_missing(error, from_ref(to)))
}

pub(super) async fn get(tree: &Tree, args: &TransferArgs) -> Result<()> {
    let (to, sources) = args.paths.split_last().context("there is nothing to download")?;
    if to != STANDARD {
        return transfer::get(tree, sources, Path::new(to), args.options(), &Terminal::new(args.quiet)).await;
    }
    for source in sources {
        transfer::write_content(tree, source, args.bwlimit, std::io::stdout().lock()).await?;
    }
    Ok(())
}
