//! The fixture of the machine's tests: one machine, its rows, its log, and clients that encrypt requests as real
//! clients do.

mod accessed;
mod acl;
mod audit;
mod batch;
mod delegation;
mod delete;
mod displaced;
mod extension;
mod feed;
mod group;
mod guards;
mod history;
mod hostile;
mod initial_content;
mod lease;
mod lock;
mod marks;
mod model;
mod orphans;
mod path_lookup;
mod publish;
mod quota;
mod random;
mod relocate;
mod rename;
mod replay;
mod rights;
mod servers;
mod session;
mod unseen_files;
mod upload;
mod users;
mod view;

use super::effect::{Applied, Effect};
use super::kv::MemoryKv;
use super::sessions::LEASE_MS;
use super::{MACHINE_VERSION, Machine, seal_ticket};
use bytes::Bytes;
use proto::chunk::{ChunkName, SealedValue, WrappedKey};
use proto::frame::Kind;
use proto::keys::ClusterKey;
use proto::log::Topic;
use proto::message::{
    Acked, Attr, AttrChange, BatchedChange, Delete, DiskSpace, FileKind, Lease, Listed, Listing, Lock, LockHolder,
    LockKind, LockMode, LockOp, LockOwner, LockRange, NewInode, Notification, Op, Open, Outcome, Owner, Piece, Refusal,
    RenameHow, Reply, Request, ServerBody, ServerRecord, SessionOp, Source, Ticket, Upload, UserName, View, WriteAt,
};
use proto::seal::{Context, Direction, Head, Key, seal};
use proto::{
    Epoch, Ino, LogTime, Name, NamespaceId, NotificationNo, Position, RequestNo, RunId, ServerId, SessionId, Time,
};
use std::sync::Arc;

/// A namespace of partition 0.
const NAMESPACE: NamespaceId = NamespaceId(16);
const ROOT: Ino = Ino((16 << Ino::COUNTER_BITS) | 1);
const PARTITION: u32 = 0;

/// Sessions with this id or higher accept delegations.
const DELEGABLE: u8 = 100;

fn name(name: &str) -> Name {
    Name::new(name.as_bytes()).expect("tests use valid names")
}

fn chmod(ino: Ino, mode: u32) -> Op {
    Op::Upload(Upload::Setattr { ino, change: AttrChange { mode: Some(mode), ..AttrChange::default() } })
}

/// A request with the largest allowed batch of changes to one inode.
fn full_batch(ino: Ino) -> Request {
    let (time, op) = (Time::default(), chmod(ino, 0o600));
    let then = vec![BatchedChange { time, op: op.clone(), payload_bytes: 0 }; Request::MAX_THEN];
    Request { local: true, then, ..Request::bare(Acked::default(), time, op) }
}

struct World {
    machine: Machine,
    kv: MemoryKv,
    secrets: Arc<ClusterKey>,
    log: Vec<(u64, i64, Bytes)>,
    append_ms: i64,
    epoch: Epoch,
    server: ServerId,
    run: RunId,
    server_number: u64,
}

/// The client's side of a session.
#[derive(Clone)]
struct Client {
    id: SessionId,
    namespace: NamespaceId,
    key: Key,
    number: u64,
    /// The last record that the client sent.
    last: Bytes,
}

impl World {
    /// A machine of the current version in epoch 1, whose server has sent its first tick.
    fn new() -> World {
        World::at_version(MACHINE_VERSION)
    }

    /// For the rules by which old logs are replayed.
    fn at_version(version: u32) -> World {
        let secrets = Arc::new(ClusterKey::generate());
        let mut world = World {
            machine: Machine::new(PARTITION, secrets.clone()),
            kv: MemoryKv::default(),
            secrets,
            log: Vec::new(),
            append_ms: 1_700_000_000_000,
            epoch: Epoch(1),
            server: ServerId([9; 16]),
            run: RunId([9; 16]),
            server_number: 0,
        };
        world.begin_epoch(1);
        if version > 1 {
            world.upgrade_to(version);
        }
        world.tick(0);
        world
    }

    fn upgrade(&mut self) {
        self.upgrade_to(MACHINE_VERSION);
    }

    fn upgrade_to(&mut self, version: u32) {
        assert!(self.machine.version() < version, "start the test at an earlier version");
        self.server_record(ServerRecord::Version { version });
    }

    fn begin_epoch(&mut self, epoch: u32) -> Vec<Effect> {
        let record = self.epoch_record(epoch, Some(self.machine.dump_hash()), false);
        self.server_record(record)
    }

    /// Switches to a new server run, and returns its record that starts the epoch.
    fn epoch_record(&mut self, epoch: u32, from: Option<[u8; 32]>, volatile: bool) -> ServerRecord {
        (self.epoch, self.run, self.server_number) = (Epoch(epoch), RunId([epoch as u8; 16]), 0);
        ServerRecord::Epoch {
            server: self.server,
            supports: 1,
            append_time: true,
            volatile,
            from,
            uploads_lost: false,
            is_restore: false,
        }
    }

    fn apply(&mut self, record: &Bytes) -> Applied {
        let offset = self.log.len() as u64;
        self.log.push((offset, self.append_ms, record.clone()));
        self.machine.apply(&mut self.kv, offset, self.append_ms, record).expect("tests write what is understood")
    }

    /// The position of the last record.
    fn last_position(&self) -> Position {
        let (offset, ..) = self.log.last().expect("there is one");
        Position { epoch: self.epoch, partition: PARTITION, offset: *offset, index: 0 }
    }

    /// Applies a record that must take effect.
    fn effects(&mut self, record: &Bytes) -> Vec<Effect> {
        let Applied { effects, skipped, .. } = self.apply(record);
        assert_eq!(skipped, None);
        effects
    }

    fn sealed_server_record(&mut self, record: ServerRecord) -> Bytes {
        self.sealed_server_body(&ServerBody { record })
    }

    fn sealed_server_body(&mut self, body: &impl serde::Serialize) -> Bytes {
        let head = Head {
            kind: Kind::Server,
            namespace: NamespaceId(0),
            epoch: self.epoch,
            sender: self.run.0,
            number: self.server_number,
        };
        self.server_number += 1;
        let context =
            Context { direction: Direction::ServerToLog, topic: Topic::Requests, partition: PARTITION, answers: None };
        let key = self.secrets.server_key(self.epoch);
        seal(&key, &head, &context, body, &[]).expect("small").record
    }

    fn server_record(&mut self, record: ServerRecord) -> Vec<Effect> {
        let record = self.sealed_server_record(record);
        self.effects(&record)
    }

    fn tick(&mut self, elapsed_ms: u64) -> Vec<Effect> {
        self.append_ms += elapsed_ms as i64;
        self.server_record(ServerRecord::Tick { elapsed_ms, disk: DiskSpace::Enough })
    }

    /// Lets log time pass.
    fn pass_ms(&mut self, ms: u64) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut left = ms;
        while left > 0 {
            let step = left.min(500);
            effects.extend(self.tick(step));
            left -= step;
        }
        effects
    }

    /// Waits out the grace period of a new epoch, so that sessions can open.
    fn after_grace(&mut self) {
        self.tick(0);
        self.pass_ms(LEASE_MS);
    }

    fn ticket(&self, id: u8) -> Ticket {
        Ticket {
            session: SessionId([id; 16]),
            user: UserName::new("eve").expect("valid"),
            namespace: NAMESPACE,
            partition: PARTITION,
            epoch: self.epoch,
            key: Key::from_bytes([id; 32]),
            issued: self.machine.log_time(),
            user_seen: Position::default(),
            replies_partition: 3,
            bulk_partition: 4,
            uid: 1000,
            gid: 1000,
        }
    }

    fn sealed_open(&self, ticket: &Ticket, predecessors: &[SessionId]) -> Bytes {
        let head = Head {
            kind: Kind::Open,
            namespace: ticket.namespace,
            epoch: self.epoch,
            sender: ticket.session.0,
            number: 0,
        };
        let sealed = seal_ticket(&self.secrets, ticket).expect("small");
        let body = Open {
            predecessors: predecessors.to_vec(),
            delegable: ticket.session.0[0] >= DELEGABLE,
            is_eager: false,
            accepts_compression: false,
        };
        seal(&ticket.key, &head, &to_server(), &body, &sealed).expect("small").record
    }

    fn open(&mut self, id: u8) -> Client {
        self.open_ticket(&self.ticket(id), &[])
    }

    fn open_ticket(&mut self, ticket: &Ticket, predecessors: &[SessionId]) -> Client {
        let last = self.sealed_open(ticket, predecessors);
        let effects = self.effects(&last);
        assert!(replies(&effects, ticket.session).iter().any(|(n, _)| n.0 == 0), "opened: {effects:?}");
        Client { id: ticket.session, namespace: ticket.namespace, key: ticket.key.clone(), number: 0, last }
    }

    /// The timestamp for a request that is sent now.
    fn now(&self) -> Time {
        Time { secs: self.append_ms / 1000, nanos: 5 }
    }

    fn sealed(&self, client: &Client, number: u64, op: Op, payload: &[u8]) -> Bytes {
        self.sealed_at(client, number, self.now(), op, payload)
    }

    fn sealed_at(&self, client: &Client, number: u64, time: Time, op: Op, payload: &[u8]) -> Bytes {
        let request = Request::bare(Acked::default(), time, op);
        self.sealed_request(client, number, &request, payload)
    }

    fn sealed_request(&self, client: &Client, number: u64, request: &Request, payload: &[u8]) -> Bytes {
        let head =
            Head { kind: Kind::Request, namespace: client.namespace, epoch: self.epoch, sender: client.id.0, number };
        seal(&client.key, &head, &to_server(), request, payload).expect("below a record's size").record
    }

    fn send_with(&mut self, client: &mut Client, op: Op, payload: &[u8]) -> Vec<Effect> {
        client.number += 1;
        client.last = self.sealed(client, client.number, op, payload);
        let record = client.last.clone();
        self.effects(&record)
    }

    fn send(&mut self, client: &mut Client, op: Op) -> Vec<Effect> {
        self.send_with(client, op, &[])
    }

    /// Sends a request that must get its reply at once.
    fn call(&mut self, client: &mut Client, op: Op) -> Result<Outcome, Refusal> {
        self.call_with(client, op, &[])
    }

    /// Sends a request with the given timestamp.
    fn call_at(&mut self, client: &mut Client, time: Time, op: Op, payload: &[u8]) -> Result<Outcome, Refusal> {
        client.number += 1;
        client.last = self.sealed_at(client, client.number, time, op, payload);
        let record = client.last.clone();
        let effects = self.effects(&record);
        reply_of(&effects, client).expect("answered at once").result
    }

    fn call_with(&mut self, client: &mut Client, op: Op, payload: &[u8]) -> Result<Outcome, Refusal> {
        let effects = self.send_with(client, op, payload);
        reply_of(&effects, client).expect("answered at once").result
    }

    fn entry(&mut self, client: &mut Client, op: Op) -> Attr {
        entry(self.call(client, op))
    }

    fn getattr(&mut self, client: &mut Client, ino: Ino) -> Attr {
        self.entry(client, Op::View(View::Getattr { ino }))
    }

    fn mkdir(&mut self, client: &mut Client, dir: Ino, name: &str) -> Ino {
        self.entry(client, create(dir, name, FileKind::Dir)).ino
    }

    fn mkfile(&mut self, client: &mut Client, dir: Ino, name: &str) -> Ino {
        self.entry(client, create(dir, name, FileKind::File)).ino
    }

    /// Asserts that applying the same log to a new machine gives a byte-identical state.
    fn assert_replayable(&self) {
        let (mut machine, mut kv) = (Machine::new(PARTITION, self.secrets.clone()), MemoryKv::default());
        for (offset, append_ms, record) in &self.log {
            machine.apply(&mut kv, *offset, *append_ms, record).expect("understood before");
        }
        assert_eq!(kv, self.kv);
        assert_eq!(machine.dump(), self.machine.dump());
        assert_eq!(machine.state_hash(), self.machine.state_hash());
    }

    /// Replaces the machine with one restored from its dump.
    fn restart(&mut self) {
        let dump = self.machine.dump();
        let restored = Machine::restore(PARTITION, self.secrets.clone(), &dump).expect("just dumped");
        assert_eq!(restored.dump(), dump);
        self.machine = restored;
    }
}

/// The first inode number that the session which opened as number `index` draws. Each reserves two ranges of 1,024.
fn first_ino_of_session(index: usize) -> Ino {
    Ino::new(NAMESPACE, 2 + 2048 * index as u64)
}

fn to_server() -> Context {
    Context { direction: Direction::ToServer, topic: Topic::Requests, partition: PARTITION, answers: None }
}

fn replies(effects: &[Effect], session: SessionId) -> Vec<(RequestNo, Reply)> {
    let of_session = |effect: &Effect| match effect {
        Effect::Answer { to, number, answer: reply, .. } if to.session == session => Some((*number, reply.clone())),
        _ => None,
    };
    effects.iter().filter_map(of_session).collect()
}

/// The reply to the client's last request, if it was sent.
fn reply_of(effects: &[Effect], client: &Client) -> Option<Reply> {
    replies(effects, client.id).into_iter().find(|(number, _)| number.0 == client.number).map(|(_, reply)| reply)
}

fn notifications(effects: &[Effect], client: &Client) -> Vec<(NotificationNo, Notification)> {
    let of_client = |effect: &Effect| match effect {
        Effect::Push { to, number, body } if to.session == client.id => Some((*number, body.push.clone())),
        _ => None,
    };
    effects.iter().filter_map(of_client).collect()
}

fn entry(result: Result<Outcome, Refusal>) -> Attr {
    match result {
        Ok(Outcome::Entry(attr)) => attr,
        other => panic!("not an entry: {other:?}"),
    }
}

fn create(dir: Ino, at: &str, kind: FileKind) -> Op {
    make(dir, at, kind, 0o644, 0)
}

fn make(dir: Ino, at: &str, kind: FileKind, mode: u32, umask: u32) -> Op {
    let target = (kind == FileKind::Symlink).then(|| value(b"there"));
    let new = NewInode {
        kind,
        mode,
        umask,
        uid: Owner::Namespace,
        gid: Owner::Number(7),
        rdev: 0,
        target,
        ino: None,
        reserved: false,
    };
    Op::Upload(Upload::Create { dir, name: name(at), new })
}

fn lookup(dir: Ino, at: &str) -> Op {
    Op::View(View::Lookup { dir, name: name(at) })
}

fn link(ino: Ino, dir: Ino, at: &str) -> Op {
    Op::Upload(Upload::Link { ino, dir, name: name(at) })
}

fn unlink(dir: Ino, at: &str) -> Op {
    Op::Delete(Delete::Unlink { dir, name: name(at) })
}

fn rename((from_dir, from): (Ino, &str), (to_dir, to): (Ino, &str)) -> Op {
    let how = RenameHow::Replace;
    Op::Upload(Upload::Rename { from_dir, from: name(from), to_dir, to: name(to), how })
}

fn rmdir(dir: Ino, at: &str) -> Op {
    Op::Delete(Delete::Rmdir { dir, name: name(at) })
}

fn truncate(ino: Ino, size: u64) -> Op {
    Op::Upload(Upload::Setattr { ino, change: AttrChange { size: Some(size), ..AttrChange::default() } })
}

fn wrapped_key() -> WrappedKey {
    WrappedKey { key_epoch: 1, wrapped: [7; WrappedKey::BYTES] }
}

/// A write of `len` bytes whose content is the whole payload.
fn write(ino: Ino, offset: u64, len: u32, payload_len: u32) -> Op {
    let source = Source::Inline { payload_from: 0, payload_len };
    let piece = Piece { offset, len, source, chunk_from: 0, key: wrapped_key() };
    Op::Upload(Upload::Write { ino, at: WriteAt::Offsets, pieces: vec![piece], reserved: false })
}

/// A symlink with the target `to`.
fn symlink(to: &[u8]) -> NewInode {
    NewInode {
        kind: FileKind::Symlink,
        mode: 0o777,
        umask: 0,
        uid: Owner::Namespace,
        gid: Owner::Namespace,
        rdev: 0,
        target: Some(value(to)),
        ino: None,
        reserved: false,
    }
}

fn value(bytes: &[u8]) -> SealedValue {
    SealedValue { key_epoch: 1, sealed: [&[0; SealedValue::OVERHEAD_BYTES][..], bytes].concat() }
}
