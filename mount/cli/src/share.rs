//! `kfs share`, `unshare`, `leave`, `rekey` and `shares`.

use super::connection;
use super::terminal::Terminal;
use crate::location::Location;
use indicatif::BinaryBytes;
use kfs_base::outln;
use kfs_client::connect::Access;
use kfs_daemon::program::journal_dir;
use kfs_engines::error::{self, Context, Result};
use kfs_engines::history::original;
use kfs_engines::remote::place::{path_of, share_path};
use kfs_engines::remote::{Tree, pipeline};
use kfs_engines::shares::members::{self, Grant};
use kfs_engines::shares::{Resets, folder, is_own};
use proto::Name;
use proto::keys::ShareSecret;
use proto::message::{Member, Role, ShareChange, ShareInfo, UserName};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Share a folder with users, change their access, or limit or transfer a share.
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
    /// Let the users change the folder [default: read-only].
    #[arg(long)]
    rw: bool,
    /// The most that the share may hold, such as 15G, or `none`.
    #[arg(long, value_parser = parse_limit, value_name = "SIZE", conflicts_with_all = ["transfer", "primary", "accept", "adopt"])]
    limit: Option<ShareChange>,
    /// After a server restore, let the members of PATH, or of all your shares, in again.
    #[arg(long, conflicts_with_all = ["members", "rw", "limit", "name", "transfer", "primary", "accept", "adopt", "fingerprint"])]
    confirm: bool,
    /// Make this user the share's owner. It keeps its path, whole history and members, and you keep read-write access.
    #[arg(long, value_parser = UserName::new, value_name = "USER", conflicts_with_all = ["members", "rw", "name"])]
    transfer: Option<UserName>,
    /// Make the symlink PATH the folder of the share that it leads to.
    #[arg(long, conflicts_with_all = ["members", "rw", "name", "transfer", "fingerprint"])]
    primary: bool,
    /// Trust the server's key for the share at PATH, after kfs has said that it has changed or is unverified.
    #[arg(long, conflicts_with_all = ["members", "rw", "name", "transfer", "primary"])]
    accept: bool,
    /// Replace the files of your share with those of the private directory PATH, which becomes its folder.
    #[arg(long, conflicts_with_all = ["members", "rw", "transfer", "primary", "accept", "fingerprint"])]
    adopt: bool,
    /// Confirm that members can read private files, or that PATH deletes the files of an existing share that it lacks.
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
    #[arg(required_unless_present = "confirm")]
    path: Option<OsString>,
    /// The users who get access. A new member sees no history from before joining.
    #[arg(value_parser = UserName::new, value_name = "USER", required_unless_present_any = ["transfer", "primary", "accept", "adopt", "limit", "confirm"])]
    members: Vec<UserName>,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Share(args) => {
            let name =
                args.name.as_ref().map(|name| Name::new(name.as_bytes())).transpose().context("invalid --name")?;
            let location = match args.path.as_slice() {
                [] => Location::for_account(&args.access, None)?,
                path => Location::for_history(&args.access, path)?,
            };
            connection::change(location, async |home, paths| share(home, paths, args, name).await)
        }
        Command::Unshare { access, path, member, yes, delete: _ } => {
            connection::change(Location::for_history(&access, &[path])?, async |home, paths| {
                unshare(home, &paths[0], member, yes).await
            })
        }
        Command::Leave { access, path } => {
            connection::change(Location::for_history(&access, &[path])?, async |home, paths| {
                let share = members::leave(home, &paths[0], &Terminal::default()).await?;
                Ok(outln!("you are no longer a member of {}", path_of(&share))?)
            })
        }
        Command::Rekey { access, epoch, path } => {
            connection::change(Location::for_history(&access, &[path])?, async |home, paths| {
                let (share, epoch) = members::rekey(home, &paths[0], epoch).await?;
                Ok(outln!("the members of {} have the key of epoch {epoch}", path_of(&share))?)
            })
        }
        Command::Shares { access, json, fingerprint } => {
            connection::read(Location::for_account(&access, None)?, async |home, _| match fingerprint {
                true => Ok(outln!("{}", home.session.own_key().fingerprint())?),
                false => list(home, json).await,
            })
        }
    }
}

async fn share(home: &Tree, paths: &[OsString], args: ShareArgs, name: Option<Name>) -> Result<()> {
    let ShareArgs { rw, limit, transfer, fingerprint, mut members, yes, .. } = args;
    if args.confirm {
        return confirm(home, paths.first().map(OsString::as_os_str)).await;
    }
    let (path, terminal) = (&paths[0], &Terminal::default().with_yes(yes));
    if args.primary {
        let share = path_of(&folder::choose(home, path).await?);
        return Ok(outln!("{} is the folder of {share}", kfs_base::escape::shown(path))?);
    }
    if args.accept {
        let share = members::accept(home, path, fingerprint).await?;
        return Ok(outln!("this machine trusts the key of {}; `kfs shares` prints it", path_of(&share))?);
    }
    if args.adopt {
        let share = members::adopt(home, path, name.as_ref(), terminal).await?;
        return Ok(outln!("{} is shared as {}", kfs_base::escape::shown(path), path_of(&share))?);
    }
    if let Some(limit) = limit.as_ref().filter(|_| members.is_empty()) {
        return print_limit(&members::amend(home, path, limit.clone()).await?, limit);
    }
    let role = if rw { Role::Writer } else { Role::Reader };
    let state_dir = journal_dir().context("no directory for known keys; set XDG_STATE_HOME or HOME")?;
    members.extend(transfer.clone());
    let grant = Grant { members, role, limit, name, fingerprint, state_dir };
    if transfer.is_some() {
        let (share, key) = members::transfer(home, path, &grant, terminal).await?;
        let (path, fingerprint) = (path_of(&share), key.fingerprint());
        return Ok(outln!("{} (key {fingerprint}) now owns {path}; you remain a member", key.name)?);
    }
    let (share, keys) = members::grant(home, path, &grant, terminal).await?;
    for key in keys {
        outln!("shared {} with {} ({role}, key {})", path_of(&share), key.name, key.fingerprint())?;
    }
    grant.limit.iter().try_for_each(|limit| print_limit(&share, limit))
}

async fn confirm(home: &Tree, path: Option<&OsStr>) -> Result<()> {
    let shares = members::confirm(home, path).await?;
    if shares.is_empty() {
        kfs_base::errln!("kfs: no member is waiting for your confirmation");
    }
    for share in &shares {
        for member in share.members.iter().filter(|member| share.suspended.contains(&member.user.name)) {
            outln!("{} has {} access to {} again", member.user.name, member.role, path_of(share))?;
        }
    }
    Ok(())
}

fn parse_limit(text: &str) -> Result<ShareChange, String> {
    (text != "none").then(|| kfs_sys::rate::parse_size_with_unit(text)).transpose().map(ShareChange::Limit)
}

fn print_limit(share: &ShareInfo, change: &ShareChange) -> Result<()> {
    match change {
        ShareChange::Limit(Some(bytes)) => Ok(outln!("{} is limited to {}", path_of(share), BinaryBytes(*bytes))?),
        _ => Ok(outln!("{} has no limit", path_of(share))?),
    }
}

pub(super) fn limit_note(share: &ShareInfo) -> String {
    share.limit_bytes.map_or_else(String::new, |bytes| format!("  limit {}", BinaryBytes(bytes)))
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
    let mut shares = home.shares().await?;
    shares.sort_by_key(share_path);
    for path in pipeline(shares.iter().map(|share| original::leftover(home, share))).await?.into_iter().flatten() {
        kfs_base::errln!(
            "kfs: an interrupted `kfs share` has left the hidden copy {}; remove it with `kfs rm -r`",
            kfs_base::escape::shown(path)
        );
    }
    let (resets, mut problems) = (Resets::find(home, &shares).await?, BTreeSet::new());
    let find_folder = async |share: &ShareInfo| error::ok((share.namespace, folder::path(home, share).await?));
    let mut folders = BTreeMap::from_iter(pipeline(shares.iter().map(&find_folder)).await?);
    for share in &shares {
        let Some(role) = share.role else { continue };
        let folder = folders.remove(&share.namespace).flatten();
        if folder.is_none() && is_own(share) && share.transferred_to.is_none() && share.keeps_folder() {
            problems.insert(format!(
                "{} has members, but no folder in your home; to give it one, run `kfs share --adopt DIR --name {}`",
                path_of(share),
                kfs_base::escape::quoted(OsStr::from_bytes(share.name.as_bytes()))
            ));
        }
        // An unfinished share may be created again, so its key is not pinned here. A lock-out has its own advice.
        let is_locked_out = role != Role::Owner && share.members.iter().any(|own| resets.is_locked_out(&own.user));
        let key = if share.is_committed && !is_locked_out { Some(home.session.share_fingerprint(share)) } else { None };
        let key = key.and_then(|key| key.map_err(|error| problems.insert(error.to_string())).ok());
        if as_json {
            let member = |Member { user, role, .. }: &Member| {
                json!({
                    "user": user.name, "access": role.to_string(), "fingerprint": user.fingerprint(),
                    "locked_out": resets.is_locked_out(user), "suspended": share.suspended.contains(&user.name),
                })
            };
            let object = json!({
                "path": String::from_utf8_lossy(&share_path(share)), "owner": share.current_owner(), "access": role.to_string(),
                "owner_removed": share.is_owner_removed, "fingerprint": key,
                "folder": folder.as_deref().map(OsStr::to_string_lossy), "displaced_by": [], "limit_bytes": share.limit_bytes,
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
        let folder = folder.map_or_else(String::new, |path| format!("  at {}", kfs_base::escape::shown(path)));
        outln!("{}  {role}{owner}{note}{key}{}{folder}", path_of(share), limit_note(share))?;
        for member in share.members.iter().filter(|_| role == Role::Owner) {
            let note = if resets.is_locked_out(&member.user) { "  (locked out)" } else { "" };
            let state = if share.suspended.contains(&member.user.name) { "  (suspended)" } else { "" };
            outln!(
                "  {:<16} {:<10} {}{note}{state}",
                member.user.name.as_str(),
                member.role,
                member.user.fingerprint()
            )?;
        }
    }
    problems.extend(shares.iter().filter_map(kfs_client::suspension));
    for advice in shares.iter().filter_map(members::unverified_transfer).chain(problems) {
        kfs_base::errln!("kfs: {advice}");
    }
    for repair in shares.iter().filter(|_| !as_json).flat_map(|share| resets.repairs(share)) {
        kfs_base::errln!("kfs: {repair}");
    }
    Ok(())
}
