//! Measures what small edits to large files cost on a slow link, for sync and `put` beside rsync and Syncthing.
//!
//! The first versions travel without the rate limit and losses. Each round edits the files of the previous one, and every copy is
//! compared with its source.

mod files;
mod tools;

use crate::at_least;
use crate::far::LinkArgs;
use crate::table::with_range;
use anyhow::{Context, Result};
use files::{EDITS, Files};
use harness::link::{Conditions, Link, Site};
use std::path::Path;
use std::time::Duration;
use tools::{KfsPut, KfsSync, Rsync, Syncthing, Tool};

/// Acknowledgements and index updates follow a file's arrival, so traffic counts for this much longer.
const TRAILING_TRAFFIC: Duration = Duration::from_millis(500);
const COLUMNS: [&str; 5] = ["Seconds", "Sender up, KiB", "Sender down, KiB", "Receiver down, KiB", "History, KiB"];

/// One figure for each of the [`COLUMNS`] that applies to a tool.
type Cost = [Option<f64>; COLUMNS.len()];

#[derive(clap::Args)]
#[command(mut_arg("rate_mbit", |rate| rate.default_value("8")))]
pub struct EditsArgs {
    #[command(flatten)]
    link: LinkArgs,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
    /// Size of the CSV file, in MiB. The other files are about as large.
    #[arg(long = "size", value_name = "MIB", default_value_t = 28, value_parser = at_least(1))]
    size_mib: usize,
    /// Measure only kfs.
    #[arg(long)]
    alone: bool,
}

pub fn measure(args: &EditsArgs) -> Result<()> {
    let (files, site, conditions) = (Files::make(args.size_mib)?, Site::enter()?, args.link.conditions());
    let cluster = args.link.start_cluster(&site)?;
    let link = || site.link(Conditions { round_trip: conditions.round_trip, ..Conditions::default() });
    let mut tools: Vec<(&str, Box<dyn Tool + '_>)> = vec![
        ("`kfs sync`", Box::new(KfsSync::start(&cluster, [link()?, link()?])?)),
        ("`kfs put`", Box::new(KfsPut::new(&cluster, link()?)?)),
    ];
    if !args.alone {
        tools.push(("`rsync -z`", Box::new(Rsync::start(&site, link()?)?)));
        tools.push(("Syncthing", Box::new(Syncthing::start(link()?)?)));
    }
    for (name, tool) in &tools {
        eprintln!("{name}: sending the first versions");
        for edit in &EDITS {
            tool.send(files.dir(), edit.file).context(*name)?;
        }
        for link in tool.links() {
            link.set(conditions)?;
        }
    }
    println!("| Edit | Tool | {} |\n|{}", COLUMNS.join(" | "), "---|".repeat(COLUMNS.len() + 2));
    for edit in &EDITS {
        let mut costs = vec![Vec::new(); tools.len()];
        for round in 1..=args.rounds {
            files.apply(edit, round)?;
            for ((name, tool), costs) in tools.iter().zip(&mut costs) {
                costs.push(cost(&**tool, files.dir(), edit.file).context(*name)?);
            }
        }
        let mut label = format!("{}, {} MiB", edit.name, files.dir().join(edit.file).metadata()?.len() >> 20);
        for ((name, _), costs) in tools.iter().zip(&costs) {
            println!("| {} | {name} | {} |", std::mem::take(&mut label), cells(costs).join(" | "));
        }
    }
    Ok(())
}

fn cost(tool: &dyn Tool, dir: &Path, file: &str) -> Result<Cost> {
    let take_usage = || tool.links().into_iter().map(Link::take_usage).collect::<Result<Vec<_>>>();
    let (history_before, kib) = (tool.history_bytes()?, |bytes: u64| bytes as f64 / 1024.0);
    take_usage()?;
    let seconds = tool.send(dir, file)?;
    std::thread::sleep(TRAILING_TRAFFIC);
    let usage = take_usage()?;
    Ok([
        Some(seconds),
        usage.first().map(|sender| kib(sender.sent_bytes)),
        usage.first().map(|sender| kib(sender.received_bytes)),
        usage.get(1).map(|receiver| kib(receiver.received_bytes)),
        tool.history_bytes()?.zip(history_before).map(|(after, before)| kib(after) - kib(before)),
    ])
}

fn cells(rounds: &[Cost]) -> [String; COLUMNS.len()] {
    std::array::from_fn(|column| {
        let values: Option<Vec<f64>> = rounds.iter().map(|cost| cost[column]).collect();
        values.map(|values| with_range(&values, "")).unwrap_or_default()
    })
}
