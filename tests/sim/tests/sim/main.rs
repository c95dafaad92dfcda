//! Simulation tests: random seeds, regression plans, and tests of the checker. A violation names its seed, and `cargo
//! sim --seed N` prints the trace.

mod accounts;
mod batches;
mod bursts;
mod contention;
mod downloads;
mod durability;
mod lost;
mod outage;
mod own;
mod planted;
mod routing;
mod sqlite;

use kfs_sim::{
    ACTIVE_SERVER, Content, Count, Fault, FaultKind, Forwarding, INLINE_BYTES, Kind, Lost, Plan, Range, RenameMode,
    Setup, StalledPartitions, Step, minimise, run, run_with,
};
use proto::planted::Bug;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// How many random seeds this run tries.
fn seed_count() -> u64 {
    std::env::var("KFS_TEST_SIM_SEEDS").map_or(200, |count| count.parse().expect("a number of seeds"))
}

/// Runs `work` for numbers below `count`, on all cores.
fn side_by_side(count: u64, work: impl Fn(u64) + Sync) {
    // `.ci/run` sets the variable, to run an eighth of a long list.
    let slice: Option<u64> = std::env::var("KFS_TEST_SLICE").ok().map(|number| number.parse().expect("a number"));
    let step = if slice.is_some() { count.clamp(1, 8) } else { 1 };
    let next = AtomicU64::new(slice.unwrap_or(0) % step);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(step, Ordering::Relaxed);
                    if number >= count {
                        return;
                    }
                    work(number);
                }
            });
        }
    });
}

/// Runs `count` plans and returns their violations, each with its seed.
fn violations_of(count: u64, plan: impl Fn(u64) -> Plan + Sync) -> Vec<String> {
    let broken = Mutex::new(Vec::new());
    side_by_side(count, |number| {
        let plan = plan(number);
        if let Some(violation) = run(&plan, false).violation {
            broken.lock().expect("nobody panics here").push(format!("seed {}: {violation}", plan.seed));
        }
    });
    broken.into_inner().expect("nobody panics here")
}

#[test]
fn random_seeds_break_no_guarantee() {
    let seeds = seed_count();
    let broken = violations_of(seeds, Plan::draw);
    assert!(broken.is_empty(), "{} of {seeds}, see `cargo sim --seed N`:\n{}", broken.len(), broken.join("\n"));
}

fn stored_plans() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions")
}

fn assert_stored_plans_pass(files: &[PathBuf]) {
    assert!(!files.is_empty());
    let load = |number: u64| Plan::load(&files[number as usize]).expect("is a plan");
    let broken = violations_of(files.len() as u64, load);
    assert!(broken.is_empty(), "see `cargo sim --plan tests/sim/regressions/SEED.json`:\n{}", broken.join("\n"));
}

#[test]
fn a_fallocate_within_a_file_with_unsent_writes_needs_no_request() {
    assert_stored_plans_pass(&["619.json", "642.json"].map(|name| stored_plans().join(name)));
}

#[test]
fn plans_that_have_found_bugs_find_none() {
    let entries = std::fs::read_dir(stored_plans()).expect("exists");
    let mut files = Vec::from_iter(entries.map(|entry| entry.expect("is listed").path()));
    files.sort();
    assert_stored_plans_pass(&files);
}

/// The seed's plan without clients, faults or the guides' set-up.
fn empty_plan(seed: u64) -> Plan {
    let mut plan = Plan { setup: Setup::Bare, ..Plan::draw(seed) };
    plan.servers.forwarding = Forwarding::WhenBusy;
    (plan.net.slow, plan.net.lost, plan.net.no_offset, plan.net.late_ack) = (0, 0, 0, 0);
    (plan.net.repeated, plan.net.reply_lost) = (0, 0);
    (plan.clients, plan.faults, plan.quotas, plan.window) = (Vec::new(), Vec::new(), Vec::new(), 256);
    (plan.journal, plan.power_goes, plan.append_time, plan.tidies_up) = (false, false, true, false);
    (plan.servers.count, plan.servers.upkeep_ms, plan.servers.keeps_log) = (1, 30_000, false);
    (plan.large_dirs, plan.merges, plan.holds_ms, plan.reads_back) = (None, false, None, false);
    plan.inline_bytes = INLINE_BYTES;
    plan
}

/// Builds faults from start times in milliseconds. Server faults hit server 0.
fn faults_at(faults: impl IntoIterator<Item = (u64, FaultKind)>) -> Vec<Fault> {
    faults.into_iter().map(|(at_ms, what)| Fault { at_ms, server: 0, what }).collect()
}

/// A client reads twice under a shared lock. Before the second reply arrives, its session expires and another client
/// increments the counter.
#[test]
fn a_client_that_missed_losing_its_lock_does_not_read_under_it() {
    let count = |looks, hold_ms| Step::Count(Count { looks, kind: Kind::Range, open_ms: 0, hold_ms, give_up_ms: None });
    let mut plan = empty_plan(20_372_548);
    plan.clients = vec![vec![], vec![vec![count(true, 12_000)]], vec![vec![count(false, 1500)]]];
    let what = FaultKind::ClientDeaf { client: 1, for_ms: 75_000, forgetful: false };
    plan.faults = vec![Fault { at_ms: 4460, server: 0, what }];
    assert_eq!(run(&plan, false).violation, None);
}

/// The log and the server's record of a session are lost. The client continues in a new session and is then killed.
#[test]
fn changes_acknowledged_in_a_lost_epoch_are_not_replayed_after_later_ones() {
    let count = |open_ms| Step::Count(Count { looks: true, kind: Kind::Flock, open_ms, hold_ms: 80, give_up_ms: None });
    let mut plan = empty_plan(50_000_824);
    plan.clients = vec![vec![], vec![vec![count(4998), count(5667)]]];
    let faults = [
        (4581, FaultKind::ServerCrash { for_ms: 400 }),
        (4792, FaultKind::LogLost { lost: Lost::All }),
        (18_582, FaultKind::ClientCrash { client: 1, for_ms: 5000, busy: false }),
    ];
    plan.faults = faults_at(faults);
    plan.journal = true;
    assert_eq!(run(&plan, false).violation, None);
}

/// The trace text of each create and of its reply.
fn create_replies(trace: &[String]) -> Vec<(&str, &str)> {
    let frames = |topic| trace.iter().filter(move |line| line.contains(topic)).flat_map(|line| line.split(" anna "));
    let creates = frames("-> requests").filter_map(|frame| frame.split_once("create "));
    let reply = |request| {
        frames("-> replies").find_map(|frame| frame.strip_prefix(request).filter(|reply| reply.contains(" at=")))
    };
    creates.filter_map(|(request, create)| Some((create, reply(request)?))).collect()
}

/// Each fsync waits only for Kafka, so the server can batch its replies.
#[test]
fn replies_to_individually_synced_writes_share_records() {
    const WRITES: usize = 100;
    let write = |fill| Step::WriteSynced((1, 0), Content { offset: 100 * fill, len: 100, fill });
    let steps = [Step::Create((1, 0))].into_iter().chain((0..WRITES as u32).map(write)).collect();
    let mut plan = Plan { clients: vec![vec![steps]], journal: true, pace_ms: 0, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms) = (200, None);
    let report = run(&plan, true);
    assert_eq!(report.violation, None);
    let count = |way, what| report.trace.iter().filter(|line| line.contains(way) && line.contains(what)).count();
    assert_eq!(count("-> requests", " write "), WRITES, "each has a record, and none is sent again");
    let replies = count("-> replies", "kind=file");
    assert!(replies < WRITES / 2, "{replies} records");
}

/// A mount has delegations on two directories. It refuses a rename between them while a create in the first is unsent,
/// and another mount changes the second before that create is sent.
#[test]
fn a_local_refusal_puts_no_directory_ahead_of_the_log() {
    use Step::{Create, Lookup, OnBeat, Rename, SleepMs};
    let takes = [SleepMs(2000), Lookup((1, 0)), Lookup((2, 0)), SleepMs(2000), Create((1, 1)), Create((2, 2))];
    let knows =
        [SleepMs(1000), Step::List(1), Step::List(2), Create((2, 3)), Create((1, 2)), Create((1, 3)), SleepMs(100)];
    let works =
        knows.into_iter().chain([OnBeat(0, Box::new(Create((1, 0)))), Rename((1, 5), (2, 0), RenameMode::Replace)]);
    let other = vec![SleepMs(5100), OnBeat(2, Box::new(Create((2, 1))))];
    let clients = vec![vec![takes.into_iter().chain(works).collect()], vec![other]];
    let mut plan = Plan { clients, journal: true, pace_ms: 0, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms) = (200, None);
    assert_eq!(run(&plan, false).violation, None);
}

/// The server detects no conflicts on directory attributes, so a replayed chmod overrides another mount's.
#[test]
fn a_replayed_directory_chmod_takes_effect() {
    use Step::{Chmod, Lookup, Mkdir, SleepMs};
    let at = (1, 0);
    let is_mute = vec![Mkdir(at), Lookup(at), SleepMs(4000), Chmod(at, 0o700)];
    let clients = vec![vec![is_mute], vec![vec![SleepMs(20_000), Chmod(at, 0o750)]]];
    let faults = vec![Fault { at_ms: 3000, server: 0, what: FaultKind::ClientMute { client: 0, for_ms: 70_000 } }];
    let mut plan = Plan { clients, journal: true, pace_ms: 0, faults, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms) = (1000, None);
    assert_eq!(run(&plan, false).violation, None);
}

/// The link fails between an upload and the write that references it, until the upload has expired.
#[test]
fn an_upload_from_before_a_long_outage_is_written_after_it() {
    let at = (1, 0);
    let write = |fill| Step::Write(at, Content { offset: 0, len: 600_000, fill });
    let plan = |seed: u64, for_ms| {
        let writes = [Step::Create(at)].into_iter().chain((0..10).map(write)).chain([Step::Read(at)]).collect();
        let what = FaultKind::ClientCut { client: 0, for_ms, forgetful: true };
        let faults = vec![Fault { at_ms: 1000 + 30 * seed, server: 0, what }];
        let mut plan = Plan { clients: vec![vec![writes]], journal: true, pace_ms: 0, faults, ..empty_plan(seed) };
        (plan.net.delay_us, plan.servers.pause_ms) = (50_000, None);
        plan
    };
    // After the shorter outage the server still reports the session's end. That reply must not count as a renewal.
    for for_ms in [110_000, 150_000] {
        let shows_it = |plan: &Plan| run_with(plan, false, Some(Bug::QuotedForEver)).violation.is_some();
        let plan = (0..40).map(|seed| plan(seed, for_ms)).find(shows_it).expect("the bug is found");
        assert_eq!(run(&plan, false).violation, None, "{for_ms} ms");
    }
}

/// Two mounts keep renaming in their delegated directories. Each then moves a file to the other's at the same time.
#[test]
fn recalls_cross_while_their_holders_rename() {
    use Step::{Create, Lookup, OnBeat, Rename, SleepMs};
    let plan = |seed: u64| {
        let workers = |own: u8, other: u8, late_ms: u16| {
            let looks = [SleepMs(2000), Lookup((own, 0)), SleepMs(2000)];
            let makes = looks.into_iter().chain([Create((own, 0)), SleepMs(1000), Create((own, 1)), SleepMs(300)]);
            let moves = OnBeat(late_ms, Box::new(Rename((own, 0), (other, 3), RenameMode::Replace)));
            let dance =
                [(1, 2), (2, 1)].map(|(from, to)| [Rename((own, from), (own, to), RenameMode::Replace), SleepMs(7)]);
            let dances = dance.into_iter().flatten().cycle().take(240);
            vec![makes.chain([moves]).collect(), [SleepMs(5400)].into_iter().chain(dances).collect()]
        };
        let clients = vec![workers(1, 2, 0), workers(2, 1, seed as u16 % 4)];
        let mut plan = Plan { clients, journal: true, pace_ms: 0, ..empty_plan(seed) };
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (3000, seed as u32 / 8 * 100, None);
        plan
    };
    let met = AtomicU64::new(0);
    side_by_side(16, |seed| {
        let report = run(&plan(seed), true);
        assert_eq!(report.violation, None, "plan {seed}");
        // Look for both moves being queued, with locally completed renames before the first confirmation.
        let moved = report.trace.iter().skip_while(|line| !line.contains("to=n3"));
        let lines = Vec::from_iter(moved.take_while(|line| !line.contains("confirm")));
        let count = |words| lines.iter().filter(|line| line.contains(words)).count();
        met.fetch_add((count("waiting") >= 2 && count("local=true") > 0).into(), Ordering::Relaxed);
    });
    assert!(met.into_inner() > 0, "no two moves have crossed");
    assert!((0..16).any(|seed| run_with(&plan(seed), false, Some(Bug::RecallDoesNotWait)).violation.is_some()));
}

/// A mount works in a directory and goes idle. A second mount must wait for a recall soon afterwards, but not a minute
/// later, at any point between two renewals.
#[test]
fn an_idle_holder_returns_its_delegation() {
    use Step::{Create, Lookup, SleepMs};
    let waits_after = |ms: u32| {
        let works = vec![SleepMs(2000), Lookup((1, 0)), SleepMs(2000), Create((1, 0)), SleepMs(1000), Create((1, 1))];
        let clients = vec![vec![works], vec![vec![SleepMs(5000 + ms), Create((1, 2))]]];
        let mut plan = Plan { clients, journal: true, pace_ms: 0, ..empty_plan(1) };
        (plan.net.delay_us, plan.servers.pause_ms) = (1000, None);
        let report = run(&plan, true);
        assert_eq!(report.violation, None);
        let comes = report.trace.iter().skip_while(|line| !(line.contains("client1 ") && line.contains("n2")));
        let lines = Vec::from_iter(comes.take_while(|line| !line.contains("steps are over")));
        assert!(!lines.is_empty());
        lines.iter().any(|line| line.contains("-> replies") && line.contains("waiting"))
    };
    assert!(waits_after(2000));
    for ms in (60_000..80_000).step_by(3000) {
        assert!(!waits_after(ms), "{ms} ms later");
    }
}

/// A write or copy on files opened six seconds earlier is queued behind another mount's delegation. A chmod of one of
/// the files follows at once, in a directory delegated to the writer's mount.
#[test]
fn nothing_completes_locally_behind_a_queued_change() {
    use Step::{Chmod, Create, Lookup, Read, SleepMs};
    let (mine, theirs) = ((1, 0), (2, 0));
    let write = |at, fill| Step::Write(at, Content { offset: 0, len: 100, fill });
    let plan = |holds, other, beside: Vec<Step>| {
        let first = vec![Create(mine), write(mine, 1), Create(theirs), holds];
        let takes_dir = [SleepMs(2000), Lookup(mine), SleepMs(1450), Create((1, 1)), SleepMs(2050), Create((1, 2))];
        let clients = vec![vec![first, takes_dir.into_iter().chain(beside).collect()], vec![other]];
        let mut plan = Plan { clients, journal: true, pace_ms: 0, holds_ms: Some(6000), ..empty_plan(1) };
        (plan.net.delay_us, plan.servers.pause_ms) = (20_000, None);
        plan
    };
    let takes = |first, last| vec![SleepMs(1200), first, SleepMs(2200), last];
    // After a write, the same worker runs the chmod. During a copy, another worker does.
    let writes = vec![plan(write(mine, 6), takes(Lookup(mine), Read(mine)), Vec::new())];
    let copy = || Step::Clone(mine, Range { offset: 0, len: 1 << 20 }, theirs, 0);
    let beside = |step: u32| vec![SleepMs(300 + 25 * step), Chmod(mine, 0o600)];
    let copies = (0..30).map(|step| plan(copy(), takes(write(theirs, 1), write(theirs, 1)), beside(step))).collect();
    for (what, plans) in [("write", writes), ("copy", copies)] {
        let planted = |plan| run_with(plan, false, Some(Bug::AnsweredBehindParked)).violation;
        assert!(plans.iter().filter_map(planted).any(|violation| violation.contains("had to wait")), "{what}");
        assert_eq!(plans.iter().find_map(|plan| run(plan, false).violation), None, "{what}");
    }
}

/// A tail loss removes a locally completed change. Its replay is an ordinary request, so the checker must allow it to
/// queue behind another mount's delegation.
#[test]
fn a_replay_after_tail_loss_may_be_queued() {
    let plan = |seed| {
        let works = vec![Step::Create((0, 0)), Step::SleepMs(700), Step::Create((0, 1)), Step::SleepMs(25_000)];
        let mut plan = Plan { clients: vec![vec![], vec![works]], journal: true, pace_ms: 0, ..empty_plan(seed) };
        let faults = [
            (1007, FaultKind::ClientMute { client: 0, for_ms: 13_000 }),
            (2988, FaultKind::ServerCrash { for_ms: 50 }),
            (3028, FaultKind::LogLost { lost: Lost::Ends }),
            (5000, FaultKind::ClientCrash { client: 1, for_ms: 16_000, busy: false }),
            (15_037, FaultKind::ClientCrash { client: 0, for_ms: 1500, busy: false }),
        ];
        plan.faults = faults_at(faults);
        (plan.net.delay_us, plan.servers.pause_ms, plan.servers.checkpoint_ms) = (200, None, 5000);
        plan
    };
    let met = AtomicU64::new(0);
    side_by_side(30, |seed| {
        let report = run(&plan(seed), true);
        assert_eq!(report.violation, None, "plan {seed}");
        let replies = create_replies(&report.trace);
        let was_local = replies.iter().any(|(create, _)| create.contains("=n1") && create.contains("local=true"));
        let waits = replies.iter().any(|(create, reply)| create.contains("=n1") && reply.starts_with("waiting"));
        met.fetch_add((was_local && waits).into(), Ordering::Relaxed);
    });
    assert!(met.into_inner() > 0, "nothing that had been answered has waited when it came again");
}

/// The stalled server still sends and reads heartbeats, because they use another partition.
#[test]
fn another_server_takes_over_from_one_that_cannot_read_a_namespace() {
    for seed in 0..4 {
        let steps = (0..6).flat_map(|name| [Step::Create((0, name)), Step::SleepMs(3000)]).collect();
        let mut plan = Plan { clients: vec![vec![steps]], pace_ms: 0, ..empty_plan(seed) };
        let what = FaultKind::ServerDeaf { unread: StalledPartitions::Others, for_ms: 40_000 };
        plan.faults = vec![Fault { at_ms: 5000, server: ACTIVE_SERVER, what }];
        (plan.net.delay_us, plan.servers.count, plan.servers.pause_ms) = (1000, 2 + seed as u8 % 2, Some(14_000));
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
        let planted = run_with(&plan, false, Some(Bug::LagInPartitionZeroOnly)).violation;
        assert!(planted.as_ref().is_some_and(|violation| violation.contains("took")), "plan {seed}: {planted:?}");
    }
}

/// A directory's chmod waits for a disconnected mount, which still shows the old mode. A third mount then renames a
/// file onto itself and looks it up in the parent. That must not count as observing the new mode.
#[test]
fn a_no_op_change_orders_no_client_after_other_changes() {
    use Step::{Chmod, Create, Lookup, Mkdir, SleepMs};
    let (dir, beside) = ((1, 0), (1, 1));
    let changes = vec![Mkdir(dir), SleepMs(2000), Chmod(dir, 0o700)];
    let is_deaf = vec![SleepMs(1000), Lookup(dir), SleepMs(2000), Lookup(dir)];
    let third = vec![
        Create(beside),
        SleepMs(1000),
        Lookup(beside),
        SleepMs(1500),
        Step::Rename(beside, beside, RenameMode::Replace),
        Lookup(beside),
    ];
    let mut plan = Plan { clients: vec![vec![changes], vec![is_deaf], vec![third]], pace_ms: 0, ..empty_plan(1) };
    plan.faults = vec![Fault {
        at_ms: 2500,
        server: 0,
        what: FaultKind::ClientDeaf { client: 1, for_ms: 3000, forgetful: false },
    }];
    (plan.net.delay_us, plan.servers.pause_ms) = (200, None);
    assert_eq!(run(&plan, false).violation, None);
}

/// The replies to a listing and a following truncate are lost, but the reply to the next write arrives. Only one seed
/// in thousands does this.
#[test]
fn a_retried_listing_does_not_restore_a_truncated_size() {
    let at = (1, 0);
    let visit = |fill| {
        let write = Step::Write(at, Content { offset: 0, len: 100, fill });
        let looks = Step::Watch { at, times: 5, every_ms: 400 };
        // The final sleep lets all leases expire.
        [Step::Read(at), Step::Truncate(at, 0), Step::SleepMs(30), write, looks, Step::SleepMs(45_000)]
    };
    let plan = |seed| {
        let steps = [Step::Create(at)].into_iter().chain((0..5).flat_map(visit)).collect();
        let mut plan = Plan { clients: vec![vec![steps]], journal: true, pace_ms: 0, ..empty_plan(seed) };
        // Only a nearby client goes on before its listing has arrived.
        (plan.net.delay_us, plan.net.reply_lost, plan.servers.pause_ms) = (1, 300, None);
        plan
    };
    let shows_it = |plan: &Plan| run_with(plan, false, Some(Bug::RepeatedViewShowsLater)).violation.is_some();
    let plan = (0..200).map(plan).find(shows_it).expect("the bug is found");
    assert_eq!(run(&plan, false).violation, None);
}

/// A mount keeps its old extent map after a merge, while the old content leaves its cache and the server's history.
#[test]
fn a_read_succeeds_after_cached_extents_are_merged_and_collected() {
    let (log, large) = ((1, 0), (2, 0));
    let write = |at, offset, len| Step::Write(at, Content { offset, len, fill: offset });
    let writer = vec![
        Step::Create(log),
        write(log, 0, 100),
        write(log, 100, 100),
        Step::Create(large),
        write(large, 0, 2 << 20),
    ];
    let busy = |times| Step::Watch { at: (0, 0), times, every_ms: 1000 };
    let reader = vec![busy(10), Step::Read(log), busy(5), Step::Read(large), busy(30), Step::Read(log)];
    let plan = Plan { clients: vec![vec![writer], vec![reader]], merges: true, pace_ms: 0, ..empty_plan(1) };
    let report = run(&plan, true);
    assert_eq!(report.violation, None);
    let count = |what| report.trace.iter().filter(|line| line.contains("client1 ") && line.contains(what)).count();
    let last = report.trace.iter().rposition(|line| line.contains("client1 read")).expect("it reads");
    let next = report.trace[last..].iter().find(|line| line.contains("-> reads") || line.contains("extents"));
    assert!(next.is_some_and(|line| line.contains("-> reads")), "it asks for what is gone first: {next:?}");
    assert_eq!(["merge", "extents", "with 200 bytes"].map(count), [1, 3, 2]);
}

/// A chmod waits for client 0, which has not received the invalidation. Client 1, which has seen later log positions,
/// stats an unchanged file. Client 0 may stat that file too and still see the old mode.
#[test]
fn a_stat_of_one_inode_observes_no_change_of_another() {
    use Step::{Chmod, Create, CreateIn, Mkdir, SleepMs, Stat};
    let (file, dir, elsewhere) = ((2, 0), (2, 1), (1, 1));
    let caches = vec![Mkdir(dir), Create(file), Stat(dir), SleepMs(2000), Stat(file), Stat(dir)];
    let changes = vec![SleepMs(1200), Chmod(dir, 0o700)];
    let looks = vec![SleepMs(600), Mkdir(elsewhere), SleepMs(900), CreateIn(elsewhere, 0), Stat(file)];
    let mut plan = Plan { clients: vec![vec![caches], vec![changes, looks]], pace_ms: 0, ..empty_plan(4_613_675) };
    (plan.net.delay_us, plan.servers.pause_ms) = (1000, None);
    plan.faults = faults_at([(2000, FaultKind::ClientDeaf { client: 0, for_ms: 2000, forgetful: false })]);
    assert_eq!(run(&plan, false).violation, None);
}

#[test]
fn one_seed_is_one_run() {
    side_by_side((seed_count() / 5).clamp(1, 40), |number| {
        let plan = Plan::draw(700 + number);
        let (first, second) = (run(&plan, true), run(&plan, true));
        for (number, (one, other)) in first.trace.iter().zip(&second.trace).enumerate() {
            assert_eq!(one, other, "line {number} of seed {}", plan.seed);
        }
        assert_eq!(first.fingerprint, second.fingerprint, "seed {}", plan.seed);
    });
}

#[test]
fn a_failing_plan_is_made_smaller() {
    let bug = Some(Bug::LinkDoesNotCount);
    let plan = (0..200).map(Plan::draw).find(|plan| run_with(plan, false, bug).violation.is_some());
    let plan = plan.expect("the bug is found");
    let small = minimise(&plan, bug, 150);
    assert!(run_with(&small, false, bug).violation.is_some());
    assert!(small.size() < plan.size() && small.size() <= 6, "{small:?}");
    let steps: Vec<&Step> = small.clients.iter().flatten().flatten().collect();
    assert!(steps.iter().any(|step| matches!(step, Step::Link(..))), "{steps:?}");
}
