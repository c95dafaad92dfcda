//! Finds the members whom a password reset has locked out of a share, and the command that lets them back in.

use crate::error::Result;
use crate::remote::place::{SHARED, path_of};
use crate::remote::session::SessionError;
use crate::remote::{LISTINGS_IN_FLIGHT, Tree};
use futures_util::{StreamExt, TryStreamExt, stream};
use kfs_base::escape::quoted;
use proto::Name;
use proto::message::{Member, Refusal, Role, ShareInfo, UserKey, UserName};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub struct Resets {
    /// The members' current keys; `None` for a user who has just been removed.
    keys: BTreeMap<UserName, Option<UserKey>>,
    /// The user's own key, derived from the private key so that the server cannot choose a printed fingerprint.
    own: UserKey,
    /// The name under which the user's root lists the shares.
    entry: Option<Name>,
}

impl Resets {
    pub async fn find(home: &Tree, shares: &[ShareInfo]) -> Result<Resets> {
        let current = shares.iter().filter(|share| share.role.is_some());
        let users =
            BTreeSet::from_iter(current.flat_map(|share| &share.members).map(|member| member.user.name.clone()));
        let fetch = async |user: UserName| match home.session.account(|it| it.user_key(&user)).await {
            Err(SessionError::Refused(Refusal::NoSuchUser)) => Ok((user, None)),
            key => key.map(|key| (user, Some(key))),
        };
        let keys = stream::iter(users).map(fetch).buffer_unordered(LISTINGS_IN_FLIGHT).try_collect().await?;
        Ok(Resets { keys, own: home.session.own_key(), entry: home.shares_entry().await? })
    }

    pub fn is_locked_out(&self, member: &UserKey) -> bool {
        matches!(self.keys.get(&member.name), Some(Some(key)) if key != member)
    }

    /// One message for each member who is locked out. Its last line is the owner's command.
    pub fn repairs(&self, share: &ShareInfo) -> Vec<String> {
        let locked_out = share.members.iter().filter(|member| share.role.is_some() && self.is_locked_out(&member.user));
        locked_out.map(|member| self.repair(share, member)).collect()
    }

    fn repair(&self, share: &ShareInfo, member: &Member) -> String {
        let (user, owner, shown) = (&member.user.name, share.current_owner(), path_of(share));
        let owner = match share.is_owner_removed {
            true => "the administrator for a `kfs-server share transfer`, and then the new owner",
            false => owner.as_str(),
        };
        let is_owner = share.role == Some(Role::Owner);
        let entry = self.entry.as_ref().filter(|_| is_owner).map_or(SHARED.as_bytes(), |entry| entry.as_bytes());
        let mut path = Path::new("/").to_owned();
        path.extend([entry, share.owner.as_str().as_bytes(), share.name.as_bytes()].map(OsStr::from_bytes));
        let path = quoted(path.as_os_str());
        let command = match member.role.can_write() {
            true => format!("kfs share {path} {user} --rw --fingerprint"),
            false => format!("kfs share {path} {user} --fingerprint"),
        };
        match is_owner {
            true => format!(
                "{user} cannot open {shown} after a password reset; ask {user} for the output of `kfs shares \
                 --fingerprint`, then run:\n  {command} FINGERPRINT"
            ),
            false => format!(
                "you cannot open {shown} after your password reset; ask {owner} to run:\n  {command} {}",
                self.own.fingerprint()
            ),
        }
    }
}
