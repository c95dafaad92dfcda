//! A session for commands: either this process's own client, or one that a running mount opens for it.

mod failure;
mod relocation;
mod scrub;
mod sharing;

pub use failure::{Cause, Failure};
pub use relocation::{BATCH_FILES, BATCHES_IN_FLIGHT, SmallFile};
pub(crate) use scrub::referenced_prefix;
pub use sharing::ShareCall;
pub(crate) use sharing::ShareOutput;

use super::relay::Relay;
use bytes::Bytes;
use kfs_client::content::{ExtentReader, decrypt};
use kfs_client::{CallError, Client, ExtensionError, part};
use proto::Ino;
use proto::chunk::{SealedValue, ValuePurpose};
use proto::message::{
    Attr, Extension, HistoryRequest, HistoryResponse, HistoryUsage, Mark, Op, Outcome, PathLookup, Refusal, Relative,
    Response, Snapshot, StoredExtent, When,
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
    Share(sharing::ShareOutput),
    Relocation(relocation::RelocationOutput),
    Closed,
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

impl From<ExtensionError> for SessionError {
    fn from(error: ExtensionError) -> SessionError {
        match error {
            ExtensionError::Call(error) => error.into(),
            ExtensionError::Unsupported => SessionError::caused(Cause::OldServers, error),
        }
    }
}

impl Session {
    pub async fn root(&self) -> Result<Ino, SessionError> {
        let Output::Root(root) = self.call(Call::Root).await? else { return Err(SessionError::wrong_reply()) };
        Ok(root)
    }

    /// False if a mount relays the calls, and cannot decode those of this machine version.
    pub(crate) fn can_send(&self, machine_version: u32) -> bool {
        !matches!(self, Session::Relayed(relay) if relay.machine_version() < machine_version)
    }

    /// Returns the outcome and the reply's payload. An [optional](optional_since) request fails with `NotUnderstood` if
    /// the servers or the relaying mount are older.
    pub async fn request(&self, op: Op, extension: Option<Extension>) -> Result<(Outcome, Bytes), SessionError> {
        if extension.as_ref().and_then(optional_since).is_some_and(|version| !self.can_send(version)) {
            return Err(SessionError::Refused(Refusal::NotUnderstood));
        }
        match self.call(Call::Request(op, extension)).await? {
            Output::Reply(outcome, payload) => Ok((*outcome, payload)),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    /// Sends a request whose reply is an inode's attributes.
    pub async fn entry(&self, op: Op, extension: Option<Extension>) -> Result<Attr, SessionError> {
        entry(self.request(op, extension).await?.0)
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

    pub async fn history(&self, request: HistoryRequest) -> Result<HistoryResponse, SessionError> {
        let (_, payload) = self.request(Extension::CARRIER, Some(Extension::History(request))).await?;
        match Response::decode(&payload) {
            Some(Response::History(response)) => Ok(response),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    /// Sends a create with [`Extension::Continue`], or without it if the servers or the relaying mount are older.
    pub(crate) async fn continue_file(&self, create: Op, mark: Mark, ino: Ino) -> Result<Attr, SessionError> {
        match self.entry(create.clone(), Some(Extension::Continue { mark, ino })).await {
            // After `Stale`, separate requests tell an expired mark from a deleted directory.
            Err(SessionError::Refused(Refusal::NotUnderstood | Refusal::Stale)) => self.entry(create, None).await,
            reply => reply,
        }
    }

    /// Sends a create with [`Extension::Restore`]. Fails with `NotUnderstood` if the servers or the relaying mount are older.
    pub async fn restore_file(&self, create: Op, mark: Mark, ino: Ino) -> Result<Attr, SessionError> {
        self.entry(create, Some(Extension::Restore { mark, ino })).await
    }

    /// For each of these inodes that a save or restore has replaced, the inode that its file has now. Empty below
    /// machine version 5.
    pub async fn successors(&self, inodes: &[Ino]) -> Result<BTreeMap<Ino, Ino>, SessionError> {
        let mut all = BTreeMap::new();
        for batch in inodes.chunks(HistoryRequest::MAX_TRACED_INODES) {
            match self.history(HistoryRequest::Successors { inodes: batch.to_vec() }).await {
                Ok(HistoryResponse::Successors(found)) => all.extend(found),
                Ok(_) => return Err(SessionError::wrong_reply()),
                Err(SessionError::Refused(Refusal::NotUnderstood)) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(all)
    }

    /// Sends a request whose response is the usage.
    pub async fn manage(&self, request: HistoryRequest) -> Result<HistoryUsage, SessionError> {
        match self.history(request).await? {
            HistoryResponse::Usage(usage) => Ok(usage),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn snapshots(&self) -> Result<Vec<Snapshot>, SessionError> {
        match self.history(HistoryRequest::Snapshots).await? {
            HistoryResponse::Snapshots(snapshots) => Ok(snapshots),
            _ => Err(SessionError::wrong_reply()),
        }
    }

    pub async fn find_mark(&self, when: When) -> Result<Option<Mark>, SessionError> {
        match self.history(HistoryRequest::Resolve(when)).await {
            Ok(HistoryResponse::Mark(mark)) => Ok(Some(mark)),
            Ok(_) => Err(SessionError::wrong_reply()),
            Err(SessionError::Refused(Refusal::NotFound)) => Ok(None),
            Err(error) => Err(error),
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
        let Output::Plain(bytes) = self.call(call).await? else { return Err(SessionError::wrong_reply()) };
        Ok(bytes)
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
        Call::Relocation(call) => Box::pin(relocation::execute(client, call)).await.map(Output::Relocation),
        Call::Close => {
            client.clone().close().await;
            Ok(Output::Closed)
        }
        Call::Request(op, extension) => {
            let reply = match extension {
                Some(extension) => {
                    let has_fallback = optional_since(&extension).is_some();
                    let wait_limit = client.patience().bounded(client.timeout());
                    let reply = match is_per_entry(&op, Some(&extension)) {
                        true => client
                            .call_batched(op, Some(extension), Bytes::new(), &wait_limit)
                            .await
                            .map_err(Into::into),
                        false => client.call_extended(op, extension, &wait_limit).await,
                    };
                    match reply {
                        Err(ExtensionError::Unsupported) if has_fallback => {
                            return Err(SessionError::Refused(Refusal::NotUnderstood));
                        }
                        reply => reply?,
                    }
                }
                None if is_per_entry(&op, None) => {
                    client.call_batched(op, None, Bytes::new(), &client.patience()).await?
                }
                None => client.call(op, Bytes::new(), &client.patience()).await?,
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

pub(crate) fn entry(outcome: Outcome) -> Result<Attr, SessionError> {
    if let Outcome::Entry(attr) = outcome { Ok(attr) } else { Err(SessionError::wrong_reply()) }
}

/// The machine version that a request needs, if its callers can do without it.
fn optional_since(extension: &Extension) -> Option<u32> {
    match extension {
        Extension::History(request) => Some(request.machine_version()).filter(|version| *version > 2),
        Extension::Restore { .. } => Some(Extension::RESTORE_VERSION),
        Extension::Continue { .. } => Some(Relative::MACHINE_VERSION),
        Extension::Path(_) => Some(PathLookup::MACHINE_VERSION),
        _ => None,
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
        None => client.download(&extent.chunk, Some(0), &client.patience()).await?,
    };
    decrypt(client, extent.key.clone(), extent.chunk.hash, extent.len, sealed).await.map_err(SessionError::unreadable)
}
