//! Removes what a failing script does not need in order to break the same rule.

use super::script::{Action, Choice, Place, Script, Setup};
use super::world::{Outcome, run};
use proto::message::Role;

pub fn shrink(mut best: Outcome) -> Outcome {
    let mut length = best.script.steps.len().div_ceil(3).max(1);
    loop {
        let count = best.script.steps.len();
        for start in (0..count).step_by(length).rev() {
            attempt(&mut best, |script| {
                let end = script.steps.len().min(start + length);
                script.steps.drain(start.min(end)..end);
            });
        }
        if length == 1 && best.script.steps.len() == count {
            break;
        }
        length = (length / 2).max(1);
    }
    attempt(&mut best, |script| {
        script.setup.devices.truncate(1);
        script.steps.retain(|step| !matches!(step.1, Action::Device(1.., _) | Action::Edit(Place::Device(1..), _)));
    });
    attempt(&mut best, |script| script.setup.devices[0].choice = Choice::Everything);
    attempt(&mut best, |script| script.setup.role = Role::Writer);
    best
}

fn attempt(best: &mut Outcome, simplify: impl FnOnce(&mut Script)) {
    let mut script = best.script.clone();
    simplify(&mut script);
    if outline(&script) != outline(&best.script) {
        let outcome = run(script, 0);
        if outcome.rule() == best.rule() {
            *best = outcome;
        }
    }
}

fn outline(script: &Script) -> (&Setup, usize) {
    (&script.setup, script.steps.len())
}
