//! Batches, sieved listings, and requests that overtake others.

use super::audit::audit;
use super::*;
use proto::message::{Assumptions, Batch, BatchItem, Cursor, Extension, Guard, Listing, Sieve};

impl World {
    fn batch(&mut self, client: &mut Client, items: &[BatchItem]) -> Result<Vec<Result<Outcome, Refusal>>, Refusal> {
        match self.call_extended(client, Extension::CARRIER, Extension::Batch(Batch::new(items)))? {
            Outcome::Each(results) => Ok(results),
            other => panic!("not the reply to a batch: {other:?}"),
        }
    }

    fn scan(&mut self, client: &mut Client, hashes: std::ops::Range<u64>, sieve: Option<Sieve>) -> Listing {
        let scan = View::Scan { dir: ROOT, after: None, hashes, limit: 1000, sieve: sieve.map(Box::new) };
        let effects = self.send(client, Op::View(scan));
        let reply = reply_of(&effects, client).unwrap();
        assert_eq!(reply.granted, []);
        let Ok(Outcome::Listing(listing)) = reply.result else { panic!("{reply:?}") };
        listing
    }

    fn sealed_early(&self, client: &Client, number: u64, op: Op) -> Bytes {
        let request = Request { may_be_early: true, ..Request::bare(Acked::default(), self.now(), op) };
        self.sealed_request(client, number, &request, &[])
    }
}

fn item(op: Op) -> BatchItem {
    BatchItem { op, extension: None, assumes: None, time: Time::default(), payload_bytes: 0 }
}

fn refusals(results: &[Result<Outcome, Refusal>]) -> Vec<Option<Refusal>> {
    results.iter().map(|result| result.as_ref().err().copied()).collect()
}

#[test]
fn each_item_is_checked_against_its_own_assumptions_and_takes_effect_once() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let dir = world.mkdir(client, ROOT, "dir");
    for file in ["a", "b", "c", "d"] {
        world.mkfile(client, dir, file);
    }
    let guarded = |op, at| {
        let assumes = Assumptions::from(vec![Guard::path(ROOT, vec![name(at)], dir)]);
        BatchItem { assumes: Some(Box::new(assumes)), ..item(op) }
    };
    let items = [
        guarded(unlink(dir, "a"), "dir"),
        guarded(unlink(dir, "b"), "elsewhere"),
        item(unlink(dir, "c")),
        BatchItem { assumes: Some(Box::default()), ..item(unlink(dir, "d")) },
        item(unlink(dir, "absent")),
    ];
    let results = world.batch(client, &items).unwrap();
    assert_eq!(refusals(&results), [None, Some(Refusal::Moved), Some(Refusal::Moved), None, Some(Refusal::NotFound)]);

    let resent = world.effects(&client.last);
    assert_eq!(reply_of(&resent, client).unwrap().result, Ok(Outcome::Each(results)));
    let remaining = world.batch(client, &["a", "b", "c", "d"].map(|file| item(lookup(dir, file)))).unwrap();
    assert_eq!(refusals(&remaining), [Some(Refusal::NotFound), None, None, Some(Refusal::NotFound)]);
    world.restart();
    world.assert_replayable();
    audit(&world);
}

#[test]
fn an_invalid_batch_has_no_effect() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let new = || item(create(ROOT, "new", FileKind::File));
    let nested = BatchItem { extension: Some(Extension::Batch(Batch::new(&[new()]))), ..item(Extension::CARRIER) };
    for items in [
        Vec::new(),
        vec![new(); Batch::MAX_ITEMS + 1],
        vec![new(), item(lookup(ROOT, "new"))],
        vec![new(), item(Op::Session(SessionOp::Close))],
        vec![BatchItem { payload_bytes: 1, ..new() }],
        vec![nested],
    ] {
        assert_eq!(world.batch(client, &items), Err(Refusal::Invalid));
    }
    assert_eq!(world.call(client, lookup(ROOT, "new")), Err(Refusal::NotFound));

    let mut old = World::at_version(8);
    let client = &mut old.open(1);
    assert_eq!(old.batch(client, &[new()]), Err(Refusal::NotUnderstood));
}

#[test]
fn an_item_that_needs_a_delegation_starts_its_recall_and_delays_no_other() {
    let mut world = World::new();
    let creator = &mut world.open(9);
    let [free, held] = ["free", "held"].map(|dir| world.mkdir(creator, ROOT, dir));
    world.send(creator, Op::Session(SessionOp::Close));
    let job = &mut world.open(1);
    let mount = &mut world.open(DELEGABLE);
    let effects = world.send(mount, lookup(held, "nothing"));
    assert_eq!(reply_of(&effects, mount).unwrap().delegated, [Lease::Dir(held)]);

    let batch = Batch::new(&[held, free].map(|dir| item(create(dir, "file", FileKind::File))));
    let effects = world.send_extended(job, Extension::CARRIER, Extension::Batch(batch));
    let Ok(Outcome::Each(results)) = reply_of(&effects, job).unwrap().result else { panic!("{effects:?}") };
    assert_eq!(refusals(&results), [Some(Refusal::Again), None]);
    assert_eq!(notifications(&effects, mount).len(), 1);
    audit(&world);
}

#[test]
fn a_batch_of_large_reads_ends_early() {
    let mut world = World::new();
    let client = &mut world.open(1);
    for number in 0..Batch::MAX_PAGE {
        world.mkfile(client, ROOT, &number.to_string());
    }
    let scan = View::Scan { dir: ROOT, after: None, hashes: 0..Cursor::END, limit: Batch::MAX_PAGE, sieve: None };
    let results = world.batch(client, &vec![item(Op::View(scan)); Batch::MAX_ITEMS]).unwrap();
    assert!((2..Batch::MAX_ITEMS).contains(&results.len()), "{}", results.len());
    assert!(proto::message::encoded_bytes(&results) < 600_000);
}

#[test]
fn the_parts_of_a_scan_have_each_entry_once_and_a_sieve_counts_what_it_omits() {
    let mut world = World::new();
    let client = &mut world.open(1);
    for number in 0..50 {
        let ino = world.mkfile(client, ROOT, &format!("file-{number}"));
        world.call_with(client, write(ino, 0, 3, 3), b"abc").unwrap();
    }
    world.mkdir(client, ROOT, "dir");
    world.mkfile(client, ROOT, ".kfs-own");
    let linked = world.mkfile(client, ROOT, "linked");
    world.call(client, link(linked, ROOT, "second")).unwrap();

    let all = world.scan(client, 0..Cursor::END, None);
    let middle = all.entries[20].cursor().hash;
    let parts = [0..middle, middle..Cursor::END].map(|hashes| world.scan(client, hashes, None));
    assert!(parts.iter().all(|part| part.end) && parts[0].entries.len() == 20);
    assert_eq!(parts.map(|part| part.entries).concat(), all.entries);

    let sieve = Sieve { name_part: b"-4".to_vec(), sizes: 3..4, mtime_secs: i64::MIN..i64::MAX };
    let sifted = world.scan(client, 0..Cursor::END, Some(sieve));
    let omitted = sifted.omitted.as_ref().unwrap();
    assert_eq!((sifted.entries.len(), omitted.files, omitted.bytes), (11 + 4, 39, 39 * 3));
    assert_eq!(sifted.last(), all.last());
}

#[test]
fn an_early_request_waits_for_its_turn_across_a_restart() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let first = world.sealed_early(client, 1, create(ROOT, "a", FileKind::File));
    let second = world.sealed_early(client, 2, rename((ROOT, "a"), (ROOT, "b")));
    let third = world.sealed_early(client, 3, unlink(ROOT, "b"));
    assert!(world.effects(&third).is_empty() && world.effects(&second).is_empty());
    // A second copy shows that the client is waiting, so it learns what is missing.
    let resent = replies(&world.effects(&third), client.id);
    assert_eq!(resent[0].1.result, Ok(Outcome::Gap { expected: RequestNo(1) }));

    world.restart();
    let done = replies(&world.effects(&first), client.id);
    assert_eq!(Vec::from_iter(done.iter().map(|(number, _)| number.0)), [1, 2, 3]);
    assert!(done.iter().all(|(_, reply)| reply.result.is_ok()));
    assert!(done.is_sorted_by(|(_, a), (_, b)| a.at < b.at));
    assert!(world.machine.clients.sessions.state().early.is_empty());
    world.assert_replayable();
}

#[test]
fn early_requests_are_bounded_and_end_with_their_session() {
    let mut world = World::new();
    let client = &mut world.open(1);
    let mut kept = 0;
    for number in 2..400 {
        let record = world.sealed_early(client, number, lookup(ROOT, "a"));
        kept += usize::from(world.effects(&record).is_empty());
    }
    assert_eq!(kept, 192);
    world.pass_ms(2 * crate::sessions::EXPIRY_MS);
    assert!(world.machine.clients.sessions.state().early.is_empty());
}
