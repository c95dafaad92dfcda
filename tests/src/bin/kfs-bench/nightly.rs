//! The jobs of a large tree of small files, with their logins, beside rsync and ssh on an equal link.

use crate::at_least;
use crate::far::LinkArgs;
use crate::scripts::Scripts;
use crate::table::Table;
use anyhow::{Context, Result};
use harness::link::Site;
use harness::tree::Random;
use std::fs;
use std::path::Path;

#[derive(clap::Args)]
pub struct NightlyArgs {
    /// Text files of 0.5 to 6 kB.
    #[arg(long, default_value_t = 20_000, value_parser = at_least(100))]
    files: usize,
    /// Files per directory.
    #[arg(long, default_value_t = 100, value_parser = at_least(1))]
    per_dir: usize,
    #[command(flatten)]
    link: LinkArgs,
    /// Rounds; medians are printed.
    #[arg(long, default_value_t = 3, value_parser = at_least(1))]
    rounds: usize,
}

struct Task {
    name: &'static str,
    /// Runs first, beside the servers and untimed.
    before: &'static str,
    ours: &'static str,
    theirs: &'static str,
}

const UP: &str = "k put -rTu --delete tree /tree";
const RSYNC_UP: &str = "r -az --delete tree/ $HOST:$SERVED/tree";
const DOWN: &str = "k get -rTu --delete /tree got";
const RSYNC_DOWN: &str = "r -az --delete $HOST:$SERVED/tree/ fetched";

/// Each task starts from the result of the one before it.
const TASKS: [Task; 13] = [
    Task { name: "first upload", before: "", ours: UP, theirs: RSYNC_UP },
    Task { name: "mirror up, second run", before: "", ours: UP, theirs: RSYNC_UP },
    Task { name: "mirror up, nothing changed", before: UP, ours: UP, theirs: RSYNC_UP },
    Task {
        name: "mirror up, 1% changed",
        before: "for file in tree/*/*/*00.csv; do echo >>$file; done",
        ours: UP,
        theirs: RSYNC_UP,
    },
    Task { name: "first download", before: "", ours: DOWN, theirs: RSYNC_DOWN },
    Task { name: "mirror down, nothing changed", before: DOWN, ours: DOWN, theirs: RSYNC_DOWN },
    Task { name: "compare", before: "", ours: "k compare tree /tree", theirs: "r -azcn tree/ $HOST:$SERVED/tree" },
    Task { name: "du", before: "", ours: "k du /tree", theirs: "s du -s tree" },
    Task { name: "find by name", before: "", ours: "k find /tree -name 99.csv", theirs: "s find tree -name 99.csv" },
    Task {
        name: "first sync",
        before: "",
        ours: "k sync synced --init /tree --once",
        theirs: "r -az $HOST:$SERVED/tree/ rsynced",
    },
    Task { name: "cp -r on the server", before: "", ours: "k cp -r /tree /copy", theirs: "s cp -r tree copy" },
    Task { name: "rm -r", before: "", ours: "k rm -r /copy", theirs: "s rm -r copy" },
    Task {
        name: "download 30 files of 2 MiB",
        before: "mkdir scans; for n in {1..30}; do head -c 2M /dev/urandom >scans/$n; done
                 k put -r scans /; cp -r scans $SERVED",
        ours: "k get -r /scans got-scans",
        theirs: "r -a $HOST:$SERVED/scans/ fetched-scans",
    },
];

pub fn measure(args: &NightlyArgs) -> Result<()> {
    let site = Site::enter()?;
    let cluster = args.link.start_cluster(&site)?;
    let mut times = Table::default();
    let mut traffic = Table::default();
    for round in 0..args.rounds {
        let scripts = Scripts::new(&site, &cluster, &args.link, round)?;
        fill(&scripts.dir().join("tree"), args)?;
        for task in TASKS {
            scripts.prepare(task.before).context(task.name)?;
            let ours = scripts.cost(task.ours).context(task.name)?;
            let theirs = scripts.cost(task.theirs).context(task.name)?;
            let line = times.record(&format!("{}, s", task.name), ours.seconds);
            line.compare("rsync", theirs.seconds, theirs.seconds / ours.seconds);
            let line = traffic.record(&format!("{}, KiB", task.name), ours.kib);
            line.compare("rsync", theirs.kib, theirs.kib / ours.kib);
        }
        scripts.prepare("diff -r tree got; diff -r -x .kfs tree synced")?;
    }
    print!("{times}\n{traffic}");
    Ok(())
}

fn fill(top: &Path, args: &NightlyArgs) -> Result<()> {
    let mut random = Random::new(1);
    for file in 0..args.files {
        let run = file / args.per_dir;
        let dir = top.join(format!("year-{}/run-{run}", run % 5));
        let bytes = 250 + random.below(2750) as usize;
        let text = String::from_iter(random.bytes(bytes).iter().map(|byte| format!("{byte:02x}")));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(format!("{file}.csv")), text)?;
    }
    Ok(())
}
