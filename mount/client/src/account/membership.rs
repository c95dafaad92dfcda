//! Lists, creates and opens shares, and changes their members. These are methods of the user's home client.

use crate::Client;
use crate::account::Retry;
use crate::auth::{ContentKeys, ShareKey};
use crate::connection::Connection;
use crate::types::{AccountError, ClientConfig, ExtensionError, JournalConfig};
use proto::keys::ShareSecret;
use proto::message::{
    AccountRefusal, AccountRequest, AccountResponse, Member, Role, ShareInfo, ShareTransfer, TransferProof, UserKey,
    UserName,
};
use proto::{Ino, Name, NamespaceId};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::time::Instant;

impl Client {
    /// The role of the latest session. At home it is [`Role::Owner`].
    pub fn role(&self) -> Role {
        self.inner.context.link().map_or(Role::Reader, |link| link.role)
    }

    /// This user's identity, from the private key and not from the server.
    pub fn own_key(&self) -> UserKey {
        let context = &self.inner.context;
        UserKey::new(context.config.user.clone(), self.namespace(), context.identity.pair.public())
    }

    pub async fn user_key(&self, user: &UserName) -> Result<UserKey, AccountError> {
        match self.inner.account.request(AccountRequest::UserKey { user: user.clone() }).await? {
            AccountResponse::UserKey(key) if key.name == *user => Ok(key),
            _ => Err(AccountError::UNEXPECTED),
        }
    }

    /// The shares that the user owns, is a member of or was removed from. A version-1 cluster has none.
    pub async fn shares(&self) -> Result<Vec<ShareInfo>, AccountError> {
        let (mut all, mut cursor) = (Vec::new(), Some(NamespaceId(0)));
        while let Some(after) = cursor {
            match self.inner.account.request(AccountRequest::Shares { after }).await {
                Ok(AccountResponse::Shares { shares, next }) if next.is_none_or(|next| next > after) => {
                    all.extend(shares);
                    cursor = next;
                }
                Ok(_) => return Err(AccountError::UNEXPECTED),
                Err(AccountError::Request(ExtensionError::Unsupported)) => break,
                Err(error) => return Err(error),
            }
        }
        self.inner.context.identity.trust.note_listing();
        Ok(all)
    }

    /// Fires when [`Client::shares`] may have changed. An announcement is lost if Kafka loses its record.
    pub fn share_changes(&self) -> watch::Receiver<()> {
        self.inner.context.share_changes()
    }

    /// Creates an empty share without members, or returns the one with this name and origin.
    pub async fn create_share(&self, name: &Name, origin: Ino) -> Result<ShareInfo, AccountError> {
        let created =
            self.inner.account.share_request(AccountRequest::CreateShare { name: name.clone(), origin }).await?;
        self.inner.context.identity.trust.pin_created(&created).map_err(AccountError::keys)?;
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

    /// Ends this user's membership. Returns once the user has no session in the share. Needs machine version 3.
    pub async fn leave_share(&self, share: NamespaceId) -> Result<(), AccountError> {
        let (account, retry) = (&self.inner.account, Retry::new(self.timeout()));
        loop {
            let key = account.share(share).await?.members.pop().map(|member| member.key).unwrap_or_default();
            match account.request(AccountRequest::LeaveShare { share, key }).await {
                Err(AccountError::Refused(AccountRefusal::Conflict)) => retry.wait().await?,
                result => return result.map(drop),
            }
        }
    }

    /// Makes another user the owner, and this one a writer. Returns once the change is on the server's disk.
    pub async fn transfer_share(&self, share: NamespaceId, to: &UserKey) -> Result<(), AccountError> {
        let (account, retry) = (&self.inner.account, Retry::new(self.timeout()));
        loop {
            let info = account.share(share).await?;
            if info.transferred_to.as_ref() == Some(&to.name) && !info.is_owner_removed {
                return self.wait_until_in_force(share).await.map(drop);
            }
            let (secret, own) = (account.share_secret(&info)?, self.own_key());
            let mut transfer = ShareTransfer::new(&secret, &info, to, Some(&own)).map_err(AccountError::keys)?;
            let proof = TransferProof::by_giver(&info, &secret, own, &self.inner.context.identity.pair, to);
            transfer.to.proof = Some(proof.map_err(AccountError::keys)?);
            match account.request(AccountRequest::TransferShare(Box::new(transfer))).await {
                // An interrupted command may have made the same transfer meanwhile.
                Err(AccountError::Refused(AccountRefusal::Conflict | AccountRefusal::NotOwner)) => retry.wait().await?,
                result => return result.map(drop),
            }
        }
    }

    pub async fn accept_share_key(&self, share: NamespaceId) -> Result<(), AccountError> {
        self.inner.account.accept_key(share, None).await
    }

    /// [`Client::accept_share_key`], but only for the key with this fingerprint.
    pub async fn confirm_share_key(&self, share: NamespaceId, fingerprint: &str) -> Result<(), AccountError> {
        self.inner.account.accept_key(share, Some(fingerprint)).await
    }

    /// `None` at home.
    pub fn share_key(&self) -> Option<ShareKey> {
        self.inner.context.identity.trust.describe(self.namespace(), self.keys().fingerprint())
    }

    /// Deletes a share that has no files, members or snapshots.
    pub async fn delete_share(&self, share: NamespaceId) -> Result<(), AccountError> {
        let account = &self.inner.account;
        let Err(error) = account.request(AccountRequest::DeleteShare { share }).await else { return Ok(()) };
        // A resent request finds the share deleted.
        let is_gone = error.refusal() == Some(AccountRefusal::NotOwner)
            && account.share(share).await.is_err_and(|error| error.refusal() == Some(AccountRefusal::NoSuchShare));
        if is_gone { Ok(()) } else { Err(error) }
    }

    /// Opens a session in a share over this client's Kafka connections. Close it before this client.
    ///
    /// After a revocation its calls fail with [`crate::CallError::ShutOut`], until the user is a member again.
    pub async fn open_share(&self, share: NamespaceId, journal: Option<JournalConfig>) -> Result<Client, AccountError> {
        self.open_share_with(share, ClientConfig { journal, ..self.inner.context.config.clone() }).await
    }

    /// A share's keys without a session. A former member gets those from before the revocation.
    pub fn share_keys(&self, share: &ShareInfo) -> Result<ContentKeys, AccountError> {
        self.inner.account.share_keys(share)
    }

    pub(super) async fn open_share_with(
        &self,
        share: NamespaceId,
        config: ClientConfig,
    ) -> Result<Client, AccountError> {
        let login = self.inner.account.share_login(share).await?;
        let connection = Connection::open(config, login, Some(&self.inner), Instant::now()).await?;
        Ok(Client { inner: Arc::new(connection), home: Some(Arc::new(self.clone())) })
    }

    async fn change_members(
        &self,
        share: NamespaceId,
        change: impl Fn(&ShareSecret, &ShareInfo) -> Result<Option<AccountRequest>, AccountError>,
    ) -> Result<ShareInfo, AccountError> {
        let retry = Retry::new(self.timeout());
        loop {
            let mut info = self.inner.account.share(share).await?;
            let secret = self.inner.account.share_secret(&info)?;
            info.members.extend(info.owner_keys.take().map(|keys| keys.entry));
            let Some(request) = change(&secret, &info)? else { break };
            match self.inner.account.request(request).await {
                Ok(_) => break,
                Err(AccountError::Refused(AccountRefusal::Conflict)) => retry.wait().await?,
                Err(error) => return Err(error),
            }
        }
        self.wait_until_in_force(share).await
    }

    async fn wait_until_in_force(&self, share: NamespaceId) -> Result<ShareInfo, AccountError> {
        let retry = Retry::new(self.timeout());
        loop {
            match self.inner.account.share(share).await? {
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
