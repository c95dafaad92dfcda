//! The calls that move a folder into a share.

use super::{Call, Output, Session, SessionError};
use bytes::Bytes;
use kfs_client::{Client, Request};
use proto::message::{
    CopyPass, Extension, InitialContent, NewInode, Op, Preflight, PreflightResponse, Relocate, Upload,
};
use proto::{Ino, Name, Time};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub enum RelocationCall {
    Preflight(Preflight),
    Create(CopyPass, Box<SmallFile>),
}

#[derive(Serialize, Deserialize)]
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
        output!(Preflight, self.call(Call::Relocation(RelocationCall::Preflight(call))).await?)
    }

    pub async fn create_small(&self, pass: CopyPass, file: SmallFile) -> Result<(), SessionError> {
        self.call(Call::Relocation(RelocationCall::Create(pass, Box::new(file)))).await.map(drop)
    }
}

pub(super) async fn execute(client: &Client, call: RelocationCall) -> Result<Output, SessionError> {
    match call {
        RelocationCall::Preflight(call) => {
            let wait_limit = client.patience().bounded(client.timeout());
            let call = Extension::Relocate(Relocate::Preflight(call));
            Ok(Output::Preflight(client.requests().ask(call, &wait_limit).await?))
        }
        RelocationCall::Create(pass, file) => create(client, pass, *file).await.map(|()| Output::Done),
    }
}

async fn create(client: &Client, pass: CopyPass, file: SmallFile) -> Result<(), SessionError> {
    let SmallFile { dir, name, new, atime, mtime, plain } = file;
    let encrypted = (!plain.is_empty()).then(|| client.content().encrypt_now(&plain)).transpose();
    let (key, payload) = encrypted.map_err(SessionError::failed)?.map(|content| (content.key, content.sealed)).unzip();
    let content = Box::new(InitialContent::new(plain.len() as u32, key, Some(mtime)));
    let modifier = Extension::Relocate(Relocate::CopyFile { pass, content, atime });
    let op = Op::Upload(Upload::Create { dir, name, new });
    let request = Request::new(op).with_modifier(modifier).with_payload(payload.unwrap_or_default());
    client.requests().call_batched(request, &client.patience()).await?;
    Ok(())
}
