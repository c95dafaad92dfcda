//! `kfs versions` and `kfs ls --deleted`.

use crate::cli::list::{LsArgs, long_line, printable, to_json};
use crate::cli::remote::{RemoteError, wrong};
use crate::cli::tree::Tree;
use crate::history::when::{local_time, version_id};
use proto::message::{HistoryRequest, HistoryResponse, MarkId, Version};
use proto::{Position, outln};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

pub async fn print(tree: &Tree, path: &OsStr, json: bool) -> anyhow::Result<()> {
    let now = tree.session.mark_now().await?;
    for version in list(tree, path).await? {
        let is_current = (version.first.at..=version.last.at).contains(&now.at);
        if json {
            let mut object = version_json(path.as_bytes(), &version);
            object["current"] = is_current.into();
            outln!("{object}")?;
        } else {
            let note = if is_current { "  current" } else { "" };
            outln!("{:<8} {} {:>12}{note}", version_id(&version.first), time(&version), version.attr.size)?;
        }
    }
    Ok(())
}

/// The path's versions, oldest first; at least one. Changes of attributes alone make no version.
pub async fn list(tree: &Tree, path: &OsStr) -> anyhow::Result<Vec<Version>> {
    let (mut all, mut position) = (Vec::<Version>::new(), Some(Position::default()));
    while let Some(from) = position {
        let page = tree.session.history(HistoryRequest::Versions { path: tree.names(path)?, from }).await;
        let HistoryResponse::Versions { versions, next } = page.map_err(RemoteError::call(path))? else {
            return Err(wrong(path).into());
        };
        for version in versions {
            match all.last_mut() {
                Some(last) if (last.attr.ino, last.attr.version) == (version.attr.ino, version.attr.version) => {
                    last.last = version.last
                }
                _ => all.push(version),
            }
        }
        position = next;
    }
    if all.is_empty() {
        let oldest = local_time(tree.session.manage(HistoryRequest::Usage).await?.oldest);
        anyhow::bail!("{}: no such file or directory in the history since {oldest}", printable(path.as_bytes()));
    }
    Ok(all)
}

pub async fn print_deleted(tree: &Tree, args: &LsArgs) -> anyhow::Result<()> {
    let path = args.path();
    let dir = tree.at(tree.session.mark_now().await?).resolve(path).await?.ino;
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let page = tree.session.history(HistoryRequest::Deleted { dir, after }).await;
        let HistoryResponse::Deleted { entries, next } = page.map_err(RemoteError::call(path))? else {
            return Err(wrong(path).into());
        };
        all.extend(entries);
        after = next;
        if after.is_none() {
            break;
        }
    }
    all.sort_by(|a, b| a.0.cmp(&b.0));
    for (name, version) in &all {
        if args.json {
            outln!("{}", version_json(name.as_bytes(), version))?;
        } else if args.long {
            outln!("{:<8} {}", version_id(&version.first), long_line(name.as_bytes(), &version.attr))?;
        } else {
            outln!("{}", printable(name.as_bytes()))?;
        }
    }
    Ok(())
}

fn time(version: &Version) -> String {
    local_time(if version.first.id == MarkId::LEGACY { version.attr.mtime } else { version.first.time })
}

fn version_json(name: &[u8], version: &Version) -> serde_json::Value {
    let mut object = to_json(name, &version.attr);
    object["id"] = version_id(&version.first).into();
    object["time"] = time(version).into();
    object
}
