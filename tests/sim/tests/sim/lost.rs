//! Fixed plans for cases of log loss that random seeds rarely reach.

use super::{empty_plan, faults_at, side_by_side};
use kfs_sim::{Content, Fault, FaultKind, Lost, Plan, StalledPartitions, Step, run};

/// Broker and server lose power, and the tail loss removes records that allocated inode numbers.
fn with_tail_loss(seed: u64, clients: Vec<Vec<Vec<Step>>>) -> Plan {
    let lost = [FaultKind::ServerCrash { for_ms: 3000 }, FaultKind::LogLost { lost: Lost::Ends }];
    let faults = faults_at(lost.map(|what| (2160 + seed % 8 * 10, what)));
    let mut plan = Plan { clients, faults, journal: true, pace_ms: 0, ..empty_plan(seed) };
    (plan.net.delay_us, plan.servers.pause_ms, plan.servers.checkpoint_ms) = (1000, None, 5000);
    plan
}

#[test]
fn a_replayed_create_may_reuse_a_freed_inode_number() {
    side_by_side(20, |seed| {
        let file = |name| [Step::Create((1, name)), Step::SleepMs(100)];
        let works = [Step::SleepMs(1000), Step::Lookup((1, 1))].into_iter().chain((0..4).flat_map(file));
        let other = |name| vec![Step::SleepMs(1400), Step::Create((2, name)), Step::Unlink((2, name))];
        let clients = vec![vec![works.chain([Step::SleepMs(50_000)]).collect()], (0..4).map(other).collect()];
        let mut plan = with_tail_loss(seed, clients);
        plan.faults.extend(faults_at([(2500, FaultKind::ClientMute { client: 0, for_ms: 40_000 })]));
        assert_eq!(run(&plan, false).violation, None, "plan {seed}");
    });
}

#[test]
fn the_number_of_a_lost_file_may_be_a_directorys() {
    side_by_side(60, |seed| {
        let at = (1, 0);
        let clients = vec![
            vec![vec![Step::SleepMs(1100), Step::Create(at)]],
            vec![vec![Step::SleepMs(1130), Step::Lookup(at), Step::SleepMs(200), Step::Read(at)]],
            vec![vec![Step::SleepMs(1400), Step::Mkdir((2, 0))]],
        ];
        assert_eq!(run(&with_tail_loss(seed, clients), false).violation, None, "plan {seed}");
    });
}

/// The log loses an upload and its client, which has no journal, crashes. Reading the file must fail.
fn loses_an_upload(mut faults: Vec<Fault>) {
    faults.extend(faults_at([(2050, FaultKind::ClientCrash { client: 0, for_ms: 100, busy: false })]));
    let at = (1, 0);
    let steps = vec![Step::Create(at), Step::Write(at, Content { offset: 0, len: 2000, fill: 1 })];
    let mut plan = Plan { clients: vec![vec![steps]], pace_ms: 0, inline_bytes: 100, faults, ..empty_plan(1) };
    (plan.net.delay_us, plan.servers.pause_ms, plan.servers.checkpoint_ms) = (1000, None, 5000);
    let report = run(&plan, true);
    assert_eq!(report.violation, None);
    assert!(report.trace.iter().any(|line| line.contains("client99") && line.contains("Failed(")), "it is lost");
}

/// The server has stored no upload yet, so it cannot detect that the log has lost them all.
#[test]
fn nobody_waits_for_an_upload_that_was_lost_unnoticed() {
    loses_an_upload(faults_at([
        (2000, FaultKind::ServerCrash { for_ms: 500 }),
        (2100, FaultKind::LogLost { lost: Lost::Uploads }),
    ]));
}

/// The write that references the upload is checkpointed, and the server is down when the log is lost.
#[test]
fn an_upload_that_no_server_has_read_goes_with_the_log() {
    loses_an_upload(faults_at([
        (100, FaultKind::ServerDeaf { unread: StalledPartitions::Uploads, for_ms: 2500 }),
        (2200, FaultKind::ServerRestart { for_ms: 5000 }),
        (4000, FaultKind::LogLost { lost: Lost::All }),
    ]));
}
