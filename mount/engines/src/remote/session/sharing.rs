//! The calls that manage shares and fill them, for commands that may have no keys of their own.

use super::{Call, Cause, Output, Session, SessionError};
use bytes::Bytes;
use kfs_client::content::SealedPiece;
use kfs_client::{AccountError, Client, Request};
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    AccountRefusal, Op, Refusal, Role, ShareChange, ShareInfo, StoredExtent, Upload, UserKey, UserName, WriteAt,
};
use proto::{Ino, Name, NamespaceId};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub enum ShareCall {
    List,
    /// Fetches a user's public key, or with `None` the caller's.
    Key(Option<UserName>),
    Create(Name, Ino),
    Grant(NamespaceId, UserKey, Role),
    Revoke(NamespaceId, UserName),
    Leave(NamespaceId),
    /// Raises a share's key generation to this number.
    Rekey(NamespaceId, u32),
    Delete(NamespaceId),
    Transfer(NamespaceId, UserKey),
    DecryptXattr(SealedValue),
    Encrypt {
        is_link: bool,
        plain: Bytes,
    },
    /// Encrypts and writes at most one chunk of a file.
    Write {
        ino: Ino,
        offset: u64,
        plain: Bytes,
    },
    Accept(NamespaceId),
    /// Rewrites a file's extents of one chunk, unless they cover it. `inline` is the chunk, if it came with them.
    Rechunk {
        ino: Ino,
        extents: Vec<StoredExtent>,
        inline: Option<Bytes>,
    },
    /// `Accept` for the key with this fingerprint.
    Confirm(NamespaceId, String),
    /// Verifies the key of a listed share.
    Fingerprint(Box<ShareInfo>),
    Amend(NamespaceId, ShareChange),
}

impl From<AccountError> for SessionError {
    fn from(error: AccountError) -> SessionError {
        match error.refusal() {
            Some(AccountRefusal::NoSuchUser) => SessionError::Refused(Refusal::NoSuchUser),
            Some(AccountRefusal::NameTaken) => {
                SessionError::failed("another share has or had this path; choose a different name with --name")
            }
            _ => SessionError::caused(Cause::of_account(&error), error),
        }
    }
}

impl Session {
    /// Opens a session in a share. Close that session before `self`.
    pub async fn open_share(&self, share: NamespaceId) -> Result<Session, SessionError> {
        match self {
            Session::Direct(home) => Ok(Session::Direct(home.open_share(share, None).await?)),
            Session::Relayed(relay) => Ok(Session::Relayed(relay.in_share(share))),
        }
    }

    pub async fn shares(&self) -> Result<Vec<ShareInfo>, SessionError> {
        output!(Shares, self.sharing(ShareCall::List).await?)
    }

    pub async fn create_share(&self, name: Name, origin: Ino) -> Result<ShareInfo, SessionError> {
        let mut created = output!(Shares, self.sharing(ShareCall::Create(name, origin)).await?)?;
        created.pop().ok_or_else(SessionError::wrong_reply)
    }

    /// A user's public key, or the caller's own.
    pub async fn user_key(&self, user: Option<UserName>) -> Result<UserKey, SessionError> {
        output!(Key, self.sharing(ShareCall::Key(user)).await?)
    }

    /// The fingerprint of a share's verified key.
    pub async fn share_fingerprint(&self, share: &ShareInfo) -> Result<String, SessionError> {
        output!(Fingerprint, self.sharing(ShareCall::Fingerprint(Box::new(share.clone()))).await?)
    }

    pub async fn decrypt_xattr(&self, value: SealedValue) -> Result<Bytes, SessionError> {
        self.plain(Call::Share(ShareCall::DecryptXattr(value))).await
    }

    pub async fn encrypt(&self, purpose: ValuePurpose, plain: Bytes) -> Result<SealedValue, SessionError> {
        let is_link = purpose == ValuePurpose::SymlinkTarget;
        output!(Value, self.sharing(ShareCall::Encrypt { is_link, plain }).await?)
    }

    pub async fn sharing(&self, call: ShareCall) -> Result<Output, SessionError> {
        self.call(Call::Share(call)).await
    }
}

pub(super) async fn execute(client: &Client, call: ShareCall) -> Result<Output, SessionError> {
    let account = client.account();
    Ok(match call {
        ShareCall::List => Output::Shares(account.shares().await?),
        ShareCall::Key(None) => Output::Key(account.own_key()),
        ShareCall::Key(Some(user)) => Output::Key(account.user_key(&user).await?),
        ShareCall::Create(name, origin) => Output::Shares(vec![account.create_share(&name, origin).await?]),
        ShareCall::Grant(share, user, role) => account.grant_share(share, &user, role).await.map(|_| Output::Done)?,
        ShareCall::Revoke(share, user) => account.revoke_share(share, &user).await.map(|_| Output::Done)?,
        ShareCall::Amend(share, change) => account.amend_share(share, &change).await.map(|_| Output::Done)?,
        ShareCall::Leave(share) => account.leave_share(share).await.map(|()| Output::Done)?,
        ShareCall::Rekey(share, epoch) => account.rekey_share(share, epoch).await.map(|_| Output::Done)?,
        ShareCall::Accept(share) => account.accept_key(share, None).await.map(|()| Output::Done)?,
        ShareCall::Confirm(share, key) => account.accept_key(share, Some(&key)).await.map(|()| Output::Done)?,
        ShareCall::Fingerprint(share) => Output::Fingerprint(account.share_keys(&share)?.fingerprint()),
        ShareCall::Delete(share) => account.delete_share(share).await.map(|()| Output::Done)?,
        ShareCall::Transfer(share, to) => account.transfer_share(share, &to).await.map(|()| Output::Done)?,
        ShareCall::DecryptXattr(value) => {
            let plain = client.keys().open_value(ValuePurpose::Xattr, &value).map_err(SessionError::failed)?;
            Output::Plain(plain.into())
        }
        ShareCall::Encrypt { is_link, plain } => {
            let purpose = if is_link { ValuePurpose::SymlinkTarget } else { ValuePurpose::Xattr };
            Output::Value(client.keys().seal_value(purpose, &plain))
        }
        ShareCall::Rechunk { ino, extents, inline } => Box::pin(super::rechunk::execute(client, ino, extents, inline))
            .await
            .map(|is_rewritten| Output::Rechunked { is_rewritten })?,
        ShareCall::Write { ino, offset, plain } => {
            let SealedPiece { piece, payload, .. } = client.content().new_piece(offset, plain).await?;
            let write = Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false };
            let request = Request::new(Op::Upload(write)).with_payload(payload);
            client.requests().call(request, &client.patience()).await.map(|_| Output::Done)?
        }
    })
}
