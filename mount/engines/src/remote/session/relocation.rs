//! The calls that move a folder into a share.
//!
//! Each handles a batch of files, so that their requests share a record and a mount's relay does not limit the window.

use super::{Call, Output, Session, SessionError};
use bytes::Bytes;
use futures_util::future::try_join_all;
use kfs_client::{Client, ExtensionError, part};
use proto::message::{
    CopyPass, Delete, Extension, InitialContent, Mark, NewInode, Op, Outcome, Preflight, PreflightResponse, Refusal,
    Relocate, Response, Upload, View,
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
pub enum RelocationOutput {
    Done,
    Preflight(Option<PreflightResponse>),
    Contents(Vec<Option<Bytes>>),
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
    /// Sends a query that checks whether a folder can move into a share. `None` if the servers or the relaying mount
    /// are below machine version 4.
    pub async fn preflight(&self, call: Preflight) -> Result<Option<PreflightResponse>, SessionError> {
        if !self.can_send(Preflight::MACHINE_VERSION) {
            return Ok(None);
        }
        match self.call(Call::Relocation(RelocationCall::Preflight(call))).await? {
            Output::Relocation(RelocationOutput::Preflight(response)) => Ok(response),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    /// Whether the servers and any relaying mount support machine version 4, which [`Session::preflight`],
    /// [`Session::read_small`] and [`Session::create_small`] need. Call this on the home's session.
    pub async fn has_preflight(&self) -> Result<bool, SessionError> {
        Ok(self.preflight(Preflight::Measure { inodes: Vec::new(), from: 0 }).await?.is_some())
    }

    /// The contents of files without holes. `None` for one that a single request cannot read.
    pub async fn read_small(&self, mark: Mark, files: Vec<Ino>) -> Result<Vec<Option<Bytes>>, SessionError> {
        let count = files.len();
        match self.call(Call::Relocation(RelocationCall::Read(mark, files))).await? {
            Output::Relocation(RelocationOutput::Contents(contents)) if contents.len() == count => Ok(contents),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn create_small(&self, pass: CopyPass, files: Vec<SmallFile>) -> Result<(), SessionError> {
        self.call(Call::Relocation(RelocationCall::Create(pass, files))).await.map(drop)
    }

    /// Removes names in any order.
    pub async fn remove_all(&self, guard: Option<Relocate>, names: Vec<Delete>) -> Result<(), SessionError> {
        if !self.can_send(Preflight::MACHINE_VERSION) {
            let remove = |name| self.request(Op::Delete(name), guard.clone().map(Extension::Relocate));
            return try_join_all(names.into_iter().map(remove)).await.map(drop);
        }
        self.call(Call::Relocation(RelocationCall::Remove(guard, names))).await.map(drop)
    }
}

pub(super) async fn execute(client: &Client, call: RelocationCall) -> Result<RelocationOutput, SessionError> {
    match call {
        RelocationCall::Preflight(call) => {
            let wait_limit = client.patience().bounded(client.timeout());
            match client.request(Extension::Relocate(Relocate::Preflight(call)), &wait_limit).await {
                Ok(Response::Preflight(response)) => Ok(RelocationOutput::Preflight(Some(response))),
                Ok(_) => Err(SessionError::wrong_reply()),
                Err(ExtensionError::Unsupported) => Ok(RelocationOutput::Preflight(None)),
                Err(error) => Err(error.into()),
            }
        }
        RelocationCall::Read(mark, files) => {
            try_join_all(files.into_iter().map(|ino| read(client, mark, ino))).await.map(RelocationOutput::Contents)
        }
        RelocationCall::Create(pass, files) => {
            try_join_all(files.into_iter().map(|file| create(client, pass, file))).await?;
            Ok(RelocationOutput::Done)
        }
        RelocationCall::Remove(guard, names) => {
            try_join_all(names.into_iter().map(|name| remove(client, guard.clone(), name))).await?;
            Ok(RelocationOutput::Done)
        }
    }
}

async fn read(client: &Client, mark: Mark, ino: Ino) -> Result<Option<Bytes>, SessionError> {
    let (view, at) = (View::Extents { ino, from: 0, limit: MAX_EXTENTS }, Extension::At { mark, cache: false });
    let reply = match client.call_batched(Op::View(view), Some(at), Bytes::new(), &client.patience()).await {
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
    let encrypted = (!plain.is_empty()).then(|| client.keys().seal_content(&plain)).transpose();
    let (key, payload) = encrypted.map_err(SessionError::failed)?.map(|content| (content.key, content.sealed)).unzip();
    let content = Box::new(InitialContent::new(plain.len() as u32, key, Some(mtime)));
    let modifier = Extension::Relocate(Relocate::CopyFile { pass, content, atime });
    let op = Op::Upload(Upload::Create { dir, name, new });
    client.call_batched(op, Some(modifier), payload.unwrap_or_default(), &client.patience()).await?;
    Ok(())
}

async fn remove(client: &Client, guard: Option<Relocate>, name: Delete) -> Result<(), SessionError> {
    client.call_batched(Op::Delete(name), guard.map(Extension::Relocate), Bytes::new(), &client.patience()).await?;
    Ok(())
}
