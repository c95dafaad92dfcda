//! Runs many simulation seeds on all cores, or one seed with its trace. See `tests/README.md`.

use clap::Parser;
use kfs_sim::{Counts, Plan, Report, minimise, run, run_sharing, run_with};
use proto::planted::Bug;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Runs whole kfs clusters from seeds, with faults, and checks every promise.
#[derive(Parser)]
struct Args {
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// How many seeds.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Threads; as many as there are cores by default.
    #[arg(long)]
    jobs: Option<usize>,
    /// One seed alone, with its plan and trace.
    #[arg(long, conflicts_with_all = ["from", "seeds"])]
    seed: Option<u64>,
    /// Make a failing seed smaller, with so many runs, before it is shown.
    #[arg(long, default_value_t = 0)]
    minimise: usize,
    /// Plants each bug in turn and tells how many seeds it takes to find it, at most `--seeds`;
    /// with a name, that one only.
    #[arg(long, value_name = "BUG", num_args = 0..=1, default_missing_value = "all")]
    plant: Option<String>,
    /// Pass over seeds whose plan lacks this; it is named as `--seed` shows it, for example LogLost or 'holds_ms: Some'.
    #[arg(long, value_name = "TEXT")]
    with: Option<String>,
    /// Run the scenario with several users, shares and revocations.
    #[arg(long, conflicts_with_all = ["minimise", "plant", "with"])]
    sharing: bool,
    /// The topic layout: `standard` or `small`. A seed gives a different run in each.
    #[arg(long, default_value_t)]
    layout: proto::log::Layout,
    /// Run the plan that this file stores, with its trace.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "seeds", "seed", "sharing", "plant"])]
    plan: Option<PathBuf>,
    /// With `--seed` or `--plan`: store the plan in this file, after `--minimise`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from", "seeds", "sharing", "plant"])]
    store: Option<PathBuf>,
    /// Go on after a violation.
    #[arg(long)]
    keep_going: bool,
}

/// A seed that takes longer has hung: most take 20 ms, or 2 s on a loaded machine. Its thread cannot be cancelled, so
/// the process exits.
const SEED_TIMEOUT_SECS: u32 = 600;

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    kfs_sim::set_layout(args.layout);
    if let Some(name) = &args.plant {
        return Ok(plant(&args, name));
    }
    if let Some(file) = &args.plan {
        return run_one(Plan::load(file)?, &args);
    }
    match args.seed {
        Some(seed) if args.sharing => Ok(show(run_sharing(seed, true))),
        Some(seed) => run_one(Plan::draw(seed), &args),
        None => Ok(run_many(&args)),
    }
}

/// Runs one plan, and prints it and its trace.
fn run_one(mut plan: Plan, args: &Args) -> anyhow::Result<ExitCode> {
    if args.minimise > 0 {
        plan = minimise(&plan, None, args.minimise);
    }
    if let Some(file) = &args.store {
        plan.store(file)?;
    }
    println!("{plan:#?}");
    Ok(show(run(&plan, true)))
}

fn show(report: Report) -> ExitCode {
    let seed = report.seed;
    for line in &report.trace {
        println!("{line}");
    }
    println!(
        "seed {seed}: {} operations, {} changes answered by mounts, {} records, {} ms of virtual time, fingerprint {:016x}",
        report.counts.operations,
        report.counts.local,
        report.counts.records,
        report.counts.virtual_ms,
        report.fingerprint.0
    );
    match report.violation {
        Some(violation) => {
            println!("VIOLATION: {violation}");
            ExitCode::FAILURE
        }
        None => ExitCode::SUCCESS,
    }
}

fn run_many(args: &Args) -> ExitCode {
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    let begun = Instant::now();
    let (next, failed) = (AtomicU64::new(args.from), Mutex::new(Vec::new()));
    let (total, done) = (Mutex::new(Counts::default()), AtomicU64::new(0));
    let end = args.from + args.seeds;
    let running = start_watchdog(jobs);
    std::thread::scope(|scope| {
        for mine in running.iter() {
            let (next, failed, total, done, begun) = (&next, &failed, &total, &done, &begun);
            scope.spawn(move || {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let is_over = !args.keep_going && !failed.lock().expect("nobody panics here").is_empty();
                    if seed >= end || is_over {
                        return;
                    }
                    let plan = Plan::draw(seed);
                    if args.with.as_ref().is_some_and(|text| !format!("{plan:?}").contains(text)) {
                        continue;
                    }
                    *mine.lock().expect("nobody panics here") = Some((seed, 0));
                    let report = if args.sharing { run_sharing(seed, false) } else { run(&plan, false) };
                    *mine.lock().expect("nobody panics here") = None;
                    total.lock().expect("nobody panics here").add(&report.counts);
                    if let Some(violation) = report.violation {
                        println!("seed {seed}: VIOLATION: {violation}");
                        failed.lock().expect("nobody panics here").push(seed);
                    }
                    let done = done.fetch_add(1, Ordering::Relaxed) + 1;
                    if done.is_multiple_of(1000) {
                        println!("{done} seeds in {:.0} s", begun.elapsed().as_secs_f64());
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().expect("nobody panics here");
    let total = total.into_inner().expect("nobody panics here");
    let seconds = begun.elapsed().as_secs_f64();
    let done = done.into_inner();
    println!(
        "{done} seeds in {seconds:.1} s ({:.0} a second): {} operations, {} changes answered by mounts, {} records, \
         {} of virtual time; {} violations",
        done as f64 / seconds,
        total.operations,
        total.local,
        total.records,
        hours(total.virtual_ms),
        failed.len()
    );
    if let Some(text) = args.with.as_ref().filter(|_| done == 0) {
        eprintln!("none of these seeds draws {text}: take more seeds, or its name as `--seed N` shows it");
        return ExitCode::FAILURE;
    }
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// A thread's current seed and its age in watchdog ticks. A clock would also count time while the host is suspended.
type RunningSeed = Mutex<Option<(u64, u32)>>;

/// Returns one slot per thread for its current seed, and starts a watchdog that exits if a seed hangs.
fn start_watchdog(jobs: usize) -> Arc<Vec<RunningSeed>> {
    let running: Arc<Vec<RunningSeed>> = Arc::new((0..jobs).map(|_| Mutex::default()).collect());
    let watched = running.clone();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(Duration::from_secs(1));
            for seed in watched.iter() {
                if let Some((seed, seconds)) = &mut *seed.lock().expect("nobody panics here") {
                    *seconds += 1;
                    if *seconds > SEED_TIMEOUT_SECS {
                        println!("seed {seed}: VIOLATION: it has not ended within {SEED_TIMEOUT_SECS} s");
                        std::process::exit(1);
                    }
                }
            }
        }
    });
    running
}

/// Looks for each planted bug, seed after seed.
fn plant(args: &Args, name: &str) -> ExitCode {
    let bugs: Vec<Bug> = Bug::ALL.iter().copied().filter(|bug| name == "all" || format!("{bug:?}") == name).collect();
    let (next, missed) = (AtomicU64::new(0), AtomicU64::new(0));
    let jobs = args.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(bug) = bugs.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    let seeds = args.from..args.from + args.seeds;
                    let found = seeds.into_iter().find_map(|seed| {
                        let violation = run_with(&Plan::to_find(*bug, seed), false, Some(*bug)).violation?;
                        Some((seed, violation))
                    });
                    match found {
                        Some((seed, violation)) => {
                            let violation: String = violation.chars().take(100).collect();
                            println!("| {bug:?} | {} | {} | {violation}", bug.text().trim(), seed - args.from + 1);
                        }
                        None => {
                            missed.fetch_add(1, Ordering::Relaxed);
                            println!("| {bug:?} | {} | NOT FOUND |", bug.text().trim());
                        }
                    }
                }
            });
        }
    });
    if missed.load(Ordering::Relaxed) == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn hours(ms: u64) -> String {
    let time = Duration::from_millis(ms);
    format!("{:.1} h", time.as_secs_f64() / 3600.0)
}
