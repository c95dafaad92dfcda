//! Grants and revokes access to a folder, and transfers and deletes shares.

use super::pins::Pin;
use super::{folder, relocate};
use crate::error::{Context, Hint, Result, bail, ensure, message};
use crate::history::snapshots;
use crate::remote::git_marker::{self, GIT_MARKER};
use crate::remote::place::{Place, is_visible, locate, path_of, relative_path};
use crate::remote::session::SessionError;
use crate::remote::{RemoteError, Tree, names};
use crate::report::Reporter;
use kfs_base::escape::{quoted, shown};
use proto::Name;
use proto::keys::ShareSecret;
use proto::message::{Refusal, Role, ShareChange, ShareInfo, UserKey, UserName};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub struct Grant {
    pub members: Vec<UserName>,
    pub role: Role,
    /// Takes effect before the members get access.
    pub limit: Option<ShareChange>,
    /// The name of a new share, if it differs from the folder's.
    pub name: Option<Name>,
    /// The only member's key, if the user has confirmed it.
    pub fingerprint: Option<String>,
    /// The state directory, which holds the pinned keys of other users.
    pub state_dir: PathBuf,
}

/// Shares the folder at `path` if it is not shared yet. Returns the share and the members' keys.
pub async fn grant(
    home: &Tree,
    path: &OsStr,
    grant: &Grant,
    reporter: &dyn Reporter,
) -> Result<(ShareInfo, Vec<UserKey>)> {
    let name = &grant.name;
    let shares = home.shares().await?;
    let (checked, existing, is_below_marker) = tokio::join!(
        checked_keys(home, grant, &shares),
        own_share(home, path, shares.iter().filter(|share| is_visible(share))),
        git_marker::is_below_marker(home, path)
    );
    let (keys, pins) = checked?;
    let existing = existing?;
    pins.iter().try_for_each(Pin::save)?;
    let is_vacant = |share: &ShareInfo| share.folder.link().is_none() && share.transferred_to.is_none();
    let (share, original) = match existing {
        Some(share) if name.as_ref().is_some_and(|name| *name != share.name) => {
            bail!(message!("{} is already shared as {}", shown(path), path_of(&share)).with_hint(Hint::KeepShareName))
        }
        Some(share) => {
            if is_vacant(&share) {
                relocate::finish_adoption(home, path, &share, reporter).await?;
            }
            // A new member's history starts after what mounts have already deleted.
            home.in_share(share.namespace, 0).await?.session.barrier().await?;
            (share, None)
        }
        None => match named_share(&shares, path, name.as_ref())?.filter(|share| is_vacant(share)) {
            Some(share) => {
                // Other members would get files that the command does not give them.
                ensure!(
                    share.members.iter().all(|member| keys.contains(&member.user)),
                    message!("the share {} has other members; to give all of them the files of {}, run `kfs share --adopt {}`",
                    path_of(share),
                    shown(path),
                    quoted(path)).with_hint(Hint::SeparateShare)
                );
                let old = home.in_share(share.namespace, 0).await?;
                if !old.entries(old.root).await?.is_empty() {
                    let effect = format!("this replaces the files of the existing share {}", path_of(share));
                    reporter.confirm(effect, Hint::ConsentToReplaceShare).await?;
                }
                relocate::adopt(home, path, share, reporter).await?;
                (share.clone(), None)
            }
            None => {
                let (share, original) =
                    Box::pin(relocate::into_share(home, path, name.clone(), &shares, reporter)).await?;
                (share, Some(original))
            }
        },
    };
    let carried =
        if matches!(is_below_marker, Ok(false)) { Ok(false) } else { git_marker::carry(home, path, path).await };
    let is_marked = carried.with_context(|| {
        format!("cannot create {GIT_MARKER} in {}, so nobody was given access yet; run this command again", shown(path))
    })?;
    if is_marked {
        reporter.notice(git_marker::notice(path));
    }
    let remove = async {
        match original {
            Some(original) => relocate::discard(home, &share, &original, reporter).await,
            None => relocate::remove_original(home, &share, reporter).await,
        }
    };
    let (admitted, removed) = tokio::join!(admit(home, &share, grant, &keys), Box::pin(remove));
    admitted?;
    removed.context("the folder is shared, but its original files are not removed yet (run this command again)")?;
    Ok((share, keys))
}

async fn admit(home: &Tree, share: &ShareInfo, grant: &Grant, keys: &[UserKey]) -> Result<()> {
    let session = &home.session;
    if let Some(limit) = &grant.limit {
        session.account(|it| it.amend_share(share.namespace, limit)).await?;
    }
    for key in keys {
        session.account(|it| it.grant_share(share.namespace, key, grant.role)).await?;
    }
    if !share.suspended.is_empty() {
        let confirm = ShareChange::Confirm(grant.members.clone());
        session.account(|it| it.amend_share(share.namespace, &confirm)).await?;
    }
    Ok(())
}

pub async fn amend(home: &Tree, path: &OsStr, change: ShareChange) -> Result<ShareInfo> {
    let share = existing_share(home, path).await?;
    home.session.account(|it| it.amend_share(share.namespace, &change)).await?;
    Ok(share)
}

/// Readmits the suspended members of the share at `path`, or else of all the user's shares. Returns the changed shares
/// as they were before.
pub async fn confirm(home: &Tree, path: Option<&OsStr>) -> Result<Vec<ShareInfo>> {
    let mut shares = match path {
        Some(path) => vec![existing_share(home, path).await?],
        None => home.shares().await?,
    };
    shares.retain(|share| share.role == Some(Role::Owner) && !share.suspended.is_empty());
    for share in &shares {
        let confirm = ShareChange::Confirm(share.suspended.clone());
        home.session.account(|it| it.amend_share(share.namespace, &confirm)).await?;
    }
    Ok(shares)
}

/// Makes the directory at `path` the content and the folder of the user's share `name`, or else of its own name.
pub async fn adopt(home: &Tree, path: &OsStr, name: Option<&Name>, reporter: &dyn Reporter) -> Result<ShareInfo> {
    let shares = home.shares().await?;
    if let Some(share) = own_share(home, path, shares.iter().filter(|share| is_visible(share))).await? {
        // An earlier run may have been interrupted.
        relocate::remove_original(home, &share, reporter).await?;
        relocate::finish_adoption(home, path, &share, reporter).await?;
        return Ok(share);
    }
    let share = named_share(&shares, path, name)?.ok_or_else(|| {
        message!("you have no share with the name of {}, as `kfs shares` shows", shown(path))
            .with_hint(Hint::ChooseShareName)
    })?;
    relocate::adopt(home, path, share, reporter).await?;
    Ok(share.clone())
}

/// The user's own share of this name, or else of the last name in `path`.
fn named_share<'a>(shares: &'a [ShareInfo], path: &OsStr, name: Option<&Name>) -> Result<Option<&'a ShareInfo>> {
    let name = name.cloned().or(names(path)?.pop());
    let is_it =
        |share: &&ShareInfo| is_visible(share) && share.role == Some(Role::Owner) && Some(&share.name) == name.as_ref();
    Ok(shares.iter().filter(is_it).min_by_key(|share| share.transferred_to.is_some()))
}

/// Makes the user of `grant` the owner of the share at `path`. Returns the share and that user's key.
pub async fn transfer(
    home: &Tree,
    path: &OsStr,
    grant: &Grant,
    reporter: &dyn Reporter,
) -> Result<(ShareInfo, UserKey)> {
    let mut shares = home.shares().await?;
    let (mut keys, pins) = checked_keys(home, grant, &shares).await?;
    let key = keys.pop().context("name a user")?;
    // A repeated command finds that the share already has its new owner.
    shares.retain(|share| {
        is_visible(share) && share.transferred_to.as_ref() == Some(&key.name) && !share.is_owner_removed
    });
    let names = names(path)?;
    let share = match locate(&home.session, &names, &shares).await {
        Ok(Place::Share { share, depth }) if depth == names.len() => *share,
        _ => existing_share(home, path).await?,
    };
    ensure!(share.is_committed, "{} is unfinished; finish it with `kfs share` before the transfer", path_of(&share));
    // Finish an interrupted `kfs share` now, while this user is still the owner.
    relocate::remove_original(home, &share, reporter).await?;
    pins.iter().try_for_each(Pin::save)?;
    let transferred = home.session.account(|it| it.transfer_share(share.namespace, &key)).await;
    transferred.with_context(|| format!("cannot transfer {} to {}", path_of(&share), key.name))?;
    Ok((share, key))
}

/// Trusts the key that the server offers for the share at `path`, if it has the `confirmed` fingerprint.
pub async fn accept(home: &Tree, path: &OsStr, confirmed: Option<String>) -> Result<ShareInfo> {
    let mut shares = home.shares().await?;
    shares.retain(is_visible);
    let place = locate(&home.session, &names(path)?, &shares).await.map_err(RemoteError::call(path))?;
    let Place::Share { share, .. } = place else { bail!("{} is not a share; see `kfs shares`", shown(path)) };
    home.session.account(|it| it.accept_key(share.namespace, confirmed.as_deref())).await?;
    Ok(*share)
}

/// The advice for a user who has received `share`, but stays a writer because its secret is not verified.
pub fn unverified_transfer(share: &ShareInfo) -> Option<String> {
    let is_recipient = share.members.first()?.user.name == *share.transferred_to.as_ref()?;
    (is_recipient && share.role == Some(Role::Writer) && !share.is_owner_removed).then(|| {
        let path = quoted(Path::new("/").join(relative_path(share)).as_os_str());
        format!(
            "{path} was transferred to you, but this machine cannot verify its key; if you can read its earlier \
             files or know that it was created again, run `kfs share --accept {path}`, and otherwise tell your \
             administrator"
        )
    })
}

async fn checked_keys(home: &Tree, grant: &Grant, shares: &[ShareInfo]) -> Result<(Vec<UserKey>, Vec<Pin>)> {
    let (Grant { members, fingerprint, state_dir, .. }, session) = (grant, &home.session);
    ensure!(fingerprint.is_none() || members.len() == 1, "a fingerprint is the key of one user; add that user alone");
    let owner = session.own_key();
    let (mut keys, mut pins) = (Vec::new(), Vec::new());
    for member in members {
        ensure!(owner.name != *member, "you are {member}; name another user to share with");
        let key = match session.account(|it| it.user_key(member)).await {
            Err(SessionError::Refused(Refusal::NoSuchUser)) => {
                bail!("there is no user {member}; check the name with your administrator")
            }
            key => key?,
        };
        pins.push(Pin::check(state_dir, &owner, &key, shares, fingerprint.as_deref())?);
        keys.push(key);
    }
    Ok((keys, pins))
}

pub async fn revoke(home: &Tree, path: &OsStr, member: UserName) -> Result<ShareInfo> {
    let share = existing_share(home, path).await?;
    let was_member = share.members.iter().any(|current| current.user.name == member);
    // Also for a non-member: an interrupted command may not have waited for the sessions to end.
    home.session.account(|it| it.revoke_share(share.namespace, &member)).await?;
    ensure!(was_member, "{member} is not a member of {}; see `kfs shares`", path_of(&share));
    Ok(share)
}

/// Raises the share's key generation to `epoch`, or else by one. Returns the share and its new generation.
pub async fn rekey(home: &Tree, path: &OsStr, epoch: Option<u32>) -> Result<(ShareInfo, u32)> {
    let share = existing_share(home, path).await?;
    let epoch = epoch.unwrap_or(share.key_epoch.saturating_add(1)).max(share.key_epoch);
    ensure!(
        epoch <= ShareSecret::LAST_EPOCH,
        "{} has reached its last key epoch; move its files into a new share",
        path_of(&share)
    );
    home.session.account(|it| it.rekey_share(share.namespace, epoch)).await?;
    Ok((share, epoch))
}

/// Ends the user's membership of a share. Also succeeds for a former member, so that an interrupted command can be
/// repeated.
pub async fn leave(home: &Tree, path: &OsStr, reporter: &dyn Reporter) -> Result<ShareInfo> {
    let (mut shares, names) = (home.shares().await?, names(path)?);
    // A former share can have the name of a current one.
    shares.sort_by_key(|share| !is_visible(share));
    let Place::Share { share, depth } =
        locate(&home.session, &names, &shares).await.map_err(RemoteError::call(path))?
    else {
        bail!("{} is not a share; see `kfs shares`", shown(path))
    };
    let shared = path_of(&share);
    ensure!(
        share.role != Some(Role::Owner),
        "you own {shared}; hand it over with `kfs share --transfer`, or delete it with `kfs unshare --delete`"
    );
    if let Some(advice) = unverified_transfer(&share) {
        bail!("an owner cannot leave a share: {advice}");
    }
    ensure!(depth == names.len(), "{} is inside the share {shared}; name that share to leave all of it", shown(path));
    // Lets a mount send its buffered writes. If that fails, it saves them as conflicts.
    if share.role == Some(Role::Writer)
        && let Ok(tree) = home.in_share(share.namespace, depth).await
    {
        let _ = tree.session.barrier().await;
    }
    home.close_shares().await;
    home.session.account(|it| it.leave_share(share.namespace)).await?;
    let own = home.session.own_key();
    if share.members.iter().any(|member| member.user != own && member.role.can_write()) {
        reporter.notice(format!(
            "any unsent changes to {shared} from before your password reset stay in their journal until you are added again"
        ));
    }
    if share.origin.namespace() == own.home {
        reporter.notice(format!(
            "your link to {shared} now leads nowhere; move any copies out of your synced folders, then remove the link \
             with `kfs rm`"
        ));
    }
    Ok(*share)
}

/// Deletes an empty or unfinished share. That needs consent if snapshots of the user's home cover the share.
pub async fn delete_share(home: &Tree, path: &OsStr, reporter: &dyn Reporter) -> Result<ShareInfo> {
    let share = existing_share(home, path).await?;
    if share.is_committed {
        let (tree, shared) = (home.in_share(share.namespace, 0).await?, path_of(&share));
        ensure!(share.members.is_empty(), "{shared} has members; remove each with `kfs unshare PATH USER` first");
        ensure!(tree.entries(tree.root).await?.is_empty(), "{shared} is not empty; move or delete its files first");
        let parts = snapshots::disposable(home, &tree.session).await?;
        let parts = parts.with_context(|| format!("{shared} has snapshots; delete them first"))?;
        if !parts.is_empty() {
            let effect = format!("your snapshots lose the files of {shared}: {}", shown(parts.join(", ")));
            reporter.confirm(effect, Hint::Consent { alternative: None }).await.context("nothing was deleted")?;
        }
        relocate::remove_original(home, &share, reporter).await?;
        for part in &parts {
            snapshots::remove(&tree.session, part).await?;
        }
        let folder = folder::path(home, &share).await?;
        home.close_shares().await;
        home.session.account(|it| it.delete_share(share.namespace)).await?;
        folder::remove_link(home, folder.as_deref().unwrap_or(path)).await?;
    } else {
        relocate::cancel(home, &share, reporter).await?;
    }
    Ok(share)
}

/// The user's share at `path`, even an unfinished one.
async fn existing_share(home: &Tree, path: &OsStr) -> Result<ShareInfo> {
    let shares = home.shares().await?;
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
        Place::Share { share, .. } if share.is_owner_removed => {
            bail!("the owner of {} was removed; ask the administrator for `kfs-server share transfer`", path_of(&share))
        }
        Place::Share { share, .. } if share.role != Some(Role::Owner) => {
            if let Some(advice) = unverified_transfer(&share) {
                bail!(advice);
            }
            bail!("only {} can change who has access to {}", share.current_owner(), path_of(&share))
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
