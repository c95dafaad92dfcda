//! Runs the core against the real state machine, over a log that loses, duplicates, delays and reorders records.
//!
//! Every change must be applied once and in order, and data under a lease must never be older than a change that
//! another client has finished. The seed determines a run.

mod joined;
mod ordering;
mod sessions;

use super::liveness::OFFLINE_MS;
use super::window::RESEND_FIRST_MS;
use super::*;
use crate::leases::{Grant, Leases};
use crate::types::MAX_WAITING;
use kfs_machine::Machine;
use kfs_machine::effect::Effect;
use kfs_machine::kv::MemoryKv;
use proto::chunk::{ChunkName, SealedValue, WrappedKey};
use proto::durability::{ChunkState, Query, Report};
use proto::frame::{Kind, frames};
use proto::keys::ClusterKey;
use proto::log::Topic;
use proto::message::{self, Op, Outcome, Refusal, SessionOp};
use proto::message::{AttrChange, FileKind, Lease, NewInode, Owner, ServerBody, ServerRecord, Ticket, UserName};
use proto::message::{Notification, NotificationBody};
use proto::message::{Piece, Source, Upload, View, WriteAt, XattrHow};
use proto::seal::{Context, Direction, Head, Key, seal};
use proto::{Epoch, Ino, LogTime, Name, NamespaceId, RunId, ServerId};
use proto::{NotificationNo, Position, Time};
use std::collections::BTreeMap;

const NAMESPACE: NamespaceId = NamespaceId(3);
const PARTITION: u32 = 3;
const EPOCH: Epoch = Epoch(1);
const TICK_MS: u64 = 500;
const LIMITS: SessionLimits = SessionLimits { window: 16, window_bytes: None, reference_ttl_ms: 24 * 3_600_000 };

/// Fault rates in percent of the records, and the longest delay.
#[derive(Clone, Copy)]
struct Faults {
    lost: u64,
    repeated: u64,
    delay_ms: u64,
    /// The chance in percent, per client and second, that the client freezes for up to 90 s.
    pause: u64,
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound.max(1)
    }

    fn percent(&mut self, chance: u64) -> bool {
        self.below(100) < chance
    }
}

/// A message in flight, or a scheduled login.
enum Event {
    ToLog {
        record: Bytes,
    },
    Appended {
        client: usize,
        session: SessionId,
        number: RequestNo,
        stored: bool,
    },
    Reply {
        client: usize,
        session: SessionId,
        number: RequestNo,
        request: [u8; 32],
        reply: Box<message::Reply>,
        payload: Bytes,
    },
    Notification {
        client: usize,
        session: SessionId,
        number: NotificationNo,
        body: NotificationBody,
    },
    Login {
        client: usize,
    },
}

struct TestSeal {
    key: Key,
    session: SessionId,
    ticket: Vec<u8>,
}

impl TestSeal {
    fn seal<T: serde::Serialize>(&self, kind: Kind, number: u64, body: &T, payload: &[u8]) -> Result<Bytes, SealError> {
        let head = Head { kind, namespace: NAMESPACE, epoch: EPOCH, sender: self.session.0, number };
        Ok(seal(&self.key, &head, &context(Direction::ToServer), body, payload)?.record)
    }
}

impl Seal for TestSeal {
    fn epoch(&self) -> Epoch {
        EPOCH
    }
    fn open(&mut self, body: &Open) -> Result<Bytes, SealError> {
        self.seal(Kind::Open, 0, body, &self.ticket)
    }
    fn envelope(&mut self, number: RequestNo, body: &Envelope, payload: &[u8]) -> Result<Bytes, SealError> {
        self.seal(Kind::Request, number.0, body, payload)
    }
    fn request(&mut self, number: RequestNo, body: &Request, payload: &[u8]) -> Result<Bytes, SealError> {
        self.seal(Kind::Request, number.0, body, payload)
    }
}

fn context(direction: Direction) -> Context {
    Context { direction, topic: Topic::Requests, partition: PARTITION, answers: None }
}

struct Token(u64);

/// The token of a caller that has given up.
const GONE: u64 = u64::MAX;

impl Waiter for Token {
    fn is_gone(&self) -> bool {
        self.0 == GONE
    }

    fn queued(&mut self, _: SessionId, _: RequestNo) {}
}

struct TestClient {
    core: Core<Token>,
    leases: Arc<Leases>,
    results: BTreeMap<u64, Result<Reply, CallError>>,
    next_token: u64,
    login_pending: bool,
    paused_until: u64,
}

struct Sim {
    random: Random,
    faults: Faults,
    now_ms: u64,
    events: BTreeMap<(u64, u64), Event>,
    next_event: u64,
    machine: Machine,
    kv: MemoryKv,
    offset: u64,
    secrets: Arc<ClusterKey>,
    run: RunId,
    server_number: u64,
    ticked_ms: u64,
    clients: Vec<TestClient>,
    sessions: u64,
}

impl Sim {
    fn new(seed: u64, clients: usize, faults: Faults) -> Sim {
        let secrets = Arc::new(ClusterKey::generate());
        let client = |_| {
            let leases = Arc::new(Leases::default());
            TestClient {
                core: Core::new(Arc::clone(&leases), Vec::new(), false),
                leases,
                results: BTreeMap::new(),
                next_token: 0,
                login_pending: false,
                paused_until: 0,
            }
        };
        let mut sim = Sim {
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
            faults,
            now_ms: 1_000,
            events: BTreeMap::new(),
            next_event: 0,
            machine: Machine::new(PARTITION, Arc::clone(&secrets)),
            kv: MemoryKv::default(),
            offset: 0,
            secrets,
            run: RunId([7; 16]),
            server_number: 0,
            ticked_ms: 0,
            clients: (0..clients).map(client).collect(),
            sessions: 0,
        };
        let epoch = ServerRecord::Epoch {
            server: ServerId([1; 16]),
            supports: 1,
            append_time: false,
            volatile: false,
            from: None,
            uploads_lost: false,
            is_restore: false,
        };
        sim.server_record(epoch);
        for client in 0..clients {
            sim.at(sim.now_ms, Event::Login { client });
            sim.clients[client].login_pending = true;
        }
        sim
    }

    fn at(&mut self, ms: u64, event: Event) {
        self.next_event += 1;
        self.events.insert((ms, self.next_event), event);
    }

    fn delay(&mut self) -> u64 {
        // The occasional long delay reorders records.
        let long = self.random.percent(5);
        1 + self.random.below(if long { self.faults.delay_ms } else { 1 + self.faults.delay_ms / 20 })
    }

    fn server_record(&mut self, record: ServerRecord) {
        let number = self.server_number;
        self.server_number += 1;
        let head = Head { kind: Kind::Server, namespace: NamespaceId(0), epoch: EPOCH, sender: self.run.0, number };
        let key = self.secrets.server_key(EPOCH);
        let record = seal(&key, &head, &context(Direction::ServerToLog), &ServerBody { record }, &[]).expect("seals");
        self.apply(record.record);
    }

    fn apply(&mut self, record: Bytes) {
        let offset = self.offset;
        self.offset += 1;
        let applied = self.machine.apply(&mut self.kv, offset, self.now_ms as i64, &record).expect("understood");
        for effect in applied.effects {
            match effect {
                Effect::Answer { to, number, request, answer: reply, payload, .. } => {
                    let payload = durability_report(&record, number).unwrap_or(payload);
                    self.send_to(to.session, |client, session| Event::Reply {
                        client,
                        session,
                        number,
                        request,
                        reply: Box::new(reply.clone()),
                        payload: payload.clone(),
                    });
                }
                Effect::SessionEnded { session, number, request, at, .. } => {
                    let result = Err(Refusal::SessionEnded);
                    let reply = message::Reply::bare(at, NotificationNo(0), result);
                    self.send_to(session, |client, session| Event::Reply {
                        client,
                        session,
                        number,
                        request,
                        reply: Box::new(reply.clone()),
                        payload: Bytes::new(),
                    });
                }
                Effect::Push { to, number, body } => {
                    self.send_to(to.session, |client, session| Event::Notification {
                        client,
                        session,
                        number,
                        body: body.clone(),
                    });
                }
                _ => {}
            }
        }
    }

    fn send_to(&mut self, session: SessionId, event: impl Fn(usize, SessionId) -> Event) {
        let client = usize::from(session.0[0]);
        let copies = self.copies();
        for _ in 0..copies {
            let ms = self.now_ms + self.delay();
            self.at(ms, event(client, session));
        }
    }

    fn copies(&mut self) -> usize {
        if self.random.percent(self.faults.lost) {
            0
        } else {
            1 + usize::from(self.random.percent(self.faults.repeated))
        }
    }

    fn act(&mut self, client: usize, step: impl FnOnce(&mut Core<Token>, u64, &mut Vec<Action<Token>>)) {
        let mut actions = Vec::new();
        step(&mut self.clients[client].core, self.now_ms, &mut actions);
        for action in actions {
            match action {
                Action::Send { number, frame, .. } => {
                    let copies = self.copies();
                    for _ in 0..copies {
                        let ms = self.now_ms + self.delay();
                        self.at(ms, Event::ToLog { record: frame.clone() });
                    }
                    let session = self.clients[client].core.session().expect("records are sent in a session");
                    // The log may say that it failed although it has not, and the other way round.
                    let stored = !self.random.percent(self.faults.lost);
                    let ms = self.now_ms + self.delay();
                    self.at(ms, Event::Appended { client, session, number, stored });
                }
                Action::Done { entry, result } => {
                    if let Some(Token(token)) = entry.waiter {
                        let twice = self.clients[client].results.insert(token, result);
                        assert!(twice.is_none(), "a request ended twice");
                    }
                }
                Action::WantSession => self.want_session(client),
                // There is one epoch here.
                Action::UploadStaleChunks => panic!("content of another epoch is wanted"),
                Action::NotSent(_)
                | Action::Released(_)
                | Action::Repair(_)
                | Action::Replaying { .. }
                | Action::Opened { .. }
                | Action::Invalidate(_)
                | Action::QuotaSet(_)
                | Action::ReturnReservation(_) => {}
            }
        }
    }

    fn want_session(&mut self, client: usize) {
        if !self.clients[client].login_pending && self.clients[client].core.status().wants_session() {
            self.clients[client].login_pending = true;
            let ms = self.now_ms + 200 + self.delay();
            self.at(ms, Event::Login { client });
        }
    }

    fn login(&mut self, client: usize) {
        self.clients[client].login_pending = false;
        if !self.clients[client].core.status().wants_session() {
            return;
        }
        self.sessions += 1;
        let mut session = SessionId([0; 16]);
        session.0[0] = client as u8;
        session.0[8..].copy_from_slice(&self.sessions.to_be_bytes());
        let key = Key::random();
        let ticket = Ticket {
            session,
            user: UserName::new("anna").expect("valid"),
            namespace: NAMESPACE,
            partition: PARTITION,
            epoch: EPOCH,
            key: key.clone(),
            issued: LogTime(self.machine.log_time().0),
            user_seen: Position::default(),
            replies_partition: 0,
            bulk_partition: 0,
            uid: 1000,
            gid: 1000,
        };
        let ticket = kfs_machine::seal_ticket(&self.secrets, &ticket).expect("seals");
        let seal = Box::new(TestSeal { key, session, ticket });
        self.act(client, |core, now, out| core.open(now, session, seal, LIMITS, out).expect("seals"));
    }

    fn submit(&mut self, client: usize, op: Op) -> u64 {
        self.clients[client].next_token += 1;
        let token = self.clients[client].next_token;
        self.act(client, |core, now, out| {
            let time = Time::from_millis(now as i64);
            let entry = Entry { waiter: Some(Token(token)), time, ..Entry::internal(op, now) };
            core.submit(now, entry, out);
        });
        token
    }

    /// Submits a locally completed change.
    fn submit_completed(&mut self, token: u64, op: Op) {
        let journaled = Some(Journaled { file: Journaled::OWN_FILE, entry: token });
        self.act(0, |core, now, out| {
            let own = Entry::internal(op, now);
            core.submit(
                now,
                Entry { waiter: Some(Token(token)), journaled, is_completed: true, local: true, ..own },
                out,
            );
        });
    }

    /// One step of one millisecond.
    fn step(&mut self) {
        self.now_ms += 1;
        if self.now_ms >= self.ticked_ms + TICK_MS {
            let elapsed_ms = self.now_ms - self.ticked_ms;
            self.ticked_ms = self.now_ms;
            self.server_record(ServerRecord::Tick { elapsed_ms, disk: proto::message::DiskSpace::Enough });
        }
        while let Some(entry) = self.events.first_entry() {
            if entry.key().0 > self.now_ms {
                break;
            }
            let event = entry.remove();
            self.deliver(event);
        }
        for client in 0..self.clients.len() {
            if self.now_ms.is_multiple_of(1000) && self.random.percent(self.faults.pause) {
                self.clients[client].paused_until = self.now_ms + self.random.below(90_000);
            }
            if self.clients[client].paused_until > self.now_ms {
                continue;
            }
            if self.clients[client].core.status().wake_ms() <= self.now_ms {
                self.act(client, |core, now, out| core.poll(now, out));
            }
            self.want_session(client);
        }
    }

    fn deliver(&mut self, event: Event) {
        let concerned = match &event {
            Event::ToLog { .. } => None,
            Event::Appended { client, .. }
            | Event::Reply { client, .. }
            | Event::Notification { client, .. }
            | Event::Login { client } => Some(*client),
        };
        if let Some(client) = concerned
            && self.clients[client].paused_until > self.now_ms
        {
            let until = self.clients[client].paused_until;
            return self.at(until, event);
        }
        match event {
            Event::ToLog { record } => self.apply(record),
            Event::Appended { client, session, number, stored } => {
                self.act(client, |core, now, _| {
                    core.appended(now, session, number, stored.then_some(now));
                });
            }
            Event::Reply { client, session, number, request, reply, payload } => {
                if self.clients[client].core.status().awaited_hash(session, number) == Some(request) {
                    self.act(client, |core, now, out| core.on_reply(now, number, *reply, payload, out));
                }
            }
            Event::Notification { client, session, number, body } => {
                if self.clients[client].core.session() == Some(session) {
                    self.act(client, |core, now, out| {
                        core.on_notification(now, number, body, out);
                        core.flush(now, out);
                    });
                }
            }
            Event::Login { client } => self.login(client),
        }
    }

    fn run_until(&mut self, limit_ms: u64, mut done: impl FnMut(&Sim) -> bool) {
        let end = self.now_ms + limit_ms;
        while !done(self) {
            assert!(self.now_ms < end, "not done after {limit_ms} ms of simulated time");
            self.step();
        }
    }

    fn call(&mut self, client: usize, op: Op) -> Result<Reply, CallError> {
        let token = self.submit(client, op);
        self.run_until(600_000, |sim| sim.clients[client].results.contains_key(&token));
        self.clients[client].results.remove(&token).expect("just seen")
    }
}

fn root() -> Ino {
    Ino::root(NAMESPACE)
}

fn create(name: &str) -> Op {
    Op::Upload(Upload::Create {
        dir: root(),
        name: Name::new(name.as_bytes()).expect("valid"),
        new: NewInode {
            kind: FileKind::File,
            mode: 0,
            umask: 0,
            uid: Owner::Namespace,
            gid: Owner::Namespace,
            rdev: 0,
            target: None,
            ino: None,
            reserved: false,
        },
    })
}

fn set_mode(ino: Ino, mode: u32) -> Op {
    Op::Upload(Upload::Setattr { ino, change: AttrChange { mode: Some(mode), ..AttrChange::default() } })
}

const RELIABLE: Faults = Faults { lost: 0, repeated: 0, delay_ms: 20, pause: 0 };
const LOSSY: Faults = Faults { lost: 10, repeated: 10, delay_ms: 3_000, pause: 0 };
const LOSSY_WITH_PAUSES: Faults = Faults { lost: 15, repeated: 15, delay_ms: 15_000, pause: 3 };

/// One client with a live session and no request in flight.
fn opened() -> Sim {
    let mut sim = Sim::new(3, 1, RELIABLE);
    sim.call(0, create("other")).expect("created");
    sim
}

fn at(offset: u64) -> Position {
    Position { epoch: EPOCH, partition: PARTITION, offset, index: 0 }
}

/// The reply to a request's query, from a server that has everything on disk. The state machine leaves it to the server.
fn durability_report(record: &Bytes, number: RequestNo) -> Option<Bytes> {
    let frame = frames(record.clone()).ok()?.into_iter().find(|frame| frame.header().number == number.0)?;
    let query = Query::decode(&frame.payload())?;
    Some(Report::new(u64::MAX, 0, vec![ChunkState::Durable; query.chunks.len()]).encode())
}
