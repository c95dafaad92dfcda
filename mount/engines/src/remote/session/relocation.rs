//! The calls that move a folder into a share.
//!
//! Each handles a batch of files, so that their requests share a record and a mount's relay does not limit the window.

use super::{Call, Output, Session, SessionError};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::{Client, Request, part};
use proto::message::{
    CopyPass, Delete, Extension, InitialContent, Mark, NewInode, Op, Outcome, Preflight, PreflightResponse, Refusal,
    Relocate, Upload, View,
};
use proto::{Ino, Name, Time};
use serde::{Deserialize, Serialize};

pub const BATCH_FILES: usize = 64;
/// This many concurrent batches fill the request windows of both the home's session and the share's.
pub const BATCHES_IN_FLIGHT: usize = 8;
const MAX_EXTENTS: u32 = 16;

#[derive(Serialize, Deserialize)]
pub enum RelocationCall {
    Preflight(Preflight),
    Read(Mark, Vec<Ino>),
    Create(CopyPass, Vec<SmallFile>),
    Remove(Option<Relocate>, Vec<Delete>),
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

    /// The contents of files without holes. `None` for one that a single request cannot read.
    pub async fn read_small(&self, mark: Mark, files: Vec<Ino>) -> Result<Vec<Option<Bytes>>, SessionError> {
        let count = files.len();
        match self.call(Call::Relocation(RelocationCall::Read(mark, files))).await? {
            Output::Contents(contents) if contents.len() == count => Ok(contents),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn create_small(&self, pass: CopyPass, files: Vec<SmallFile>) -> Result<(), SessionError> {
        self.call(Call::Relocation(RelocationCall::Create(pass, files))).await.map(drop)
    }

    /// Removes names in any order.
    pub async fn remove_all(&self, guard: Option<Relocate>, names: Vec<Delete>) -> Result<(), SessionError> {
        self.call(Call::Relocation(RelocationCall::Remove(guard, names))).await.map(drop)
    }
}

pub(super) async fn execute(client: &Client, call: RelocationCall) -> Result<Output, SessionError> {
    match call {
        RelocationCall::Preflight(call) => {
            let wait_limit = client.patience().bounded(client.timeout());
            let call = Extension::Relocate(Relocate::Preflight(call));
            Ok(Output::Preflight(client.requests().ask(call, &wait_limit).await?))
        }
        RelocationCall::Read(mark, files) => {
            try_join_all(files.into_iter().map(|ino| read(client, mark, ino))).await.map(Output::Contents)
        }
        RelocationCall::Create(pass, files) => {
            try_join_all(files.into_iter().map(|file| create(client, pass, file))).await?;
            Ok(Output::Done)
        }
        RelocationCall::Remove(guard, names) => {
            try_join_all(names.into_iter().map(|name| remove(client, guard.clone(), name))).await?;
            Ok(Output::Done)
        }
    }
}

async fn read(client: &Client, mark: Mark, ino: Ino) -> Result<Option<Bytes>, SessionError> {
    let (view, at) = (View::Extents { ino, from: 0, limit: MAX_EXTENTS }, Extension::At { mark, cache: false });
    let reply = match client.requests().call_batched(Request::from(view).with_modifier(at), &client.patience()).await {
        // The caller's ordinary read reports the expired mark.
        Err(error) if error.refusal() == Some(Refusal::Stale) => return Ok(None),
        reply => reply?,
    };
    let Outcome::Extents { attr, extents, end: true } = reply.outcome else { return Ok(None) };
    let mut plain = Vec::new();
    for extent in extents {
        let inline = extent.inline.and_then(|(from, len)| part(&reply.payload, from, len));
        plain.extend_from_slice(&super::read(client, extent, inline).await?);
    }
    Ok((plain.len() as u64 == attr.size).then(|| plain.into()))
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

async fn remove(client: &Client, guard: Option<Relocate>, name: Delete) -> Result<(), SessionError> {
    let request = Request::new(Op::Delete(name)).with_modifier(guard.map(Extension::Relocate));
    client.requests().call_batched(request, &client.patience()).await?;
    Ok(())
}
