//! `kfs-server user remove`, which needs consent and names the shares that it keeps.

use super::shares::describe;
use super::{Cluster, connected};
use crate::admin::Admin;
use anyhow::{Context, Result};
use kfs_base::consent;
use kfs_base::consent::ADD_YES;
use kfs_base::{errln, outln};
use proto::message::{Usage, UserName};

pub(super) fn run(name: &str, yes: bool, cluster: &Cluster) -> Result<()> {
    let (name, setting) = (UserName::new(name)?, cluster.setting()?);
    if !yes {
        let (usage, shares) = connected(&setting, async |mut admin| {
            Ok((admin.usage(&name).await?.1, share_notes(&mut admin, &name).await?))
        })?;
        // The root directory is not one of the user's files.
        let (files, bytes) = (usage.inodes.saturating_sub(1), usage.bytes);
        let effect = format!(
            "{name} has {files} files and directories with {bytes} bytes, including shared folders. The user's own \
             files and their earlier versions will be lost for good{}",
            shares.replacen('\n', ".\n", 1).trim_end_matches('.')
        );
        consent::require(yes, &effect, ADD_YES).with_context(|| format!("{name} was not removed"))?;
    }
    let shares = connected(&setting, async |mut admin| {
        let shares = share_notes(&mut admin, &name).await?;
        // The removal has the better error for an unknown user.
        let usage = admin.usage(&name).await;
        admin.user_remove(&name).await?;
        let Ok((_, Usage { bytes, inodes, .. })) = usage else { return Ok(shares) };
        let files = inodes.saturating_sub(1);
        errln!("kfs-server: {name} had {files} files and directories with {bytes} bytes, including shared folders");
        Ok(shares)
    })?;
    Ok(outln!("removed the user {name}; a new user of that name begins with no files{shares}")?)
}

/// Further lines that say what a removal does to the user's shares.
async fn share_notes(admin: &mut Admin, name: &UserName) -> Result<String> {
    let shares = admin.shares_of(name).await?;
    let mut notes = String::new();
    for share in &shares {
        let fate = if share.members.is_empty() { "erases" } else { "keeps" };
        notes += &format!("\nThis {fate} the share {}.", describe(share));
    }
    if shares.iter().any(|share| !share.members.is_empty()) {
        notes += "\nGive kept shares an owner with `kfs-server share transfer`, or free them with `share delete`.";
    }
    Ok(notes)
}
