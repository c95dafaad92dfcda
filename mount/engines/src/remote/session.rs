//! A client's requests and content, with the errors that commands report.

mod failure;
mod rechunk;
mod relocation;
mod sharing;

pub use failure::{Cause, Failure};
pub(crate) use rechunk::referenced_prefix;
pub use relocation::SmallFile;

use crate::error::{Error, Kind};
use bytes::Bytes;
use kfs_client::content::{ChunkCache, ChunkReader, Extent, ExtentReader, Fetch, ReadError, ReadExtent};
use kfs_client::reply::ReplyType;
use kfs_client::{CallError, Client, Request, part};
use proto::Ino;
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Assumptions, Attr, Extension, Guard, HistoryRequest, HistoryUsage, Mark, Op, Outcome, Refusal, Snapshot,
    StoredExtent, When,
};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The memory for the chunks that later extents of one file may need.
const FILE_CACHE_BYTES: usize = 12 << 20;

#[derive(Clone)]
pub struct Session(pub Client);

#[derive(Clone, Debug, thiserror::Error)]
pub enum SessionError {
    #[error("{0}")]
    Refused(Refusal),
    #[error("{0}")]
    Failed(Failure),
}

impl SessionError {
    pub fn failed(error: impl std::fmt::Display) -> SessionError {
        SessionError::caused(Cause::Other, error)
    }

    pub fn caused(cause: Cause, error: impl std::fmt::Display) -> SessionError {
        SessionError::Failed(Failure { message: format!("{error:#}"), cause })
    }

    pub fn kind(&self) -> Kind {
        match self {
            SessionError::Refused(refusal) => Kind::Refused(*refusal),
            SessionError::Failed(failure) => Kind::Call(failure.cause),
        }
    }

    pub fn cause(&self) -> Cause {
        match self {
            SessionError::Refused(refusal) => Cause::Refused(*refusal),
            SessionError::Failed(failure) => failure.cause,
        }
    }

    fn unreadable(error: impl std::fmt::Display) -> SessionError {
        SessionError::caused(Cause::Unreadable, error)
    }

    pub fn wrong_reply() -> SessionError {
        SessionError::failed(CallError::WrongAnswer { op: "the request" })
    }
}

impl From<SessionError> for Error {
    fn from(error: SessionError) -> Error {
        Error::with_source(error.kind(), error)
    }
}

impl From<CallError> for SessionError {
    fn from(error: CallError) -> SessionError {
        error.refusal().map_or_else(|| SessionError::caused(Cause::of_call(&error), &error), SessionError::Refused)
    }
}

impl From<ReadError> for SessionError {
    fn from(error: ReadError) -> SessionError {
        match error {
            ReadError::Call(error) => error.into(),
            ReadError::Unreadable(reason) => SessionError::unreadable(reason),
        }
    }
}

impl Session {
    /// Returns the outcome and the reply's payload.
    pub async fn request(&self, op: Op, extension: Option<Extension>) -> Result<(Outcome, Bytes), SessionError> {
        self.request_if(op, extension, Vec::new()).await
    }

    /// [`Session::request`] for a change that the server refuses unless its assumptions hold.
    pub async fn request_if(
        &self,
        op: Op,
        extension: Option<Extension>,
        assumes: impl Into<Assumptions>,
    ) -> Result<(Outcome, Bytes), SessionError> {
        let (client, wait_limit) = (self.client(), self.client().patience());
        let wait_limit = if extension.is_some() { wait_limit.bounded(client.timeout()) } else { wait_limit };
        let is_batched = is_per_entry(&op, extension.as_ref());
        let request = Request::new(op).with_modifier(extension).assuming(assumes);
        let reply = match is_batched {
            true => client.requests().call_batched(request.joinable(), &wait_limit).await?,
            false => client.requests().call(request, &wait_limit).await?,
        };
        Ok((reply.outcome, reply.payload))
    }

    /// Sends a request that returns a `T`.
    pub async fn ask<T: ReplyType>(&self, op: Op, extension: Option<Extension>) -> Result<T, SessionError> {
        self.ask_if(op, extension, Vec::new()).await
    }

    /// [`Session::request_if`] that returns a `T`.
    pub async fn ask_if<T: ReplyType>(
        &self,
        op: Op,
        extension: Option<Extension>,
        guards: Vec<Guard>,
    ) -> Result<T, SessionError> {
        let (outcome, payload) = self.request_if(op, extension, guards).await?;
        Ok(T::from_wire(outcome, &payload)?)
    }

    pub fn client(&self) -> &Client {
        &self.0
    }

    pub(crate) fn reader(&self, window: RangeInclusive<usize>) -> ExtentReader<SessionError> {
        ExtentReader::new(self.file_source(), window)
    }

    /// Reads the extents of one file. It downloads each chunk once if they come in order.
    pub(crate) fn file_source(&self) -> ReadExtent<SessionError> {
        self.file_source_with(ChunkCache::new(FILE_CACHE_BYTES))
    }

    /// [`Self::file_source`] with a cache that other files may share.
    pub(crate) fn file_source_with(&self, cache: Arc<ChunkCache>) -> ReadExtent<SessionError> {
        let chunks = ChunkReader::new(self.client().content().clone(), cache, None);
        let (client, spill) = (self.0.clone(), Arc::default());
        Arc::new(move |stored, payload, is_exact| {
            let (client, chunks) = (client.clone(), chunks.clone());
            let fetch = Fetch { reader: Some(0), is_exact, spill: Some(Arc::clone(&spill)) };
            Box::pin(async move {
                if let Some((from, len)) = stored.inline {
                    let sealed = part(&payload, from, len).ok_or_else(SessionError::wrong_reply)?;
                    chunks.cache().insert(stored.chunk, decrypt(&client, &stored, sealed).await?);
                }
                let extent = Extent::from(&stored);
                let plain = chunks.read(&extent, &fetch, &client.patience()).await?;
                chunks.cache().evict_if_consumed(&extent.chunk, extent.range().end);
                Ok(plain)
            })
        })
    }

    pub fn decrypt_link(&self, target: SealedValue) -> Result<Bytes, SessionError> {
        Ok(self.0.keys().open_value(ValuePurpose::SymlinkTarget, &target).map_err(SessionError::unreadable)?.into())
    }

    pub fn decrypt_xattr(&self, value: SealedValue) -> Result<Bytes, SessionError> {
        Ok(self.0.keys().open_value(ValuePurpose::Xattr, &value).map_err(SessionError::failed)?.into())
    }

    pub fn encrypt(&self, purpose: ValuePurpose, plain: &[u8]) -> SealedValue {
        self.0.keys().seal_value(purpose, plain)
    }

    /// Waits until the server has the files that programs have closed, on every mount.
    pub async fn barrier(&self) -> Result<(), SessionError> {
        self.request(Extension::CARRIER, Some(Extension::Barrier)).await.map(drop)
    }

    pub async fn history<T: ReplyType>(&self, request: HistoryRequest) -> Result<T, SessionError> {
        self.ask(Extension::CARRIER, Some(Extension::History(request))).await
    }

    /// Sends a create with [`Extension::Continue`], or without it if the server finds the source stale.
    pub(crate) async fn continue_file(
        &self,
        create: Op,
        mark: Mark,
        ino: Ino,
        guards: Vec<Guard>,
    ) -> Result<Attr, SessionError> {
        match self.ask_if(create.clone(), Some(Extension::Continue { mark, ino }), guards.clone()).await {
            // After `Stale`, separate requests tell an expired mark from a deleted directory.
            Err(SessionError::Refused(Refusal::Stale)) => self.ask_if(create, None, guards).await,
            reply => reply,
        }
    }

    /// For each of these inodes that a save or restore has replaced, the inode that its file has now.
    pub async fn successors(&self, inodes: &[Ino]) -> Result<BTreeMap<Ino, Ino>, SessionError> {
        let mut all = BTreeMap::new();
        for batch in inodes.chunks(HistoryRequest::MAX_TRACED_INODES) {
            all.extend(self.history::<Vec<(Ino, Ino)>>(HistoryRequest::Successors { inodes: batch.to_vec() }).await?);
        }
        Ok(all)
    }

    /// Sends a request whose response is the usage.
    pub async fn manage(&self, request: HistoryRequest) -> Result<HistoryUsage, SessionError> {
        self.history(request).await
    }

    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, SessionError> {
        self.history(HistoryRequest::Snapshots).await
    }

    pub async fn find_mark(&self, when: When) -> Result<Option<Mark>, SessionError> {
        match self.history(HistoryRequest::Resolve(when)).await {
            Err(SessionError::Refused(Refusal::NotFound)) => Ok(None),
            mark => mark.map(Some),
        }
    }

    /// A mark for the current tree, including all closed files.
    pub async fn mark_now(&self) -> Result<Mark, SessionError> {
        self.barrier().await?;
        self.find_mark(When::Now).await?.ok_or_else(SessionError::wrong_reply)
    }

    pub async fn close(self) {
        self.0.close().await;
    }
}

/// Whether commands send such requests beside others, which should then share records.
fn is_per_entry(op: &Op, extension: Option<&Extension>) -> bool {
    match extension {
        Some(
            Extension::At { .. }
            | Extension::Path(_)
            | Extension::Barrier
            | Extension::History(
                HistoryRequest::Former { .. } | HistoryRequest::Successors { .. } | HistoryRequest::Resolve(_),
            ),
        ) => true,
        _ => *op != Extension::CARRIER && matches!(op, Op::View(_) | Op::Upload(_) | Op::Delete(_)),
    }
}

async fn decrypt(client: &Client, extent: &StoredExtent, sealed: Bytes) -> Result<Bytes, SessionError> {
    let plain = client.content().decrypt(extent.key.clone(), extent.chunk.hash, extent.len, sealed).await;
    plain.map_err(SessionError::unreadable)
}
