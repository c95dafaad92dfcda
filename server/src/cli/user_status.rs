//! `kfs-server user disable` and `enable`, and the warning about shares after a password reset.

use super::{Cluster, connected};
use crate::admin::Admin;
use anyhow::{Context, Result};
use kfs_base::print::escape_controls;
use kfs_base::{errln, outln};
use kfs_machine::Memberships;
use proto::message::UserName;

#[derive(clap::Args)]
pub(super) struct UserArgs {
    /// The user's name.
    name: String,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn disable(args: &UserArgs) -> Result<()> {
    let name = UserName::new(&args.name)?;
    connected(&args.cluster.setting()?, async |mut admin| admin.set_disabled(&name, true).await)
        .with_context(|| format!("cannot disable {name}"))?;
    Ok(outln!("disabled the user {name}")?)
}

pub(super) fn enable(args: &UserArgs) -> Result<()> {
    let name = UserName::new(&args.name)?;
    connected(&args.cluster.setting()?, async |mut admin| admin.set_disabled(&name, false).await)
        .with_context(|| format!("cannot enable {name}"))?;
    Ok(outln!("enabled the user {name}")?)
}

/// Lists the shares that a password reset has locked `user` out of: their keys are encrypted to the old key pair.
pub(super) async fn warn_of_lost_shares(admin: &mut Admin, user: &UserName) {
    // The reset has succeeded, so a cluster that cannot list the shares only gets the general warning.
    let memberships = admin.memberships(user).await.ok();
    if memberships == Some(Memberships::default()) {
        return;
    }
    errln!(
        "kfs-server: warning: {user} cannot open other users' shares until their owners share them again; `kfs shares` \
         shows {user} and each owner the command"
    );
    let Memberships { listed, unlisted } = memberships.unwrap_or_default();
    for (path, owner) in listed {
        let owner =
            owner.as_ref().map_or("a removed or disabled user; see `kfs-server share transfer`", UserName::as_str);
        errln!("  {} of {owner}", escape_controls(&path));
    }
    if unlisted > 0 {
        errln!("  and {unlisted} more");
    }
}
