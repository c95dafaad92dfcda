//! Runs whole synced folders against the real server, on one thread and in virtual time.
//!
//! `tests/README.md` describes the environment variables, and [`checker`] the rules.

mod checker;
mod consent;
mod damaged;
mod deletions;
mod deltas;
mod device;
mod explanations;
mod files;
mod generator;
mod given;
mod habits;
mod identity;
mod inotify;
mod kernel;
mod laptop;
mod model;
mod needless;
mod offline_shares;
mod projects;
mod remote;
mod repositories;
mod script;
mod share_keys;
mod shrink;
mod world;
mod writers;

pub use kernel::{current_host, shell, variable};

use crate::model::host::Fault;
use checker::Rule;
use kfs_cluster::simulated::{self, cluster, link, trace, users};
use proto::message::Role;
use script::{Choice, Script, Setup};
use std::collections::BTreeMap;
use std::ops::Range;
use world::{Outcome, run};

const DEFAULT_SEEDS: u64 = 60;
const REGRESSION_SEEDS: [u64; 14] = [340, 517, 536, 625, 700, 711, 817, 901, 1107, 1116, 1557, 1581, 1676, 1740];
const SEARCHED_SEEDS: u64 = 400;
/// The failures of each rule that are shrunk and shown.
const DEFAULT_SHOWN: u64 = 2;

#[test]
fn seeds_keep_the_rules() {
    let seeds = match std::env::var("KFS_TEST_SYNC_SEEDS") {
        Ok(list) => Vec::from_iter(list.split(',').flat_map(parse_range)),
        Err(_) => Vec::from_iter((0..DEFAULT_SEEDS).chain(REGRESSION_SEEDS)),
    };
    let mut failures = BTreeMap::<Rule, Vec<Outcome>>::new();
    for seed in &seeds {
        let outcome = run_seed(*seed, None);
        if let Some(violation) = &outcome.violation {
            println!("seed {seed}: {violation}");
            if number("KFS_TEST_SYNC_TRACE") == Some(2) {
                println!("{outcome}\n{}", outcome.trace.lines.join("\n"));
            }
            failures.entry(violation.rule).or_default().push(outcome);
        }
    }
    let mut summary = String::new();
    for (rule, mut outcomes) in failures {
        let failed = Vec::from_iter(outcomes.iter().map(|outcome| outcome.script.setup.seed.to_string()));
        summary += &format!("{rule:?} fails in {} of {} seeds: {}\n", failed.len(), seeds.len(), failed.join(","));
        outcomes.sort_by_key(|outcome| outcome.script.steps.len());
        for outcome in outcomes.into_iter().take(number("KFS_TEST_SYNC_SHOWN").unwrap_or(DEFAULT_SHOWN) as usize) {
            let shrunk = shrink::shrink(outcome);
            println!("\n{shrunk}");
            if number("KFS_TEST_SYNC_TRACE") == Some(1) {
                println!("{}", shrunk.trace.lines.join("\n"));
            }
        }
    }
    assert!(summary.is_empty(), "{summary}");
}

#[test]
fn a_seed_and_its_script_repeat_exactly() {
    for seed in 0..3 {
        let first = run_seed(seed, None);
        assert!(!first.script.steps.is_empty(), "{first}");
        for again in [run_seed(seed, None), run(first.script.clone(), 0)] {
            for (line, repeated) in first.trace.lines.iter().zip(&again.trace.lines) {
                assert_eq!(line, repeated, "seed {seed}");
            }
            assert!(first.trace == again.trace, "seed {seed} sends other records");
        }
    }
}

#[test]
fn finds_the_deletion_after_a_move_out_of_the_selection() {
    let selects = |setup: &Setup| matches!(setup.devices[0].choice, Choice::Only(_));
    let shrunk = shrink::shrink(find(Fault::UnselectedMoveDeletes, Rule::Lost, 3, selects));
    assert!(shrunk.script.steps.len() <= 2, "{shrunk}");
}

#[test]
fn finds_the_private_copy_after_a_half_seen_move() {
    find(Fault::HalfSeenMoveCopies, Rule::Unshared, 150, |setup| setup.devices[0].choice == Choice::Everything);
}

#[test]
fn finds_the_deletion_after_a_move_into_a_read_only_share() {
    find(Fault::ReadOnlyMoveDeletes, Rule::Lost, 7, |setup| setup.role == Role::Reader);
}

/// The first seed that breaks the rule with the fault, and none without it.
///
/// To save time, the search starts at a seed that has found the fault before, and skips setups that cannot show it.
fn find(fault: Fault, rule: Rule, start: u64, is_exposed: impl Fn(&Setup) -> bool) -> Outcome {
    let found = (start..start + SEARCHED_SEEDS)
        .filter(|seed| is_exposed(&generator::setup(*seed)))
        .map(|seed| run_seed(seed, Some(fault)))
        .filter(|outcome| outcome.rule() == Some(rule))
        .find(|outcome| run_seed(outcome.script.setup.seed, None).rule().is_none());
    found.inspect(|outcome| println!("{outcome}")).unwrap_or_else(|| panic!("no seed finds {fault:?}"))
}

fn run_seed(seed: u64, fault: Option<Fault>) -> Outcome {
    run(Script { setup: Setup { fault, ..generator::setup(seed) }, steps: Vec::new() }, generator::STEPS)
}

fn parse_range(text: &str) -> Range<u64> {
    let parse = |text: &str| text.parse::<u64>().expect("seeds look like 7,100..200");
    text.split_once("..").map_or_else(|| parse(text)..parse(text) + 1, |(from, to)| parse(from)..parse(to))
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}
