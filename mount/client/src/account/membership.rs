//! Lists and creates shares, and changes their members. Only the user's home session can do that.

use super::{Account, Retry};
use crate::auth::ShareKey;
use crate::share_path::relative_path;
use crate::types::AccountError;
use proto::keys::ShareSecret;
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, Attr, HandoverProof, Member, Role, ShareChange, ShareHandover,
    ShareInfo, UserKey, UserName,
};
use proto::{Ino, Name, NamespaceId};
use std::path::Path;

/// Tells the share's owner or a member that memberships are suspended, and what to do.
pub fn suspension(share: &ShareInfo) -> Option<String> {
    share.members.iter().find(|member| share.suspended.contains(&member.user.name))?;
    let path = kfs_base::escape::shown(Path::new("/").join(relative_path(share)));
    let cause = "because the server was restored from a backup";
    if share.role == Some(Role::Owner) {
        return Some(format!(
            "members of {path} are suspended, {cause}; check them in `kfs shares`, remove any former ones with \
             `kfs unshare`, then run `kfs share --confirm`"
        ));
    }
    let remedy = match share.is_owner_removed {
        true => "its owner was removed, so ask the administrator for `kfs-server share transfer`".to_owned(),
        false => format!("ask {} to run `kfs share --confirm`", share.current_owner()),
    };
    Some(format!("your access to {path} is suspended, {cause}; {remedy}"))
}

impl Account {
    /// This user's identity, from the private key and not from the server.
    pub fn own_key(&self) -> UserKey {
        let context = &self.context;
        UserKey::new(context.config.user.clone(), self.context.identity.namespace, context.identity.pair.public())
    }

    pub async fn user_key(&self, user: &UserName) -> Result<UserKey, AccountError> {
        match self.request(AccountRequest::UserKey { user: user.clone() }).await? {
            AccountResponse::UserKey(key) if key.name == *user => Ok(key),
            _ => Err(AccountError::UNEXPECTED),
        }
    }

    /// The shares that the user owns, is a member of or was removed from.
    pub async fn shares(&self) -> Result<Vec<ShareInfo>, AccountError> {
        self.list_shares(|after| AccountRequest::Shares { after }).await
    }

    /// [`Account::shares`] with [`ShareInfo::usage`]. It opens no share.
    pub async fn shares_with_usage(&self) -> Result<Vec<ShareInfo>, AccountError> {
        self.list_shares(|after| AccountRequest::SharesWithUsage { after }).await
    }

    async fn list_shares(&self, page: fn(NamespaceId) -> AccountRequest) -> Result<Vec<ShareInfo>, AccountError> {
        let (mut all, mut cursor) = (Vec::new(), Some(NamespaceId(0)));
        while let Some(after) = cursor {
            match self.request(page(after)).await? {
                AccountResponse::Shares { shares, next } if next.is_none_or(|next| next > after) => {
                    all.extend(shares);
                    cursor = next;
                }
                _ => return Err(AccountError::UNEXPECTED),
            }
        }
        self.context.identity.trust.note_listing();
        Ok(all)
    }

    /// See [`AccountResponse::ShareRoots`]. No lease covers these attributes.
    pub async fn share_roots(&self) -> Result<Vec<Attr>, AccountError> {
        match self.request(AccountRequest::ShareRoots).await? {
            AccountResponse::ShareRoots(roots) => Ok(roots),
            _ => Err(AccountError::UNEXPECTED),
        }
    }

    /// Creates an empty share without members, or returns the one with this name and origin.
    pub async fn create_share(&self, name: &Name, origin: Ino) -> Result<ShareInfo, AccountError> {
        let created = self.share_request(AccountRequest::CreateShare { name: name.clone(), origin }).await?;
        self.context.identity.trust.pin_created(&created).map_err(AccountError::keys)?;
        self.wait_until_in_force(created.namespace).await
    }

    /// Adds a member, or changes a member's role or key. Returns once no session has the earlier role.
    pub async fn grant_share(&self, share: NamespaceId, user: &UserKey, role: Role) -> Result<ShareInfo, AccountError> {
        self.change_members(share, |secret, info| member_change(secret, info, &user.name, Some((user, role)))).await
    }

    /// Removes a member and rotates the key. Returns once the user has no session in the share.
    pub async fn revoke_share(&self, share: NamespaceId, user: &UserName) -> Result<ShareInfo, AccountError> {
        self.change_members(share, |secret, info| member_change(secret, info, user, None)).await
    }

    /// Gives all members the key of generation `key_epoch`, unless the share has reached that generation.
    pub async fn rekey_share(&self, share: NamespaceId, key_epoch: u32) -> Result<ShareInfo, AccountError> {
        self.change_members(share, |secret, info| {
            (info.key_epoch < key_epoch).then(|| member_list(secret, info, key_epoch, None, None)).transpose()
        })
        .await
    }

    /// Sets a share's limit, or confirms suspended members.
    pub async fn amend_share(&self, share: NamespaceId, change: &ShareChange) -> Result<ShareInfo, AccountError> {
        self.change_members(share, |_, info| {
            let is_needed = match change {
                ShareChange::Limit(bytes) => info.limit_bytes != *bytes,
                ShareChange::Confirm(users) => users.iter().any(|user| info.suspended.contains(user)),
            };
            Ok(is_needed.then(|| AccountRequest::AmendShare { share, version: info.version, change: change.clone() }))
        })
        .await
    }

    /// Ends this user's membership. Returns once the user has no session in the share.
    pub async fn leave_share(&self, share: NamespaceId) -> Result<(), AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            let key = self.share(share).await?.members.pop().map(|member| member.key).unwrap_or_default();
            match self.request(AccountRequest::LeaveShare { share, key }).await {
                Err(AccountError::Refused(AccountRefusal::Conflict)) => retry.wait().await?,
                result => return result.map(drop),
            }
        }
    }

    /// Makes another user the owner, and this one a writer. Returns once the change is on the server's disk.
    pub async fn transfer_share(&self, share: NamespaceId, to: &UserKey) -> Result<(), AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            let info = self.share(share).await?;
            if info.transferred_to.as_ref() == Some(&to.name) && !info.is_owner_removed {
                return self.wait_until_in_force(share).await.map(drop);
            }
            let (secret, own) = (self.share_secret(&info)?, self.own_key());
            let mut transfer = ShareHandover::new(&secret, &info, to, Some(&own)).map_err(AccountError::keys)?;
            let proof = HandoverProof::by_giver(&info, &secret, own, &self.context.identity.pair, to);
            transfer.to.proof = Some(proof.map_err(AccountError::keys)?);
            match self.request(AccountRequest::TransferShare(Box::new(transfer))).await {
                // An interrupted command may have made the same transfer meanwhile.
                Err(AccountError::Refused(AccountRefusal::Conflict | AccountRefusal::NotOwner)) => retry.wait().await?,
                result => return result.map(drop),
            }
        }
    }

    /// `None` at home.
    pub fn share_key(&self) -> Option<ShareKey> {
        self.context.identity.trust.describe(self.context.identity.namespace, self.context.identity.keys.fingerprint())
    }

    /// Deletes a share that has no files, members or snapshots.
    pub async fn delete_share(&self, share: NamespaceId) -> Result<(), AccountError> {
        let Err(error) = self.request(AccountRequest::DeleteShare { share }).await else { return Ok(()) };
        // A resent request finds the share deleted.
        let is_gone = error.refusal() == Some(AccountRefusal::NotOwner)
            && self.share(share).await.is_err_and(|error| error.refusal() == Some(AccountRefusal::NoSuchShare));
        if is_gone { Ok(()) } else { Err(error) }
    }

    async fn change_members(
        &self,
        share: NamespaceId,
        change: impl Fn(&ShareSecret, &ShareInfo) -> Result<Option<AccountRequest>, AccountError>,
    ) -> Result<ShareInfo, AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            let mut info = self.share(share).await?;
            let secret = self.share_secret(&info)?;
            info.members.extend(info.owner_keys.take().map(|keys| keys.entry));
            let Some(request) = change(&secret, &info)? else { break };
            match self.request(request).await {
                Ok(_) => break,
                Err(AccountError::Refused(AccountRefusal::Conflict)) => retry.wait().await?,
                Err(error) => return Err(error),
            }
        }
        self.wait_until_in_force(share).await
    }

    async fn wait_until_in_force(&self, share: NamespaceId) -> Result<ShareInfo, AccountError> {
        let retry = Retry::new(self.context.config.timeout);
        loop {
            match self.share(share).await? {
                info if info.is_pending => retry.wait().await?,
                info => return Ok(info),
            }
        }
    }
}

/// The request that gives `name` the wanted key and role, or `None` if nothing would change.
fn member_change(
    secret: &ShareSecret,
    share: &ShareInfo,
    name: &UserName,
    wanted: Option<(&UserKey, Role)>,
) -> Result<Option<AccountRequest>, AccountError> {
    let current = share.members.iter().find(|member| member.user.name == *name);
    let current = current.map(|member| (&member.user, member.role));
    if current == wanted {
        return Ok(None);
    }
    let drops_key = current.is_some_and(|(old, _)| wanted.is_none_or(|(new, _)| new != old));
    let key_epoch = share.key_epoch.saturating_add(drops_key.into()).min(ShareSecret::LAST_EPOCH);
    member_list(secret, share, key_epoch, Some(name), wanted).map(Some)
}

/// The request that stores the changed member list, with the key of `key_epoch` for each member.
fn member_list(
    secret: &ShareSecret,
    share: &ShareInfo,
    key_epoch: u32,
    removed: Option<&UserName>,
    added: Option<(&UserKey, Role)>,
) -> Result<AccountRequest, AccountError> {
    let key = secret.key(key_epoch).ok_or(AccountError::UNEXPECTED)?;
    let mac = |user: &UserKey, epoch| secret.member_mac(user.name.as_str(), &user.public_key, epoch);
    let entry = |(user, role): (&UserKey, Role)| {
        let encrypted = key.seal_to(&user.public_key, share.namespace).map_err(AccountError::keys)?;
        Ok(Member::new(user.clone(), role, key_epoch, encrypted.into(), mac(user, key_epoch)))
    };
    // An entry that the owner did not write gets no key. `Hash` compares in constant time.
    let stays = |member: &&Member| {
        Some(&member.user.name) != removed && blake3::Hash::from(mac(&member.user, share.key_epoch)) == member.mac
    };
    let others = share.members.iter().filter(stays).map(|member| (&member.user, member.role));
    let members = others.chain(added).map(entry).collect::<Result<_, AccountError>>()?;
    Ok(AccountRequest::SetMembers { share: share.namespace, version: share.version, key_epoch, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::keys::{KeyPair, NamespaceKey};

    #[test]
    fn a_rotation_gives_no_key_to_the_removed_member_or_to_a_forged_entry() {
        let name = |name: &str| UserName::new(name).expect("valid");
        let mut share = ShareInfo::new(NamespaceId::FIRST_SHARE, name("ann"), Name::new(b"s").expect("valid"), [1; 32]);
        let secret = ShareSecret::derive(&NamespaceKey::generate(1), share.namespace, &share.salt);
        let apply = |share: &mut ShareInfo, name: &UserName, wanted: Option<(&UserKey, Role)>| {
            let change = member_change(&secret, share, name, wanted).expect("valid");
            let Some(AccountRequest::SetMembers { key_epoch, members, .. }) = change else { panic!("no change") };
            (share.key_epoch, share.members) = (key_epoch, members);
        };
        for (home, user) in (2..).zip(["kept", "removed", "forged"]) {
            let user = UserKey::new(name(user), NamespaceId(home), KeyPair::generate().public());
            apply(&mut share, &user.name, Some((&user, Role::Reader)));
        }
        share.members[2].user.public_key = KeyPair::generate().public();
        let replayed = share.members[1].clone();
        apply(&mut share, &name("removed"), None);
        let keys: Vec<_> = share.members.iter().map(|member| (member.user.name.as_str(), member.key_epoch)).collect();
        assert_eq!(keys, [("kept", 2)]);
        share.members.push(replayed);
        apply(&mut share, &name("kept"), None);
        assert_eq!(share.members, []);
    }
}
