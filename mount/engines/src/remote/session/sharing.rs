//! The calls that manage shares and fill them.

use super::{Cause, Session, SessionError};
use bytes::Bytes;
use kfs_client::content::{ChunkWriter, SealedPiece};
use kfs_client::{Account, AccountError, Request};
use proto::message::{AccountRefusal, Assumptions, Op, Refusal, ShareInfo, Upload, UserKey, WriteAt};
use proto::{Ino, NamespaceId};

impl From<AccountError> for SessionError {
    fn from(error: AccountError) -> SessionError {
        match error.refusal() {
            Some(AccountRefusal::NoSuchUser) => SessionError::Refused(Refusal::NoSuchUser),
            Some(AccountRefusal::NameTaken) => {
                SessionError::failed("another share has or had this path; choose another with `kfs share --name`")
            }
            _ => SessionError::caused(Cause::of_account(&error), error),
        }
    }
}

impl Session {
    /// Opens a session in a share. Close that session before `self`.
    pub async fn open_share(&self, share: NamespaceId) -> Result<Session, SessionError> {
        Ok(Session(self.0.open_share(share, None).await?))
    }

    pub async fn shares(&self) -> Result<Vec<ShareInfo>, SessionError> {
        self.account(Account::shares).await
    }

    pub fn own_key(&self) -> UserKey {
        self.0.account().own_key()
    }

    /// The fingerprint of a share's verified key.
    pub fn share_fingerprint(&self, share: &ShareInfo) -> Result<String, SessionError> {
        Ok(self.0.account().share_keys(share)?.fingerprint())
    }

    /// Makes an account request, and converts its error.
    pub async fn account<'a, T, F>(&'a self, request: impl FnOnce(&'a Account) -> F) -> Result<T, SessionError>
    where
        F: Future<Output = Result<T, AccountError>>,
    {
        Ok(Box::pin(request(self.0.account())).await?)
    }

    /// Encrypts and writes at most one chunk of a file.
    pub async fn write(&self, ino: Ino, offset: u64, plain: Bytes) -> Result<(), SessionError> {
        self.write_if(ino, offset, plain, Assumptions::default()).await
    }

    pub(crate) async fn write_if(
        &self,
        ino: Ino,
        offset: u64,
        plain: Bytes,
        assumes: Assumptions,
    ) -> Result<(), SessionError> {
        let SealedPiece { piece, payload, .. } = ChunkWriter::default().piece(self.0.content(), offset, plain).await?;
        let write = Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false };
        let request = Request::new(Op::Upload(write)).with_payload(payload).assuming(assumes);
        self.0.requests().call(request, &self.0.patience()).await?;
        Ok(())
    }
}
