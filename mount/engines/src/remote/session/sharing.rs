//! The calls that manage shares and fill them, for commands that may have no keys of their own.

use super::{Call, Cause, Output, Session, SessionError};
use bytes::Bytes;
use kfs_client::content::{SealedPiece, new_piece};
use kfs_client::{AccountError, Client, ExtensionError};
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{AccountRefusal, Op, Refusal, Role, ShareInfo, StoredExtent, Upload, UserKey, UserName, WriteAt};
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
    Scrub {
        ino: Ino,
        extents: Vec<StoredExtent>,
        inline: Option<Bytes>,
    },
    /// `Accept` for the key with this fingerprint.
    Confirm(NamespaceId, String),
    /// Verifies the key of a listed share.
    Fingerprint(Box<ShareInfo>),
}

#[derive(Serialize, Deserialize)]
pub enum ShareOutput {
    Done,
    Shares(Vec<ShareInfo>),
    Key(UserKey),
    Value(SealedValue),
    Scrubbed { is_rewritten: bool },
    Fingerprint(String),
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
        let ShareOutput::Shares(shares) = self.sharing(ShareCall::List).await? else {
            return Err(SessionError::wrong_reply());
        };
        Ok(shares)
    }

    pub async fn create_share(&self, name: Name, origin: Ino) -> Result<ShareInfo, SessionError> {
        match self.sharing(ShareCall::Create(name, origin)).await? {
            ShareOutput::Shares(mut shares) => shares.pop().ok_or_else(SessionError::wrong_reply),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    /// A user's public key, or the caller's own.
    pub async fn user_key(&self, user: Option<UserName>) -> Result<UserKey, SessionError> {
        let ShareOutput::Key(key) = self.sharing(ShareCall::Key(user)).await? else {
            return Err(SessionError::wrong_reply());
        };
        Ok(key)
    }

    /// The fingerprint of a share's verified key.
    pub async fn share_fingerprint(&self, share: &ShareInfo) -> Result<String, SessionError> {
        match self.sharing(ShareCall::Fingerprint(Box::new(share.clone()))).await? {
            ShareOutput::Fingerprint(fingerprint) => Ok(fingerprint),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn decrypt_xattr(&self, value: SealedValue) -> Result<Bytes, SessionError> {
        self.plain(Call::Share(ShareCall::DecryptXattr(value))).await
    }

    pub async fn encrypt(&self, purpose: ValuePurpose, plain: Bytes) -> Result<SealedValue, SessionError> {
        match self.sharing(ShareCall::Encrypt { is_link: purpose == ValuePurpose::SymlinkTarget, plain }).await? {
            ShareOutput::Value(value) => Ok(value),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn sharing(&self, call: ShareCall) -> Result<ShareOutput, SessionError> {
        let since = match call {
            ShareCall::Confirm(..) | ShareCall::Fingerprint(_) => 6,
            ShareCall::Accept(_) | ShareCall::Scrub { .. } => 5,
            ShareCall::Leave(_) | ShareCall::Rekey(..) | ShareCall::Transfer(..) => 3,
            _ => 0,
        };
        if !self.can_send(since) {
            return Err(SessionError::failed("the mount runs an older kfs; mount again, or pass --brokers and --user"));
        }
        let Output::Share(output) = self.call(Call::Share(call)).await? else {
            return Err(SessionError::wrong_reply());
        };
        Ok(output)
    }
}

pub(super) async fn execute(client: &Client, call: ShareCall) -> Result<Output, SessionError> {
    Ok(Output::Share(match call {
        ShareCall::List => ShareOutput::Shares(client.shares().await?),
        ShareCall::Key(None) => ShareOutput::Key(client.own_key()),
        ShareCall::Key(Some(user)) => ShareOutput::Key(client.user_key(&user).await?),
        ShareCall::Create(name, origin) => ShareOutput::Shares(vec![client.create_share(&name, origin).await?]),
        ShareCall::Grant(share, user, role) => {
            client.grant_share(share, &user, role).await.map(|_| ShareOutput::Done)?
        }
        ShareCall::Revoke(share, user) => client.revoke_share(share, &user).await.map(|_| ShareOutput::Done)?,
        ShareCall::Leave(share) => match client.leave_share(share).await {
            Err(AccountError::Request(ExtensionError::Unsupported)) => {
                return Err(SessionError::failed(
                    "leaving needs machine version 3; upgrade all servers, or ask the owner to run `kfs unshare`",
                ));
            }
            result => result.map(|()| ShareOutput::Done)?,
        },
        ShareCall::Rekey(share, epoch) => client.rekey_share(share, epoch).await.map(|_| ShareOutput::Done)?,
        ShareCall::Accept(share) => client.accept_share_key(share).await.map(|()| ShareOutput::Done)?,
        ShareCall::Confirm(share, key) => client.confirm_share_key(share, &key).await.map(|()| ShareOutput::Done)?,
        ShareCall::Fingerprint(share) => ShareOutput::Fingerprint(client.share_keys(&share)?.fingerprint()),
        ShareCall::Delete(share) => client.delete_share(share).await.map(|()| ShareOutput::Done)?,
        ShareCall::Transfer(share, to) => match client.transfer_share(share, &to).await {
            Err(AccountError::Request(ExtensionError::Unsupported)) => {
                return Err(SessionError::failed("a transfer needs machine version 3; upgrade all servers"));
            }
            result => result.map(|()| ShareOutput::Done)?,
        },
        ShareCall::DecryptXattr(value) => {
            let plain = client.keys().open_value(ValuePurpose::Xattr, &value).map_err(SessionError::failed)?;
            return Ok(Output::Plain(plain.into()));
        }
        ShareCall::Encrypt { is_link, plain } => {
            let purpose = if is_link { ValuePurpose::SymlinkTarget } else { ValuePurpose::Xattr };
            ShareOutput::Value(client.keys().seal_value(purpose, &plain))
        }
        ShareCall::Scrub { ino, extents, inline } => Box::pin(super::scrub::execute(client, ino, extents, inline))
            .await
            .map(|is_rewritten| ShareOutput::Scrubbed { is_rewritten })?,
        ShareCall::Write { ino, offset, plain } => {
            let SealedPiece { piece, payload, .. } = new_piece(client, offset, plain).await?;
            let write = Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false };
            client.call(Op::Upload(write), payload, &client.patience()).await.map(|_| ShareOutput::Done)?
        }
    }))
}
