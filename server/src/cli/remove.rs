//! `kfs-server user remove`, which asks for confirmation on a terminal.

use super::{Cluster, connected};
use anyhow::ensure;
use proto::message::UserName;
use proto::outln;
use std::io::{BufRead, IsTerminal, Read, Write, stderr, stdin};

pub(super) fn run(name: &str, yes: bool, cluster: &Cluster) -> anyhow::Result<()> {
    let (name, setting) = (UserName::new(name)?, cluster.setting()?);
    if !yes && stdin().is_terminal() && stderr().is_terminal() {
        let (_, usage) = connected(&setting, async |mut admin| Ok(admin.usage(&name).await?))?;
        // The root directory is not one of the user's files.
        let (files, bytes) = (usage.inodes.saturating_sub(1), usage.bytes);
        write!(
            stderr(),
            "{name} has {files} files and directories with {bytes} bytes, including shared folders.\n\
             They and their earlier versions will be lost for good, also to the members of those shares.\n\
             Remove {name}? [y/N] "
        )?;
        let mut answer = String::new();
        stdin().lock().take(4096).read_line(&mut answer)?;
        ensure!(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"), "cancelled; {name} was not removed");
    }
    connected(&setting, async |mut admin| Ok(admin.user_remove(&name).await?))?;
    Ok(outln!("removed the user {name}; a new user of that name begins with no files")?)
}
