//! `kfs-server user remove`, which needs consent and names the shares that it keeps.

use super::shares::{describe, path_of};
use super::{Cluster, connected};
use anyhow::{Context, Result};
use kfs_base::consent;
use kfs_base::consent::ADD_YES;
use kfs_base::outln;
use kfs_machine::ShareSummary;
use proto::message::{Usage, UserName};

pub(super) fn run(name: &str, yes: bool, cluster: &Cluster) -> Result<()> {
    let (name, setting) = (UserName::new(name)?, cluster.setting()?);
    if !yes {
        let (usage, shares) =
            connected(&setting, async |mut admin| Ok((admin.usage(&name).await?.1, admin.shares_of(&name).await?)))?;
        consent::require(yes, &effect(&name, usage, &shares), ADD_YES)
            .with_context(|| format!("{name} was not removed"))?;
    }
    let shares = connected(&setting, async |mut admin| {
        let shares = admin.shares_of(&name).await?;
        admin.user_remove(&name).await?;
        Ok(shares)
    })?;
    let kept = Vec::from_iter(shares.iter().filter(|share| !share.members.is_empty()).map(path_of));
    if kept.is_empty() {
        return Ok(outln!("removed the user {name}")?);
    }
    Ok(outln!("removed the user {name}; these shares stay until you transfer or delete them: {}", kept.join(", "))?)
}

/// Says what the removal erases, with a further line for each of the user's shares.
fn effect(name: &UserName, usage: Usage, shares: &[ShareSummary]) -> String {
    // The root directory is not one of the user's files.
    let files = usage.inodes.saturating_sub(1);
    let mut effect = format!(
        "{name} has {files} files and directories with {} bytes, including shared folders. The user's own files and \
         their earlier versions will be lost for good",
        usage.bytes
    );
    for share in shares {
        let fate = if share.members.is_empty() { "erases" } else { "keeps" };
        effect += &format!(".\nThis {fate} the share {}", describe(share));
    }
    effect
}
