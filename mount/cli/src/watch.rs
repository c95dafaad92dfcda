//! `kfs watch`: prints the change feed.

mod publish;

use super::connection;
use super::list::kind_name;
use crate::location::{Intent, Location};
use base64::prelude::{BASE64_STANDARD, Engine};
use kfs_base::escape::{printable, shown};
use kfs_base::{errln, outln};
use kfs_client::connect::Access;
use kfs_config::Config;
use kfs_engines::error::{Error, Result, bail};
use kfs_engines::history::author;
use kfs_engines::history::when::local_time;
use kfs_engines::remote::Remote;
use kfs_engines::watch::{Folders, Select, Watch, WatchError};
use proto::message::{Change, ChangeKind, FeedCursor};
use serde_json::json;
use std::ffi::OsString;
use std::slice::from_ref;

#[derive(clap::Args)]
pub(super) struct WatchArgs {
    #[command(flatten)]
    pub access: Access,
    /// Resume after the change that was printed with this cursor [default: now].
    #[arg(long, value_name = "CURSOR")]
    since: Option<FeedCursor>,
    /// Print only finished files: closed after writing, uploaded, or moved here.
    #[arg(long)]
    closed: bool,
    /// Write a JSON record per finished file to this Kafka topic, and resume after a restart. Brokers see the names.
    #[arg(long, value_name = "TOPIC", requires = "closed")]
    publish: Option<String>,
    /// Publish all existing files whenever there is no usable cursor, as at the first start.
    #[arg(long, requires_all = ["publish", "path"])]
    rescan: bool,
    /// Also publish the files in your shared folders below the path.
    #[arg(long, requires = "publish")]
    with_shares: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    /// Add the user and device that made each change, as the last field.
    #[arg(long)]
    author: bool,
    /// The remote file or directory.
    #[arg(default_value = "/")]
    pub path: OsString,
}

pub(super) fn run(mut args: WatchArgs) -> Result<()> {
    // A misread path would publish the names in another directory.
    let intent = if args.publish.is_some() { Intent::Select } else { Intent::Read };
    let location = Location::find(&args.access, from_ref(&args.path), intent)?.tuned(Config::for_metadata_only)?;
    args.path.clone_from(&location.paths()[0]);
    match &args.publish {
        Some(topic) => publish::run(&args, &location, topic),
        None => connection::read(location, async |home, _| print(home, &args).await),
    }
}

async fn print(home: &Remote, args: &WatchArgs) -> Result<()> {
    let mut watch = open(home, args, args.since).await?;
    errln!("kfs: watching {} from cursor {}", shown(&args.path), watch.cursor());
    loop {
        match watch.next().await {
            Ok(change) => outln!("{}", format(&change, args))?,
            Err(error) if error.is_reset() => {
                outln!("{}", if args.json { r#"{"kind":"reset"}"# } else { "reset" })?;
                bail!("{error}; watch again without --since, then rescan the files");
            }
            Err(error) => return Err(flatten(error)),
        }
    }
}

async fn open(home: &Remote, args: &WatchArgs, since: Option<FeedCursor>) -> Result<Watch> {
    let select = if args.closed { Select::Finished } else { Select::All };
    // Brokers see the names, which the owner may not expect of files that members write.
    let folders = if args.publish.is_none() || args.with_shares { Folders::Included } else { Folders::Omitted };
    Watch::open(home, &args.path, since, select, folders).await.map_err(flatten)
}

/// Unwraps a `RemoteError`, so that the caller can recognise it and add advice.
fn flatten(error: WatchError) -> Error {
    match error {
        WatchError::Remote(error) => error.into(),
        error => error.into(),
    }
}

fn format(change: &Change, args: &WatchArgs) -> String {
    if args.json {
        return to_json(change).to_string();
    }
    let mut fields = Vec::from_iter(change.paths().map(printable));
    fields.extend(args.author.then(|| author::label(change.author.as_ref())));
    format!("{}\t{}\t{}\t{}", change.cursor, local_time(change.time), change_name(change.kind), fields.join("\t"))
}

fn change_name(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Create => "create",
        ChangeKind::Write => "write",
        ChangeKind::Attributes => "attributes",
        ChangeKind::Delete => "delete",
        ChangeKind::Rename | ChangeKind::Replace => "rename",
        ChangeKind::Exchange => "exchange",
        ChangeKind::Close => "close",
        _ => "rescan",
    }
}

fn to_json(change: &Change) -> serde_json::Value {
    let (cursor, time, kind) = (change.cursor.to_string(), local_time(change.time), change_name(change.kind));
    let mut object = json!({ "cursor": cursor, "time": time, "kind": kind, "type": kind_name(change.file_kind) });
    object["author"] = author::to_json(change.author.as_ref());
    for (key, path) in [("path", Some(&change.path)), ("from", change.from.as_ref())] {
        let Some(path) = path else { continue };
        object[key] = String::from_utf8_lossy(path).into();
        if std::str::from_utf8(path).is_err() {
            object[format!("{key}_base64")] = BASE64_STANDARD.encode(path).into();
        }
    }
    object
}
