//! Decodes a request and its extension into one [`Command`].
//!
//! On the wire and in checkpoints, a call is a `Statfs` with an extension. Only this module knows that form. A decoded
//! modifier always fits its operation.

use super::features::{has_assumptions, has_early_requests, has_lenders, is_understood};
use bytes::Bytes;
use proto::message::{
    AccountRequest, Acked, Assumptions, Batch, BatchItem, BatchedChange, Burst, CopyPass, Expected, Extension,
    FeedRequest, HistoryRequest, InitialContent, Lock, Mark, NewContent, Op, Outcome, Overwrite, Owner, PathLookup,
    Preflight, Publish, Refusal, Relocate, RenameHow, Request, Response, Upload, View,
};
use proto::planted::{Bug, planted};
use proto::{Ino, Position, SessionId, Time};
use serde::{Deserialize, Serialize};

/// The operation or call in a request.
#[derive(Clone)]
pub enum Command {
    Op(Op, Option<Modifier>),
    /// Reads the tree at a mark.
    Past {
        view: PastView,
        mark: Mark,
        cache: bool,
    },
    Account(Box<AccountRequest>),
    /// Completes once other sessions have sent what they completed locally.
    Barrier,
    Batch(Vec<BatchItem>),
    BeginRelocation {
        pass: CopyPass,
        linked: Vec<Ino>,
    },
    Burst(Burst),
    Feed(FeedRequest),
    History(HistoryRequest),
    Preflight(Preflight),
    Reclaim(Vec<(Ino, Vec<Lock>)>),
}

#[derive(Clone)]
pub enum PastView {
    Single(View),
    Path(Box<PathLookup>),
}

/// A variant of an operation. [`Extension`], [`Burst`] and [`Relocate`] describe each.
#[derive(Clone, PartialEq, Eq)]
pub enum Modifier {
    Acquire,
    Checked(Expected),
    Content(Box<InitialContent>),
    Continue { mark: Mark, ino: Ino },
    Folder(proto::NamespaceId),
    NoRecall,
    Open,
    Overdraft,
    Path(Box<PathLookup>),
    Publish(Box<Publish>),
    RelocateCopy(CopyPass),
    RelocateFile { pass: CopyPass, content: Box<InitialContent>, atime: Time },
    RelocateCommit(CopyPass),
    RelocateDiscard,
    Reserved,
    Restore { mark: Mark, ino: Ino },
    Tmpfile,
    Whiteout { uid: Owner, gid: Owner },
}

/// A [`Request`] with its command decoded, before its session admits it.
pub struct DecodedRequest {
    pub command: Command,
    pub acked: Acked,
    pub time: Time,
    pub local: bool,
    pub then: Vec<BatchedChange>,
    pub seen: Option<Position>,
    pub done_in: Option<SessionId>,
    pub lender: Option<SessionId>,
    pub assumes: Option<Box<Assumptions>>,
    pub may_be_early: bool,
}

/// A client's request with its payload, timestamps and log position, ready to execute or queue.
#[derive(Clone, Serialize, Deserialize)]
#[serde(into = "StoredRequest", try_from = "StoredRequest")]
pub struct ClientRequest {
    pub command: Command,
    pub payload: Bytes,
    /// The timestamp that the client sent. `time` is the same after correcting a clock that is too far ahead.
    pub sent: Time,
    pub time: Time,
    pub request_at: Position,
    /// Whether the client has already completed the request locally, under a delegation.
    pub local: bool,
    /// The further changes of the same batch.
    pub then: Vec<DecodedChange>,
    /// See [`Request::seen`].
    pub seen: Option<Position>,
    /// See [`Request::done_in`].
    pub done_in: Option<SessionId>,
    pub assumes: Option<Box<Assumptions>>,

    /// While a deferred read runs: the delegation holder that has just flushed its changes for it.
    pub flushed: Option<SessionId>,
    /// See [`Request::lender`]. A queued request has none, because checkpoints omit it.
    pub lender: Option<SessionId>,
}

/// A change that follows the first operation of a request.
#[derive(Clone, Serialize, Deserialize)]
pub struct DecodedChange {
    pub op: Op,
    pub sent: Time,
    pub time: Time,
    pub payload: Bytes,
}

/// The result of an operation, and the payload of its reply.
pub type OpResult = (Result<Outcome, Refusal>, Bytes);

/// A [`ClientRequest`] in a checkpoint. The serialised names and the order of the fields are frozen.
#[derive(Serialize, Deserialize)]
struct StoredRequest {
    op: Op,
    payload: Bytes,
    sent: Time,
    time: Time,
    #[serde(rename = "stands")]
    request_at: Position,
    local: bool,
    #[serde(default)]
    then: Vec<DecodedChange>,
    #[serde(default)]
    seen: Option<Position>,
    #[serde(default)]
    done_in: Option<SessionId>,
    /// Omitted when it and the next field are absent, which keeps earlier dumps unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    extension: Option<Option<Extension>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    assumes: Option<Box<Assumptions>>,
}

impl ClientRequest {
    /// The first operation. A call has none.
    pub fn op(&self) -> Option<&Op> {
        self.command.op()
    }

    pub fn modifier(&self) -> Option<&Modifier> {
        if let Command::Op(_, modifier) = &self.command { modifier.as_ref() } else { None }
    }

    /// What the name that the request replaces or removes must refer to.
    pub fn expected(&self) -> Option<Expected> {
        match self.modifier()? {
            Modifier::Checked(expected) => Some(*expected),
            Modifier::Publish(publish) => match publish.overwrite {
                Overwrite::Only(expected) => Some(expected),
                Overwrite::Always | Overwrite::Never => None,
            },
            _ => None,
        }
    }

    /// The file in the current tree that the request publishes a copy of.
    pub fn copied_file(&self) -> Option<Ino> {
        let Modifier::Publish(publish) = self.modifier()? else { return None };
        if let NewContent::Copy { ino, mark: None } = publish.content { Some(ino) } else { None }
    }

    pub fn is_change(&self) -> bool {
        self.op().is_some_and(Op::is_change)
    }

    pub fn is_barrier(&self) -> bool {
        matches!(self.command, Command::Barrier)
    }

    pub fn is_acquire(&self) -> bool {
        matches!(self.modifier(), Some(Modifier::Acquire))
    }

    /// Whether the request reads without waiting for delegations.
    pub fn skips_recalls(&self) -> bool {
        match self.modifier() {
            Some(Modifier::Path(path)) => path.no_recall,
            modifier => modifier == Some(&Modifier::NoRecall),
        }
    }

    /// Whether the request is a replay that adds a name or content.
    pub fn is_replayed_addition(&self) -> bool {
        let puts = |upload: &Upload| {
            matches!(
                upload,
                Upload::Create { .. }
                    | Upload::Link { .. }
                    | Upload::Rename { .. }
                    | Upload::Write { .. }
                    | Upload::Clone { .. }
            )
        };
        self.seen.is_some() && matches!(self.op(), Some(Op::Upload(upload)) if puts(upload))
    }

    /// Whether the request must wait behind its session's queued replay. A locally completed change need not: its
    /// delegation came with the reply to a request that has already waited.
    pub fn must_follow_replay(&self) -> bool {
        let is_ordered = self.command.is_read_or_call() || self.op().is_some_and(|op| op.named().next().is_some());
        is_ordered && !self.local && !planted(Bug::AgainOvertaken)
    }

    /// The approximate size of the request in bytes.
    pub fn bytes(&self) -> u64 {
        let payloads = self.payload.len() + self.then.iter().map(|later| later.payload.len()).sum::<usize>();
        // Checkpoints store this size, so a call counts as it does on the wire.
        let carrier = if self.op().is_none() { Extension::CARRIER.bytes() } else { 0 };
        let assumptions = self.assumes.as_deref().map_or(0, Assumptions::bytes);
        (carrier + assumptions + self.ops().map(Op::bytes).sum::<usize>() + payloads) as u64
    }

    /// Makes a request fit to wait. It must equal its form in a checkpoint, and not keep its whole log record in memory.
    pub fn detach(&mut self) {
        self.lender = None;
        let payloads = std::iter::once(&mut self.payload).chain(self.then.iter_mut().map(|later| &mut later.payload));
        payloads.for_each(|payload| *payload = Bytes::copy_from_slice(payload));
    }

    /// Tells a simulation that the request is queued.
    #[cfg(feature = "simulation")]
    pub fn report_queued(&self) {
        for (op, sent, ..) in self.each() {
            proto::simulation::seen(&proto::simulation::Observation::Waits { sent, op });
        }
    }

    #[cfg(feature = "simulation")]
    pub fn each(&self) -> impl Iterator<Item = (&Op, Time, Time, &Bytes)> {
        let later = self.then.iter().map(|later| (&later.op, later.sent, later.time, &later.payload));
        self.op().map(|op| (op, self.sent, self.time, &self.payload)).into_iter().chain(later)
    }

    /// Whether the request need not wait for a session that holds only the delegation of a file's content. A replayed
    /// clone must wait: in a new epoch, it reads nothing else of its source.
    pub fn bypasses_content_delegations(&self) -> bool {
        let is_clone = matches!(self.op(), Some(Op::Upload(Upload::Clone { .. }))) || self.copied_file().is_some();
        self.local || self.seen.is_some() && !is_clone
    }

    /// All operations of the request, in order.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.op().into_iter().chain(self.then.iter().map(|later| &later.op))
    }
}

impl DecodedRequest {
    pub fn new(request: Request, extension: Option<Extension>, version: u32) -> Result<DecodedRequest, Refusal> {
        if !is_understood(&request, extension.as_ref(), version) {
            return Err(Refusal::NotUnderstood);
        }
        let Request { op, acked, time, local, then, seen, done_in, lender, assumes, may_be_early } = request;
        let command = Command::from_wire(op, extension)?;
        if local && !matches!(command, Command::Op(_, None | Some(Modifier::Reserved))) {
            return Err(Refusal::Invalid);
        }
        let only_reads = matches!(
            command,
            Command::Barrier | Command::Batch(_) | Command::Op(Op::View(_), None | Some(Modifier::Path(_)))
        );
        let lender = lender.filter(|_| only_reads && has_lenders(version));
        let assumes = if has_assumptions(version) { assumes } else { None };
        let may_be_early = may_be_early && has_early_requests(version);
        if let Some(assumes) = &assumes {
            let is_awaited_change = !local && command.op().is_some_and(Op::outlives_session);
            if !is_awaited_change || !assumes.is_within_limits() {
                return Err(Refusal::Invalid);
            }
        }
        Ok(DecodedRequest { command, acked, time, local, then, seen, done_in, lender, assumes, may_be_early })
    }
}

impl Command {
    pub fn op(&self) -> Option<&Op> {
        if let Command::Op(op, _) = self { Some(op) } else { None }
    }

    /// Whether this is a read or a call. Clients order both alike, and retry them after `Again`.
    pub fn is_read_or_call(&self) -> bool {
        matches!(self.op(), None | Some(Op::View(_)))
    }

    fn from_wire(op: Op, extension: Option<Extension>) -> Result<Command, Refusal> {
        let Some(extension) = extension else { return Ok(Command::Op(op, None)) };
        let modifier = match extension {
            Extension::At { mark, cache } => {
                let Op::View(view) = op else { return Err(Refusal::NotPermitted) };
                return Ok(Command::Past { view: PastView::Single(view), mark, cache });
            }
            Extension::Path(path) => {
                if op != Extension::CARRIER || !(1..=PathLookup::MAX_NAMES).contains(&path.names.len()) {
                    return Err(Refusal::Invalid);
                }
                return Ok(match path.mark {
                    Some(mark) => Command::Past { view: PastView::Path(path), mark, cache: false },
                    None => Command::Op(op, Some(Modifier::Path(path))),
                });
            }
            Extension::Burst(Burst::Acquire) => Modifier::Acquire,
            Extension::Checked(expected) => Modifier::Checked(expected),
            Extension::Content(content) => Modifier::Content(content),
            Extension::Continue { mark, ino } => Modifier::Continue { mark, ino },
            Extension::Folder(share) => Modifier::Folder(share),
            Extension::NoRecall => Modifier::NoRecall,
            Extension::Open => Modifier::Open,
            Extension::Overdraft => Modifier::Overdraft,
            Extension::Publish(publish) => Modifier::Publish(publish),
            Extension::Relocate(Relocate::Copy(pass)) => Modifier::RelocateCopy(pass),
            Extension::Relocate(Relocate::CopyFile { pass, content, atime }) => {
                Modifier::RelocateFile { pass, content, atime }
            }
            Extension::Relocate(Relocate::Commit(pass)) => Modifier::RelocateCommit(pass),
            Extension::Relocate(Relocate::Discard) => Modifier::RelocateDiscard,
            Extension::Reserved => Modifier::Reserved,
            Extension::Restore { mark, ino } => Modifier::Restore { mark, ino },
            Extension::Tmpfile => Modifier::Tmpfile,
            Extension::Whiteout { uid, gid } => Modifier::Whiteout { uid, gid },
            call if op == Extension::CARRIER => return Command::from_call(call),
            _ => return Err(Refusal::Invalid),
        };
        if modifier.fits(&op) { Ok(Command::Op(op, Some(modifier))) } else { Err(Refusal::Invalid) }
    }

    fn from_call(call: Extension) -> Result<Command, Refusal> {
        Ok(match call {
            Extension::Account(request) => Command::Account(request),
            Extension::Barrier => Command::Barrier,
            Extension::Batch(batch) => Command::Batch(batch.items().ok_or(Refusal::Invalid)?),
            Extension::Relocate(Relocate::Begin { pass, linked }) => Command::BeginRelocation { pass, linked },
            Extension::Burst(step) => Command::Burst(step),
            Extension::Feed(request) => Command::Feed(request),
            Extension::History(request) => Command::History(request),
            Extension::Relocate(Relocate::Preflight(call)) => Command::Preflight(call),
            Extension::Reclaim(files) => Command::Reclaim(files),
            _ => return Err(Refusal::NotUnderstood),
        })
    }

    fn into_wire(self) -> (Op, Option<Extension>) {
        let call = match self {
            Command::Op(op, modifier) => return (op, modifier.map(Modifier::into_wire)),
            Command::Past { view: PastView::Single(view), mark, cache } => {
                return (Op::View(view), Some(Extension::At { mark, cache }));
            }
            Command::Past { view: PastView::Path(path), .. } => Extension::Path(path),
            Command::Account(request) => Extension::Account(request),
            Command::Barrier => Extension::Barrier,
            Command::Batch(items) => Extension::Batch(Batch::new(&items)),
            Command::BeginRelocation { pass, linked } => Extension::Relocate(Relocate::Begin { pass, linked }),
            Command::Burst(step) => Extension::Burst(step),
            Command::Feed(request) => Extension::Feed(request),
            Command::History(request) => Extension::History(request),
            Command::Preflight(call) => Extension::Relocate(Relocate::Preflight(call)),
            Command::Reclaim(files) => Extension::Reclaim(files),
        };
        (Extension::CARRIER, Some(call))
    }
}

impl Modifier {
    fn fits(&self, op: &Op) -> bool {
        match self {
            Modifier::Acquire => matches!(op, Op::View(View::Getattr { .. })),
            Modifier::Checked(_) => matches!(op, Op::Upload(Upload::Rename { .. }) | Op::Delete(_)),
            Modifier::Content(_)
            | Modifier::Continue { .. }
            | Modifier::RelocateFile { .. }
            | Modifier::Restore { .. } => {
                matches!(op, Op::Upload(Upload::Create { .. }))
            }
            Modifier::Folder(_) => matches!(op, Op::Upload(Upload::Setattr { .. })),
            Modifier::NoRecall => matches!(op, Op::View(_)),
            Modifier::Open => matches!(op, Op::View(View::Lookup { .. })),
            Modifier::RelocateCopy(_) | Modifier::RelocateCommit(_) | Modifier::RelocateDiscard => {
                matches!(op, Op::Upload(_) | Op::Delete(_))
            }
            Modifier::Overdraft => matches!(op, Op::Upload(Upload::SetXattr { .. })),
            Modifier::Path(_) => *op == Extension::CARRIER,
            Modifier::Publish(publish) => match publish.content {
                NewContent::Temporary { .. } => {
                    matches!(op, Op::Upload(Upload::Rename { how: RenameHow::Replace, .. }))
                }
                NewContent::Inline { .. } | NewContent::Copy { .. } => matches!(op, Op::Upload(Upload::Create { .. })),
            },
            Modifier::Reserved => matches!(op, Op::Upload(Upload::Clone { .. })) || *op == Extension::CARRIER,
            Modifier::Tmpfile => matches!(op, Op::Upload(Upload::Create { .. } | Upload::Link { .. })),
            Modifier::Whiteout { .. } => matches!(op, Op::Upload(Upload::Rename { .. })),
        }
    }

    fn into_wire(self) -> Extension {
        match self {
            Modifier::Acquire => Extension::Burst(Burst::Acquire),
            Modifier::Checked(expected) => Extension::Checked(expected),
            Modifier::Content(content) => Extension::Content(content),
            Modifier::Continue { mark, ino } => Extension::Continue { mark, ino },
            Modifier::Folder(share) => Extension::Folder(share),
            Modifier::NoRecall => Extension::NoRecall,
            Modifier::Open => Extension::Open,
            Modifier::Overdraft => Extension::Overdraft,
            Modifier::Path(path) => Extension::Path(path),
            Modifier::Publish(publish) => Extension::Publish(publish),
            Modifier::RelocateCopy(pass) => Extension::Relocate(Relocate::Copy(pass)),
            Modifier::RelocateFile { pass, content, atime } => {
                Extension::Relocate(Relocate::CopyFile { pass, content, atime })
            }
            Modifier::RelocateCommit(pass) => Extension::Relocate(Relocate::Commit(pass)),
            Modifier::RelocateDiscard => Extension::Relocate(Relocate::Discard),
            Modifier::Reserved => Extension::Reserved,
            Modifier::Restore { mark, ino } => Extension::Restore { mark, ino },
            Modifier::Tmpfile => Extension::Tmpfile,
            Modifier::Whiteout { uid, gid } => Extension::Whiteout { uid, gid },
        }
    }
}

impl From<ClientRequest> for StoredRequest {
    fn from(request: ClientRequest) -> StoredRequest {
        let ClientRequest { command, payload, sent, time, request_at, local, then, seen, done_in, assumes, .. } =
            request;
        let (op, extension) = command.into_wire();
        let extension = if assumes.is_some() { Some(extension) } else { extension.map(Some) };
        StoredRequest { op, payload, sent, time, request_at, local, then, seen, done_in, extension, assumes }
    }
}

impl TryFrom<StoredRequest> for ClientRequest {
    type Error = &'static str;

    fn try_from(stored: StoredRequest) -> Result<ClientRequest, Self::Error> {
        let StoredRequest { op, payload, sent, time, request_at, local, then, seen, done_in, extension, assumes } =
            stored;
        let command =
            Command::from_wire(op, extension.flatten()).or(Err("a queued request has an invalid extension"))?;
        Ok(ClientRequest {
            command,
            payload,
            sent,
            time,
            request_at,
            local,
            then,
            seen,
            done_in,
            assumes,
            flushed: None,
            lender: None,
        })
    }
}

pub fn respond(result: Result<Response, Refusal>) -> OpResult {
    let payload = result.as_ref().map(Response::encode).unwrap_or_default();
    (result.map(|_| Outcome::Done), payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(op: Op, extension: Extension, local: bool, version: u32) -> Option<Refusal> {
        let request = Request { local, ..Request::bare(Acked::default(), Time::default(), op) };
        DecodedRequest::new(request, Some(extension), version).err()
    }

    #[test]
    fn an_extension_must_fit_its_operation_and_the_version() {
        let getattr = || Op::View(View::Getattr { ino: Ino(1) });
        assert_eq!(decode(getattr(), Extension::NoRecall, false, 3), None);
        assert_eq!(decode(getattr(), Extension::NoRecall, false, 2), Some(Refusal::NotUnderstood));
        assert_eq!(decode(getattr(), Extension::NoRecall, true, 3), Some(Refusal::Invalid));
        assert_eq!(decode(getattr(), Extension::Open, false, 3), Some(Refusal::NotUnderstood));
        assert_eq!(decode(getattr(), Extension::Open, false, 4), Some(Refusal::Invalid));
        assert_eq!(decode(getattr(), Extension::Barrier, false, 3), Some(Refusal::Invalid));
        assert_eq!(decode(getattr(), Extension::Tmpfile, false, 3), Some(Refusal::Invalid));
    }

    #[test]
    fn a_queued_call_keeps_its_stored_form_and_size() {
        let (time, none) = (Time::default(), None::<()>);
        let fields = (
            Extension::CARRIER,
            Bytes::new(),
            time,
            time,
            Position::default(),
            false,
            [(); 0],
            none,
            none,
            Extension::Barrier,
        );
        let stored = rmp_serde::to_vec(&fields).unwrap();
        let request: ClientRequest = proto::msgpack::decode(&stored).unwrap();
        assert!(request.is_barrier() && request.op().is_none());
        assert_eq!(request.bytes(), Extension::CARRIER.bytes() as u64);
        assert_eq!(rmp_serde::to_vec(&request).unwrap(), stored);
    }
}
