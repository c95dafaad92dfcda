//! Runs random scenarios of two sessions against the model filesystem: requests, resends, gaps, lost and late
//! notifications, ticks and restarts. The clients cache under their leases, as mounts do.
//!
//! The tests check that:
//!
//! * Every request gets a reply that matches the model, and each change takes effect once.
//! * No reply is sent while the other client's cache contradicts it.
//! * The same log gives another machine a byte-identical state.
//! * The other client sees locally completed changes as if they had been sent at once.
//! * A local change has the result that its client reported, or is refused together with all later changes.

use super::model::{Model, ModelOutcome};
use super::*;
use crate::limits::{Limits, limits, set_limits};
use proptest::prelude::*;
use proto::LogTime;
use proto::frame::join;
use proto::message::{Acl, AclKind, FallocateHow, NotificationBody, Range, RenameHow};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
enum Step {
    Request {
        who: usize,
        choice: OpChoice,
    },
    /// Sends an earlier frame again.
    Resend {
        who: usize,
        back: usize,
    },
    /// Sends a request that skips a sequence number.
    Ahead {
        who: usize,
    },
    /// The client processes the notifications that have arrived.
    See {
        who: usize,
    },
    /// The notifications that have arrived are lost.
    Lose {
        who: usize,
    },
    /// The client confirms the notifications that it has processed.
    Confirm {
        who: usize,
    },
    Tick {
        ms: u64,
    },
    Restart,
    /// The client completes a change locally, if it can.
    Local {
        who: usize,
        choice: OpChoice,
    },
}

/// Random values that select an operation on the existing inodes.
#[derive(Clone, Debug)]
pub struct OpChoice {
    what: u8,
    dirs: (usize, usize),
    names: (usize, usize),
    ino: usize,
    offset: u64,
    len: u32,
}

pub fn op_choices() -> impl Strategy<Value = OpChoice> {
    (0..31_u8, (any::<usize>(), any::<usize>()), (0..4_usize, 0..4_usize), any::<usize>(), 0..60_u64, 1..30_u32)
        .prop_map(|(what, dirs, names, ino, offset, len)| OpChoice { what, dirs, names, ino, offset, len })
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let who = || 0..2_usize;
    let step = prop_oneof![
        20 => (who(), op_choices()).prop_map(|(who, choice)| Step::Request { who, choice }),
        2 => (who(), 0..6_usize).prop_map(|(who, back)| Step::Resend { who, back }),
        1 => who().prop_map(|who| Step::Ahead { who }),
        4 => who().prop_map(|who| Step::See { who }),
        1 => who().prop_map(|who| Step::Lose { who }),
        4 => who().prop_map(|who| Step::Confirm { who }),
        2 => (100..12_000_u64).prop_map(|ms| Step::Tick { ms }),
        1 => Just(Step::Restart),
        10 => (who(), op_choices()).prop_map(|(who, choice)| Step::Local { who, choice }),
    ];
    prop::collection::vec(step, 1..120)
}

impl OpChoice {
    /// The operation, and its payload.
    pub fn op(&self, dirs: &[Ino], files: &[Ino]) -> (Op, Vec<u8>) {
        const NAMES: [&str; 4] = ["a", "b", "c", "d"];
        let (dir, other) = (dirs[self.dirs.0 % dirs.len()], dirs[self.dirs.1 % dirs.len()]);
        let all: Vec<Ino> = dirs.iter().chain(files).copied().collect();
        let any = all[self.ino % all.len()];
        let file = files.get(self.ino % files.len().max(1)).copied().unwrap_or(ROOT);
        let (at, to) = (NAMES[self.names.0], NAMES[self.names.1]);
        let rename =
            |how| Op::Upload(Upload::Rename { from_dir: dir, from: name(at), to_dir: other, to: name(to), how });
        let op = match self.what {
            0..=2 => lookup(dir, at),
            3..=5 => Op::View(View::Getattr { ino: any }),
            6 | 7 => Op::View(View::Readdir { dir, after: None, limit: 1000 }),
            8 | 9 => Op::View(View::Extents { ino: file, from: 0, limit: 1000 }),
            10 | 11 => make(dir, at, FileKind::File, 0o666, self.len),
            12 => make(dir, at, FileKind::Dir, 0o777, self.len),
            13 => link(any, dir, at),
            14 | 15 => rename(RenameHow::Replace),
            16 => rename(RenameHow::NoReplace),
            17 => rename(RenameHow::Exchange),
            18 => truncate(file, self.offset),
            19 => {
                let change = AttrChange { mode: Some(self.len), ..AttrChange::default() };
                Op::Upload(Upload::Setattr { ino: any, change })
            }
            20 | 21 => {
                let source = Source::Inline { payload_from: 0, payload_len: 4 };
                let at = if self.what == 20 { WriteAt::Offsets } else { WriteAt::End };
                let (offset, len) = (if self.what == 20 { self.offset } else { 0 }, self.len);
                let piece = Piece { offset, len, source, chunk_from: 3, key: wrapped_key() };
                let op = Op::Upload(Upload::Write { ino: file, at, pieces: vec![piece], reserved: false });
                return (op, vec![self.len as u8; 4]);
            }
            22 => unlink(dir, at),
            25 | 26 => {
                let other = files.get(self.dirs.0 % files.len().max(1)).copied().unwrap_or(ROOT);
                let from = Range { ino: other, offset: self.dirs.1 as u64 % 70, len: self.len.into() };
                Op::Upload(Upload::Clone { from, to: file, to_offset: self.offset })
            }
            23 | 24 => {
                use FallocateHow::{Clear, ClearAndExtend, Extend, Keep};
                let how = [Extend, Clear, ClearAndExtend, Keep][self.names.0 % 4];
                Op::Upload(Upload::Fallocate { ino: file, offset: self.offset, len: self.len.into(), how })
            }
            28..=30 => {
                let which = if self.what == 28 { AclKind::Access } else { AclKind::Default };
                let ino = if self.what == 30 { dir } else { any };
                let perm = |shift: u32| (self.offset as u32 >> shift & 7) as u8;
                let users: Vec<(u32, u8)> = (0..self.names.0).map(|id| (id as u32, perm(1))).collect();
                let mask = (!users.is_empty() || self.names.1 == 0).then(|| perm(2));
                let acl = Acl { user: perm(0), users, group: perm(3), groups: vec![], mask, other: perm(2) };
                Op::Upload(Upload::SetAcl { ino, which, acl: (self.names.1 < 3).then_some(acl), clear_setgid: false })
            }
            _ => rmdir(dir, at),
        };
        (op, Vec::new())
    }
}

/// A request that a client has sent, with the log time of sending.
struct Sent {
    record: Bytes,
    op: Op,
    at: LogTime,
    has_reply: bool,
}

/// A change that a client has completed locally and not sent yet.
struct LocalChange {
    op: Op,
    result: Result<ModelOutcome, Refusal>,
}

/// A request in the machine's queue.
struct QueuedChange {
    who: usize,
    number: u64,
    op: Op,
    offset: u64,
}

struct ModelClient {
    client: Client,
    /// The delegations that the client believes it holds.
    delegated: BTreeSet<Lease>,
    unsent: Vec<LocalChange>,
    /// A local change was refused, so the server refuses all further operations.
    is_fenced: bool,
    /// Inode numbers for local creates.
    inodes: Vec<Ino>,
    /// The next number in the session's range on the server.
    next_counter: u64,
    sent: Vec<Sent>,
    arrived: Vec<(NotificationNo, NotificationBody)>,
    seen: u64,
    to_confirm: Vec<NotificationNo>,
    /// Cached attributes, each with its lease and the position of its reply.
    attrs: BTreeMap<Ino, (Attr, Lease, Position)>,
    names: BTreeMap<(Ino, Name), (Option<Ino>, Position)>,
    invalidated: BTreeMap<Lease, Position>,
    /// Replies from before this position are not cached.
    not_before: Position,
    lease_end: LogTime,
}

impl ModelClient {
    fn forget_all(&mut self, at: Position) {
        self.attrs.clear();
        self.names.clear();
        self.not_before = self.not_before.max(at);
    }

    /// Whether one of the client's changes is in flight.
    fn is_changing(&self) -> bool {
        self.sent.iter().any(|sent| !sent.has_reply && sent.op.is_change())
    }

    /// Drops the whole cache, so that all notifications up to `to` count as processed.
    fn catch_up(&mut self, to: u64, at: Position) {
        self.forget_all(at);
        self.delegated.clear();
        self.to_confirm.extend((self.seen + 1..=to).map(NotificationNo));
        self.seen = to;
    }

    fn see(&mut self, number: NotificationNo, body: &NotificationBody) {
        if number.0 > self.seen + 1 {
            return self.catch_up(number.0, body.at);
        }
        self.seen = self.seen.max(number.0);
        self.to_confirm.push(number);
        if let Notification::Invalidate(leases) = &body.push {
            self.delegated.retain(|lease| !leases.contains(lease));
            for lease in leases {
                let at = self.invalidated.entry(*lease).or_default();
                *at = (*at).max(body.at);
            }
            self.attrs.retain(|_, (_, cover, _)| !leases.contains(cover));
            self.names.retain(|(dir, _), _| !leases.contains(&Lease::Dir(*dir)));
        }
    }

    /// Caches the parts of a reply that its leases cover.
    fn cache_reply(&mut self, op: &Op, reply: &Reply) {
        let fresh = |lease: &Lease| {
            reply.granted.contains(lease)
                && reply.at >= self.not_before
                && self.invalidated.get(lease).is_none_or(|at| *at <= reply.at)
        };
        self.delegated.extend(reply.delegated.iter().filter(|lease| fresh(lease)));
        for attr in shown_attrs(reply) {
            let cover = proto::message::covering_lease(&attr);
            if fresh(&cover) {
                self.attrs.insert(attr.ino, (attr, cover, reply.at));
            }
        }
        for (place, ino) in shown_names(op, reply) {
            if fresh(&Lease::Dir(place.0)) {
                self.names.insert(place, (ino, reply.at));
            }
        }
    }
}

fn shown_attrs(reply: &Reply) -> Vec<Attr> {
    match &reply.result {
        Ok(Outcome::Entry(attr) | Outcome::Extents { attr, .. } | Outcome::Cloned { to: attr, .. }) => {
            vec![attr.clone()]
        }
        Ok(Outcome::Renamed { moved, other }) => {
            let other = other.as_deref().filter(|other| other.nlink > 0 && other.ino != moved.ino);
            other.into_iter().chain([moved]).cloned().collect()
        }
        Ok(Outcome::Removed(attr)) if attr.nlink > 0 => vec![attr.clone()],
        Ok(Outcome::Listing(Listing { dir, entries, .. })) => {
            entries.iter().map(|listed| listed.attr.clone()).chain([dir.clone()]).collect()
        }
        _ => Vec::new(),
    }
}

fn shown_names(op: &Op, reply: &Reply) -> Vec<((Ino, Name), Option<Ino>)> {
    match (op, &reply.result) {
        (Op::View(View::Lookup { dir, name }), Ok(Outcome::Entry(attr)))
        | (Op::Upload(Upload::Create { dir, name, .. } | Upload::Link { dir, name, .. }), Ok(Outcome::Entry(attr))) => {
            vec![((*dir, name.clone()), Some(attr.ino))]
        }
        (Op::View(View::Lookup { dir, name }), Err(Refusal::NotFound))
        | (Op::Delete(Delete::Unlink { dir, name } | Delete::Rmdir { dir, name }), Ok(_)) => {
            vec![((*dir, name.clone()), None)]
        }
        (Op::Upload(Upload::Rename { to_dir, to, .. }), Ok(Outcome::Renamed { moved, .. })) => {
            vec![((*to_dir, to.clone()), Some(moved.ino))]
        }
        (Op::View(View::Readdir { dir, .. }), Ok(Outcome::Listing(Listing { entries, .. }))) => {
            entries.iter().map(|listed| ((*dir, listed.name.clone()), Some(listed.attr.ino))).collect()
        }
        _ => Vec::new(),
    }
}

struct Scenario {
    world: World,
    model: Model,
    mounts: Vec<ModelClient>,
    /// The expected replies, by client, request number and offset of the executed record.
    expected: BTreeMap<(usize, u64, u64), Result<ModelOutcome, Refusal>>,
    /// The queued requests, by queue number. `outcomes` has their expected results once they have run.
    waits: BTreeMap<u64, QueuedChange>,
    outcomes: BTreeMap<(usize, u64), Result<ModelOutcome, Refusal>>,
}

/// The inode numbers that each client gets for local creates.
const OWN_INODES: u32 = 64;

impl Scenario {
    fn new(ids: [u8; 2]) -> Scenario {
        let mut world = World::new();
        let mounts = ids
            .map(|id| ModelClient {
                client: world.open(id),
                delegated: BTreeSet::new(),
                unsent: Vec::new(),
                is_fenced: false,
                inodes: Vec::new(),
                next_counter: 0,
                sent: Vec::new(),
                arrived: Vec::new(),
                seen: 0,
                to_confirm: Vec::new(),
                attrs: BTreeMap::new(),
                names: BTreeMap::new(),
                invalidated: BTreeMap::new(),
                not_before: Position::default(),
                lease_end: LogTime(0),
            })
            .into();
        let (expected, waits, outcomes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut scenario = Scenario { world, model: Model::new(), mounts, expected, waits, outcomes };
        for who in 0..ids.len() {
            scenario.request(who, Op::Session(SessionOp::Inodes { count: OWN_INODES }), &[]);
            let first = first_ino_of_session(ids.len()).counter() + u64::from(OWN_INODES) * who as u64;
            scenario.mounts[who].inodes = (0..u64::from(OWN_INODES)).map(|n| Ino::new(NAMESPACE, first + n)).collect();
            scenario.mounts[who].next_counter = first_ino_of_session(who).counter();
        }
        scenario
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Request { who, choice } => {
                let (op, payload) = choice.op(&self.model.inodes(true), &self.model.inodes(false));
                self.request(*who, op, &payload);
            }
            Step::Resend { who, back } => self.resend(*who, *back),
            Step::Ahead { who } => {
                let client = &self.mounts[*who].client;
                let record = self.world.sealed(client, client.number + 2, lookup(ROOT, "a"), &[]);
                let effects = self.world.effects(&record);
                let reply = replies(&effects, self.mounts[*who].client.id).remove(0).1;
                let expected = RequestNo(self.mounts[*who].client.number + 1);
                assert_eq!(reply.result, Ok(Outcome::Gap { expected }));
            }
            Step::See { who } => {
                let mount = &mut self.mounts[*who];
                for (number, body) in std::mem::take(&mut mount.arrived) {
                    mount.see(number, &body);
                }
            }
            Step::Lose { who } => self.mounts[*who].arrived.clear(),
            Step::Confirm { who } => {
                let pushes = std::mem::take(&mut self.mounts[*who].to_confirm);
                self.request(*who, Op::Session(SessionOp::Confirm { pushes }), &[]);
            }
            Step::Tick { ms } => {
                self.pass(*ms);
                for who in 0..self.mounts.len() {
                    let last = self.mounts[who].sent.last().map_or(LogTime(0), |sent| sent.at);
                    if self.world.machine.log_time() >= last.plus_ms(40_000) {
                        self.request(who, Op::Session(SessionOp::Renew), &[]);
                    }
                }
            }
            Step::Restart => self.world.restart(),
            Step::Local { who, choice } => self.complete_locally(*who, choice),
        }
    }

    /// Completes a change locally as a mount would: only with all delegations that it needs, and with no request in
    /// flight.
    fn complete_locally(&mut self, who: usize, choice: &OpChoice) {
        let now = self.world.machine.log_time();
        let mount = &self.mounts[who];
        if now >= mount.lease_end || mount.sent.iter().any(|sent| !sent.has_reply) {
            return;
        }
        for (_, other) in self.mounts.iter().enumerate().filter(|(other, _)| *other != who) {
            let relies = |lease: &Lease| now < other.lease_end && mount.delegated.contains(lease);
            assert!(!other.attrs.values().any(|(_, cover, _)| relies(cover)), "another relies on what is delegated");
            assert!(!other.names.keys().any(|(dir, _)| relies(&Lease::Dir(*dir))), "another relies on it");
        }
        let mut model = self.with_unsent(who);
        let (mut op, payload) = choice.op(&model.inodes(true), &model.inodes(false));
        let is_own = |dir: &Ino| mount.delegated.contains(&Lease::Dir(*dir));
        // A real mount knows an inode only from a reply, which would have recalled other sessions' delegations of it.
        let id = mount.client.id;
        let is_left =
            |lease: Lease| self.world.machine.clients.sessions.delegated().holder(&lease).is_none_or(|of| of == id);
        let is_shown = |ino: &Ino| is_left(Lease::Content(*ino)) && is_left(Lease::Dir(*ino));
        let is_own_file = |ino: &Ino| mount.delegated.contains(&model.covering_lease(*ino)) && is_shown(ino);
        let may = payload.is_empty()
            && match &op {
                Op::Upload(Upload::Create { dir, name, .. }) => {
                    let is_free = model.named(*dir, name).is_none_or(|ino| is_shown(&ino));
                    is_own(dir) && is_free && !mount.inodes.is_empty()
                }
                Op::Upload(Upload::Setattr { ino, .. }) => is_own_file(ino),
                Op::Upload(Upload::Link { ino, dir, name }) => {
                    let is_free = model.named(*dir, name).is_none_or(|ino| is_shown(&ino));
                    is_own(dir) && is_free && is_own_file(ino)
                }
                Op::Delete(Delete::Unlink { dir, name }) => {
                    is_own(dir) && model.named(*dir, name).is_none_or(|ino| is_own_file(&ino))
                }
                Op::Upload(Upload::Rename { from_dir, from, to_dir, to, .. }) => {
                    // Moving or replacing a directory reads more than the two parents.
                    let is_file = |ino: &Ino| model.covering_lease(*ino) != Lease::Dir(*ino);
                    let fits = |dir: &Ino, name, dirs: bool| {
                        model.named(*dir, name).is_none_or(|ino| is_own_file(&ino) && (dirs || is_file(&ino)))
                    };
                    is_own(from_dir)
                        && is_own(to_dir)
                        && fits(from_dir, from, from_dir == to_dir)
                        && fits(to_dir, to, false)
                }
                _ => false,
            };
        if !may {
            return;
        }
        if let Op::Upload(Upload::Create { new, .. }) = &mut op {
            new.ino = self.mounts[who].inodes.pop();
        }
        let result = model.execute(&op, 0);
        let mount = &mut self.mounts[who];
        // The change has no position yet, and is newer than everything in the cache.
        mount.attrs.clear();
        mount.names.clear();
        if let (Op::Upload(Upload::Create { new, .. }), Ok(ModelOutcome::Entry(_))) = (&op, &result)
            && new.kind == FileKind::Dir
        {
            mount.delegated.extend(new.ino.map(Lease::Dir));
        }
        // A change that fails locally is not sent.
        if result.is_ok() {
            mount.unsent.push(LocalChange { op, result });
        }
    }

    /// The filesystem as this client sees it: the executed changes, then its unsent local changes.
    fn with_unsent(&self, who: usize) -> Model {
        let mut model = self.model.clone();
        for unsent in &self.mounts[who].unsent {
            let _ = model.execute(&unsent.op, 0);
        }
        model
    }

    /// Sends the client's locally completed changes.
    fn send_unsent(&mut self, who: usize) {
        let mut is_revoked = false;
        let unsent = std::mem::take(&mut self.mounts[who].unsent);
        // Send the changes either in one record or in one record each.
        let together = if self.offset().is_multiple_of(2) { unsent.len().max(1) } else { 1 };
        for unsent in unsent.chunks(together) {
            let (offset, at) = (self.offset(), self.world.machine.log_time());
            let id = self.mounts[who].client.id;
            is_revoked |= self.world.machine.clients.sessions.has_lost_delegations(id);
            let mut frames = Vec::new();
            for LocalChange { op, result } in unsent {
                let mount = &mut self.mounts[who];
                let record = self.world.sealed_local(&mut mount.client, op.clone());
                frames.push(record.clone());
                mount.sent.push(Sent { record, op: op.clone(), at, has_reply: false });
                let done = match is_revoked {
                    true => Err(Refusal::NotDelegated),
                    false => {
                        assert_eq!(self.model.execute(op, offset), *result, "{op:?} is not what it was answered");
                        result.clone()
                    }
                };
                self.expected.insert((who, mount.client.number, offset), done);
            }
            let effects = self.world.effects(&join(&frames));
            let place = Position { epoch: Epoch(1), partition: PARTITION, offset, index: 0 };
            self.mounts[who].forget_all(place.of_frame(frames.len() as u8 - 1));
            let waiting = |frame: usize| self.world.machine.is_waiting(place.of_frame(frame as u8));
            assert!(!(0..frames.len()).any(waiting), "what is its own waits for nobody");
            self.resume_queued();
            self.take(effects);
        }
        if is_revoked {
            self.mounts[who].is_fenced = true;
            self.mounts[who].delegated.clear();
            self.request(who, Op::Session(SessionOp::Undelegated), &[]);
        }
    }

    /// Applies to the model the queued requests that the last record has resumed.
    fn resume_queued(&mut self) {
        let gone: Vec<u64> = self
            .waits
            .keys()
            .filter(|order| !self.world.machine.clients.queue.waiting().contains_key(order))
            .copied()
            .collect();
        for order in gone {
            let QueuedChange { who, number, op, offset } = self.waits.remove(&order).expect("just found");
            let result = match op.is_change() {
                true => self.execute(who, &op, offset),
                false => Err(Refusal::Again),
            };
            self.outcomes.insert((who, number), result);
        }
    }

    /// Executes an operation on the model. The result must be the same with the other client's unsent changes applied
    /// first.
    fn execute(&mut self, who: usize, op: &Op, offset: u64) -> Result<ModelOutcome, Refusal> {
        self.model.next = self.mounts[who].next_counter;
        let seen_by = |mount: &(usize, &ModelClient)| {
            mount.0 != who
                && !mount.1.unsent.is_empty()
                && !self.world.machine.clients.sessions.has_lost_delegations(mount.1.client.id)
        };
        let others: Vec<usize> = self.mounts.iter().enumerate().filter(seen_by).map(|(other, _)| other).collect();
        let seen: Vec<_> = others.into_iter().map(|other| self.with_unsent(other).execute(op, offset)).collect();
        let result = self.model.execute(op, offset);
        self.mounts[who].next_counter = self.model.next;
        for seen in seen {
            assert_eq!(
                seen.map(ModelOutcome::leased),
                result.clone().map(ModelOutcome::leased),
                "{op:?} does not see what was answered"
            );
        }
        result
    }

    /// Records the expected reply to a request that was executed, queued, or queued and resumed at once.
    fn applied(&mut self, who: usize, number: u64, op: &Op, offset: u64, effects: &[Effect]) {
        let id = self.mounts[who].client.id;
        let received = replies(effects, id).into_iter().find(|(of, _)| of.0 == number).map(|(_, reply)| reply);
        let mut waiting = self.world.machine.clients.queue.waiting().iter();
        let order = waiting.find(|(_, waiting)| (waiting.to.session, waiting.to.number.0) == (id, number));
        let order = order.map(|(order, _)| *order);
        let result = match (order, received.is_some_and(|reply| reply.is_waiting())) {
            (Some(order), _) => {
                self.waits.entry(order).or_insert_with(|| QueuedChange { who, number, op: op.clone(), offset });
                Ok(ModelOutcome::Other)
            }
            (None, true) => {
                let result = if op.is_change() { self.execute(who, op, offset) } else { Err(Refusal::Again) };
                self.outcomes.entry((who, number)).or_insert(result);
                Ok(ModelOutcome::Other)
            }
            // A resent read would show the client's later changes.
            _ if matches!(op, Op::View(_)) && number < self.mounts[who].client.number => Err(Refusal::Again),
            _ if self.mounts[who].is_fenced && !matches!(op, Op::Session(_)) => Err(Refusal::NotDelegated),
            _ => self.execute(who, op, offset),
        };
        self.expected.insert((who, number, offset), result);
        self.resume_queued();
    }

    fn offset(&self) -> u64 {
        self.world.log.len() as u64
    }

    fn request(&mut self, who: usize, op: Op, payload: &[u8]) {
        self.send_unsent(who);
        let (offset, at) = (self.offset(), self.world.machine.log_time());
        let mount = &mut self.mounts[who];
        // The client learns the effect of its own change from the reply. A new request does not revive expired leases.
        if op.is_change() || at >= mount.lease_end {
            mount.forget_all(Position { epoch: Epoch(1), partition: PARTITION, offset, index: 0 });
        }
        if at >= mount.lease_end && !mount.delegated.is_empty() && op != Op::Session(SessionOp::Undelegated) {
            mount.delegated.clear();
            self.request(who, Op::Session(SessionOp::Undelegated), &[]);
            return self.request(who, op, payload);
        }
        let number = mount.client.number + 1;
        let mut client = mount.client.clone();
        let effects = self.world.send_with(&mut client, op.clone(), payload);
        let mount = &mut self.mounts[who];
        mount.sent.push(Sent { record: client.last.clone(), op: op.clone(), at, has_reply: false });
        mount.client = client;
        self.applied(who, number, &op, offset, &effects);
        self.take(effects);
    }

    fn resend(&mut self, who: usize, back: usize) {
        let offset = self.offset();
        let mount = &self.mounts[who];
        let Some(index) = mount.sent.len().checked_sub(1 + back) else { return };
        let sent = &mount.sent[index];
        let (record, op) = (sent.record.clone(), sent.op.clone());
        let effects = self.world.effects(&record);
        if !op.is_change() {
            self.applied(who, index as u64 + 1, &op, offset, &effects);
        }
        self.resume_queued();
        self.take(effects);
    }

    /// Delivers replies and notifications to the clients.
    fn take(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            let who_is = |id: SessionId| self.mounts.iter().position(|mount| mount.client.id == id).expect("a player");
            match effect {
                Effect::Push { to, number, body } => {
                    let who = who_is(to.session);
                    if let Notification::Outcome { number, result } = &body.push {
                        self.ended(who, number.0, body.at, result);
                    }
                    self.mounts[who].arrived.push((number, body));
                }
                Effect::Answer { to, number, answer: reply, .. } => {
                    self.receive_reply(who_is(to.session), number.0, &reply)
                }
                Effect::SessionOver { session } => panic!("{session} is over"),
                _ => {}
            }
        }
    }

    /// Checks the result of a queued request.
    fn ended(&mut self, who: usize, number: u64, at: Position, result: &Result<Outcome, Refusal>) {
        let expected = &self.outcomes[&(who, number)];
        assert_eq!(&result.as_ref().map(ModelOutcome::of).map_err(|refusal| *refusal), expected);
        let reply = Reply { at, pushed: NotificationNo(0), result: result.clone(), granted: vec![], delegated: vec![] };
        self.assert_coherent(who, number, &reply);
        self.mounts[who].sent[number as usize - 1].has_reply = true;
    }

    /// Asserts that no other client's valid cache contradicts this reply.
    fn assert_coherent(&self, who: usize, number: u64, reply: &Reply) -> Op {
        let now = self.world.machine.log_time();
        let op = self.mounts[who].sent.get(number as usize - 1).map(|sent| sent.op.clone());
        let op = op.expect("answers follow requests");
        for (other, mount) in self.mounts.iter().enumerate() {
            if other != who && now < mount.lease_end {
                mount.assert_not_stale(&op, reply);
            }
        }
        op
    }

    fn receive_reply(&mut self, who: usize, number: u64, reply: &Reply) {
        let expected = &self.expected[&(who, number, reply.at.offset)];
        assert_eq!(&reply.result.as_ref().map(ModelOutcome::of).map_err(|refusal| *refusal), expected);
        let op = (!reply.is_waiting()).then(|| self.assert_coherent(who, number, reply));
        let mount = &mut self.mounts[who];
        let sent = &mut mount.sent[number as usize - 1];
        sent.has_reply |= op.is_some();
        mount.lease_end = mount.lease_end.max(sent.at.plus_ms(10_000));
        if reply.pushed.0 > mount.seen {
            mount.catch_up(reply.pushed.0, reply.at);
        }
        // Cache nothing while a change in flight could outdate it.
        if let Some(op) = op.filter(|_| !mount.is_changing()) {
            mount.cache_reply(&op, reply);
        }
    }

    fn pass(&mut self, ms: u64) {
        // Each tick may resume a queued request.
        for from in (0..ms).step_by(500) {
            let effects = self.world.pass_ms((ms - from).min(500));
            self.resume_queued();
            self.take(effects);
        }
    }

    /// Lets all leases expire, and checks the final state.
    fn finish(mut self) {
        self.pass(11_000);
        for mount in &self.mounts {
            assert!(mount.sent.iter().all(|sent| sent.has_reply), "every request is answered in the end");
        }
        self.world.assert_replayable();
        super::audit::audit(&self.world);
    }
}

impl ModelClient {
    /// Asserts that this client caches nothing older than a reply to the other client shows.
    fn assert_not_stale(&self, op: &Op, reply: &Reply) {
        for attr in shown_attrs(reply) {
            if let Some((cached, cover, at)) = self.attrs.get(&attr.ino) {
                assert!(*at >= reply.at || *cached == attr, "{cached:?} under {cover:?} is over: {attr:?}");
            }
        }
        for (place, ino) in shown_names(op, reply) {
            if let Some((cached, at)) = self.names.get(&place) {
                assert!(*at >= reply.at || *cached == ino, "{place:?} is no longer {cached:?} but {ino:?}");
            }
        }
    }
}

fn run_scenario(ids: [u8; 2], steps: &[Step]) {
    set_limits(Limits { cut_at_once: 2, ..limits() });
    let mut scenario = Scenario::new(ids);
    for step in steps {
        scenario.step(step);
    }
    scenario.finish();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_scenarios_keep_caches_coherent(steps in steps()) {
        run_scenario([1, 2], &steps);
    }

    #[test]
    fn random_scenarios_keep_the_local_changes_of_two_mounts(steps in steps()) {
        run_scenario([DELEGABLE, DELEGABLE + 1], &steps);
    }

    #[test]
    fn random_scenarios_keep_the_local_changes_of_one_mount(steps in steps()) {
        run_scenario([1, DELEGABLE], &steps);
    }
}
