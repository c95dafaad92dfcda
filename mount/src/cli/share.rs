//! `kfs share`, `unshare` and `shares`.

mod inventory;
mod mirror;
mod pins;
mod relocate;

use super::history::Target;
use super::list::printable;
use super::remote::{RemoteError, names};
use super::transfer::shown;
use super::tree::Tree;
use crate::connect::Access;
use crate::history::session::{SessionError, ShareCall};
use crate::shares::path::{Place, is_visible, locate, share_path};
use anyhow::{Context, Result, bail, ensure};
use pins::Pin;
use proto::message::{Delete, FileKind, Member, Op, Refusal, Role, ShareInfo, UserName};
use proto::{Name, outln};
use serde_json::json;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::slice::from_mut;

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Share a folder with a user, or change the user's access.
    Share(ShareArgs),
    /// End a user's access to a shared folder.
    Unshare {
        #[command(flatten)]
        access: Access,
        /// Delete the share itself, with its history. It must be empty or unfinished.
        #[arg(long, conflicts_with = "member")]
        delete: bool,
        /// The shared folder.
        path: OsString,
        #[arg(value_parser = UserName::new, value_name = "USER", required_unless_present = "delete")]
        member: Option<UserName>,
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
    /// The name under /Shared/OWNER [default: the folder's name].
    #[arg(long)]
    name: Option<OsString>,
    /// Require this key, as the user's `kfs shares --fingerprint` prints it.
    #[arg(long)]
    fingerprint: Option<String>,
    /// The folder: a path in a mount, or a remote path.
    path: OsString,
    #[arg(value_parser = UserName::new, value_name = "USER")]
    member: UserName,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Share(mut args) => {
            let target = Target::locate(&args.access, from_mut(&mut args.path))?;
            target.at_home().writable()?.run(async |home| share(home, &args).await)
        }
        Command::Unshare { access, mut path, member, delete: _ } => {
            Target::locate(&access, from_mut(&mut path))?.at_home().writable()?.run(async |home| match member {
                Some(member) => unshare(home, &path, member).await,
                None => delete(home, &path).await,
            })
        }
        Command::Shares { access, json, fingerprint } => {
            Target::locate(&access, &mut [])?.at_home().run(async |home| match fingerprint {
                true => Ok(outln!("{}", home.session.user_key(None).await?.fingerprint())?),
                false => list(home, json).await,
            })
        }
    }
}

async fn share(home: &Tree, args: &ShareArgs) -> Result<()> {
    let (ShareArgs { path, member, .. }, session) = (args, &home.session);
    let owner = session.user_key(None).await?;
    ensure!(owner.name != *member, "you are {member}; name another user to share with");
    let key = match session.user_key(Some(member.clone())).await {
        Err(SessionError::Refused(Refusal::NoSuchUser)) => {
            bail!("there is no user {member}; check the name with your administrator")
        }
        key => key?,
    };
    let shares = session.shares().await?;
    let pin = Pin::check(&owner, &key, &shares, args.fingerprint.as_deref())?;
    let name = args.name.as_ref().map(|name| Name::new(name.as_bytes())).transpose().context("invalid --name")?;
    let share = match own_share(home, path, shares.iter().filter(|share| is_visible(share))).await? {
        Some(share) if name.as_ref().is_some_and(|name| *name != share.name) => {
            bail!("{} is already shared as {}; omit --name", shown(path), path_of(&share))
        }
        Some(share) => share,
        None => relocate::into_share(home, path, name, &shares).await?,
    };
    let (role, fingerprint) = (if args.rw { Role::Writer } else { Role::Reader }, key.fingerprint());
    pin.save()?;
    session.sharing(ShareCall::Grant(share.namespace, key, role)).await?;
    relocate::remove_original(home, &share)
        .await
        .context("cannot remove the original files; run this command again")?;
    Ok(outln!("shared {} with {member} ({role}, key {fingerprint})", path_of(&share))?)
}

async fn unshare(home: &Tree, path: &OsStr, member: UserName) -> Result<()> {
    let share = existing_share(home, path).await?;
    let was_member = share.members.iter().any(|current| current.user.name == member);
    // Also for a non-member: an interrupted command may not have waited for the sessions to end.
    home.session.sharing(ShareCall::Revoke(share.namespace, member.clone())).await?;
    ensure!(was_member, "{member} is not a member of {}; see `kfs shares`", path_of(&share));
    Ok(outln!("{member} no longer has access to {}", path_of(&share))?)
}

async fn delete(home: &Tree, path: &OsStr) -> Result<()> {
    let share = existing_share(home, path).await?;
    if share.is_committed {
        let (tree, shared) = (home.in_share(share.namespace, 0).await?, path_of(&share));
        ensure!(share.members.is_empty(), "{shared} has members; remove each with `kfs unshare PATH USER` first");
        ensure!(tree.entries(tree.root).await?.is_empty(), "{shared} is not empty; move or delete its files first");
        ensure!(tree.session.snapshots().await?.is_empty(), "{shared} has snapshots; delete them first");
        relocate::remove_original(home, &share).await?;
        home.close_shares().await;
        home.session.sharing(ShareCall::Delete(share.namespace)).await?;
        remove_link(home, path).await?;
    } else {
        relocate::cancel(home, &share).await?;
    }
    Ok(outln!("deleted {}", path_of(&share))?)
}

async fn remove_link(home: &Tree, path: &OsStr) -> Result<()> {
    if home.find(path).await?.is_some_and(|attr| attr.kind == FileKind::Symlink)
        && let Some((parent, name)) = Path::new(path).parent().zip(names(path)?.pop())
    {
        let dir = home.resolve(parent.as_os_str()).await?.ino;
        home.call(path, Op::Delete(Delete::Unlink { dir, name })).await?;
    }
    Ok(())
}

async fn list(home: &Tree, as_json: bool) -> Result<()> {
    let mut shares = home.session.shares().await?;
    shares.sort_by_key(share_path);
    if !as_json && shares.iter().all(|share| share.role.is_none()) {
        proto::errln!("kfs: you have no shares; create one with `kfs share PATH USER`");
    }
    for share in &shares {
        let Some(role) = share.role else { continue };
        if as_json {
            let member = |Member { user, role, .. }: &Member| json!({ "user": user.name, "access": role.to_string(), "fingerprint": user.fingerprint() });
            let object = json!({
                "path": String::from_utf8_lossy(&share_path(share)), "owner": share.owner, "access": role.to_string(),
                "complete": share.is_committed, "members": Vec::from_iter(share.members.iter().map(member)),
            });
            outln!("{object}")?;
            continue;
        }
        let note =
            if share.is_committed { "" } else { " (unfinished: run `kfs share` again, or `kfs unshare --delete`)" };
        outln!("{}  {role}{note}", path_of(share))?;
        for member in share.members.iter().filter(|_| role == Role::Owner) {
            outln!("  {:<16} {:<10} {}", member.user.name.as_str(), member.role, member.user.fingerprint())?;
        }
    }
    Ok(())
}

/// The user's share at `path`, even an unfinished one.
async fn existing_share(home: &Tree, path: &OsStr) -> Result<ShareInfo> {
    let shares = home.session.shares().await?;
    if let Some(share) = own_share(home, path, shares.iter().filter(|share| share.role.is_some())).await? {
        return Ok(share);
    }
    let dir = home.resolve(path).await?.ino;
    let unfinished = shares.into_iter().find(|share| share.role == Some(Role::Owner) && share.origin == dir);
    unfinished.with_context(|| format!("{} is not shared; see `kfs shares`", shown(path)))
}

/// The share whose root is at `path`, or `None` for a path outside all shares.
async fn own_share(home: &Tree, path: &OsStr, shares: impl Iterator<Item = &ShareInfo>) -> Result<Option<ShareInfo>> {
    let names = names(path)?;
    match locate(&home.session, &names, &Vec::from_iter(shares.cloned())).await.map_err(RemoteError::call(path))? {
        Place::Home => Ok(None),
        Place::Directory(_) => bail!("{} only lists shares; name a folder", shown(path)),
        Place::Share { share, .. } if share.role != Some(Role::Owner) => {
            bail!("only {} can change who has access to {}", share.owner, path_of(&share))
        }
        Place::Share { share, depth } if depth < names.len() => {
            bail!(
                "{} is inside the share {}, and shares cannot be nested; name that share instead",
                shown(path),
                path_of(&share)
            )
        }
        Place::Share { share, .. } => Ok(Some(*share)),
    }
}

fn path_of(share: &ShareInfo) -> String {
    printable(&share_path(share))
}
