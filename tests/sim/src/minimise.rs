//! Makes a failing plan smaller while it goes on failing the same check: fewer clients, workers,
//! steps and faults, and a kinder network.

use super::bus::Net;
use super::cluster::run_with;
use super::plan::{INLINE_BYTES, Plan};
use proto::planted::Bug;

/// The smallest plan found within `tries` runs, each with `bug` planted.
pub fn minimise(plan: &Plan, bug: Option<Bug>, tries: usize) -> Plan {
    let mut best = plan.clone();
    let fails = |plan: &Plan| run_with(plan, false, bug).violation.as_deref().map(kind);
    let Some(failed) = fails(plan) else { return best };
    // After a success the search keeps its place, because the variants before it have just been tried.
    let (mut next, mut misses) = (0, 0);
    for _ in 0..tries {
        let mut candidates = smaller(&best);
        if misses >= candidates.len() {
            break;
        }
        next %= candidates.len();
        let candidate = candidates.swap_remove(next);
        if fails(&candidate).as_ref() == Some(&failed) {
            (best, misses) = (candidate, 0);
        } else {
            (next, misses) = (next + 1, misses + 1);
        }
    }
    best
}

/// Identifies the failed check by stripping numbers, quotations and details from a violation. A smaller plan that fails
/// a different check does not reproduce the bug.
fn kind(violation: &str) -> String {
    let unquoted: String = violation.split('`').step_by(2).collect();
    let head = unquoted.split(": ").next().unwrap_or_default();
    head.split_whitespace().filter(|word| word.chars().all(char::is_alphabetic)).collect()
}

/// Variants of the plan with one part removed, largest reduction first.
fn smaller(plan: &Plan) -> Vec<Plan> {
    let mut out = Vec::new();
    let mut with = |change: &dyn Fn(&mut Plan)| {
        let mut changed = plan.clone();
        change(&mut changed);
        out.push(changed);
    };
    for client in (0..plan.clients.len()).filter(|_| plan.clients.len() > 1) {
        // Keep the empty client, so that client numbers in faults stay valid.
        if !plan.clients[client].is_empty() {
            with(&|plan| plan.clients[client].clear());
        }
    }
    for (client, workers) in plan.clients.iter().enumerate() {
        for worker in 0..workers.len() {
            if workers.len() > 1 {
                with(&|plan| drop(plan.clients[client].remove(worker)));
            }
            let steps = workers[worker].len();
            if steps > 3 {
                with(&|plan| drop(plan.clients[client][worker].drain(..steps / 2)));
                with(&|plan| plan.clients[client][worker].truncate(steps / 2));
            }
        }
    }
    for fault in 0..plan.faults.len() {
        with(&|plan| {
            plan.faults.remove(fault);
        });
    }
    for servers in plan.servers.smaller() {
        with(&|plan| plan.servers = servers.clone());
    }
    let net = Net { delay_us: plan.net.delay_us, slow_us: plan.net.slow_us, ..Net::default() };
    if plan.net != net {
        with(&|plan| plan.net = net.clone());
        for kinder in [
            Net { lost: 0, ..plan.net.clone() },
            Net { slow: 0, ..plan.net.clone() },
            Net { no_offset: 0, late_ack: 0, ..plan.net.clone() },
            Net { repeated: 0, ..plan.net.clone() },
            Net { reply_lost: 0, ..plan.net.clone() },
        ] {
            if kinder != plan.net {
                with(&|plan| plan.net = kinder.clone());
            }
        }
    }
    if plan.large_dirs.is_some() {
        with(&|plan| plan.large_dirs = None);
    }
    if plan.merges {
        with(&|plan| plan.merges = false);
    }
    if plan.holds_ms.is_some() {
        with(&|plan| plan.holds_ms = None);
    }
    if plan.inline_bytes < INLINE_BYTES {
        with(&|plan| plan.inline_bytes = INLINE_BYTES);
    }
    if plan.reads_back {
        with(&|plan| plan.reads_back = false);
    }
    if plan.power_goes {
        with(&|plan| plan.power_goes = false);
    }
    if plan.journal {
        with(&|plan| plan.journal = false);
    }
    for (client, workers) in plan.clients.iter().enumerate() {
        for (worker, steps) in workers.iter().enumerate() {
            for step in 0..steps.len() {
                with(&|plan| {
                    plan.clients[client][worker].remove(step);
                });
            }
        }
    }
    out
}

#[test]
fn violations_of_one_check_are_of_one_kind() {
    let wrong = kind("client 0 was given a wrong answer to `Stat((0, 1))`: it shows size 3");
    assert_eq!(wrong, kind("client 2 was given a wrong answer to `Mark { at: (1, 1) }`: no such file"));
    assert_ne!(wrong, kind("`Stat((0, 1))` took 5000 ms, and nothing but one server had died"));
}
