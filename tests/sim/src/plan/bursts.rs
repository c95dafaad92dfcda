//! Adds bursts of creates to a range of seeds. In all other seeds, clients behave like released ones.

use super::{Content, DIRS, NAMES, Plan, RenameMode, Step};
use crate::rng::Rng;

impl Plan {
    /// Seeds from here on have bursts.
    pub const FIRST_BURST_SEED: u64 = 1_000_000_000;

    /// The first client always announces its bursts; the others may be like released ones.
    pub(crate) fn announces_bursts(&self, client: usize) -> bool {
        self.seed >= Plan::FIRST_BURST_SEED
            && (client == 0 || Rng::new(self.seed ^ ((client as u64) << 48), "announces").chance(600))
    }
}

/// Gives each client a worker that fills or watches one directory.
pub fn add(mut plan: Plan) -> Plan {
    if plan.seed < Plan::FIRST_BURST_SEED {
        return plan;
    }
    let mut rng = Rng::new(plan.seed, "bursts");
    (plan.journal, plan.pace_ms, plan.holds_ms) = (true, *rng.pick(&[5, 15, 30]), None);
    if plan.clients.len() < 2 {
        plan.clients.push(Vec::new());
    }
    let dir = rng.below(DIRS.into()) as u8;
    // Bursts are short, so most start just before a fault.
    let start_ms = plan.faults.first().map_or(0, |fault| fault.at_ms.saturating_sub(rng.below(1000)));
    for (client, workers) in plan.clients.iter_mut().enumerate() {
        let writes = client == 0 || rng.chance(500);
        let steps = (0..60).map(|_| step(&mut rng, dir, writes));
        workers.push(std::iter::once(Step::SleepMs(start_ms as u32)).chain(steps).collect());
    }
    plan
}

fn step(rng: &mut Rng, dir: u8, writes: bool) -> Step {
    let [at, other] = [(); 2].map(|()| (dir, rng.below(NAMES.into()) as u8));
    match rng.below(if writes { 30 } else { 4 }) {
        0 => Step::List(dir),
        1 => Step::Lookup(at),
        2 => Step::Read(at),
        3 => Step::StatDir(dir),
        4 => Step::Rename(at, other, RenameMode::Replace),
        5..8 => Step::Write(at, Content { offset: 0, len: 100, fill: rng.below(1 << 30) as u32 }),
        8..15 => Step::Unlink(at),
        _ => Step::Create(at),
    }
}
