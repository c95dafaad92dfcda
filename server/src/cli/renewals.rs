//! Chooses the received shares whose keys `kfs-server user passwd` gives to the user's new key pair.
//!
//! Only the server says which shares a user has received, so the administrator sees the list first, and can limit it.

use super::shares::{describe, has_path, path_of};
use super::{Setting, connected};
use crate::admin::Admin;
use anyhow::{Context, Result, ensure};
use kfs_base::consent;
use kfs_base::consent::NoConsent;
use kfs_base::errln;
use kfs_machine::ShareSummary;
use proto::keys::KeyPair;
use proto::message::UserName;
use std::path::{Path, PathBuf};

#[derive(clap::Args)]
pub(super) struct Choice {
    /// Give the user the keys of all received shares again.
    #[arg(short, long)]
    yes: bool,
    /// Give the user the keys of only this received share, named by its path or its key's fingerprint. Repeatable.
    #[arg(long = "share", value_name = "SHARE")]
    shares: Vec<PathBuf>,
    /// Give the user the keys of no received share.
    #[arg(long, conflicts_with = "shares")]
    no_shares: bool,
}

pub(super) struct Renewal {
    share: ShareSummary,
    fingerprint: String,
}

pub(super) fn choose(
    setting: &Setting,
    user: &UserName,
    choice: &Choice,
    recovery: &KeyPair,
    recovery_file: &Path,
) -> Result<Vec<Renewal>> {
    let received = connected(setting, async |mut admin| {
        admin.keep_fingerprints_beside(recovery_file);
        list_received(&mut admin, user, recovery).await
    })?;
    if !received.is_empty() {
        errln!("kfs-server: the server says that these shares were transferred to {user}, who needs their keys again:");
        received.iter().for_each(|it| errln!("  {}, key {}", describe(&it.share), it.fingerprint));
    }
    for name in &choice.shares {
        let count = received.iter().filter(|it| it.is_named(name)).count();
        ensure!(
            count == 1,
            "--share {name:?} matches {count} shares that {user} has received, so the password was not reset; give the \
             path or fingerprint of one"
        );
    }
    let is_limited = choice.no_shares || !choice.shares.is_empty();
    let gets_all = !is_limited && !received.is_empty() && confirm_all(user, choice.yes)?;
    let (chosen, omitted): (Vec<_>, Vec<_>) =
        received.into_iter().partition(|it| gets_all || choice.shares.iter().any(|name| it.is_named(name)));
    for Renewal { share, .. } in omitted {
        errln!("kfs-server: {user} cannot open {} until you run `kfs-server share transfer` for it", path_of(&share));
    }
    Ok(chosen)
}

/// After a no on the terminal, the password is reset without the shares.
fn confirm_all(user: &UserName, has_yes: bool) -> Result<bool> {
    let effect = format!("this gives {user} the keys to all files of these shares");
    match consent::require(has_yes, &effect, "add --yes, --share or --no-shares") {
        Err(NoConsent::Declined) => Ok(false),
        answer => answer.map(|()| true).context("the password was not reset"),
    }
}

pub(super) async fn renew(admin: &mut Admin, renewals: &[Renewal], new: &KeyPair, recovery: &KeyPair) {
    for Renewal { share, fingerprint } in renewals {
        if let Err(error) = admin.renew_share(share, fingerprint, new, recovery).await {
            warn_of_failure(share, &error);
        }
    }
}

async fn list_received(admin: &mut Admin, user: &UserName, recovery: &KeyPair) -> Result<Vec<Renewal>> {
    let mut received = Vec::new();
    for share in admin.shares_of(user).await?.into_iter().filter(|share| share.is_transferred) {
        admin.expect_recovery(recovery)?;
        match admin.share_fingerprint(&share, recovery).await {
            Ok(fingerprint) => received.push(Renewal { share, fingerprint }),
            Err(error) => warn_of_failure(&share, &error),
        }
    }
    Ok(received)
}

fn warn_of_failure(share: &ShareSummary, error: &anyhow::Error) {
    let path = path_of(share);
    errln!("kfs-server: warning: cannot renew the keys of {path}: {error:#}; repeat `kfs-server share transfer`");
}

impl Renewal {
    fn is_named(&self, name: &Path) -> bool {
        has_path(&self.share, name) || name.as_os_str().eq_ignore_ascii_case(&self.fingerprint)
    }
}
