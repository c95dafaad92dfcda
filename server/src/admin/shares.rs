//! Lists, transfers and deletes the shares of all users.

use super::fingerprints::{Fingerprints, Holder, is_confirmed};
use super::{Admin, AdminError, CONFLICT_TRIES};
use anyhow::{Context, Result, bail, ensure};
use kfs_machine::{AccountRecord, ShareRequest, ShareResponse, ShareResult, ShareSummary, TransferKeys};
use proto::NamespaceId;
use proto::keys::{KeyPair, ShareSecret};
use proto::message::{AccountRefusal, HandoverProof, ShareHandover, UserKey, UserName};

impl Admin {
    /// Lists all shares, sorted by path.
    pub(crate) async fn shares(&mut self) -> Result<Vec<ShareSummary>> {
        let (mut all, mut cursor) = (Vec::new(), Some(NamespaceId(0)));
        while let Some(after) = cursor {
            let ShareResponse::List { shares, next } = self.share_request(ShareRequest::List { after }).await?? else {
                bail!(AdminError::WrongAnswer { tried: "list the shares".into() })
            };
            all.extend(shares);
            cursor = next;
        }
        all.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(all)
    }

    /// The shares that a user owns.
    pub(crate) async fn shares_of(&mut self, user: &UserName) -> Result<Vec<ShareSummary>> {
        let mut shares = self.shares().await?;
        shares.retain(|share| share.owner == *user && !share.is_owner_removed);
        Ok(shares)
    }

    /// Transfers a share, and waits until that is on the active server's disk. A transfer to the current owner renews
    /// that user's keys for the share. If any fingerprint is `confirmed`, the new owner's must be.
    ///
    /// Returns the fingerprint of the share's key, unless the share has never left the user.
    pub(crate) async fn transfer_share(
        &mut self,
        share: &ShareSummary,
        to: &UserName,
        recovery: &KeyPair,
        confirmed: &[String],
    ) -> Result<Option<String>> {
        let keeps_owner = !share.is_owner_removed && share.owner != *to;
        self.send_keys(share, to, recovery, |fingerprints, keys, _| {
            ensure!(
                confirmed.is_empty() || is_confirmed(&keys.to, confirmed),
                "the server's key for {to} does not match --fingerprint; check it with {to}"
            );
            fingerprints.check_user(&keys.to, confirmed)?;
            let Some(owner) = keys.owner.as_ref().filter(|_| keeps_owner) else { return Ok(None) };
            ensure!(owner.name == share.owner, "its owner has changed; run the command again");
            fingerprints.check_user(owner, confirmed).map(|()| Some(owner.clone()))
        })
        .await
    }

    /// The fingerprint of a share's key, as its members see it.
    pub(crate) async fn share_fingerprint(&mut self, share: &ShareSummary, recovery: &KeyPair) -> Result<String> {
        let keys = self.transfer_keys(share, &share.owner).await?;
        Ok(secret(&keys, recovery, &self.fingerprints)?.fingerprint())
    }

    /// Encrypts the keys of a received share to the pair that a password reset has just made, and to nothing else.
    /// They must have this `fingerprint`.
    pub(crate) async fn renew_share(
        &mut self,
        share: &ShareSummary,
        fingerprint: &str,
        new: &KeyPair,
        recovery: &KeyPair,
    ) -> Result<()> {
        let check = |_: &Fingerprints, keys: &TransferKeys, secret: &ShareSecret| {
            ensure!(secret.fingerprint() == fingerprint, "the server has exchanged its key; it may be compromised");
            ensure!(
                keys.to.public_key == new.public(),
                "the server names another key than the one that this reset made"
            );
            Ok(None)
        };
        self.send_keys(share, &share.owner, recovery, check).await.map(drop)
    }

    /// `check` verifies the new owner's key, and returns the verified key of a previous owner who stays a member.
    async fn send_keys(
        &mut self,
        share: &ShareSummary,
        to: &UserName,
        recovery: &KeyPair,
        check: impl Fn(&Fingerprints, &TransferKeys, &ShareSecret) -> Result<Option<UserKey>>,
    ) -> Result<Option<String>> {
        self.expect_recovery(recovery)?;
        for _ in 0..CONFLICT_TRIES {
            let keys = self.transfer_keys(share, to).await?;
            if keys.share.transferred_to.is_none() && keys.to.home == keys.creator_home {
                return Ok(None);
            }
            let secret = secret(&keys, recovery, &self.fingerprints)?;
            let (home, ..) = self.home_key("read the new owner's key", to, recovery).await?;
            let previous = check(&self.fingerprints, &keys, &secret)?;
            let mut transfer = ShareHandover::new(&secret, &keys.share, &keys.to, previous.as_ref())?;
            transfer.to.proof = Some(HandoverProof::by_administrator(&keys.share, &secret, &home));
            match self.share_request(ShareRequest::Transfer(Box::new(transfer))).await? {
                Err(AccountRefusal::Conflict) => {}
                result => return Ok(result.map(|_| Some(secret.fingerprint()))?),
            }
        }
        bail!(AccountRefusal::Conflict)
    }

    async fn transfer_keys(&mut self, share: &ShareSummary, to: &UserName) -> Result<Box<TransferKeys>> {
        let request = ShareRequest::Keys { share: share.namespace, to: to.clone() };
        let ShareResponse::Keys(keys) = self.share_request(request).await?? else {
            bail!(AdminError::WrongAnswer { tried: "read the share's keys".into() })
        };
        let path = [format!("/Shared/{}/", keys.share.owner).as_bytes(), keys.share.name.as_bytes()].concat();
        ensure!(
            (keys.share.namespace, &path, &keys.to.name) == (share.namespace, &share.path, to),
            "the server replied for another share or user; it may be compromised"
        );
        Ok(keys)
    }

    /// Deletes a share and waits until its sessions have ended. The server frees its files afterwards.
    pub(crate) async fn delete_share(&mut self, share: NamespaceId) -> Result<()> {
        Ok(self.share_request(ShareRequest::Destroy { share }).await?.map(drop)?)
    }

    async fn share_request(&mut self, request: ShareRequest) -> Result<ShareResult> {
        let is_change = matches!(request, ShareRequest::Transfer(_) | ShareRequest::Destroy { .. });
        let record = AccountRecord::AdminShares { replies_partition: self.replies_partition, request };
        let done = |result: ShareResult| (!matches!(result, Ok(ShareResponse::Pending))).then_some(result);
        let result = self.repeat(0, &record, false, done).await;
        if is_change {
            result.context("the change may still take effect (see `kfs-server share list`)")
        } else {
            Ok(result?)
        }
    }
}

/// Derives a share's secret from its creator's home key, which the recovery key decrypts.
fn secret(keys: &TransferKeys, recovery: &KeyPair, fingerprints: &Fingerprints) -> Result<ShareSecret> {
    let copies = keys.creator_keys.iter().filter(|key| key.recipient == recovery.public().as_bytes());
    let first = copies.min_by_key(|key| key.key_epoch).context(
        "its key no longer exists, because its owner was removed before machine version 3; get the files from a \
         backup, and free the space with `kfs-server share delete`",
    )?;
    let home = recovery.open_namespace_key(keys.creator_home, first.key_epoch, &first.sealed)?;
    fingerprints.check_home(&keys.share.owner, &home, Holder::Any)?;
    Ok(ShareSecret::derive(&home, keys.share.namespace, &keys.share.salt))
}
