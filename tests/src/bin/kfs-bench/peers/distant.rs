//! Everyday tasks on kfs, and on sshfs or scp, behind equal links that delay packets.
//!
//! Each round of each tool has its own user and link, so all rounds can mount at once before a task. kfs then runs its
//! rounds in turn. sshfs mostly waits in the small tasks, so they all run meanwhile. A large transfer runs alone,
//! unless the link is so slow that it only waits too.

mod clients;
mod tasks;

use crate::at_least;
use crate::far::{LinkArgs, Sample};
use crate::fleet::in_parallel;
use crate::table::Table;
use anyhow::{Context, Result};
use clap::ValueEnum;
use clients::{Client, Kfs, Ssh};
use harness::link::Site;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::thread;
use tasks::{Sizes, Task};

/// Up to this rate, in bytes a second, large transfers need too little CPU time to disturb each other.
const MAX_OVERLAPPING_RATE: f64 = 1.25e6;

#[derive(clap::Args)]
pub struct DistantArgs {
    #[command(flatten)]
    link: LinkArgs,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Measure only these rows, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    rows: Vec<Task>,
    #[command(flatten)]
    sizes: Sizes,
    /// Measure only kfs.
    #[arg(long)]
    alone: bool,
    /// Use clients that have already sent a large file each way, and remember the link.
    #[arg(long)]
    known: bool,
}

/// One round of one tool, and what it has measured.
struct Round<'a> {
    client: Box<dyn Client + 'a>,
    samples: BTreeMap<Task, Sample>,
}

#[derive(Clone, Copy)]
enum Order {
    InTurn,
    Together,
}

pub fn measure(args: &DistantArgs) -> Result<()> {
    let (data, site, conditions) = (args.sizes.make_data()?, Site::enter()?, args.link.conditions());
    let cluster = args.link.start_cluster(&site)?;
    eprintln!("storing the data");
    let mut rounds = Vec::new();
    for number in 1..=args.rounds {
        let client = Kfs::new(&cluster, &format!("user{number}"), site.link(conditions)?, data.path())?;
        rounds.push(Round::new(if args.known { client.with_known_link()? } else { client }));
    }
    for _ in 0..if args.alone { 0 } else { args.rounds } {
        rounds.push(Round::new(Ssh::new(&site, site.link(conditions)?, data.path())?));
    }
    let (ours, theirs) = rounds.split_at(args.rounds);

    let mut tasks = Task::value_variants().to_vec();
    tasks.retain(|task| args.rows.is_empty() || args.rows.contains(task));
    let (large, small): (Vec<Task>, Vec<Task>) = tasks.iter().partition(|task| task.is_large());
    thread::scope(|scope| {
        let peer = scope.spawn(|| run(&small, theirs, Order::Together));
        run(&small, ours, Order::InTurn).and(peer.join().expect("no round panics"))
    })?;
    let is_slow = conditions.rate.is_some_and(|rate| rate <= MAX_OVERLAPPING_RATE);
    run(&large, &rounds, if is_slow { Order::Together } else { Order::InTurn })?;

    let samples = Vec::from_iter(rounds.iter().map(|round| round.lock().expect("no round panics").samples.clone()));
    let (ours, theirs) = samples.split_at(args.rounds);
    print_tables(&tasks, &args.sizes, ours, theirs);
    Ok(())
}

impl<'a> Round<'a> {
    fn new(client: impl Client + 'a) -> Mutex<Round<'a>> {
        Mutex::new(Round { client: Box::new(client), samples: BTreeMap::new() })
    }

    fn run(&mut self, task: Task) -> Result<()> {
        let label = format!("{task:?} with {}", self.client.name(task));
        if let Some(sample) = self.client.run(task).with_context(|| label.clone())? {
            eprintln!("{label}: {:.2} s", sample.seconds);
            self.samples.insert(task, sample);
        }
        Ok(())
    }
}

fn run(tasks: &[Task], rounds: &[Mutex<Round<'_>>], order: Order) -> Result<()> {
    let (round, all) = (|index: usize| rounds[index].lock().expect("no round panics"), rounds.len().max(1));
    let at_once = match order {
        Order::InTurn => 1,
        Order::Together => all,
    };
    for &task in tasks {
        in_parallel(rounds.len(), all, |index| round(index).client.prepare(task))?;
        in_parallel(rounds.len(), at_once, |index| round(index).run(task))?;
    }
    Ok(())
}

fn print_tables(tasks: &[Task], sizes: &Sizes, ours: &[BTreeMap<Task, Sample>], theirs: &[BTreeMap<Task, Sample>]) {
    let (mut table, mut peaks) = (Table::default(), String::new());
    for task in tasks {
        let (name, samples) = (task.name(sizes), || ours.iter().map(|round| round[task]));
        for (index, Sample { seconds, .. }) in samples().enumerate() {
            let line = table.record(&format!("{name}, s"), seconds);
            if let Some(peer) = theirs.get(index).and_then(|round| round.get(task)) {
                line.compare(task.peer(), peer.seconds, peer.seconds / seconds);
            }
        }
        let memory_mib = samples().map(|sample| sample.peak_mib).fold(0.0, f64::max);
        let connections = samples().map(|sample| sample.peak_connections).fold(0, usize::max);
        peaks += &format!("| {name} | {memory_mib:.0} | {connections} |\n");
    }
    print!("{table}\n| Peak of the kfs client in any round | Memory, MiB | Connections |\n|---|---|---|\n{peaks}");
}
