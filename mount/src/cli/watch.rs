//! `kfs watch`: prints the change feed.

use super::author;
use super::list::kind_name;
use base64::prelude::{BASE64_STANDARD, Engine};
use kfs_client::connect::Access;
use kfs_engines::history::when::local_time;
use kfs_engines::remote::Remote;
use kfs_engines::watch::{Select, Watch, WatchError};
use kfs_sys::text::{printable, shown};
use proto::message::{Change, ChangeKind, FeedCursor};
use proto::{errln, outln};
use serde_json::json;
use std::ffi::OsString;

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

pub(super) async fn run(home: &Remote, args: &WatchArgs) -> anyhow::Result<()> {
    let select = if args.closed { Select::Finished } else { Select::All };
    let mut watch =
        Watch::open(&home.enter(&args.path).await?, &args.path, args.since, select).await.map_err(flatten)?;
    if args.closed {
        watch.stop_at_shares(home).await.map_err(flatten)?;
    }
    errln!("kfs: watching {} from cursor {}", shown(&args.path), watch.cursor());
    loop {
        match watch.next().await {
            Ok(change) => outln!("{}", format(&change, args))?,
            Err(
                error @ (WatchError::Expired(_)
                | WatchError::Diverged(_)
                | WatchError::BecameShare(_)
                | WatchError::ShareMoved(_)),
            ) => {
                outln!("{}", if args.json { r#"{"kind":"reset"}"# } else { "reset" })?;
                anyhow::bail!("{error}; watch again without --since, then rescan the files");
            }
            Err(error) => return Err(flatten(error)),
        }
    }
}

/// Unwraps a `RemoteError`, so that the caller can recognise it and add advice.
fn flatten(error: WatchError) -> anyhow::Error {
    match error {
        WatchError::Remote(error) => error.into(),
        error => error.into(),
    }
}

fn format(change: &Change, args: &WatchArgs) -> String {
    let kind = match change.kind {
        ChangeKind::Create => "create",
        ChangeKind::Write => "write",
        ChangeKind::Attributes => "attributes",
        ChangeKind::Delete => "delete",
        ChangeKind::Rename | ChangeKind::Replace => "rename",
        ChangeKind::Exchange => "exchange",
        ChangeKind::Close => "close",
        _ => "rescan",
    };
    let (cursor, time) = (change.cursor.to_string(), local_time(change.time));
    if !args.json {
        let mut fields = Vec::from_iter(change.paths().map(printable));
        fields.extend(args.author.then(|| author::label(change.author.as_ref())));
        return format!("{cursor}\t{time}\t{kind}\t{}", fields.join("\t"));
    }
    let mut object = json!({ "cursor": cursor, "time": time, "kind": kind, "type": kind_name(change.file_kind) });
    object["author"] = author::to_json(change.author.as_ref());
    for (key, path) in [("path", Some(&change.path)), ("from", change.from.as_ref())] {
        let Some(path) = path else { continue };
        object[key] = String::from_utf8_lossy(path).into();
        if std::str::from_utf8(path).is_err() {
            object[format!("{key}_base64")] = BASE64_STANDARD.encode(path).into();
        }
    }
    object.to_string()
}
