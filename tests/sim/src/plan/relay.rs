//! A workload that moves from mount to mount. Each step immediately relies on the previous step's result.

use super::{Deep, Step};
use crate::rng::Rng;

/// The number of trees, and of steps in each.
const TREES: u8 = 12;
const STEPS_PER_TREE: usize = 7;

/// The first name index, above those of other steps.
const FIRST_NAME: u8 = 100;

/// Returns each client's steps.
pub fn relay(rng: &mut Rng, clients: usize) -> Vec<Vec<Step>> {
    let mut steps = vec![Vec::new(); clients];
    let program = (0..TREES).flat_map(|tree| {
        let top = vec![0, FIRST_NAME + tree];
        if rng.chance(500) { made_for_another(rng, clients, &top) } else { anything(rng, clients, &top) }
    });
    for (turn, (client, step)) in (0..).zip(program) {
        steps[client].push(Step::InTurn(turn, Box::new(step)));
    }
    steps
}

/// One client builds a tree while another reads it and adds to it.
fn made_for_another(rng: &mut Rng, clients: usize, top: &[u8]) -> Vec<(usize, Step)> {
    let one = rng.below(clients as u64) as usize;
    let other = (one + 1) % clients;
    let below = |names: &[u8]| [top, names].concat();
    let steps = [
        (one, Deep::Mkdir, below(&[])),
        (one, Deep::Mkdir, below(&[0])),
        (other, Deep::Look, below(&[0, 1])),
        (one, Deep::Mkdir, below(&[0, 2])),
        (other, Deep::Mkdir, below(&[0, 2, 0])),
        (one, Deep::Create, below(&[1])),
        (other, Deep::Create, below(&[1])),
    ];
    steps.into_iter().map(|(client, what, path)| (client, Step::Deep(path, what))).collect()
}

fn anything(rng: &mut Rng, clients: usize, top: &[u8]) -> Vec<(usize, Step)> {
    let mut steps = vec![(0, Step::Deep(top.to_vec(), Deep::Mkdir))];
    steps.extend((1..STEPS_PER_TREE).map(|_| {
        let mut path = top.to_vec();
        path.extend((0..rng.range(1, 3)).map(|_| rng.below(2) as u8));
        let what = *rng.pick(&[Deep::Mkdir, Deep::Mkdir, Deep::Create, Deep::Look]);
        (rng.below(clients as u64) as usize, Step::Deep(path, what))
    }));
    steps
}
