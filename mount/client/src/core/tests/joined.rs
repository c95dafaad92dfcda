//! Tests of the batches of a job.

use super::*;
use proto::message::Batch;

const FILES: u64 = 300;
/// Enough for a batch to travel out of order.
const PAYLOAD_BYTES: usize = 1000;

fn upgraded(seed: u64, faults: Faults) -> Sim {
    let mut sim = Sim::new(seed, 1, faults);
    sim.server_record(ServerRecord::Version { version: kfs_machine::MACHINE_VERSION });
    sim
}

/// Submits a create for each token, as a job does.
fn submit_creates(sim: &mut Sim, tokens: impl Iterator<Item = u64>) {
    sim.act(0, |core, now, out| {
        for (number, token) in tokens.enumerate() {
            let own = Entry::internal(create(&format!("{token}-{number}")), now);
            let payload = vec![0; PAYLOAD_BYTES].into();
            core.enqueue(now, Entry { waiter: Some(Token(token)), payload, max_joined: Batch::MAX_ITEMS, ..own }, out);
        }
        core.send_ready(now, out);
    });
}

fn files(sim: &mut Sim) -> u64 {
    let reply = sim.call(0, Op::View(View::Readdir { dir: root(), after: None, limit: 1000 })).expect("is listed");
    let Outcome::Listing(listing) = reply.outcome else { panic!("{reply:?}") };
    listing.entries.len() as u64
}

#[test]
fn each_change_of_a_batch_takes_effect_once_although_records_and_sessions_are_lost() {
    for seed in 0..8 {
        let mut sim = upgraded(seed, if seed % 2 == 0 { LOSSY } else { LOSSY_WITH_PAUSES });
        submit_creates(&mut sim, 1000..1000 + FILES);
        sim.run_until(3_600_000, |sim| sim.clients[0].results.len() as u64 == FILES);
        let failed = Vec::from_iter(sim.clients[0].results.values().filter_map(|result| result.as_ref().err()));
        assert!(failed.is_empty(), "seed {seed}: {failed:?}");
        assert_eq!(files(&mut sim), FILES, "seed {seed}");
    }
}

#[test]
fn a_job_needs_few_frames_and_sends_nothing_for_a_caller_that_is_gone() {
    let mut sim = upgraded(1, RELIABLE);
    assert_eq!(files(&mut sim), 0);
    submit_creates(&mut sim, (1000..1000 + FILES).chain([GONE]));
    sim.run_until(10_000, |sim| sim.clients[0].results.len() as u64 == FILES + 1);
    assert!(sim.clients[0].core.window.next_number().0 < FILES / 20);
    assert_eq!(files(&mut sim), FILES);
}

#[test]
fn the_items_of_a_refused_batch_are_sent_alone() {
    let mut sim = opened();
    submit_creates(&mut sim, 1000..1020);
    sim.run_until(10_000, |sim| sim.clients[0].results.len() == 20);
    assert!(sim.clients[0].results.values().all(Result::is_ok));
    assert_eq!(files(&mut sim), 21);
}

#[test]
fn a_second_withdrawal_keeps_the_record_that_the_server_may_have() {
    let mut sim = upgraded(1, RELIABLE);
    assert_eq!(files(&mut sim), 0);
    let now = sim.now_ms;
    let core = &mut sim.clients[0].core;
    let mut out = Vec::new();
    let item = |name| Entry { max_joined: Batch::MAX_ITEMS, ..Entry::internal(create(name), now) };
    let [first, second] = ["a", "b"].map(|name| core.enqueue(now, item(name), &mut out));
    let number = core.window.next_number();
    core.send_ready(now, &mut out);
    let original = core.window.hash(number);

    core.withdraw(now, first, &mut out);
    core.window.fill_gap(now, number, &mut out);
    assert_ne!(core.window.hash(number), original);
    core.withdraw(now, second, &mut out);
    assert!(core.window.resend_original(now, number, &mut out));
    assert_eq!(core.window.hash(number), original);
}
