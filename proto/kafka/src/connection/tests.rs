//! The connection policy in virtual time, with one sample a second.

use super::*;
use std::collections::BTreeSet;

const CHUNK_BYTES: u64 = 512 << 10;

fn sample(ready: usize, pending: usize) -> Sample {
    Sample { elapsed: SAMPLE_INTERVAL, traffic: Traffic { ready, pending, ..Traffic::default() }, ..Sample::default() }
}

fn policy() -> Policy {
    Policy::new(FetchSize::Large, 0)
}

/// The seconds at which the policy asks for `wanted`.
fn times(policy: &mut Policy, seconds: u64, sample: Sample, wanted: Action) -> Vec<u64> {
    let step = |_: &u64| {
        let action = policy.observe(sample);
        if action == Action::Replace {
            policy.restart();
        }
        action == wanted
    };
    (1..=seconds).filter(step).collect()
}

/// Reads an endless backlog. Returns the share of the link that became records, and the number of resizes.
fn download(policy: &mut Policy, kbit_per_second: u64, seconds: u64) -> (f64, u32) {
    let (rate, mut partial, mut total, mut resizes) = (kbit_per_second * 125, 0, 0, 0);
    for _ in 0..seconds {
        let size = if policy.fetch_size() == FetchSize::Large { 16 * CHUNK_BYTES } else { CHUNK_BYTES };
        let fetched = (partial + rate) / size * size;
        partial = partial + rate - fetched;
        total += fetched;
        assert!(partial < 20 * rate, "a fetch timed out at {kbit_per_second} kbit/s");
        let mut sample = Sample { has_succeeded: fetched > 0, fetched_bytes: Some(fetched), ..sample(1, 0) };
        (sample.traffic.received_bytes, sample.traffic.sent_bytes) = (rate, 200);
        match policy.observe(sample) {
            Action::Resize => (partial, resizes) = (0, resizes + 1),
            action => assert_eq!(action, Action::Wait),
        }
    }
    (total as f64 / (rate * seconds) as f64, resizes)
}

#[test]
fn healthy_and_idle_clients_are_left_alone() {
    for sample in [Sample { has_succeeded: true, ..sample(1, 0) }, Sample { is_idle: true, ..sample(0, 0) }] {
        let mut policy = policy();
        assert_eq!(times(&mut policy, 1000, sample, Action::Wait).len(), 1000);
        assert!(!policy.is_disrupted());
    }
}

#[test]
fn a_stall_of_a_minute_is_left_to_librdkafka() {
    let mut policy = policy();
    for (seconds, sample) in [(21, sample(1, 0)), (55, sample(0, 1)), (10, sample(1, 0))] {
        assert_eq!(times(&mut policy, seconds, sample, Action::Wait).len() as u64, seconds);
        assert!(policy.is_disrupted());
    }
}

#[test]
fn activity_delays_a_replacement_but_not_for_ever() {
    let mut uploading = sample(1, 0);
    uploading.traffic.sent_bytes = 60_000;
    for (sample, first) in [(sample(1, 0), 25), (sample(0, 1), 90), (uploading, 90)] {
        assert_eq!(times(&mut policy(), 100, sample, Action::Replace)[0], first);
    }
}

#[test]
fn a_disconnected_producer_bootstraps_with_backoff_and_keeps_its_records() {
    let sample = Sample { holds_records: true, ..sample(0, 0) };
    assert!(times(&mut policy(), 300, sample, Action::Replace).is_empty());
    let times = times(&mut policy(), 300, sample, Action::Bootstrap);
    assert_eq!(times[0], 2);
    assert!(times[2..].windows(2).all(|pair| (8..=15).contains(&(pair[1] - pair[0]))), "{times:?}");
}

#[test]
fn replacements_back_off_until_the_client_has_been_stable() {
    let (mut policy, healthy) = (policy(), Sample { has_succeeded: true, ..sample(1, 0) });
    let count = |policy: &mut Policy, seconds: u32| {
        (0..seconds).filter(|_| policy.observe(healthy) == Action::Wait && policy.try_replace()).count()
    };
    assert!((5..=6).contains(&count(&mut policy, 60)));
    assert!((10..=20).contains(&count(&mut policy, 600)));
    times(&mut policy, 180, healthy, Action::Wait);
    assert!(count(&mut policy, 8) >= 3);
}

#[test]
fn clients_with_a_common_outage_spread_their_attempts() {
    let run = |seed: u64| times(&mut Policy::new(FetchSize::Large, seed * 7919), 600, sample(1, 0), Action::Replace);
    let distinct = |attempt: usize| BTreeSet::from_iter((0..200).map(|seed| run(seed)[attempt])).len();
    assert!(distinct(0) >= 5 && distinct(7) >= 40);
}

#[test]
fn a_stopped_process_does_not_blame_kafka() {
    assert_eq!(policy().observe(Sample { elapsed: Duration::from_secs(3600), ..sample(1, 0) }), Action::Wait);
}

#[test]
fn fetches_fit_every_link() {
    for kbit_per_second in [250, 500, 2000, 3300, 6000, 9000, 12_000, 20_000, 1_000_000] {
        let (useful, resizes) = download(&mut policy(), kbit_per_second, 600);
        let allowed = if kbit_per_second > 10_000 { 0 } else { 3 };
        assert!(useful > 0.95 && resizes <= allowed, "{kbit_per_second} kbit/s: {useful}, {resizes} resizes");
    }
}

#[test]
fn fetches_grow_when_the_link_recovers() {
    let mut policy = policy();
    download(&mut policy, 500, 30);
    assert_eq!((policy.fetch_size(), policy.is_link_busy()), (FetchSize::Small, true));
    download(&mut policy, 100_000, 10);
    assert_eq!((policy.fetch_size(), policy.is_link_busy()), (FetchSize::Large, false));
}

#[test]
fn empty_polls_are_not_a_slow_fetch() {
    let mut polling = Sample { has_succeeded: true, fetched_bytes: Some(0), ..sample(1, 0) };
    (polling.traffic.received_bytes, polling.traffic.sent_bytes) = (800_000, 500_000);
    assert!(times(&mut policy(), 100, polling, Action::Resize).is_empty());
}

#[test]
fn a_silent_session_is_kept_while_kafka_explains_the_silence() {
    let may = |since: Option<u64>, deferred: u64| {
        may_replace_silent_session(since.map(Duration::from_secs), Duration::from_secs(deferred))
    };
    assert!(!may(Some(0), 60) && !may(Some(5), 0));
    assert!(may(None, 0) && may(Some(6), 0) && may(Some(0), 90));
}
