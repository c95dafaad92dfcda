//! Records a run's events in one total order: applied requests, submitted changes and the results of operations. A
//! `moment` is a logical time in that order.

use super::bus::Bus;
use super::check::FIRST_EPOCH;
use super::counting::Counted;
use super::model::Times;
use super::plan::Range;
use bytes::Bytes;
use kfs_base::mutex::lock;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::{FileKind, Op, Outcome, PerResource, Piece, Quota, Refusal, Resource, Source, Upload};
use proto::simulation::Observation;
use proto::{Position, SessionId, Time};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::sync::watch;

thread_local! {
    /// Which operation of the workload is being polled.
    static OPERATION: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The client number that `client_clock` encoded in a timestamp.
fn client_of(time: Time) -> u32 {
    time.nanos % 1_000_000 / 10_000
}

/// The event record that all tasks of one run share.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Inner>>, Option<Bus>);

#[derive(Default)]
pub struct Inner {
    /// The logical clock, incremented for every event.
    moment: u64,
    /// The number of the next `Step::InTurn` that may run.
    turn: watch::Sender<u32>,
    pub applied: BTreeMap<Position, Applied>,
    /// Changes that the state machine queued, with the logical time at which it first did.
    pub waited: BTreeMap<ChangeId, u64>,
    pub hashes: BTreeMap<Position, [u8; 32]>,
    pub operations: Vec<Operation>,
    /// The duration in virtual microseconds and the index of the slowest finished operation.
    pub longest: (u64, usize),
    /// Changes in the order in which clients submitted them.
    pub submitted: Vec<Submitted>,
    /// The logical times at which each client started or restarted.
    pub run_starts: BTreeMap<usize, Vec<u64>>,
    /// Fsyncs that have returned.
    pub synced: Vec<CompletedFsync>,
    pub write_spans: Vec<WriteSpan>,
    /// The logical time of the log loss, if any.
    pub log_lost: Option<u64>,
    /// The namespace's usage and reservations after each record.
    pub quota_usage: BTreeMap<Position, QuotaUsage>,
    /// Applied requests that a tail loss removed. Later records may reuse their positions.
    pub lost: BTreeMap<Position, Applied>,
    /// The end offsets of the shortened partitions right after the tail loss.
    pub ends: BTreeMap<(Topic, u32), u64>,
    /// The first violation found during the run.
    pub violation: Option<String>,
}

/// A namespace's quota, usage and reservations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    pub quota: Quota,
    pub used: PerResource<u64>,
    pub reserved: PerResource<u64>,
    pub overshoot: PerResource<u64>,
    /// Whether some session may not know of the quota yet.
    pub is_free: PerResource<bool>,
}

impl QuotaUsage {
    /// Usage plus reservations.
    pub fn full(&self, of: Resource) -> u64 {
        self.used[of] + self.reserved[of]
    }

    /// Usage plus the reservations that others cannot use.
    pub fn unavailable(&self, of: Resource) -> u64 {
        self.used[of] + self.reserved[of].saturating_sub(self.overshoot[of])
    }
}

/// Identifies a change by its timestamp, which is unique in the simulator. One flush may produce several write requests
/// with one timestamp; their content keys tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChangeId {
    time: Time,
    key: u64,
}

impl ChangeId {
    fn of(time: Time, op: &Op) -> ChangeId {
        let piece = match op {
            Op::Upload(Upload::Write { pieces, .. }) => pieces.first(),
            _ => None,
        };
        let key = piece.and_then(|piece| piece.key.wrapped.first_chunk()).map_or(0, |key| u64::from_le_bytes(*key));
        ChangeId { time, key }
    }

    /// The client that made the change.
    pub fn client(self) -> u32 {
        client_of(self.time)
    }
}

/// A request that the state machine applied, with its result.
pub struct Applied {
    pub moment: u64,
    pub session: SessionId,
    pub number: u64,
    pub id: ChangeId,
    pub op: Op,
    pub payload: Bytes,
    /// The client's timestamp. `time` is the one that the server used.
    pub sent: Time,
    pub time: Time,
    /// Whether the change was completed locally under a delegation that was still valid.
    pub local: bool,
    /// For a replay: the log position that the mount had seen when it acknowledged the change.
    pub seen: Option<Position>,
    pub result: Result<Outcome, Refusal>,
}

/// A change as its client submitted it.
pub struct Submitted {
    pub moment: u64,
    pub id: ChangeId,
    pub operation: Option<usize>,
    /// The inode, if the change is a write.
    pub writes: Option<u64>,
    /// The run of the client that submitted the change; each restart begins a new run.
    pub client_run: usize,
    /// The change is valid in one session only, so it may never be applied.
    pub is_bound: bool,
    /// The change was completed locally under a delegation.
    pub is_local: bool,
}

/// A period during which at least one program of a mount had a file open for writing.
pub struct WriteSpan {
    pub client: usize,
    pub ino: u64,
    pub begun: u64,
    /// When the last writer closed the file. Stays `None` if a writer failed or its written bytes are unknown.
    pub ended: Option<u64>,
    /// The writes, in the order in which the kernel serialised them.
    pub calls: Vec<Call>,
}

/// A write(2) that has returned.
#[derive(Clone)]
pub struct Call {
    pub begun: u64,
    pub returned: u64,
    /// `None` for an append.
    pub offset: Option<u64>,
    pub bytes: Arc<[u8]>,
}

/// An fsync that has returned.
pub struct CompletedFsync {
    pub client: usize,
    pub ino: u64,
    pub begun: u64,
    pub returned: u64,
    /// The end offset of the namespace's partition when the fsync returned.
    pub log_end: u64,
    /// The program's writes before the fsync.
    pub calls: Vec<Call>,
}

/// One operation of the workload.
pub struct Operation {
    pub client: usize,
    pub text: String,
    pub invoked: u64,
    /// The start time in virtual microseconds, advanced by the operation's deliberate sleeps.
    pub timed_from_us: u64,
    /// The logical time of the result. Stays `None` if the client was killed first.
    pub returned: Option<u64>,
    /// The operation waits for other clients, so no time limit applies.
    pub waits: bool,
    pub found: Found,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// No result to check, for example because the client was killed.
    Nothing,
    Failed(Failure),
    /// A change, which the server agreed to or refused.
    Changed(Result<(), Refusal>),
    /// A successful fallocate that makes the file reach `end`.
    Extended {
        ino: u64,
        end: u64,
    },
    /// A change that the mount refused locally because of one of these directory entries.
    Refused {
        refusal: Refusal,
        names: Vec<(u64, Vec<u8>)>,
    },
    Entry {
        dir: u64,
        name: Vec<u8>,
        entry: Option<Entry>,
    },
    Inode {
        ino: u64,
        entry: Option<Entry>,
    },
    Names {
        dir: u64,
        names: BTreeMap<Vec<u8>, u64>,
    },
    /// The bytes read from a range.
    Content {
        ino: u64,
        range: Range,
        content: Vec<u8>,
    },
    /// The value of [`TEST_XATTR`](super::work::TEST_XATTR).
    Mark {
        ino: u64,
        mark: Option<Vec<u8>>,
    },
    /// The operation ended the write span with this index. All writes of the span are acknowledged.
    Written {
        spell: usize,
    },
    /// The number in the shared file, under a lock.
    Counted(Counted),
}

/// An error that says nothing about the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The operation timed out.
    NoAnswer,
    NoContent,
    NoRoom,
    /// An earlier write could not be stored.
    Lost,
    /// The inode's file type differs from the one that its lookup returned.
    OtherKind(u64),
    /// An error that no injected fault explains.
    Other(String),
}

/// The inode attributes that the checker compares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub ino: u64,
    pub kind: FileKind,
    pub mode: u32,
    pub nlink: u32,
    /// A file's size, if the mount had no unsent writes that could affect it.
    pub size: Option<u64>,
    /// A file's size, if unsent writes could affect it.
    pub own_size: Option<u64>,
    /// `None` if unsent writes could affect the timestamps.
    pub times: Option<Times>,
}

impl Found {
    /// A summary for the trace.
    pub fn short(&self) -> String {
        match self {
            Found::Content { ino, content, .. } => {
                let hash = blake3::hash(content).to_hex();
                format!("inode {ino} with {} bytes, {}", content.len(), &hash[..8])
            }
            Found::Entry { entry: None, .. } => "nothing there".to_owned(),
            Found::Entry { entry: Some(entry), .. } => format!("{entry:?}"),
            other => format!("{other:?}"),
        }
    }
}

impl History {
    /// A history that also writes operations to the bus's trace.
    pub fn traced(bus: Bus) -> History {
        History(Arc::default(), Some(bus))
    }

    /// Virtual microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        self.1.as_ref().map_or(0, Bus::now_us)
    }

    /// Watches the number of the next `Step::InTurn` that may run.
    pub fn turns(&self) -> watch::Receiver<u32> {
        self.lock().turn.subscribe()
    }

    /// Lets the `Step::InTurn` steps up to `turn` run.
    pub fn pass_to(&self, turn: u32) {
        self.lock().turn.send_modify(|now| *now = turn.max(*now));
    }

    /// Records an event from the product code. This is the callback for [`proto::simulation::observe`].
    pub fn observe(&self, seen: &Observation<'_>) {
        let mut inner = self.lock();
        inner.moment += 1;
        let moment = inner.moment;
        match seen {
            Observation::Applied { at, session, number, sent, time, op, payload, local, seen, result, .. } => {
                if let Some(known) = inner.applied.get(at) {
                    if known.result != **result || known.op != **op {
                        let text = format!("at {at} one machine gave {:?}, another {result:?}", known.result);
                        inner.violated(text);
                    }
                    return;
                }
                let applied = Applied {
                    moment,
                    session: *session,
                    number: number.0,
                    id: ChangeId::of(*sent, op),
                    op: (*op).clone(),
                    payload: (*payload).clone(),
                    sent: *sent,
                    time: *time,
                    local: *local,
                    seen: *seen,
                    result: (*result).clone(),
                };
                inner.applied.insert(*at, applied);
            }
            Observation::Waits { sent, op } => {
                inner.waited.entry(ChangeId::of(*sent, op)).or_insert(moment);
            }
            Observation::Room { at, quota, used, reserved, overshoot, is_free, .. } => {
                let room = QuotaUsage {
                    quota: *quota,
                    used: *used,
                    reserved: *reserved,
                    overshoot: *overshoot,
                    is_free: *is_free,
                };
                inner.quota_usage.insert(*at, room);
            }
            Observation::Hash { at, hash } => {
                if let Some(known) = inner.hashes.insert(*at, *hash)
                    && known != *hash
                {
                    inner.violated(format!("two machines differ after {at}"));
                }
            }
            Observation::Entered { time, op, is_bound, is_local } => {
                if op.outlives_session() {
                    let writes = match op {
                        Op::Upload(Upload::Write { ino, .. }) => Some(ino.0),
                        _ => None,
                    };
                    let client_run = inner.client_run(client_of(*time) as usize, moment);
                    let (id, is_bound, is_local) = (ChangeId::of(*time, op), *is_bound, *is_local);
                    // A write that follows a permanently lost write is withdrawn after its submission.
                    for earlier in inner.submitted.iter_mut().filter(|earlier| is_bound && earlier.id == id) {
                        earlier.is_bound = true;
                    }
                    let operation = OPERATION.get();
                    inner.submitted.push(Submitted { moment, id, operation, writes, client_run, is_bound, is_local });
                }
            }
        }
    }

    /// Records a log loss. For a tail loss, `ends` has the new end offsets.
    pub fn log_is_lost(&self, ends: &BTreeMap<(Topic, u32), u64>) {
        let mut inner = self.lock();
        inner.moment += 1;
        inner.log_lost = Some(inner.moment);
        inner.ends = ends.clone();
        let is_lost = |at: &Position| {
            let end = ends.get(&(Topic::Requests, at.partition));
            end.is_some_and(|end| at.offset >= *end)
        };
        let (lost, applied) = std::mem::take(&mut inner.applied).into_iter().partition(|(at, _)| is_lost(at));
        (inner.lost, inner.applied) = (lost, applied);
        inner.hashes.retain(|at, _| !is_lost(at));
    }

    /// Whether a tail loss removed an applied write to this file.
    pub fn has_lost_write(&self, to: u64) -> bool {
        self.lock().lost.values().any(|lost| matches!(lost.op, Op::Upload(Upload::Write { ino, .. }) if ino.0 == to))
    }

    /// The files into which a chunk matching `is_such` was written or cloned.
    pub fn files_with(&self, is_such: impl Fn(&ChunkName) -> bool) -> BTreeSet<u64> {
        let inner = self.lock();
        let mut applied: Vec<&Applied> = inner.applied.values().chain(inner.lost.values()).collect();
        applied.sort_by_key(|applied| applied.moment);
        let has_such = |piece: &Piece| matches!(&piece.source, Source::Chunk(name) if is_such(name));
        let mut files = BTreeSet::new();
        for applied in applied.into_iter().filter(|applied| applied.result.is_ok()) {
            files.extend(match &applied.op {
                Op::Upload(Upload::Write { ino, pieces, .. }) if pieces.iter().any(has_such) => Some(ino.0),
                Op::Upload(Upload::Merge { ino, piece, .. }) if has_such(piece) => Some(ino.0),
                Op::Upload(Upload::Clone { from, to, .. }) if files.contains(&from.ino.0) => Some(to.0),
                _ => None,
            });
        }
        files
    }

    /// Records a client's start or restart.
    pub fn client_started(&self, client: usize) {
        let mut inner = self.lock();
        inner.moment += 1;
        let moment = inner.moment;
        inner.run_starts.entry(client).or_default().push(moment);
    }

    /// Records a successful fsync that started at the logical time `begun`.
    pub fn synced(&self, client: usize, (partition, ino): (u32, u64), begun: u64, calls: Vec<Call>) {
        let (returned, log_end) = (self.moment(), self.1.as_ref().map_or(0, |bus| bus.end(Topic::Requests, partition)));
        self.lock().synced.push(CompletedFsync { client, ino, begun, returned, log_end, calls });
    }

    /// Starts a write span and returns its index.
    pub fn write_span(&self, client: usize, ino: u64) -> usize {
        let begun = self.moment();
        let mut inner = self.lock();
        inner.write_spans.push(WriteSpan { client, ino, begun, ended: None, calls: Vec::new() });
        inner.write_spans.len() - 1
    }

    /// Whether the client has submitted a change that is not yet applied. With `synced`, only locally completed changes
    /// that precede a finished fsync count.
    pub fn is_busy(&self, client: usize, synced: bool) -> bool {
        let inner = self.lock();
        let last_synced = inner.synced.iter().rfind(|synced| synced.client == client).map_or(0, |synced| synced.begun);
        inner.submitted.iter().rev().take(4).any(|submitted| {
            submitted.id.client() as usize == client
                && (!synced || submitted.is_local && submitted.moment < last_synced)
                && !inner.applied.values().rev().take(20).any(|applied| applied.id == submitted.id)
        })
    }

    /// Advances the logical clock and returns its value.
    pub fn moment(&self) -> u64 {
        let mut inner = self.lock();
        inner.moment += 1;
        inner.moment
    }

    /// Whether the current operation has submitted a change.
    pub fn has_submitted(&self) -> bool {
        self.lock().submitted.iter().rev().any(|submitted| submitted.operation == OPERATION.get())
    }

    /// Records the start of an operation and returns its index.
    pub fn invoked(&self, client: usize, text: String) -> usize {
        let mut inner = self.lock();
        inner.moment += 1;
        let invoked = inner.moment;
        let timed_from_us = self.now_us();
        if let Some(bus) = &self.1 {
            bus.trace(format_args!("client{client} {text} [{}]", inner.operations.len()));
        }
        let (returned, waits, found) = (None, false, Found::Nothing);
        inner.operations.push(Operation { client, text, invoked, timed_from_us, returned, waits, found });
        inner.operations.len() - 1
    }

    /// Exempts an operation from the time limit, because it waits for other clients.
    pub fn waits(&self, operation: usize) {
        self.lock().operations[operation].waits = true;
    }

    /// Excludes a deliberate sleep from the current operation's duration.
    pub fn exclude_sleep(&self, ms: u32) {
        if let Some(operation) = OPERATION.get() {
            self.lock().operations[operation].timed_from_us += u64::from(ms) * 1000;
        }
    }

    /// Records an operation's result.
    pub fn returned(&self, operation: usize, found: Found) {
        let mut inner = self.lock();
        inner.moment += 1;
        let moment = inner.moment;
        if let Some(bus) = self.1.as_ref().filter(|bus| bus.is_traced()) {
            let client = inner.operations[operation].client;
            bus.trace(format_args!("client{client} [{operation}] {}", found.short()));
        }
        let took_us = self.now_us() - inner.operations[operation].timed_from_us;
        if took_us > inner.longest.0 && !inner.operations[operation].waits {
            inner.longest = (took_us, operation);
        }
        let operation = &mut inner.operations[operation];
        operation.returned = Some(moment);
        operation.found = found;
    }

    pub fn violated(&self, text: String) {
        self.lock().violated(text);
    }

    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }
}

impl Inner {
    /// Records a violation, unless there already is one.
    pub fn violated(&mut self, text: String) {
        self.violation.get_or_insert(text);
    }

    /// How often the client had started before `moment`.
    pub fn client_run(&self, client: usize, moment: u64) -> usize {
        self.run_starts.get(&client).map_or(0, |run_starts| run_starts.partition_point(|born| *born < moment))
    }

    /// Whether two creates got this inode number, which only a tail loss can cause.
    pub fn is_allocated_twice(&self, ino: u64) -> bool {
        let gives = |applied: &&Applied| match (&applied.op, &applied.result) {
            (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) => attr.ino.0 == ino,
            (Op::Upload(Upload::Create { new, .. }), _) => new.ino.is_some_and(|given| given.0 == ino),
            _ => false,
        };
        let creates = self.applied.values().chain(self.lost.values()).filter(gives);
        self.log_lost.is_some() && creates.map(|applied| applied.id).collect::<BTreeSet<_>>().len() > 1
    }

    /// Whether the client no longer relied on a lost log at `moment`: no log was lost, or one of its requests had been
    /// applied in the new epoch.
    pub fn is_past_loss(&self, client: usize, moment: u64) -> bool {
        let heard = |(at, applied): (&Position, &Applied)| {
            at.epoch > FIRST_EPOCH && applied.id.client() as usize == client && applied.moment < moment
        };
        self.log_lost.is_none() || self.applied.iter().any(heard)
    }
}

/// Runs `work`, attributing the changes that it submits to `operation`.
pub async fn as_operation<T>(operation: usize, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(move |context| {
        let before = OPERATION.replace(Some(operation));
        let polled = work.as_mut().poll(context);
        OPERATION.set(before);
        polled
    })
    .await
}
