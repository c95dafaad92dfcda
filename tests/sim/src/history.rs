//! What a run has seen: what machines did with each request, what clients entered,
//! and what each operation of the workload gave, all in one order.

use super::bus::Bus;
use super::check::FIRST_EPOCH;
use super::counting::Counted;
use super::model::Times;
use super::plan::Range;
use bytes::Bytes;
use proto::chunk::ChunkName;
use proto::log::Topic;
use proto::message::{Each, FileKind, Op, Outcome, Piece, Quota, Refusal, Resource, Source, Upload};
use proto::simulation::Seen;
use proto::{Position, SessionId, Time};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

thread_local! {
    /// Which operation of the workload is being polled.
    static OPERATION: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Which client's clock showed this; see `cluster.rs`.
fn client_of(time: Time) -> u32 {
    time.nanos % 1_000_000 / 10_000
}

/// Shared by everything in one run.
#[derive(Clone, Default)]
pub struct History(Arc<Mutex<Inner>>, Option<Bus>);

#[derive(Default)]
pub struct Inner {
    /// Counts everything that is told here.
    moment: u64,
    /// Whose turn it is, among steps that take turns.
    turn: watch::Sender<u32>,
    pub applied: BTreeMap<Position, Applied>,
    /// Changes that have waited in a machine, each with the moment at which it first did.
    pub waited: BTreeMap<ChangeId, u64>,
    pub hashes: BTreeMap<Position, [u8; 32]>,
    pub operations: Vec<Operation>,
    /// How many virtual microseconds one of them took that has ended, and which one.
    pub longest: (u64, usize),
    /// Changes in the order in which clients entered them, each with its client's number.
    pub submitted: Vec<Submitted>,
    /// When clients began their lives.
    pub run_starts: BTreeMap<usize, Vec<u64>>,
    /// Fsyncs that have returned.
    pub synced: Vec<CompletedFsync>,
    pub write_spans: Vec<WriteSpan>,
    /// When the log lost what it held.
    pub log_lost: Option<u64>,
    /// What the namespace held and had reserved after each record.
    pub quota_usage: BTreeMap<Position, QuotaUsage>,
    /// What had been applied of the ends that partitions lost: others may come to stand in their places.
    pub lost: BTreeMap<Position, Applied>,
    /// Where those ended then.
    pub ends: BTreeMap<(Topic, u32), u64>,
    /// The first thing that cannot be.
    pub violation: Option<String>,
}

/// What a namespace held and had reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaUsage {
    pub quota: Quota,
    pub used: Each<u64>,
    pub reserved: Each<u64>,
    /// Some session may not have heard of the quota.
    pub is_free: Each<bool>,
}

impl QuotaUsage {
    /// What others cannot have.
    pub fn full(&self, of: Resource) -> u64 {
        self.used[of] + self.reserved[of]
    }
}

/// What tells a change from every other one: simulated clocks never show the same time twice, and what
/// was written to one file up to then may leave in several requests, whose contents have keys of their own.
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

    /// The client whose clock it was.
    pub fn client(self) -> u32 {
        client_of(self.time)
    }
}

/// What a machine did with a request at its place.
pub struct Applied {
    pub moment: u64,
    pub session: SessionId,
    pub number: u64,
    pub id: ChangeId,
    pub op: Op,
    pub payload: Bytes,
    /// Its client's time, and the one that counts.
    pub sent: Time,
    pub time: Time,
    /// Its program had been answered, under a delegation that counts.
    pub local: bool,
    /// If it was entered again: what its mount had heard of when its program was answered.
    pub seen: Option<Position>,
    pub result: Result<Outcome, Refusal>,
}

/// A change as its client entered it.
pub struct Submitted {
    pub moment: u64,
    pub id: ChangeId,
    pub operation: Option<usize>,
    /// The file, if it writes to one.
    pub writes: Option<u64>,
    /// Which of its client's lives entered it.
    pub client_run: usize,
    /// It may be applied in one session only, so it may be missing.
    pub is_bound: bool,
    /// Its program was answered at once, under a delegation.
    pub is_local: bool,
}

/// A time in which programs of one mount had a file open to write to it, one or several.
pub struct WriteSpan {
    pub client: usize,
    pub ino: u64,
    pub begun: u64,
    /// When the last of them had closed it. `None` for ever if one has failed, or does not know what it has written.
    pub ended: Option<u64>,
    /// In the order in which the kernel let them through.
    pub calls: Vec<Call>,
}

/// A write(2) that has returned.
#[derive(Clone)]
pub struct Call {
    pub begun: u64,
    pub returned: u64,
    /// `None` at the file's end.
    pub offset: Option<u64>,
    pub bytes: Arc<[u8]>,
}

/// An fsync that has returned.
pub struct CompletedFsync {
    pub client: usize,
    pub ino: u64,
    pub begun: u64,
    pub returned: u64,
    /// Where its namespace's partition ended then.
    pub log_end: u64,
    /// What its program had written.
    pub calls: Vec<Call>,
}

/// One operation of the workload.
pub struct Operation {
    pub client: usize,
    pub text: String,
    pub invoked: u64,
    /// When it began, in virtual microseconds, and later by the time that it has let pass itself.
    pub timed_from_us: u64,
    /// `None` while it has no result, and for ever if its client was killed.
    pub returned: Option<u64>,
    /// It waits for what others do, however long they take.
    pub waits: bool,
    pub found: Found,
}

/// What an operation gave.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// Nothing is known: its client was killed, say.
    Nothing,
    Failed(Failure),
    /// A change, which the server agreed to or refused.
    Changed(Result<(), Refusal>),
    /// A change that its mount has refused for what stands under one of its names, each in a directory.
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
    /// What there is of a range.
    Content {
        ino: u64,
        range: Range,
        content: Vec<u8>,
    },
    /// What [`MARK`](super::work::MARK) is set to.
    Mark {
        ino: u64,
        mark: Option<Vec<u8>>,
    },
    /// It has ended a spell, by number: all that was written in that has been answered for.
    Written {
        spell: usize,
    },
    /// The number in the shared file, under a lock.
    Counted(Counted),
}

/// An error that says nothing about the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// In time.
    NoAnswer,
    NoContent,
    NoRoom,
    /// What was written before could not be stored.
    Lost,
    /// This inode is not of the kind that it was found to be.
    OtherKind(u64),
    /// No fault explains it.
    Other(String),
}

/// What is compared of an inode's attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub ino: u64,
    pub kind: FileKind,
    pub mode: u32,
    pub nlink: u32,
    /// Of a file, if nothing that is written here may be shown in it before the server has it.
    pub size: Option<u64>,
    /// Of a file otherwise.
    pub own_size: Option<u64>,
    /// Of a file, as `size`.
    pub times: Option<Times>,
}

impl Found {
    /// For people.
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
    /// One that writes operations into the bus's trace.
    pub fn traced(bus: Bus) -> History {
        History(Arc::default(), Some(bus))
    }

    /// Virtual microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        self.1.as_ref().map_or(0, Bus::now_us)
    }

    /// Tells whose turn it is.
    pub fn turns(&self) -> watch::Receiver<u32> {
        self.lock().turn.subscribe()
    }

    /// It is this one's turn now, unless that has passed.
    pub fn pass_to(&self, turn: u32) {
        self.lock().turn.send_modify(|now| *now = turn.max(*now));
    }

    /// Takes in what the real code tells. To be given to [`proto::simulation::observe`].
    pub fn observe(&self, seen: &Seen<'_>) {
        let mut inner = self.lock();
        inner.moment += 1;
        let moment = inner.moment;
        match seen {
            Seen::Applied { at, session, number, sent, time, op, payload, local, seen, result, .. } => {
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
            Seen::Waits { sent, op } => {
                inner.waited.entry(ChangeId::of(*sent, op)).or_insert(moment);
            }
            Seen::Room { at, quota, used, reserved, is_free, .. } => {
                let room = QuotaUsage { quota: *quota, used: *used, reserved: *reserved, is_free: *is_free };
                inner.quota_usage.insert(*at, room);
            }
            Seen::Hash { at, hash } => {
                if let Some(known) = inner.hashes.insert(*at, *hash)
                    && known != *hash
                {
                    inner.violated(format!("two machines differ after {at}"));
                }
            }
            Seen::Entered { time, op, is_bound, is_local } => {
                if op.outlives_session() {
                    let writes = match op {
                        Op::Upload(Upload::Write { ino, .. }) => Some(ino.0),
                        _ => None,
                    };
                    let client_run = inner.client_run(client_of(*time) as usize, moment);
                    let (id, is_bound, is_local) = (ChangeId::of(*time, op), *is_bound, *is_local);
                    // A write behind one that is lost for good is withdrawn later.
                    for earlier in inner.submitted.iter_mut().filter(|earlier| is_bound && earlier.id == id) {
                        earlier.is_bound = true;
                    }
                    let operation = OPERATION.get();
                    inner.submitted.push(Submitted { moment, id, operation, writes, client_run, is_bound, is_local });
                }
            }
        }
    }

    /// The log has lost what it held, or only all that stood after these ends of partitions.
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

    /// Whether a write to this file that had been applied stood in an end that the log has lost.
    pub fn has_lost_write(&self, to: u64) -> bool {
        self.lock().lost.values().any(|lost| matches!(lost.op, Op::Upload(Upload::Write { ino, .. }) if ino.0 == to))
    }

    /// The files that such an upload was written or copied to.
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

    /// A client begins another life.
    pub fn client_started(&self, client: usize) {
        let mut inner = self.lock();
        inner.moment += 1;
        let moment = inner.moment;
        inner.run_starts.entry(client).or_default().push(moment);
    }

    /// An fsync that was begun at a moment has returned.
    pub fn synced(&self, client: usize, (partition, ino): (u32, u64), begun: u64, calls: Vec<Call>) {
        let (returned, log_end) = (self.moment(), self.1.as_ref().map_or(0, |bus| bus.end(Topic::Requests, partition)));
        self.lock().synced.push(CompletedFsync { client, ino, begun, returned, log_end, calls });
    }

    /// A spell begins; gives its number.
    pub fn write_span(&self, client: usize, ino: u64) -> usize {
        let begun = self.moment();
        let mut inner = self.lock();
        inner.write_spans.push(WriteSpan { client, ino, begun, ended: None, calls: Vec::new() });
        inner.write_spans.len() - 1
    }

    /// Whether a client has entered a change that no machine has executed yet; with `synced` one that it has answered
    /// itself, and an fsync that was begun since has returned.
    pub fn is_busy(&self, client: usize, synced: bool) -> bool {
        let inner = self.lock();
        let last_synced = inner.synced.iter().rfind(|synced| synced.client == client).map_or(0, |synced| synced.begun);
        inner.submitted.iter().rev().take(4).any(|submitted| {
            submitted.id.client() as usize == client
                && (!synced || submitted.is_local && submitted.moment < last_synced)
                && !inner.applied.values().rev().take(20).any(|applied| applied.id == submitted.id)
        })
    }

    /// Now, in the order of all that is told.
    pub fn moment(&self) -> u64 {
        let mut inner = self.lock();
        inner.moment += 1;
        inner.moment
    }

    /// Whether the operation that asks has entered a change.
    pub fn has_submitted(&self) -> bool {
        self.lock().submitted.iter().rev().any(|submitted| submitted.operation == OPERATION.get())
    }

    /// An operation begins.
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

    /// How long an operation takes is up to others.
    pub fn waits(&self, operation: usize) {
        self.lock().operations[operation].waits = true;
    }

    /// The operation that is being polled has let this time pass by itself, which is no pause.
    pub fn exclude_sleep(&self, ms: u32) {
        if let Some(operation) = OPERATION.get() {
            self.lock().operations[operation].timed_from_us += u64::from(ms) * 1000;
        }
    }

    /// It has a result.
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// The first violation counts.
    pub fn violated(&mut self, text: String) {
        self.violation.get_or_insert(text);
    }

    /// Which of its lives a client was in at a moment.
    pub fn client_run(&self, client: usize, moment: u64) -> usize {
        self.run_starts.get(&client).map_or(0, |run_starts| run_starts.partition_point(|born| *born < moment))
    }

    /// Whether two creates have had this number, which only a lost end brings about.
    pub fn is_allocated_twice(&self, ino: u64) -> bool {
        let gives = |applied: &&Applied| match (&applied.op, &applied.result) {
            (Op::Upload(Upload::Create { .. }), Ok(Outcome::Entry(attr))) => attr.ino.0 == ino,
            (Op::Upload(Upload::Create { new, .. }), _) => new.ino.is_some_and(|given| given.0 == ino),
            _ => false,
        };
        let creates = self.applied.values().chain(self.lost.values()).filter(gives);
        self.log_lost.is_some() && creates.map(|applied| applied.id).collect::<BTreeSet<_>>().len() > 1
    }

    /// Whether a client trusted nothing from a lost log at a moment: none was lost, or it had been heard in the new epoch.
    pub fn is_past_loss(&self, client: usize, moment: u64) -> bool {
        let heard = |(at, applied): (&Position, &Applied)| {
            at.epoch > FIRST_EPOCH && applied.id.client() as usize == client && applied.moment < moment
        };
        self.log_lost.is_none() || self.applied.iter().any(heard)
    }
}

/// Runs `work` so that what it enters is known to be this operation's.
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
