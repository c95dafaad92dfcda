//! Tests the plans for sequential, interleaved, random and strided reads.

use super::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const NEAR: Conditions = Conditions {
    size: 1000 * MIB,
    usage: Usage::Unknown,
    is_far: false,
    fits_cache: false,
    connections: 1,
    max_bytes: READ_AHEAD_BYTES,
};
const FAR: Conditions = Conditions { is_far: true, ..NEAR };

fn read(ranges: &mut Ranges, offset: u64, len: u64, conditions: &Conditions) -> Plan {
    ranges.read(offset..offset + len, conditions)
}

#[test]
fn sequential_reads_grow_the_window_without_gaps() {
    for conditions in [NEAR, FAR] {
        let (mut ranges, mut requested) = (Ranges::default(), 128 * KIB);
        for index in 0..400 {
            for range in read(&mut ranges, index * 128 * KIB, 128 * KIB, &conditions).ahead {
                assert_eq!(range.start, requested, "no overlap and no gap");
                requested = range.end;
            }
        }
        assert!(requested >= 399 * 128 * KIB + READ_AHEAD_BYTES * 3 / 4);
    }
}

#[test]
fn random_reads_are_exact_until_they_have_covered_a_file_that_fits() {
    let small = Conditions { size: 16 * MIB, fits_cache: true, ..FAR };
    for (conditions, exact) in [(FAR, 100), (NEAR, 100), (small, 63)] {
        let mut ranges = Ranges::default();
        let offsets = (1..=100).map(|step| step * step * 1_000_003 % (15 * MIB) + MIB / 2);
        let plans = Vec::from_iter(offsets.map(|offset| read(&mut ranges, offset, 4 * KIB, &conditions)));
        assert!(plans.iter().all(|plan| plan.ahead.is_empty()));
        assert_eq!(plans.iter().filter(|plan| plan.is_exact).count(), exact);
    }
}

#[test]
fn an_overtaken_read_does_not_end_its_run() {
    let mut ranges = Ranges::default();
    for mib in (0..10).chain([11, 12, 13, 10, 14]) {
        read(&mut ranges, mib * MIB, MIB, &NEAR);
    }
    assert_eq!((ranges.runs.len(), ranges.runs[0].bytes), (1, 15 * MIB));
    let plan = read(&mut ranges, 0, MIB, &NEAR);
    assert_eq!((ranges.runs[0].bytes, plan.abandoned[0].start), (MIB, 15 * MIB), "a jump back starts a run");
}

#[test]
fn interleaved_runs_each_get_read_ahead() {
    let mut ranges = Ranges::default();
    for offset in (0..32).flat_map(|index| [100 * MIB, 300 * MIB].map(|start| start + index * 128 * KIB)) {
        read(&mut ranges, offset, 128 * KIB, &FAR);
    }
    let (prefix, unread) = ranges.close();
    assert_eq!(prefix, 0);
    assert_eq!(Vec::from_iter(unread.iter().map(|range| range.start)), [304 * MIB, 104 * MIB]);
}

#[test]
fn a_distant_player_gets_no_more_read_ahead_than_it_has_read() {
    let mut ranges = Ranges::default();
    (0..192).for_each(|index| drop(read(&mut ranges, 100 * MIB + index * 32 * KIB, 32 * KIB, &FAR)));
    let unread = &ranges.close().1[0];
    assert!(unread.start == 106 * MIB && (109 * MIB..=112 * MIB).contains(&unread.end), "{unread:?}");
}

#[test]
fn strided_reads_are_prefetched() {
    for (first, step) in [(0, 4i64 << 20), (900 << 20, -(3i64 << 20))] {
        let (mut ranges, mut requested, mut missed) = (Ranges::default(), Vec::new(), 0);
        for place in (0..200).map(|index| first + step * index) {
            for (from, len) in [(place as u64, 64 * KIB), (place as u64 + 64 * KIB, 32 * KIB)] {
                missed += usize::from(!requested.iter().any(|r: &Range<u64>| r.start <= from && from + len <= r.end));
                requested.extend(read(&mut ranges, from, len, &NEAR).ahead);
            }
            requested.retain(|range| (range.start as i64 - place) * step.signum() >= 0);
            assert!(requested.len() as u64 * CHUNK <= READ_AHEAD_BYTES + 2 * CHUNK, "at {place}");
        }
        assert!(missed <= 10, "{missed} of 400, {step}");
    }
}

#[test]
fn strides_before_the_start_are_not_prefetched() {
    let mut stride = Stride::default();
    let steps = [9 * MIB, 6 * MIB, 3 * MIB].map(|offset| stride.move_to(offset, 4096, READ_AHEAD_BYTES));
    assert!(steps.iter().all(Vec::is_empty));
    assert_eq!(stride.move_to(0, 4096, READ_AHEAD_BYTES), [], "nothing is before the beginning");
}
