//! Optional additions to a plan. Each has its own random stream, so the base plans that find planted bugs stay the
//! same.

use super::{ACTIVE_SERVER, Content, DIRS, Fault, FaultKind, Lost, NAMES, Place, Plan, Range, RenameMode, Step};
use crate::bus::StalledPartitions;
use crate::rng::Rng;
use std::collections::BTreeSet;

/// Scales write lengths and offsets in runs with huge files: writes of up to 1.2 MB, in files of seven chunks.
const HUGE: u32 = 6;

pub fn add(mut plan: Plan) -> Plan {
    plan.reads_back = Rng::new(plan.seed, "read back").chance(300);
    vary_content(&mut plan);
    lower_upload_threshold(&mut plan);
    make_files_first(&mut plan);
    add_simultaneous_changes(&mut plan);
    if !plan.is_fault_free() {
        add_faults(&mut plan);
        crash_late(&mut plan);
        add_retention(&mut plan);
        plan.faults.sort_by_key(|fault| fault.at_ms);
    }
    plan
}

/// Some reads are of a part only, and some files are huge.
fn vary_content(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "content");
    let is_huge = rng.chance(50);
    let grow = |content: &mut Content| {
        if is_huge {
            (content.offset, content.len) = (content.offset * HUGE, content.len * HUGE);
        }
    };
    // Partial reads start within the range written so far.
    let mut end = 1000;
    for step in plan.clients.iter_mut().flatten().flatten() {
        match step {
            Step::Write(_, content) | Step::WriteSynced(_, content) => {
                grow(content);
                end = end.max(u64::from(content.offset + content.len));
            }
            Step::WriteSome(_, contents) => contents.iter_mut().for_each(grow),
            Step::Read(at) if rng.chance(300) => {
                *step = Step::ReadPart(*at, Range { offset: rng.below(end) as u32, len: rng.range(1, end) as u32 });
            }
            _ => {}
        }
    }
}

/// Lowers the inline limit in some runs. Otherwise only one run in fifty would expose uploads to faults.
fn lower_upload_threshold(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "uploads");
    if rng.chance(300) {
        plan.inline_bytes = *rng.pick(&[100, 100, 1000]);
    }
}

/// Makes workers create the first files that they will write. Otherwise four writes in ten find no file.
fn make_files_first(plan: &mut Plan) {
    if !Rng::new(plan.seed, "files first").chance(400) {
        return;
    }
    for steps in plan.clients.iter_mut().flatten() {
        let written = steps.iter().filter_map(|step| match step {
            Step::Write(at, _) | Step::WriteSynced(at, _) | Step::WriteSome(at, _) | Step::Append(at, _) => Some(*at),
            _ => None,
        });
        let first: BTreeSet<Place> = written.take(4).collect();
        steps.splice(..0, first.into_iter().map(Step::Create));
    }
}

/// Makes all clients cache one directory and change it simultaneously, so that invalidations race with changes.
fn add_simultaneous_changes(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "crossings");
    if plan.clients.len() < 2 || plan.pace_ms > 200 || !rng.chance(100) {
        return;
    }
    let (dir, rounds) = (rng.below(DIRS.into()) as u8, rng.range(2, 5));
    for workers in &mut plan.clients {
        let mut steps = Vec::new();
        for _ in 0..rounds {
            let [one, other] = [(); 2].map(|()| (dir, rng.below(NAMES.into()) as u8));
            let changes =
                [Step::Create(one), Step::Mkdir(one), Step::Unlink(one), Step::Rename(one, other, RenameMode::Replace)];
            let change = Box::new(rng.pick(&changes).clone());
            steps.extend([Step::List(dir), Step::OnBeat(rng.below(3) as u16, change), Step::Lookup(other)]);
        }
        workers.push(steps);
    }
}

/// Servers crash in the middle of a commit, or are slow.
fn add_faults(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "writing and slow");
    let count = u64::from(plan.servers.count);
    let mut add = |rng: &mut Rng, what| {
        let server = if rng.chance(500) { ACTIVE_SERVER } else { rng.below(count) as u8 };
        plan.faults.push(Fault { at_ms: rng.range(100, 8000), server, what });
    };
    if rng.chance(150) {
        for _ in 0..rng.range(1, 3) {
            let most = *rng.pick(&[15, 60]);
            let what = FaultKind::ServerCrashWriting { steps: rng.below(most) as u32 };
            add(&mut rng, what);
        }
    }
    if rng.chance(80) {
        let (by_ms, for_ms) = (*rng.pick(&[300, 900, 2500, 6000]), *rng.pick(&[3_000, 14_000, 30_000]));
        add(&mut rng, FaultKind::ServerSlow { by_ms, for_ms });
    }
}

/// Adds server crashes late enough to hit history expiry, garbage collection and pack compaction, mostly in runs that
/// check garbage collection.
fn crash_late(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "late crashes");
    if !rng.chance(if plan.tidies_up { 700 } else { 40 }) {
        return;
    }
    for _ in 0..rng.range(2, 5) {
        let what = match rng.chance(750) {
            true => FaultKind::ServerCrashWriting { steps: rng.below(40) as u32 },
            false => FaultKind::ServerCrash { for_ms: *rng.pick(&[50, 3_000]) },
        };
        let latest_ms = *rng.pick(&[35_000, 35_000, 80_000]);
        let (at_ms, server) = (rng.range(12_000, latest_ms), rng.below(plan.servers.count.into()) as u8);
        plan.faults.push(Fault { at_ms, server, what });
    }
}

/// Retention deletes records while the servers lag or are down.
fn add_retention(plan: &mut Plan) {
    let mut rng = Rng::new(plan.seed, "retention");
    let excludes =
        |fault: &Fault| fault.what.makes_servers_unequal() || matches!(fault.what, FaultKind::LogLost { .. });
    if plan.faults.iter().any(excludes) || !rng.chance(80) {
        return;
    }
    let (at_ms, lag_ms) = (rng.range(100, 4000), rng.range(100, 2500));
    let lag = match rng.chance(500) {
        true => FaultKind::ServerDeaf { unread: StalledPartitions::Uploads, for_ms: 3_000 },
        false => FaultKind::ServerCrash { for_ms: 3_000 },
    };
    plan.faults.extend((0..plan.servers.count).map(|server| Fault { at_ms, server, what: lag.clone() }));
    let lost = *rng.pick(&[Lost::ExpiredUploads, Lost::Expired]);
    plan.faults.push(Fault { at_ms: at_ms + lag_ms, server: 0, what: FaultKind::LogLost { lost } });
}
