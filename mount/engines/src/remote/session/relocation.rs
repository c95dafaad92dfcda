//! The calls that move a folder into a share.

use super::{Session, SessionError};
use bytes::Bytes;
use kfs_client::Request;
use proto::message::{
    CopyPass, Extension, InitialContent, NewInode, Op, Preflight, PreflightResponse, Relocate, Upload,
};
use proto::{Ino, Name, Time};

pub struct SmallFile {
    pub dir: Ino,
    pub name: Name,
    pub new: NewInode,
    pub atime: Time,
    pub mtime: Time,
    pub plain: Bytes,
}

impl Session {
    /// Sends a query that checks whether a folder can move into a share.
    pub async fn preflight(&self, call: Preflight) -> Result<PreflightResponse, SessionError> {
        let wait_limit = self.0.patience().bounded(self.0.timeout());
        Ok(self.0.requests().ask(Extension::Relocate(Relocate::Preflight(call)), &wait_limit).await?)
    }

    pub async fn create_small(&self, pass: CopyPass, file: SmallFile) -> Result<(), SessionError> {
        let client = self.client();
        let SmallFile { dir, name, new, atime, mtime, plain } = file;
        let encrypted = (!plain.is_empty()).then(|| client.content().encrypt_now(&plain)).transpose();
        let (key, payload) =
            encrypted.map_err(SessionError::failed)?.map(|content| (content.key, content.sealed)).unzip();
        let content = Box::new(InitialContent::new(plain.len() as u32, key, Some(mtime)));
        let modifier = Extension::Relocate(Relocate::CopyFile { pass, content, atime });
        let op = Op::Upload(Upload::Create { dir, name, new });
        let request = Request::new(op).with_modifier(modifier).with_payload(payload.unwrap_or_default());
        client.requests().call_batched(request.joinable(), &client.patience()).await?;
        Ok(())
    }
}
