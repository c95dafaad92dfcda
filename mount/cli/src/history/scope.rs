//! Whose history a command is about: the user's home with the shares that they own, or one share.

use crate::connection;
use crate::location::{Intent, Location};
use crate::terminal::Terminal;
use kfs_base::consent::can_ask;
use kfs_base::escape::shown;
use kfs_client::Account;
use kfs_client::connect::Access;
use kfs_engines::error::{Context, Error, Kind, Result, ensure};
use kfs_engines::remote::Tree;
use kfs_engines::remote::place::{is_own, path_of};
use proto::message::{FileKind, Refusal, Role, ShareInfo};
use std::ffi::{OsStr, OsString};

/// The most shares that a message names.
const NAMED_SHARES: usize = 10;

#[derive(clap::Args)]
pub struct Scope {
    #[command(flatten)]
    pub access: Access,
    /// Use this shared folder's history [default: that of the working directory in a mount or synced folder, else your own].
    #[arg(long, value_name = "PATH")]
    share: Option<OsString>,
}

#[derive(clap::Args)]
pub struct SnapshotScope {
    #[command(flatten)]
    access: Access,
    /// Use only this shared folder [default: all your files, unless the working directory is in another user's share].
    #[arg(long, value_name = "PATH")]
    share: Option<OsString>,
}

/// The consent to erase history.
#[derive(clap::Args)]
pub struct Erasure {
    /// Confirm the loss of history. Without --with-shares, your shared folders then keep theirs.
    #[arg(short, long)]
    pub yes: bool,
    /// Also erase history in your shared folders. A question on a terminal includes them anyway.
    #[arg(long, conflicts_with = "share")]
    with_shares: bool,
}

impl Scope {
    /// Runs `work` on the selected home or share.
    pub fn run(&self, is_change: bool, work: impl AsyncFnOnce(&Tree) -> Result<()>) -> Result<()> {
        let location = Location::for_history_or_default(&self.access, self.share.clone())?;
        connection::read(changing_if(is_change, location)?, async |home, paths| {
            let tree = enter(home, &paths[0], self.share.is_some(), is_change).await?;
            if is_change && self.share.is_none() && tree.root != home.root {
                kfs_base::errln!("kfs: this applies to the share {}", shown(tree.root_path(&paths[0])?));
            }
            work(&tree).await
        })
    }
}

impl SnapshotScope {
    /// Runs `work` on the selected home or share. For a home, it also gets the share around the working directory. With
    /// `awaits_sync`, first lets a synced folder send its changes.
    pub fn run(
        &self,
        is_change: bool,
        awaits_sync: bool,
        work: impl AsyncFnOnce(&Tree, Option<&Tree>) -> Result<()>,
    ) -> Result<()> {
        let location = Location::for_history_or_default(&self.access, self.share.clone())?;
        let sync = location.nearest_folder_sync();
        let stopped = sync.stopped_folder().filter(|_| awaits_sync);
        if let Some(dir) = stopped.clone() {
            crate::sync::once(dir).context("no snapshot was created, because the folder could not be synced")?;
        }
        connection::read(changing_if(is_change, location)?, async |home, paths| {
            let entered = enter(home, &paths[0], self.share.is_some(), is_change).await?;
            let is_in_own_share = self.share.is_none()
                && entered.root != home.root
                && home.own_shares().await?.iter().any(|share| share.namespace == entered.root.namespace());
            let tree = if is_in_own_share { home } else { &entered };
            if awaits_sync && stopped.is_none() {
                sync.before_snapshot(&[tree.root_path(&paths[0])?], &Terminal::default()).await?;
            }
            work(tree, is_in_own_share.then_some(&entered)).await
        })
    }
}

impl Erasure {
    /// A script that only says `--yes` may have been written for the home alone.
    pub fn covers_shares(&self) -> bool {
        self.with_shares || !self.yes && can_ask()
    }
}

/// The shares that belong to the tree's history, with their usage. A share has none.
pub async fn own_shares(tree: &Tree) -> Result<Vec<ShareInfo>> {
    if tree.root.namespace().is_share() {
        return Ok(Vec::new());
    }
    let mut shares = tree.session.account(Account::shares_with_usage).await?;
    shares.retain(is_own);
    Ok(shares)
}

pub fn name_shares(shares: &[ShareInfo]) -> String {
    let named = Vec::from_iter(shares.iter().take(NAMED_SHARES).map(path_of)).join(", ");
    match shares.len().saturating_sub(NAMED_SHARES) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

fn changing_if(is_change: bool, location: Location) -> Result<Location> {
    if is_change { location.changing(Intent::Change) } else { Ok(location) }
}

/// The home or share that holds `path`, which is that of `--share` if `is_named`, and else the working directory.
async fn enter(home: &Tree, path: &OsStr, is_named: bool, is_change: bool) -> Result<Tree> {
    let tree = home.enter(path).await?;
    let namespace = tree.root.namespace();
    ensure!(!is_named || namespace.is_share(), "--share names no share; see `kfs shares`");
    if is_change && namespace.is_share() {
        let is_foreign = |share: &ShareInfo| share.namespace == namespace && share.role != Some(Role::Owner);
        ensure!(
            !home.session.shares().await?.iter().any(is_foreign),
            Error::new(
                Kind::Refused(Refusal::NotPermitted),
                "permission denied: only the owner of a share can manage its snapshots and history"
            )
        );
    } else if is_change {
        // A share's local copy remains after access has ended. A command run there must not fall back to the user's home.
        ensure!(
            tree.names(path)?.is_empty() || tree.find(path).await?.is_some_and(|attr| attr.kind == FileKind::Dir),
            "the remote directory {} does not exist or is no longer shared with you; run this command in another directory",
            shown(path)
        );
    }
    Ok(tree)
}
