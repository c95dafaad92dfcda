//! `kfs-server share list`, `transfer` and `delete`.

use super::{Cluster, Setting, connected};
use crate::admin::Admin;
use anyhow::{Context, Result, bail};
use kfs_base::consent;
use kfs_base::consent::ADD_YES;
use kfs_base::outln;
use kfs_base::print::escape_controls;
use kfs_machine::ShareSummary;
use proto::keys::KeyPair;
use proto::message::UserName;
use serde_json::json;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List all shares with their owners, sizes and members.
    List {
        /// Print one JSON object per share.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Give a share a new owner. It keeps its path, files, history and members.
    ///
    /// The share then counts against the new owner's quota. The previous owner stays as a read-write member.
    Transfer {
        /// The share's path, such as /Shared/alice/project, or its namespace number.
        share: PathBuf,
        /// The new owner.
        #[arg(value_parser = UserName::new)]
        user: UserName,
        /// The recovery private key that `init` wrote.
        #[arg(long, value_name = "FILE")]
        recovery: PathBuf,
        /// Require this key of the new owner, as `kfs shares --fingerprint` prints it. Repeat it for the previous
        /// owner's key, if that is not recorded.
        #[arg(long)]
        fingerprint: Vec<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
    /// Delete a share permanently, with its files, snapshots and history.
    Delete {
        /// The share's path, such as /Shared/alice/project, or its namespace number.
        share: PathBuf,
        /// Do not ask for confirmation. Required without a terminal.
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        cluster: Cluster,
    },
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::List { json, cluster } => {
            list(&connected(&cluster.setting()?, async |mut admin| admin.shares().await)?, json)
        }
        Command::Transfer { share, user, recovery: file, fingerprint, cluster } => {
            let recovery = KeyPair::read_recovery(&file)?;
            connected(&cluster.setting()?, async |mut admin| {
                admin.keep_fingerprints_beside(&file);
                let share = find(&mut admin, &share).await?;
                let (result, path) =
                    (admin.transfer_share(&share, &user, &recovery, &fingerprint).await, path_of(&share));
                let key = result.with_context(|| format!("cannot transfer {path} to {user}"))?;
                let mut line = format!("{user} now owns {path}");
                if let Some(key) = key {
                    line += &format!(" (key {key})");
                }
                if !share.is_owner_removed && share.owner != user {
                    line += &format!("; {} stays as a read-write member", share.owner);
                }
                Ok(outln!("{line}")?)
            })
        }
        Command::Delete { share, yes, cluster } => delete(&cluster.setting()?, &share, yes),
    }
}

pub(super) fn describe(share: &ShareSummary) -> String {
    format!("{} ({} bytes; members: {})", path_of(share), share.used.bytes, members_of(share))
}

fn list(shares: &[ShareSummary], as_json: bool) -> Result<()> {
    if as_json {
        return shares.iter().try_for_each(|share| Ok(outln!("{}", to_json(share))?));
    }
    outln!("{:<40} {:<24} {:>9} {:>15}  MEMBERS", "PATH", "OWNER", "NAMESPACE", "BYTES")?;
    for share in shares {
        let owner = format!("{}{}", share.owner, if share.is_owner_removed { " (removed)" } else { "" });
        let (path, members) = (path_of(share), members_of(share));
        let note = if share.is_committed { "" } else { " (unfinished)" };
        outln!("{path:<40} {owner:<24} {:>9} {:>15}  {members}{note}", share.namespace.0, share.used.bytes)?;
    }
    Ok(())
}

fn to_json(share: &ShareSummary) -> serde_json::Value {
    let members = share.members.iter().map(|(user, role)| json!({ "user": user, "access": role.to_string() }));
    json!({
        "path": String::from_utf8_lossy(&share.path), "namespace": share.namespace.0, "owner": share.owner,
        "owner_removed": share.is_owner_removed, "complete": share.is_committed, "bytes": share.used.bytes,
        "inodes": share.used.inodes, "members": Vec::from_iter(members),
    })
}

fn delete(setting: &Setting, wanted: &Path, yes: bool) -> Result<()> {
    let share = connected(setting, async |mut admin| find(&mut admin, wanted).await)?;
    let effect = format!("this permanently deletes {} and its history", describe(&share));
    consent::require(yes, &effect, ADD_YES).context("nothing was deleted")?;
    connected(setting, async |mut admin| admin.delete_share(share.namespace).await)?;
    Ok(outln!("deleted {}", path_of(&share))?)
}

async fn find(admin: &mut Admin, wanted: &Path) -> Result<ShareSummary> {
    let number = wanted.to_str().and_then(|text| text.parse::<u32>().ok());
    let mut shares = admin.shares().await?;
    shares.retain(|share| number == Some(share.namespace.0) || has_path(share, wanted));
    match shares.len() {
        0 => bail!("there is no share {wanted:?}; see `kfs-server share list`"),
        1 => Ok(shares.remove(0)),
        _ => bail!("several shares have the path {wanted:?}; give the namespace number from `kfs-server share list`"),
    }
}

pub(super) fn has_path(share: &ShareSummary, wanted: &Path) -> bool {
    Path::new(OsStr::from_bytes(&share.path)) == Path::new("/Shared").join(wanted)
}

pub(super) fn path_of(share: &ShareSummary) -> String {
    escape_controls(&String::from_utf8_lossy(&share.path))
}

fn members_of(share: &ShareSummary) -> String {
    let members = Vec::from_iter(share.members.iter().map(|(user, role)| format!("{user} {role}")));
    if members.is_empty() { "none".to_owned() } else { members.join(", ") }
}
