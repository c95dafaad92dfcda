//! `kfs share`, `unshare`, `leave`, `rekey` and `shares`.

use super::terminal::Terminal;
use super::{connection, displaced};
use crate::location::Location;
use crate::program::journal_dir;
use anyhow::{Context, Result};
use kfs_client::connect::Access;
use kfs_engines::history::original;
use kfs_engines::remote::place::{path_of, share_path};
use kfs_engines::remote::{Tree, pipeline};
use kfs_engines::shares::members::{self, Grant};
use kfs_engines::shares::{Resets, make_primary, places};
use proto::keys::ShareSecret;
use proto::message::{Member, Role, UserName};
use proto::{Name, NamespaceId, outln};
use serde_json::json;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Share a folder with a user, change the user's access, or transfer a share.
    Share(ShareArgs),
    /// End a user's access to a shared folder.
    Unshare {
        #[command(flatten)]
        access: Access,
        /// Delete the share itself, with its history. It must be empty or unfinished.
        #[arg(long, conflicts_with = "member")]
        delete: bool,
        /// With --delete, confirm that your snapshots lose the share's files.
        #[arg(short, long)]
        yes: bool,
        /// The shared folder.
        path: OsString,
        /// The member to remove.
        #[arg(value_parser = UserName::new, value_name = "USER", required_unless_present = "delete")]
        member: Option<UserName>,
    },
    /// Leave another user's share. No files are deleted, and only the owner can add you again.
    Leave {
        #[command(flatten)]
        access: Access,
        /// The share, such as /Shared/OWNER/NAME.
        path: OsString,
    },
    /// Give the members of your share a new key, as after a member has left.
    Rekey {
        #[command(flatten)]
        access: Access,
        /// The key epoch that a member's error names after a server restore [default: the next one].
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(ShareSecret::LAST_EPOCH)))]
        epoch: Option<u32>,
        /// The shared folder.
        path: OsString,
    },
    /// List your shares and those shared with you.
    Shares {
        #[command(flatten)]
        access: Access,
        /// Print one JSON object per share.
        #[arg(long)]
        json: bool,
        /// Print only your own key's fingerprint.
        #[arg(long, conflicts_with = "json")]
        fingerprint: bool,
    },
}

#[derive(clap::Args)]
pub(super) struct ShareArgs {
    #[command(flatten)]
    access: Access,
    /// Let the user change the folder [default: read-only].
    #[arg(long)]
    rw: bool,
    /// Make this user the share's owner. It keeps its path, history and members, and you keep read-write access.
    #[arg(long, value_parser = UserName::new, value_name = "USER", conflicts_with_all = ["member", "rw", "name"])]
    transfer: Option<UserName>,
    /// Make PATH the link that mounts with `share_dirs` show as the share's directory.
    #[arg(long, conflicts_with_all = ["member", "rw", "name", "transfer", "fingerprint"])]
    primary: bool,
    /// Trust the server's key for the share at PATH, after kfs has said that it has changed or is unverified.
    #[arg(long, conflicts_with_all = ["member", "rw", "name", "transfer", "primary"])]
    accept: bool,
    /// Replace a share's files with those of the private directory PATH, which has taken that share's place.
    #[arg(long, conflicts_with_all = ["member", "rw", "name", "transfer", "primary", "accept", "fingerprint"])]
    adopt: bool,
    /// Confirm that a directory in a share's place deletes the share's files that it lacks.
    #[arg(short, long)]
    yes: bool,
    /// The name under /Shared/OWNER [default: the folder's name].
    #[arg(long)]
    name: Option<OsString>,
    /// Require this key, as the user's `kfs shares --fingerprint` prints it. With --accept: the share's key, as its
    /// owner's `kfs shares` prints it.
    #[arg(long)]
    fingerprint: Option<String>,
    /// The folder: a path in a mount or synced folder, or a remote path.
    path: OsString,
    /// The user who gets access.
    #[arg(value_parser = UserName::new, value_name = "USER", required_unless_present_any = ["transfer", "primary", "accept", "adopt"])]
    member: Option<UserName>,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Share(ShareArgs { access, path, primary: true, .. }) => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                let share = path_of(&make_primary(home, &paths[0], &Terminal::default()).await?);
                Ok(outln!(
                    "{} is the primary link to {share}; mount again to see the change",
                    kfs_sys::text::shown(&paths[0])
                )?)
            })
        }
        Command::Share(ShareArgs { access, path, accept: true, fingerprint, .. }) => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                let share = members::accept(home, &paths[0], fingerprint).await?;
                outln!("this machine trusts the key of {}", path_of(&share))?;
                show_key(home, share.namespace).await
            })
        }
        Command::Share(ShareArgs { access, path, adopt: true, yes, .. }) => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                let share = members::adopt(home, &paths[0], &Terminal::default().with_yes(yes)).await?;
                Ok(outln!("{} is shared as {}", kfs_sys::text::shown(&paths[0]), path_of(&share))?)
            })
        }
        Command::Share(args) => share(args),
        Command::Unshare { access, path, member, yes, delete: _ } => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                unshare(home, &paths[0], member, yes).await
            })
        }
        Command::Leave { access, path } => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                let share = members::leave(home, &paths[0], &Terminal::default()).await?;
                Ok(outln!("you are no longer a member of {}", path_of(&share))?)
            })
        }
        Command::Rekey { access, epoch, path } => {
            connection::change(Location::find(&access, &[path])?, async |home, paths| {
                let (share, epoch) = members::rekey(home, &paths[0], epoch).await?;
                Ok(outln!("the members of {} have the key of epoch {epoch}", path_of(&share))?)
            })
        }
        Command::Shares { access, json, fingerprint } => {
            connection::read(Location::find(&access, &[])?, async |home, _| match fingerprint {
                true => Ok(outln!("{}", home.session.user_key(None).await?.fingerprint())?),
                false => list(home, json).await,
            })
        }
    }
}

fn share(ShareArgs { access, rw, transfer, name, fingerprint, path, member, yes, .. }: ShareArgs) -> Result<()> {
    let role = if rw { Role::Writer } else { Role::Reader };
    let name = name.map(|name| Name::new(name.as_bytes())).transpose().context("invalid --name")?;
    let state_dir = journal_dir().context("no directory for known keys; set XDG_STATE_HOME or HOME")?;
    let member = member.or(transfer.clone()).context("name a user")?;
    let grant = Grant { member, role, name, fingerprint, state_dir };
    connection::change(Location::find(&access, &[path])?, async |home, paths| {
        if transfer.is_some() {
            let (share, key) = members::transfer(home, &paths[0], &grant, &Terminal::default()).await?;
            let (path, fingerprint) = (path_of(&share), key.fingerprint());
            return Ok(outln!("{} (key {fingerprint}) now owns {path}; you remain a member", key.name)?);
        }
        let (share, key) = members::grant(home, &paths[0], &grant, &Terminal::default().with_yes(yes)).await?;
        outln!("shared {} with {} ({role}, key {})", path_of(&share), grant.member, key.fingerprint())?;
        show_key(home, share.namespace).await
    })
}

/// Uses stderr, because scripts take the only fingerprint on stdout for the member's. The command has succeeded, so a
/// failure is not reported.
async fn show_key(home: &Tree, share: NamespaceId) -> Result<()> {
    let shares = home.session.shares().await.unwrap_or_default();
    if let Some(share) = shares.iter().find(|listed| listed.namespace == share)
        && let Ok(key) = home.session.share_fingerprint(share).await
    {
        proto::errln!("kfs: the key of {} is {key}; `kfs shares` must print the same for each member", path_of(share));
    }
    Ok(())
}

async fn unshare(home: &Tree, path: &OsStr, member: Option<UserName>, has_yes: bool) -> Result<()> {
    let Some(member) = member else {
        let share = members::delete_share(home, path, &Terminal::default().with_yes(has_yes)).await?;
        return Ok(outln!("deleted {}", path_of(&share))?);
    };
    let share = members::revoke(home, path, member.clone()).await?;
    Ok(outln!("{member} no longer has access to {}", path_of(&share))?)
}

async fn list(home: &Tree, as_json: bool) -> Result<()> {
    let mut shares = home.session.shares().await?;
    shares.sort_by_key(share_path);
    if !as_json && shares.iter().all(|share| share.role.is_none()) {
        proto::errln!("kfs: you have no shares; create one with `kfs share PATH USER`");
    }
    for path in pipeline(shares.iter().map(|share| original::leftover(home, share))).await?.into_iter().flatten() {
        proto::errln!(
            "kfs: an interrupted `kfs share` has left the hidden copy {}; remove it with `kfs rm -r`",
            kfs_sys::text::shown(path)
        );
    }
    let (resets, mut problems) = (Resets::find(home, &shares).await?, BTreeSet::new());
    let displaced = places::displaced(home).await.unwrap_or_else(|error| {
        problems.insert(format!("cannot check whether each share still has its folder: {error:#}"));
        Vec::new()
    });
    for share in &shares {
        let Some(role) = share.role else { continue };
        // An unfinished share may be created again, so its key is not pinned here. A lock-out has its own advice.
        let is_locked_out = role != Role::Owner && share.members.iter().any(|own| resets.is_locked_out(&own.user));
        let key =
            if share.is_committed && !is_locked_out { Some(home.session.share_fingerprint(share).await) } else { None };
        let key = key.and_then(|key| key.map_err(|error| problems.insert(error.to_string())).ok());
        if as_json {
            let member = |Member { user, role, .. }: &Member| {
                json!({
                    "user": user.name, "access": role.to_string(), "fingerprint": user.fingerprint(),
                    "locked_out": resets.is_locked_out(user),
                })
            };
            let places = displaced.iter().filter(|place| place.share.namespace == share.namespace);
            let object = json!({
                "path": String::from_utf8_lossy(&share_path(share)), "owner": share.current_owner(), "access": role.to_string(),
                "owner_removed": share.is_owner_removed, "fingerprint": key,
                "displaced_by": Vec::from_iter(places.map(|place| place.path.to_string_lossy())),
                "complete": share.is_committed, "members": Vec::from_iter(share.members.iter().map(member)),
            });
            outln!("{object}")?;
            continue;
        }
        let note =
            if share.is_committed { "" } else { " (unfinished: run `kfs share` again, or `kfs unshare --delete`)" };
        let owner = match &share.transferred_to {
            _ if share.is_owner_removed => " (owner removed)".to_owned(),
            Some(owner) if role != Role::Owner => format!(" (owned by {owner})"),
            _ => String::new(),
        };
        let key = key.map_or_else(String::new, |key| format!("  key {key}"));
        outln!("{}  {role}{owner}{note}{key}", path_of(share))?;
        for member in share.members.iter().filter(|_| role == Role::Owner) {
            let note = if resets.is_locked_out(&member.user) { "  (locked out)" } else { "" };
            outln!("  {:<16} {:<10} {}{note}", member.user.name.as_str(), member.role, member.user.fingerprint())?;
        }
    }
    for advice in shares.iter().filter_map(members::unverified_transfer).chain(problems) {
        proto::errln!("kfs: {advice}");
    }
    displaced::warn(&displaced);
    for repair in shares.iter().filter(|_| !as_json).flat_map(|share| resets.repairs(share)) {
        proto::errln!("kfs: {repair}");
    }
    Ok(())
}
