//! Makes each client work mostly in its own directory, so that delegations last. Adds bursts that unpack or remove
//! trees and save files.

use super::{Content, DIRS, NAMES, RenameMode, Step};
use crate::rng::Rng;

/// Per mille: runs with this workload, steps that keep their original directory, and steps preceded by a burst.
const RUNS_PER_MILLE: u32 = 400;
const VISITS: u32 = 60;
const BURSTS: u32 = 400;

/// Returns a generator if this seed gives clients their own directories.
pub fn draw(seed: u64) -> Option<Rng> {
    let mut rng = Rng::new(seed, "apart");
    rng.chance(RUNS_PER_MILLE).then_some(rng)
}

/// Moves each client's steps to its own directory. Clients share one if there are too few.
pub fn assign(rng: &mut Rng, clients: &mut [Vec<Vec<Step>>]) {
    for (number, workers) in clients.iter_mut().enumerate() {
        let own = 1 + number as u8 % (DIRS - 1);
        for worker in workers {
            let mut steps = Vec::new();
            for mut step in worker.drain(..) {
                let is_visit = rng.chance(VISITS);
                for dir in dirs(&mut step) {
                    *dir = if is_visit { *dir } else { own };
                }
                if rng.chance(BURSTS) {
                    steps.extend(burst(rng, own));
                }
                steps.push(step);
            }
            *worker = steps;
        }
    }
}

/// Draws a short sequence of related steps.
fn burst(rng: &mut Rng, dir: u8) -> Vec<Step> {
    let at = (dir, rng.below(u64::from(NAMES)) as u8);
    let content = Content { offset: 0, len: rng.range(1, 3000) as u32, fill: rng.next() as u32 };
    match rng.below(4) {
        // A file is unpacked.
        0 => vec![Step::Create(at), Step::Write(at, content), Step::chmod_or_xattr(rng, at)],
        // A directory is unpacked.
        1 => {
            let mut steps = vec![Step::Mkdir(at)];
            steps.extend((0..rng.below(4) as u8).map(|number| Step::CreateIn(at, number)));
            steps
        }
        // A directory is removed recursively.
        2 => {
            let mut steps: Vec<Step> = (0..4).map(|number| Step::UnlinkIn(at, number)).collect();
            steps.push(Step::Rmdir(at));
            steps
        }
        // A file is saved.
        _ => {
            let new = (dir, NAMES);
            let save = if rng.chance(600) { Step::WriteSynced(new, content) } else { Step::Write(new, content) };
            vec![Step::Create(new), save, Step::Rename(new, at, RenameMode::Replace)]
        }
    }
}

/// The directories that a step names.
fn dirs(step: &mut Step) -> Vec<&mut u8> {
    match step {
        Step::Create((dir, _))
        | Step::CreateIn((dir, _), _)
        | Step::UnlinkIn((dir, _), _)
        | Step::Mkdir((dir, _))
        | Step::Symlink((dir, _))
        | Step::Unlink((dir, _))
        | Step::Rmdir((dir, _))
        | Step::Chmod((dir, _), _)
        | Step::Mark((dir, _), _)
        | Step::Marked((dir, _))
        | Step::Truncate((dir, _), _)
        | Step::Fallocate((dir, _), ..)
        | Step::Write((dir, _), _)
        | Step::WriteSynced((dir, _), _)
        | Step::Append((dir, _), _)
        | Step::WriteSome((dir, _), _)
        | Step::Unlinked((dir, _), _)
        | Step::Lookup((dir, _))
        | Step::Stat((dir, _))
        | Step::Read((dir, _))
        | Step::ReadPart((dir, _), _)
        | Step::Watch { at: (dir, _), .. }
        | Step::List(dir)
        | Step::StatDir(dir) => vec![dir],
        Step::Rename((from, _), (to, _), _)
        | Step::Link((from, _), (to, _))
        | Step::Clone((from, _), _, (to, _), _) => vec![from, to],
        // These steps have no directory, or must stay in the shared one.
        Step::Count(_) | Step::SleepMs(_) | Step::Deep(..) | Step::InTurn(..) | Step::OnBeat(..) => Vec::new(),
    }
}
