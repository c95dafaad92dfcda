//! Plans for reads while the same mount's changes are in flight, in cases that random seeds rarely reach.

use super::{empty_plan, side_by_side};
use kfs_sim::{Content, Count, Fault, FaultKind, Kind, Plan, Range, RenameMode, Step, run, run_with};
use proto::message::{FallocateHow, Quota};
use proto::planted::Bug;

/// One program reads while another one makes the file longer and writes to it, again and again, far from the server.
#[test]
fn a_read_shows_no_write_without_the_preceding_truncate() {
    let at = (1, 0);
    let round = |fill| [Step::Truncate(at, 1002 + 1000 * fill), Step::Write(at, Content { offset: 0, len: 100, fill })];
    let plan = |seed| {
        let truncates = (0..6).flat_map(|fill| {
            [Step::SleepMs(1000), Step::Truncate(at, 502 + 1000 * fill), Step::SleepMs(50)]
                .into_iter()
                .chain(round(fill))
        });
        let reads = (0..300).flat_map(|_| [Step::Read(at), Step::SleepMs(20)]);
        let workers = vec![[Step::Create(at)].into_iter().chain(truncates).collect(), reads.collect()];
        let mut plan = Plan { clients: vec![workers], journal: true, pace_ms: 0, ..empty_plan(seed) };
        (plan.net.delay_us, plan.servers.pause_ms) = (50_000, None);
        plan
    };
    let plans: Vec<Plan> = (0..5).map(plan).collect();
    assert_eq!(plans.iter().find_map(|plan| run(plan, false).violation), None);
    assert!(plans.iter().any(|plan| run_with(plan, false, Some(Bug::ReadWaitsOnce)).violation.is_some()));
}

/// A mount's write is in the log but unacknowledged, and another mount overwrites part of it.
#[test]
fn a_local_write_does_not_hide_a_later_remote_write() {
    let at = (1, 0);
    let write = |offset, fill| Step::Write(at, Content { offset, len: 200, fill });
    let plan = |seed| {
        let mine = [Step::Create(at)].into_iter().chain((0..10).map(|fill| write(0, fill))).collect();
        let theirs = (10..40).map(|fill| write(100, fill)).collect();
        let reads = vec![Step::Read(at); 60];
        let mut plan =
            Plan { clients: vec![vec![mine, reads], vec![theirs]], pace_ms: 100, reads_back: true, ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (1000, 200, None);
        plan
    };
    let planted = |plan: &Plan| run_with(plan, false, Some(Bug::ReadOverOthers)).violation;
    let plan = (0..50).map(plan).find(|plan| planted(plan).is_some_and(|violation| violation.contains("own writes")));
    assert_eq!(run(&plan.expect("the bug is found"), false).violation, None);
}

/// A read finds dirty data, and the reply for the rest of the file is lost. The file is truncated before the retry
/// succeeds.
#[test]
fn a_local_write_does_not_hide_a_later_truncate() {
    let at = (1, 0);
    let on_beat = |ms, step| Step::OnBeat(ms, Box::new(step));
    let round = |fill: u32| {
        // The write happens 200 ms after the open.
        let write = Step::Write(at, Content { offset: 0, len: 2000, fill: 2 * fill });
        [Step::Truncate(at, 5000), on_beat(0, write), Step::Truncate(at, 100)]
    };
    side_by_side(20, |seed| {
        let writes = [Step::Create(at)].into_iter().chain((0..30).flat_map(round)).collect();
        let reads = |ms| vec![on_beat(ms, Step::Read(at)); 60];
        // The other client invalidates the extent map between the opens and the read.
        let other = vec![on_beat(190, Step::Write(at, Content { offset: 0, len: 1, fill: 1 })); 60];
        let clients = vec![vec![writes, reads(70), reads(205), reads(225)], vec![other]];
        let mut plan = Plan { clients, pace_ms: 0, reads_back: true, holds_ms: Some(200), ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (1000, 300, None);
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
    });
}

/// The kernel caches a file's size before a copy into it is sent. The copy's reply is lost, but a read sees its result.
#[test]
fn the_kernel_keeps_no_size_from_before_a_copy_that_has_been_read() {
    let (at, source) = ((1, 0), (1, 1));
    let write = |at, len| Step::Write(at, Content { offset: 0, len, fill: len });
    side_by_side(20, |seed| {
        let makes = [Step::SleepMs(2000), Step::Create(at), write(at, 51), Step::Create(source), write(source, 999)];
        let mut workers = vec![makes.to_vec()];
        for round in 1..9 {
            let after = |ms| Step::SleepMs(10_000 + 3000 * round + ms);
            // The copy starts 200 ms after its files are opened.
            workers.push(vec![after(0), Step::Clone(source, Range { offset: 0, len: 1 << 20 }, at, 10 * round)]);
            workers.push(vec![after(100), Step::Lookup(at), Step::SleepMs(150), Step::Read(at), Step::Lookup(at)]);
        }
        let mut plan =
            Plan { clients: vec![workers], journal: true, pace_ms: 0, holds_ms: Some(200), ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (1000, 200, None);
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
    });
}

/// The reply to a setxattr waits behind the lost reply to a change in a delegated directory.
#[test]
fn an_old_extended_attribute_is_not_shown_with_the_time_of_the_new_one() {
    use Step::{Create, Lookup, Mark, Marked, SleepMs, Unlink};
    let (own, shared) = ((1, 0), (2, 0));
    side_by_side(20, |seed| {
        let round = |round: u16| {
            let change = if round.is_multiple_of(2) { Create(own) } else { Unlink(own) };
            [Lookup(own), change, SleepMs(30), Mark(shared, Some(round)), SleepMs(1500)]
        };
        let marks = [SleepMs(2000), Create(shared)].into_iter().chain((0..12).flat_map(round)).collect();
        let looks = (0..200).flat_map(|_| [Marked(shared), SleepMs(100)]).collect();
        let clients = vec![vec![marks, looks], vec![vec![Step::Watch { at: shared, times: 100, every_ms: 200 }]]];
        let mut plan = Plan { clients, journal: true, pace_ms: 0, ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (1000, 200, None);
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
    });
}

/// A mount unlinks a name that was reassigned to another file since its lookup, and the reply is delayed.
#[test]
fn unlinking_a_reassigned_name_leaves_no_stale_link_count() {
    use Step::{Create, Link, Lookup, SleepMs, Unlink};
    let (name, file) = ((1, 0), (2, 0));
    let at = |ms, step| vec![SleepMs(ms), step];
    let removes = vec![at(1000, Lookup(name)), at(3500, Lookup(file)), at(5000, Unlink(name)), at(5400, Lookup(file))];
    let other = vec![
        vec![Create(name), Create(file), SleepMs(2000), Unlink(name), Link(file, name)],
        at(4000, Lookup(file)),
        at(5200, Lookup(file)),
    ];
    let mut plan = Plan { clients: vec![removes, other], journal: true, pace_ms: 0, ..empty_plan(1) };
    let what = FaultKind::ClientDeaf { client: 0, for_ms: 2000, forgetful: false };
    plan.faults = vec![Fault { at_ms: 5500, server: 0, what }];
    (plan.net.delay_us, plan.servers.pause_ms) = (200, None);
    assert_eq!(run(&plan, false).violation, None);
}

/// A mount changes a file's mode while moving it to another directory, and the chmod's reply is lost.
#[test]
fn an_old_mode_is_not_shown_under_a_new_name() {
    use Step::{Chmod, Create, Lookup, Rename, SleepMs, Unlink};
    let (from, to) = ((1, 0), (2, 0));
    side_by_side(20, |seed| {
        let mut clients = vec![Vec::new(), Vec::new()];
        for round in 1..9 {
            let after = |ms: u32| SleepMs(6000 * round + ms);
            let moves = vec![after(1001), Rename(from, to, RenameMode::Replace), SleepMs(400), Lookup(to)];
            clients[0].extend([vec![after(1000), Chmod(from, 0o600)], moves]);
            clients[1].extend([
                vec![after(0), Create(from)],
                vec![after(1200), Lookup(to)],
                vec![after(4000), Unlink(to)],
            ]);
        }
        let mut plan = Plan { clients, pace_ms: 0, ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (3000, 100, None);
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
    });
}

/// The mount sends no request for a truncate to the end of its dirty data.
#[test]
fn a_truncate_to_the_end_of_dirty_data_need_not_be_in_the_log() {
    let at = (1, 0);
    let on_beat = |ms, step| Step::OnBeat(ms, Box::new(step));
    let writes = (1..10).map(|round| on_beat(0, Step::Write(at, Content { offset: 0, len: 100 * round, fill: round })));
    let truncates = (1..10).map(|round| on_beat(20, Step::Truncate(at, 100 * round)));
    let workers = vec![
        [Step::Create(at)].into_iter().chain(writes).collect(),
        [Step::SleepMs(100)].into_iter().chain(truncates).collect(),
    ];
    let mut plan = Plan { clients: vec![workers], pace_ms: 0, reads_back: true, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms) = (1000, None);
    assert_eq!(run(&plan, false).violation, None);
}

/// With an exhausted quota, the server decides whether a write fits. This write fills a hole, so it is refused.
#[test]
fn a_write_that_is_refused_is_never_read() {
    let at = (1, 0);
    let write = Step::Write(at, Content { offset: 0, len: 10_000, fill: 1 });
    let writes = vec![Step::Create(at), Step::Truncate(at, 20_000), Step::SleepMs(2000), write];
    let reads = (0..400).flat_map(|_| [Step::Read(at), Step::SleepMs(10)]).collect();
    let mut plan = Plan { clients: vec![vec![writes, reads]], pace_ms: 0, ..empty_plan(1) };
    plan.quotas = vec![(0, Quota { bytes: Some(1000), inodes: None })];
    (plan.net.delay_us, plan.servers.pause_ms) = (50_000, None);
    let report = run(&plan, true);
    assert_eq!(report.violation, None);
    let refused = report.trace.iter().position(|line| line.contains("why=QuotaExceeded")).expect("it is refused");
    assert!(report.trace[refused..].iter().any(|line| line.contains("client0 read")), "it is read until then");
}

/// The reply to a mount's change is delayed while another mount reads the result.
#[test]
fn a_mount_sees_its_own_change_once_others_have() {
    let (at, beside) = ((1, 0), (1, 1));
    let write = |at, fill| Step::Write(at, Content { offset: 0, len: 2000, fill });
    let all = Range { offset: 0, len: 1 << 20 };
    for change in
        [Step::Fallocate(at, all, FallocateHow::Clear), Step::Truncate(at, 10), Step::Clone(beside, all, at, 0)]
    {
        let made = [Step::Create(at), write(at, 1), Step::Create(beside), write(beside, 2)];
        let changes = made.into_iter().chain([Step::SleepMs(3000), change.clone()]).collect();
        // Half of these reads use a handle opened earlier, without a new lookup.
        let reads = |worker: u32| {
            [Step::SleepMs(2500 + 7 * worker)]
                .into_iter()
                .chain((0..30).flat_map(|_| [Step::Read(at), Step::SleepMs(3)]))
                .collect()
        };
        let clients = vec![(0..4).map(reads).chain([changes]).collect(), (4..8).map(reads).collect()];
        let mut plan = Plan { clients, pace_ms: 0, reads_back: true, ..empty_plan(1) };
        let what = FaultKind::ClientDeaf { client: 0, for_ms: 2000, forgetful: false };
        plan.faults = vec![Fault { at_ms: 3800, server: 0, what }];
        (plan.net.delay_us, plan.servers.pause_ms) = (200, None);
        assert_eq!(run(&plan, false).violation, None, "{change:?}");
    }
}

/// Like Linux, the simulated kernel must drop a directory's cached attributes when it creates a file there.
#[test]
fn a_directory_has_other_times_when_the_counter_is_made() {
    let count = Count { looks: false, kind: Kind::Range, open_ms: 0, hold_ms: 0, give_up_ms: None };
    let steps = vec![Step::Lookup((0, 0)), Step::StatDir(0), Step::Count(count), Step::List(0), Step::StatDir(0)];
    let mut plan = Plan { clients: vec![vec![steps]], journal: true, pace_ms: 0, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms) = (1000, None);
    assert_eq!(run(&plan, false).violation, None);
}
