//! `kfs-server user remove`, which asks for confirmation on a terminal and names the shares that it keeps.

use super::shares::describe;
use super::{Cluster, connected};
use crate::admin::Admin;
use anyhow::{Result, ensure};
use proto::message::{Usage, UserName};
use proto::{errln, outln};
use std::io::{BufRead, IsTerminal, Read, Write, stderr, stdin};

pub(super) fn run(name: &str, yes: bool, cluster: &Cluster) -> Result<()> {
    let (name, setting) = (UserName::new(name)?, cluster.setting()?);
    if !yes && is_interactive() {
        let (usage, shares) = connected(&setting, async |mut admin| {
            Ok((admin.usage(&name).await?.1, share_notes(&mut admin, &name).await?))
        })?;
        // The root directory is not one of the user's files.
        let (files, bytes) = (usage.inodes.saturating_sub(1), usage.bytes);
        let question = format!(
            "{name} has {files} files and directories with {bytes} bytes, including shared folders.\n\
             The user's own files and their earlier versions will be lost for good.{shares}\nRemove {name}?"
        );
        ensure!(confirm(&question)?, "cancelled; {name} was not removed");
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

/// Asks on a terminal whether the command may do `what`. A script gets a warning instead.
pub(super) fn confirm_erasure(what: &str, yes: bool) -> Result<()> {
    if yes || !is_interactive() {
        errln!("kfs-server: warning: this {what}");
        return Ok(());
    }
    ensure!(confirm(&format!("This {what}. Continue?"))?, "cancelled; nothing was changed");
    Ok(())
}

pub(super) fn is_interactive() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

pub(super) fn confirm(question: &str) -> Result<bool> {
    write!(stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    stdin().lock().take(4096).read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Further lines that say what a removal does to the user's shares.
async fn share_notes(admin: &mut Admin, name: &UserName) -> Result<String> {
    let Some(shares) = admin.shares_of(name).await? else {
        errln!(
            "kfs-server: warning: before machine version 3, a removal also destroys any shares of {name} for their \
             members; to keep shares, upgrade all servers before you remove their owner"
        );
        return Ok(String::new());
    };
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
