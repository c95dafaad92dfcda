//! A session for commands: either this process's own client, or one that a running mount opens for it.

/// Takes the value from a call's [`Output`], which must be of this variant.
macro_rules! output {
    ($variant:ident, $output:expr) => {
        match $output {
            Output::$variant(value) => Ok(value),
            _ => Err(SessionError::wrong_reply()),
        }
    };
}

mod failure;
mod rechunk;
mod relocation;
mod sharing;

pub use failure::{Cause, Failure};
pub(crate) use rechunk::referenced_prefix;
pub use relocation::SmallFile;
pub use sharing::ShareCall;

use super::relay::Relay;
use bytes::Bytes;
use kfs_client::content::ExtentReader;
use kfs_client::reply::ReplyType;
use kfs_client::{CallError, Client, Request, part};
use proto::Ino;
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Attr, Extension, HistoryRequest, HistoryUsage, Mark, Op, Outcome, PreflightResponse, Refusal, ShareInfo, Snapshot,
    StoredExtent, UserKey, When,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

#[derive(Clone)]
pub enum Session {
    Direct(Client),
    Relayed(Relay),
}

/// Everything that needs the login or its keys. A mount executes these for a command, so no secret leaves it.
#[derive(Serialize, Deserialize)]
pub enum Call {
    Root,
    /// [`Call::Root`], after which a relay may serve reads from its host's own sessions.
    Borrow,
    Request(Op, Option<Extension>),
    /// Returns an extent's plain content. The bytes are its encrypted chunk, if that came with the extent.
    Read(StoredExtent, Option<Bytes>),
    DecryptLink(SealedValue),
    Share(ShareCall),
    Relocation(relocation::RelocationCall),
    /// Ends a session in a share.
    Close,
}

#[derive(Serialize, Deserialize)]
pub enum Output {
    Root(Ino),
    Reply(Box<Outcome>, Bytes),
    Plain(Bytes),
    Shares(Vec<ShareInfo>),
    Key(UserKey),
    Value(SealedValue),
    Rechunked { is_rewritten: bool },
    Fingerprint(String),
    Preflight(PreflightResponse),
    Done,
}

#[derive(Clone, Debug, Serialize, Deserialize, thiserror::Error)]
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

    pub(super) fn caused(cause: Cause, error: impl std::fmt::Display) -> SessionError {
        SessionError::Failed(Failure { message: format!("{error:#}"), cause })
    }

    fn unreadable(error: impl std::fmt::Display) -> SessionError {
        SessionError::caused(Cause::Unreadable, error)
    }

    pub fn wrong_reply() -> SessionError {
        SessionError::failed(CallError::WrongAnswer { op: "the request" })
    }
}

impl From<CallError> for SessionError {
    fn from(error: CallError) -> SessionError {
        error.refusal().map_or_else(|| SessionError::caused(Cause::of_call(&error), &error), SessionError::Refused)
    }
}

impl Session {
    pub async fn root(&self) -> Result<Ino, SessionError> {
        output!(Root, self.call(Call::Root).await?)
    }

    /// Returns the outcome and the reply's payload.
    pub async fn request(&self, op: Op, extension: Option<Extension>) -> Result<(Outcome, Bytes), SessionError> {
        match self.call(Call::Request(op, extension)).await? {
            Output::Reply(outcome, payload) => Ok((*outcome, payload)),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    /// Sends a request that returns a `T`.
    pub async fn ask<T: ReplyType>(&self, op: Op, extension: Option<Extension>) -> Result<T, SessionError> {
        let (outcome, payload) = self.request(op, extension).await?;
        Ok(T::from_wire(outcome, &payload)?)
    }

    /// The client, if it is in this process.
    pub(crate) fn client(&self) -> Option<&Client> {
        if let Session::Direct(client) = self { Some(client) } else { None }
    }

    pub(crate) fn reader(&self, window: RangeInclusive<usize>) -> ExtentReader<SessionError> {
        let session = self.clone();
        ExtentReader::new(Arc::new(move |extent, payload| Box::pin(session.clone().read(extent, payload))), window)
    }

    /// The content of an extent that came with this payload.
    pub async fn read(self, extent: StoredExtent, payload: Bytes) -> Result<Bytes, SessionError> {
        let inline = extent.inline.map(|(from, len)| part(&payload, from, len).ok_or_else(SessionError::wrong_reply));
        self.plain(Call::Read(extent, inline.transpose()?)).await
    }

    pub async fn decrypt_link(&self, target: SealedValue) -> Result<Bytes, SessionError> {
        self.plain(Call::DecryptLink(target)).await
    }

    /// Waits until the server has the files that programs have closed, on every mount.
    pub async fn barrier(&self) -> Result<(), SessionError> {
        self.request(Extension::CARRIER, Some(Extension::Barrier)).await.map(drop)
    }

    pub async fn history<T: ReplyType>(&self, request: HistoryRequest) -> Result<T, SessionError> {
        self.ask(Extension::CARRIER, Some(Extension::History(request))).await
    }

    /// Sends a create with [`Extension::Continue`], or without it if the server finds the source stale.
    pub(crate) async fn continue_file(&self, create: Op, mark: Mark, ino: Ino) -> Result<Attr, SessionError> {
        match self.ask(create.clone(), Some(Extension::Continue { mark, ino })).await {
            // After `Stale`, separate requests tell an expired mark from a deleted directory.
            Err(SessionError::Refused(Refusal::Stale)) => self.ask(create, None).await,
            reply => reply,
        }
    }

    /// Sends a create with [`Extension::Restore`].
    pub async fn restore_file(&self, create: Op, mark: Mark, ino: Ino) -> Result<Attr, SessionError> {
        self.ask(create, Some(Extension::Restore { mark, ino })).await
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
        // If this fails, the session expires by itself.
        let _ = self.call(Call::Close).await;
    }

    async fn plain(&self, call: Call) -> Result<Bytes, SessionError> {
        output!(Plain, self.call(call).await?)
    }

    async fn call(&self, call: Call) -> Result<Output, SessionError> {
        match self {
            Session::Direct(client) => execute(client, call).await,
            Session::Relayed(relay) => relay.call(call).await,
        }
    }
}

pub async fn execute(client: &Client, call: Call) -> Result<Output, SessionError> {
    match call {
        Call::Root | Call::Borrow => Ok(Output::Root(client.root())),
        Call::Share(call) => sharing::execute(client, call).await,
        Call::Relocation(call) => Box::pin(relocation::execute(client, call)).await,
        Call::Close => {
            client.clone().close().await;
            Ok(Output::Done)
        }
        Call::Request(op, extension) => {
            let wait_limit = client.patience();
            let wait_limit = if extension.is_some() { wait_limit.bounded(client.timeout()) } else { wait_limit };
            let is_batched = is_per_entry(&op, extension.as_ref());
            let request = Request::new(op).with_modifier(extension);
            let reply = match is_batched {
                true => client.requests().call_batched(request, &wait_limit).await?,
                false => client.requests().call(request, &wait_limit).await?,
            };
            Ok(Output::Reply(Box::new(reply.outcome), reply.payload))
        }
        Call::Read(extent, inline) => read(client, extent, inline).await.map(Output::Plain),
        Call::DecryptLink(target) => {
            let plain =
                client.keys().open_value(ValuePurpose::SymlinkTarget, &target).map_err(SessionError::unreadable)?;
            Ok(Output::Plain(plain.into()))
        }
    }
}

/// Whether walks and transfers send many such requests at once, which should then share records.
fn is_per_entry(op: &Op, extension: Option<&Extension>) -> bool {
    match extension {
        Some(
            Extension::At { .. }
            | Extension::Path(_)
            | Extension::History(HistoryRequest::Former { .. } | HistoryRequest::Successors { .. }),
        ) => true,
        _ => *op != Extension::CARRIER && matches!(op, Op::View(_) | Op::Upload(_) | Op::Delete(_)),
    }
}

async fn read(client: &Client, extent: StoredExtent, inline: Option<Bytes>) -> Result<Bytes, SessionError> {
    part(&read_chunk(client, &extent, inline).await?, extent.chunk_from, extent.len)
        .ok_or_else(|| SessionError::unreadable("the file's content is shorter than its extents say"))
}

async fn read_chunk(client: &Client, extent: &StoredExtent, inline: Option<Bytes>) -> Result<Bytes, SessionError> {
    let sealed = match inline {
        Some(sealed) => sealed,
        None => client.content().download(&extent.chunk, Some(0), &client.patience()).await?,
    };
    let plain = client.content().decrypt(extent.key.clone(), extent.chunk.hash, extent.len, sealed).await;
    plain.map_err(SessionError::unreadable)
}
