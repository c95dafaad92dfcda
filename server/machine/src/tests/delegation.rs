//! Delegations: grants, recalls, revocations, queued requests and locally completed changes.

mod burst;
mod locks;
mod replay;
mod waiting;

use super::audit::audit;
use super::*;
use LockMode::Exclusive;
use proto::frame::join;
use proto::message::{Access, Quota, Resource};

fn confirm(number: u64) -> Op {
    Op::Session(SessionOp::Confirm { pushes: vec![NotificationNo(number)] })
}

fn undelegated() -> Op {
    Op::Session(SessionOp::Undelegated)
}

fn renew() -> Op {
    Op::Session(SessionOp::Renew)
}

fn try_lock(ino: Ino) -> Op {
    let owner = LockOwner { id: 1, kind: LockKind::Process };
    let lock = Lock { owner, pid: 1, range: LockRange::WHOLE, mode: Exclusive };
    Op::Lock(LockOp::Lock { ino, lock, wait: false })
}

fn outcomes(effects: &[Effect], client: &Client) -> Vec<(u64, Result<Outcome, Refusal>)> {
    let outcome = |(_, notification)| match notification {
        Notification::Outcome { number, result } => Some((number.0, result)),
        _ => None,
    };
    notifications(effects, client).into_iter().filter_map(outcome).collect()
}

fn recalls(effects: &[Effect], client: &Client) -> Vec<(u64, Vec<Lease>)> {
    let recall = |(number, notification): (NotificationNo, Notification)| match notification {
        Notification::Invalidate(leases) => Some((number.0, leases)),
        _ => None,
    };
    notifications(effects, client).into_iter().filter_map(recall).collect()
}

impl World {
    /// Sends a locally completed change.
    pub fn send_local(&mut self, client: &mut Client, op: Op) -> Vec<Effect> {
        let record = self.sealed_local(client, op);
        self.effects(&record)
    }

    pub fn sealed_local(&self, client: &mut Client, op: Op) -> Bytes {
        client.number += 1;
        let request = Request { local: true, ..Request::bare(Acked::default(), self.now(), op) };
        client.last = self.sealed_request(client, client.number, &request, &[]);
        client.last.clone()
    }

    fn local(&mut self, client: &mut Client, op: Op) -> Result<Outcome, Refusal> {
        let effects = self.send_local(client, op);
        reply_of(&effects, client).expect("answered at once").result
    }

    pub(super) fn reply(&mut self, client: &mut Client, op: Op) -> Reply {
        let effects = self.send(client, op);
        reply_of(&effects, client).expect("answered at once")
    }

    /// Sends a request that must be queued, and returns the effects.
    fn expect_queued(&mut self, client: &mut Client, op: Op) -> Vec<Effect> {
        self.expect_queued_with(client, op, &[])
    }

    fn expect_queued_with(&mut self, client: &mut Client, op: Op, payload: &[u8]) -> Vec<Effect> {
        let effects = self.send_with(client, op, payload);
        let reply = reply_of(&effects, client).expect("whoever waits is told at once");
        assert_eq!(reply.result, Ok(Outcome::Waiting));
        assert!(reply.granted.is_empty() && reply.delegated.is_empty());
        effects
    }

    /// The directories delegated to a session, including those being recalled.
    fn delegated_to(&self, client: &Client) -> Vec<Lease> {
        let has = &self.machine.clients.sessions.live()[&client.id].delegations.held;
        has.keys().filter(|lease| matches!(lease, Lease::Dir(_))).copied().collect()
    }

    fn assert_sound(&self) {
        audit(self);
        self.assert_replayable();
    }
}

const DIR_ROOT: Lease = Lease::Dir(ROOT);

/// Returns a session that holds the delegations of `/` and `/d`, a session without leases, the file `/f`, and `/d`.
fn delegated_root() -> (World, Client, Client, Ino, Ino) {
    delegated_root_in(World::new())
}

fn delegated_root_in(mut world: World) -> (World, Client, Client, Ino, Ino) {
    let mut creator = world.open(9);
    let (file, dir) = (world.mkfile(&mut creator, ROOT, "f"), world.mkdir(&mut creator, ROOT, "d"));
    world.send(&mut creator, Op::Session(SessionOp::Close));
    let (mut a, b) = (world.open(DELEGABLE), world.open(1));
    for dir in [ROOT, dir] {
        assert_eq!(world.reply(&mut a, lookup(dir, "nothing")).delegated, [Lease::Dir(dir)]);
    }
    (world, a, b, file, dir)
}

#[test]
fn a_guests_read_recalls_nothing_from_its_lender_but_a_change_does() {
    let (mut world, holder, mut guest, file, _) = delegated_root_in(World::at_version(crate::MACHINE_VERSION));
    let mut send = |op, lender| {
        guest.number += 1;
        let request = Request { lender: Some(lender), ..Request::bare(Acked::default(), world.now(), op) };
        guest.last = world.sealed_request(&guest, guest.number, &request, &[]);
        let effects = world.effects(&guest.last.clone());
        (reply_of(&effects, &guest).expect("answered at once"), recalls(&effects, &holder).len())
    };
    let (reply, recalled) = send(lookup(ROOT, "f"), holder.id);
    assert!(matches!(reply.result, Ok(Outcome::Entry(attr)) if attr.ino == file));
    assert_eq!((reply.granted, recalled), (Vec::new(), 0));

    let (reply, recalled) = send(create(ROOT, "new", FileKind::File), holder.id);
    assert_eq!((reply.result, recalled), (Ok(Outcome::Waiting), 1));
    world.assert_sound();
}

#[test]
fn a_guests_read_recalls_the_delegations_of_other_mounts() {
    let (mut world, holder, mut guest, ..) = delegated_root_in(World::at_version(crate::MACHINE_VERSION));
    guest.number += 1;
    let request = Request::bare(Acked::default(), world.now(), lookup(ROOT, "f"));
    let request = Request { lender: Some(SessionId([7; 16])), ..request };
    let record = world.sealed_request(&guest, guest.number, &request, &[]);
    assert_eq!(recalls(&world.effects(&record), &holder).len(), 1);
}

#[test]
fn a_path_lookup_recalls_each_directory_on_its_way_unless_it_skips_recalls() {
    let (mut world, holder, mut reader, _, dir) = delegated_root();
    let mut path = proto::message::PathLookup::new(ROOT, vec![name("d"), name("new")], 0, None);
    for no_recall in [true, false] {
        path.no_recall = no_recall;
        let lookup = proto::message::Extension::Path(Box::new(path.clone()));
        let effects = world.send_extended(&mut reader, Op::View(View::Statfs), lookup);
        let reply = reply_of(&effects, &reader).unwrap();
        assert_eq!((reply.is_waiting(), reply.granted), (!no_recall, vec![]));
        let recalled = Vec::from_iter(recalls(&effects, &holder).into_iter().flat_map(|(_, leases)| leases));
        assert_eq!(recalled, if no_recall { vec![] } else { vec![DIR_ROOT, Lease::Dir(dir)] });
    }
}

#[test]
fn a_sole_lease_holder_gets_delegations() {
    let mut world = World::new();
    let (mut a, mut plain_client) = (world.open(DELEGABLE), world.open(1));
    let reply = world.reply(&mut a, lookup(ROOT, "f"));
    assert_eq!((reply.granted, reply.delegated), (vec![DIR_ROOT], vec![DIR_ROOT]));
    let reply = world.reply(&mut a, create(ROOT, "f", FileKind::File));
    let file = entry(reply.result).ino;
    assert_eq!(reply.delegated, [DIR_ROOT, Lease::Content(file)]);
    let reply = world.reply(&mut a, link(file, ROOT, "g"));
    assert_eq!((reply.granted, reply.delegated), (vec![DIR_ROOT], vec![DIR_ROOT]));
    // A file that is linked in several directories has its own delegation.
    let dir = world.mkdir(&mut a, ROOT, "d");
    let leases = [Lease::Dir(dir), Lease::Inode(file)];
    let reply = world.reply(&mut a, link(file, dir, "g"));
    assert_eq!((&reply.granted[..], &reply.delegated[..]), (&leases[..], &leases[..]));
    // A client that does not support delegations gets only leases.
    assert_eq!(world.call(&mut plain_client, Op::Session(SessionOp::Renew)), Ok(Outcome::Done));
    world.send(&mut a, Op::Session(SessionOp::Close));
    let reply = world.reply(&mut plain_client, Op::View(View::Getattr { ino: dir }));
    assert_eq!((reply.granted, reply.delegated), (vec![Lease::Dir(dir)], vec![]));
    world.assert_sound();
}

#[test]
fn another_sessions_lease_prevents_a_delegation_until_a_change_invalidates_it() {
    let mut world = World::new();
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    world.getattr(&mut b, ROOT);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, []);
    // `a` learns of its delegation only once `b` has dropped its lease.
    assert!(replies(&world.send(&mut a, create(ROOT, "f", FileKind::File)), a.id).is_empty());
    assert!(replies(&world.send(&mut a, lookup(ROOT, "g")), a.id).is_empty());
    let effects = world.send(&mut b, confirm(1));
    assert!(replies(&effects, a.id)[0].1.delegated.contains(&DIR_ROOT));
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    world.assert_sound();
}

/// The listing grants no lease on a delegated subdirectory, so a client must request its attributes separately.
#[test]
fn a_listing_does_not_recall_subdirectories() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    let list = || Op::View(View::Readdir { dir: ROOT, after: None, limit: 10 });
    world.expect_queued(&mut b, list());
    assert_eq!(outcomes(&world.send(&mut a, confirm(1)), &b), [(b.number, Err(Refusal::Again))]);
    let reply = world.reply(&mut b, list());
    let Ok(Outcome::Listing(listing)) = &reply.result else { panic!("{reply:?}") };
    assert_eq!((listing.entries.len(), &reply.granted[..]), (2, &[DIR_ROOT][..]));
    assert_eq!(world.delegated_to(&a), [Lease::Dir(dir)]);
    let effects = world.expect_queued(&mut b, Op::View(View::Getattr { ino: dir }));
    assert_eq!(recalls(&effects, &a), [(2, vec![Lease::Dir(dir)])]);
    world.assert_sound();
}

#[test]
fn a_request_on_a_delegated_directory_waits_and_recalls_it_once() {
    let requests = |file: Ino, dir: Ino| {
        [
            (lookup(ROOT, "f"), vec![DIR_ROOT]),
            (Op::View(View::Getattr { ino: file }), vec![DIR_ROOT]),
            (Op::View(View::Getattr { ino: dir }), vec![Lease::Dir(dir)]),
            (Op::View(View::Readdir { dir: ROOT, after: None, limit: 10 }), vec![DIR_ROOT]),
            (create(ROOT, "g", FileKind::File), vec![DIR_ROOT]),
            (create(dir, "g", FileKind::File), vec![Lease::Dir(dir)]),
            (chmod(file, 0o600), vec![DIR_ROOT]),
            (write(file, 0, 3, 3), vec![DIR_ROOT]),
            (rmdir(ROOT, "d"), vec![DIR_ROOT, Lease::Dir(dir)]),
        ]
    };
    for index in 0..requests(ROOT, ROOT).len() {
        let (mut world, mut a, mut b, file, dir) = delegated_root();
        let (op, leases) = requests(file, dir)[index].clone();
        let before = world.kv.clone();
        let effects = world.expect_queued_with(&mut b, op.clone(), &[1, 2, 3]);
        assert_eq!(recalls(&effects, &a), [(1, leases.clone())], "{op:?}");
        assert_eq!(world.kv, before, "{op:?} has changed something before its time");
        // A resend gets the same reply and causes no second recall.
        let again = b.last.clone();
        let effects = world.effects(&again);
        assert_eq!(reply_of(&effects, &b).unwrap().result, Ok(Outcome::Waiting));
        assert_eq!(recalls(&effects, &a), []);
        // The holder sends its local changes before its confirmation.
        assert!(world.local(&mut a, create(ROOT, "own", FileKind::File)).is_ok());
        audit(&world);
        let effects = world.send(&mut a, confirm(1));
        let [(number, result)] = &outcomes(&effects, &b)[..] else { panic!("{op:?} has no outcome: {effects:?}") };
        assert_eq!(*number, b.number);
        match op {
            Op::View(_) => assert_eq!(*result, Err(Refusal::Again)),
            _ => assert!(result.is_ok(), "{op:?}: {result:?}"),
        }
        assert!(!world.delegated_to(&a).iter().any(|lease| leases.contains(lease)));
        world.assert_sound();
    }
}

#[test]
fn locally_created_links_are_recalled_with_their_inode() {
    let (mut world, mut a, mut b, file, dir) = delegated_root();
    assert!(world.local(&mut a, link(file, ROOT, "g")).is_ok());
    assert_eq!(entry(world.local(&mut a, link(file, dir, "h"))).parent, None);
    assert!(world.local(&mut a, unlink(ROOT, "f")).is_ok());
    // Another session waits whether it uses the inode number or a name.
    let effects = world.expect_queued(&mut b, Op::View(View::Getattr { ino: file }));
    assert_eq!(recalls(&effects, &a), [(1, vec![Lease::Inode(file)])]);
    world.expect_queued(&mut b, lookup(dir, "h"));
    assert!(world.local(&mut a, chmod(file, 0o640)).is_ok());
    world.send(&mut a, confirm(1));
    world.send(&mut a, confirm(2));
    let attr = world.getattr(&mut b, file);
    assert_eq!((attr.nlink, attr.mode), (2, 0o640));
    // Both sessions now hold the lease, so neither gets the delegation.
    assert_eq!(world.reply(&mut a, Op::View(View::Getattr { ino: file })).delegated, []);
    let effects = world.send_local(&mut a, chmod(file, 0o600));
    assert!(reply_of(&effects, &a).is_none(), "the other is told first");
    world.assert_sound();
}

#[test]
fn a_request_that_touches_no_delegation_does_not_wait() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    assert!(world.call(&mut b, Op::View(View::Statfs)).is_ok());
    let access = Access { ino: file, atime: Time::from_millis(1), ctime: Time::from_millis(1) };
    assert!(world.call(&mut b, Op::Upload(Upload::Accessed { inodes: vec![access] })).is_ok());
    // A lock needs no recall of the directory: writes under a lock reach the log before the unlock.
    assert!(world.call(&mut b, try_lock(file)).is_ok());
    // `b` works in its new directory without waiting, whatever else is delegated.
    world.expect_queued(&mut b, create(ROOT, "e", FileKind::Dir));
    let effects = world.send(&mut a, confirm(1));
    let Ok(Outcome::Entry(dir)) = outcomes(&effects, &b)[0].1.clone() else { panic!("made") };
    assert_eq!(world.delegated_to(&a).len(), 1, "of the rest");
    assert!(world.call(&mut b, create(dir.ino, "g", FileKind::File)).is_ok());
    assert_eq!(world.call(&mut b, create(dir.ino, "g", FileKind::File)), Err(Refusal::Exists));
    world.assert_sound();
}

#[test]
fn a_resumed_request_runs_between_the_frames_of_a_record() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    // The record's second frame is queued with its inline content.
    b.number += 2;
    let view = world.sealed(&b, b.number - 1, renew(), &[]);
    let wait = world.sealed(&b, b.number, write(file, 0, 3, 3), b"abc");
    let effects = world.effects(&join(&[view, wait]));
    assert_eq!(reply_of(&effects, &b).unwrap().result, Ok(Outcome::Waiting));
    let requested_at = world.last_position();
    assert!(world.machine.is_waiting(requested_at.of_frame(1)) && !world.machine.is_waiting(requested_at));
    world.restart();

    // The write resumes between the two frames of the record that unblocks it.
    a.number += 2;
    let confirmation = world.sealed(&a, a.number - 1, confirm(1), &[]);
    let after = world.sealed(&a, a.number, create(ROOT, "g", FileKind::File), &[]);
    let effects = world.effects(&join(&[confirmation, after]));
    let at = world.last_position();
    let written = entry(outcomes(&effects, &b).remove(0).1);
    assert_eq!((written.version, written.version.effect()), (Position { index: 1, ..at }, 1));
    // The create has a later position than the resumed write, whoever holds the directory by then.
    let made = reply_of(&effects, &a).unwrap();
    assert_eq!((made.at, made.at.frame()), (at.of_frame(1), 1));
    assert!(written.version < made.at);
    let Ok(Outcome::Extents { extents, .. }) =
        world.call(&mut b, Op::View(View::Extents { ino: file, from: 0, limit: 10 }))
    else {
        panic!("extents")
    };
    assert_eq!(extents[0].chunk.position(), requested_at.of_frame(1));
    world.assert_sound();
}

#[test]
fn a_change_that_waited_has_the_position_at_which_it_ran_and_its_content_that_of_its_record() {
    let (mut world, mut a, mut b, file, _) = delegated_root();
    world.expect_queued_with(&mut b, write(file, 0, 3, 3), b"abc");
    let requested_at = world.last_position();
    assert!(world.machine.is_waiting(requested_at), "its content is still to be kept");
    world.expect_queued(&mut b, chmod(file, 0o600));
    let effects = world.send(&mut a, confirm(1));
    let ran_at = world.log.len() as u64 - 1;
    assert!(!world.machine.is_waiting(requested_at));
    let attrs: Vec<Attr> = outcomes(&effects, &b).into_iter().map(|(_, result)| entry(result)).collect();
    assert_eq!((attrs[0].version.offset, attrs[0].version.index), (ran_at, 1));
    assert_eq!((attrs[0].size, attrs[1].size, attrs[1].mode), (3, 3, 0o600));
    let Ok(Outcome::Extents { extents, .. }) =
        world.call(&mut b, Op::View(View::Extents { ino: file, from: 0, limit: 10 }))
    else {
        panic!("extents")
    };
    assert_eq!(extents[0].chunk.position(), requested_at);
    world.assert_sound();
}

#[test]
fn queued_results_wait_for_invalidations_like_replies() {
    let (mut world, mut a, mut b, file, dir) = delegated_root();
    let mut c = world.open(2);
    // A third session holds a lease on the rename's target directory.
    world.expect_queued(&mut c, Op::View(View::Getattr { ino: dir }));
    world.send(&mut a, confirm(1));
    assert_eq!(world.reply(&mut c, Op::View(View::Getattr { ino: dir })).granted, [Lease::Dir(dir)]);
    world.expect_queued(&mut b, rename((ROOT, "f"), (dir, "g")));
    let effects = world.send(&mut a, confirm(2));
    assert_eq!(outcomes(&effects, &b), []);
    let [(number, leases)] = &recalls(&effects, &c)[..] else { panic!("told") };
    assert_eq!(leases, &[Lease::Dir(dir)]);
    let effects = world.send(&mut c, confirm(*number));
    let [(_, Ok(Outcome::Renamed { moved, .. }))] = &outcomes(&effects, &b)[..] else { panic!("{effects:?}") };
    assert_eq!(moved.ino, file);
    world.assert_sound();
}

#[test]
fn a_dead_holder_loses_its_delegation_after_one_lease_period() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    world.pass_ms(4_000);
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    // Further requests do not extend the recall's deadline.
    assert!(world.local(&mut a, create(ROOT, "h", FileKind::File)).is_ok());
    let effects = world.pass_ms(5_500);
    assert_eq!(outcomes(&effects, &b), []);
    let effects = world.pass_ms(500);
    assert!(matches!(outcomes(&effects, &b)[..], [(_, Ok(Outcome::Entry(_)))]));
    audit(&world);
    // `a` keeps its other delegation and can send ordinary changes, but gets no new delegations.
    assert_eq!(world.delegated_to(&a), [Lease::Dir(dir)]);
    world.send(&mut a, confirm(1));
    let reply = world.reply(&mut a, create(dir, "k", FileKind::File));
    assert!(reply.result.is_ok());
    let made = world.reply(&mut a, create(dir, "sub", FileKind::Dir));
    assert_eq!(made.delegated, []);
    // After `Undelegated`, it is eligible again.
    assert_eq!(world.call(&mut a, undelegated()), Ok(Outcome::Done));
    let said = a.last.clone();
    assert_eq!(world.delegated_to(&a), []);
    assert_eq!(world.reply(&mut a, Op::View(View::Getattr { ino: dir })).delegated, [Lease::Dir(dir)]);
    assert!(world.local(&mut a, create(dir, "l", FileKind::File)).is_ok());
    // A late duplicate does not return delegations that were granted since.
    world.effects(&said);
    assert_eq!(world.delegated_to(&a), [Lease::Dir(dir)]);
    world.assert_sound();
}

#[test]
fn a_refused_local_change_fences_its_session() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    world.pass_ms(10_000);
    assert_eq!(world.local(&mut a, create(ROOT, "i", FileKind::File)), Err(Refusal::NotDelegated));
    let again = a.last.clone();
    assert_eq!(replies(&world.effects(&again), a.id)[0].1.result, Err(Refusal::NotDelegated));
    assert_eq!(world.local(&mut a, create(dir, "i", FileKind::File)), Err(Refusal::NotDelegated));
    for op in [create(dir, "j", FileKind::File), Op::View(View::Getattr { ino: dir }), try_lock(dir)] {
        assert_eq!(world.reply(&mut a, op).result, Err(Refusal::NotDelegated));
    }
    // `Undelegated` does not lift the fence: the client sent it assuming that its changes were accepted.
    assert_eq!(world.call(&mut a, undelegated()), Ok(Outcome::Done));
    assert_eq!(world.reply(&mut a, create(dir, "k", FileKind::File)).result, Err(Refusal::NotDelegated));
    // A successor can continue.
    let ticket = world.ticket(DELEGABLE + 1);
    let record = world.sealed_open(&ticket, &[a.id]);
    world.effects(&record);
    let mut c = Client { id: ticket.session, key: ticket.key, number: 0, ..a };
    assert!(world.reply(&mut c, create(dir, "j", FileKind::File)).result.is_ok());
    world.assert_sound();
}

#[test]
fn a_silent_holder_keeps_its_delegations_until_one_is_needed() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    world.send(&mut b, renew());
    world.pass_ms(10_000);
    assert_eq!(world.delegated_to(&a), [DIR_ROOT, Lease::Dir(dir)]);
    assert!(world.local(&mut a, create(dir, "late", FileKind::File)).is_ok());
    world.pass_ms(10_000);
    // No request waits for a holder whose leases have expired.
    assert!(world.reply(&mut b, create(ROOT, "f2", FileKind::File)).result.is_ok());
    assert_eq!(world.delegated_to(&a), []);
    assert_eq!(world.local(&mut a, create(dir, "g", FileKind::File)), Err(Refusal::NotDelegated));
    // Silence costs nothing to a session without delegations.
    let mut c = world.open(DELEGABLE + 1);
    world.pass_ms(10_000);
    assert_eq!(world.reply(&mut c, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    assert!(world.local(&mut c, create(ROOT, "h", FileKind::File)).is_ok());
    world.assert_sound();
}

/// The mount has already acknowledged the creates that it completed before it learned of the quota.
#[test]
fn local_creates_are_accepted_until_the_session_knows_the_quota() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    let decision = Position { epoch: Epoch(1), partition: 0, offset: world.log.len() as u64, index: 0 };
    let quota = Quota { bytes: None, inodes: Some(3) };
    let effects = world.server_record(ServerRecord::Quota { namespace: NAMESPACE, quota, decision });
    assert_eq!(notifications(&effects, &a), [(NotificationNo(1), Notification::Limited(Resource::Inodes))]);
    assert_eq!(recalls(&effects, &a), [], "nobody else has to do with its directories");
    world.local(&mut a, create(dir, "g", FileKind::File)).expect("was made before it heard");

    let reserve = Op::Session(SessionOp::Reserve { of: Resource::Inodes, keep: 0, need: 1, extra: 0, part: false });
    assert_eq!(world.call(&mut a, reserve), Ok(Outcome::Reserved { amount: 0, more: false }));
    assert_eq!(world.call(&mut a, create(dir, "h", FileKind::File)), Err(Refusal::QuotaExceeded));
    assert_eq!(world.delegated_to(&a), [DIR_ROOT, Lease::Dir(dir)], "and goes on to work in them");
    world.call(&mut b, Op::Session(SessionOp::Close)).expect("closes");
    world.assert_sound();
}

#[test]
fn returning_all_delegations_resumes_queued_requests() {
    let (mut world, mut a, mut b, ..) = delegated_root();
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    let effects = world.send(&mut a, undelegated());
    // The result still waits for the confirmation, because `a` may still use its cache.
    assert_eq!(outcomes(&effects, &b), []);
    assert!(world.kv.rows.keys().any(|key| key.ends_with(b"g")));
    let effects = world.send(&mut a, confirm(1));
    assert_eq!(outcomes(&effects, &b).len(), 1);
    world.assert_sound();
}

#[test]
fn closing_the_holder_resumes_queued_requests() {
    let (mut world, mut a, mut b, ..) = delegated_root();
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    let effects = world.send(&mut a, Op::Session(SessionOp::Close));
    assert!(matches!(outcomes(&effects, &b)[..], [(_, Ok(Outcome::Entry(_)))]));
    world.assert_sound();
}

/// After a crash, other sessions would otherwise see only some acknowledged changes, and could conflict with the rest.
#[test]
fn other_sessions_wait_for_the_replay_of_a_dead_holder() {
    let (mut world, a, mut b, _, dir) = delegated_root();
    world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    let ticket = world.ticket(DELEGABLE + 1);
    let record = world.sealed_open(&ticket, &[a.id]);
    let effects = world.effects(&record);
    assert_eq!(outcomes(&effects, &b), []);
    let mut c = Client { id: ticket.session, key: ticket.key, number: 0, ..a };
    assert_eq!(recalls(&effects, &c), [(1, vec![DIR_ROOT, Lease::Dir(dir)])]);
    world.expect_queued(&mut b, lookup(dir, "late"));

    for (dir, name) in [(ROOT, "g"), (dir, "late")] {
        world.reply(&mut c, create(dir, name, FileKind::File)).result.expect("nobody was there before");
    }
    assert_eq!(outcomes(&world.send(&mut c, confirm(1)), &b), [(2, Err(Refusal::Again))]);
    assert_eq!(outcomes(&world.send(&mut c, confirm(2)), &b), [(1, Err(Refusal::Exists))]);
    assert_eq!(world.delegated_to(&c), []);

    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut c, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    world.assert_sound();
}

/// A successor completes nothing locally under inherited delegations.
#[test]
fn an_expired_inherited_delegation_does_not_fence_the_successor() {
    for is_silent in [false, true] {
        let (mut world, a, mut b, ..) = delegated_root();
        let ticket = world.ticket(DELEGABLE + 1);
        let record = world.sealed_open(&ticket, &[a.id]);
        world.effects(&record);
        let mut c = Client { id: ticket.session, key: ticket.key, number: 0, ..a };
        world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
        world.pass_ms(9_000);
        if !is_silent {
            world.send(&mut c, renew());
        }
        let effects = world.pass_ms(1_000);
        assert_eq!(outcomes(&effects, &b).len(), 1);
        world.send(&mut c, confirm(1));
        world.pass_ms(1_000);
        assert_eq!(world.reply(&mut c, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
        assert!(world.local(&mut c, create(ROOT, "h", FileKind::File)).is_ok());
        world.assert_sound();
    }
}

#[test]
fn a_contended_directory_is_not_delegated_for_a_while() {
    let (mut world, mut a, mut b, ..) = delegated_root();
    world.expect_queued(&mut b, lookup(ROOT, "f"));
    world.send(&mut a, confirm(1));
    assert_eq!(world.reply(&mut b, lookup(ROOT, "f")).granted, [DIR_ROOT]);
    let effects = world.send(&mut a, create(ROOT, "g", FileKind::File));
    let [(number, _)] = recalls(&effects, &b)[..] else { panic!("told") };
    let effects = world.send(&mut b, confirm(number));
    assert!(!replies(&effects, a.id)[0].1.delegated.contains(&DIR_ROOT));
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, []);
    world.pass_ms(1_000);
    assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, [DIR_ROOT]);
    world.assert_sound();
}

#[test]
fn a_locally_created_directory_is_delegated_even_to_a_barred_session() {
    let (mut world, mut a, mut b, _, dir) = delegated_root();
    // `a` misses three deadlines, and is barred from leases.
    for round in 0..3 {
        world.expect_queued(&mut b, create(ROOT, &format!("b{round}"), FileKind::File));
        for _ in 0..10 {
            world.pass_ms(1_000);
            world.send(&mut a, renew());
        }
        world.send(&mut b, renew());
        world.send(&mut a, confirm(round + 1));
        world.pass_ms(1_000);
        world.send(&mut a, undelegated());
        if round < 2 {
            assert_eq!(world.reply(&mut a, lookup(ROOT, "f")).delegated, [DIR_ROOT], "{round}");
        }
    }
    let reply = world.reply(&mut a, create(dir, "other", FileKind::Dir));
    assert_eq!((reply.granted, reply.delegated), (vec![], vec![]));
    let effects = world.send_local(&mut a, create(dir, "sub", FileKind::Dir));
    let reply = reply_of(&effects, &a).expect("answered");
    let Ok(Outcome::Entry(made)) = reply.result else { panic!("made") };
    assert_eq!((reply.granted, reply.delegated), (vec![Lease::Dir(made.ino)], vec![Lease::Dir(made.ino)]));
    world.expect_queued(&mut b, create(made.ino, "g", FileKind::File));
    world.assert_sound();
}

/// The mount completes changes in a new directory locally from the moment it creates it.
#[test]
fn a_locally_created_directory_is_delegated_despite_unconfirmed_invalidations() {
    for is_own_notification in [true, false] {
        let (mut world, mut a, mut b, _, dir) = delegated_root();
        // The root is recalled, but `a` holds it until it confirms.
        world.expect_queued(&mut b, lookup(ROOT, "f"));
        let parent = if is_own_notification {
            ROOT
        } else {
            world.send(&mut a, confirm(1));
            assert!(world.reply(&mut b, lookup(ROOT, "f")).granted.contains(&DIR_ROOT));
            // `b` does not confirm the invalidation for this rename out of the root.
            let effects = world.send(&mut a, rename((ROOT, "f"), (dir, "f")));
            assert_eq!(recalls(&effects, &b).len(), 1);
            dir
        };
        // `a` opened second, and has created nothing yet.
        let sub = first_ino_of_session(1);
        let time = world.now();
        a.number += 1;
        let (op, inside) = (create(parent, "sub", FileKind::Dir), create(sub, "inside", FileKind::Dir));
        let request = Request {
            acked: Acked::default(),
            time,
            op,
            local: true,
            then: vec![BatchedChange { time, op: inside, payload_bytes: 0 }],
            seen: None,
            done_in: None,
            lender: None,
            assumes: None,
            may_be_early: false,
        };
        let record = world.sealed_request(&a, a.number, &request, &[]);
        world.effects(&record);
        assert!(world.delegated_to(&a).contains(&Lease::Dir(sub)), "{is_own_notification}");
        world.expect_queued(&mut b, create(sub, "lock", FileKind::File));
        world.assert_sound();
    }
}

/// The mount's programs have been told that their saved data is durable.
#[test]
fn a_revoked_session_sends_its_local_changes_before_it_ends() {
    let user = UserName::new("eve").expect("valid");
    let ended =
        |offset| ServerRecord::UserEnded { user: user.clone(), decision: Position { offset, ..Position::default() } };
    let lives = |world: &World, client: &Client| world.machine.sessions().any(|peer| peer.session == client.id);
    let (mut world, mut a, b, ..) = delegated_root();
    let effects = world.server_record(ended(1));
    assert!(!lives(&world, &b), "it is delegated nothing");
    assert_eq!(recalls(&effects, &a).len(), 1);
    let effects = world.send_local(&mut a, create(ROOT, "saved", FileKind::Dir));
    let reply = reply_of(&effects, &a).expect("answered at once");
    assert_eq!(reply.delegated, [], "it may come behind the push that asks for it back");
    let made = entry(reply.result).ino;
    assert!(world.local(&mut a, create(made, "within", FileKind::File)).is_ok());
    // The session works in its new directory until it confirms that recall too.
    world.send(&mut a, confirm(1));
    assert!(lives(&world, &a));
    assert!(world.local(&mut a, create(made, "more", FileKind::File)).is_ok());
    let pushed = world.machine.clients.sessions.live()[&a.id].last_notification.0;
    let effects: Vec<Effect> = (2..=pushed).flat_map(|number| world.send(&mut a, confirm(number))).collect();
    assert!(effects.iter().any(|effect| matches!(effect, Effect::SessionOver { .. })));
    assert!(!lives(&world, &a));
    world.assert_sound();

    // A session that never confirms, or keeps creating directories, ends after one lease period.
    let (mut world, mut a, ..) = delegated_root();
    world.server_record(ended(1));
    for round in 0..9 {
        assert!(world.local(&mut a, create(ROOT, &format!("d{round}"), FileKind::Dir)).is_ok());
        world.pass_ms(1000);
    }
    world.pass_ms(1000);
    assert!(!lives(&world, &a));
    world.assert_sound();
}

/// Otherwise a mount that has created this many files would get no further delegations.
#[test]
fn the_oldest_delegations_are_recalled_at_the_limit() {
    const MAX_LEASES: u64 = 65_536;
    let mut world = World::new();
    let mut a = world.open(DELEGABLE);
    let many: Vec<Lease> = (0..=MAX_LEASES).map(|n| Lease::Dir(Ino::new(NAMESPACE, 1000 + n))).collect();
    let mut txn =
        super::super::rows::Transaction::new(&mut world.kv, &[0; 32], Position::default(), world.machine.log_time());
    for leases in many.chunks(1000) {
        let granted = world.machine.clients.sessions.grant(&mut txn, a.id, leases.to_vec());
        assert_eq!(world.machine.clients.delegate(&mut txn, a.id, &granted, &[]), leases);
    }
    let id = a.id;
    let has = |world: &World| world.machine.clients.sessions.live()[&id].delegations.held.len();
    assert_eq!(has(&world), many.len());
    world.send(&mut a, confirm(1));
    assert!((60_000..65_000).contains(&has(&world)), "{}", has(&world));
    assert_eq!(world.reply(&mut a, lookup(ROOT, "nothing")).delegated, [DIR_ROOT]);
}

#[test]
fn a_rename_within_a_directory_recalls_no_ancestor() {
    let mut world = World::new();
    let mut creator = world.open(9);
    let dir = world.mkdir(&mut creator, ROOT, "d");
    world.mkdir(&mut creator, dir, "x");
    let other = world.mkdir(&mut creator, dir, "other");
    world.send(&mut creator, Op::Session(SessionOp::Close));
    let (mut a, mut b) = (world.open(DELEGABLE), world.open(1));
    assert_eq!(world.reply(&mut a, lookup(ROOT, "nothing")).delegated, [DIR_ROOT]);
    assert!(world.call(&mut b, rename((dir, "x"), (dir, "y"))).is_ok());
    // Moving to another directory reads the ancestors, to rule out a loop.
    world.expect_queued(&mut b, rename((dir, "y"), (other, "y")));
}

#[test]
fn the_delegation_of_an_evicted_lease_ends_on_confirmation() {
    let (mut world, mut a, mut b, ..) = delegated_root();
    let many: Vec<Lease> = (0..65_536).map(|n| Lease::Content(Ino::new(NAMESPACE, 1000 + n))).collect();
    let mut txn =
        super::super::rows::Transaction::new(&mut world.kv, &[0; 32], Position::default(), world.machine.log_time());
    world.machine.clients.sessions.grant(&mut txn, a.id, many);
    let (_, effects) = txn.finish();
    let [(number, leases)] = &recalls(&effects, &a)[..] else { panic!("revoked") };
    assert!(leases.contains(&DIR_ROOT));
    let effects = world.expect_queued(&mut b, create(ROOT, "g", FileKind::File));
    assert_eq!(recalls(&effects, &a), [], "it has been asked for it");
    audit(&world);
    let effects = world.send(&mut a, confirm(*number));
    assert_eq!(outcomes(&effects, &b).len(), 1);
    audit(&world);
}
