//! Measures folder sync between two folders on one disk, beside Syncthing.

pub mod syncthing;

use crate::{at_least, executable, through};
use anyhow::{Context, Result, ensure};
use harness::broker::Broker;
use harness::quantile::median;
use harness::tree::Random;
use harness::{Cluster, Process, Scratch};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

const FILE_BYTES: usize = 1024;
const FILES_PER_DIR: usize = 100;
const BOUND: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct SyncArgs {
    /// Files of the first sync.
    #[arg(long, default_value_t = 10_000, value_parser = at_least(1))]
    files: usize,
    /// Files of the large folder.
    #[arg(long, default_value_t = 100_000, value_parser = at_least(1))]
    large: usize,
    /// Saves per folder size; the median is printed.
    #[arg(long, default_value_t = 9, value_parser = at_least(1))]
    saves: usize,
    /// How long idle processes are observed.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = at_least(1))]
    idle: usize,
}

pub fn measure(args: &SyncArgs) -> Result<()> {
    let (scratch, folders) = new_folders(args.files)?;
    let syncthing = syncthing::Pair::configure(scratch.path(), &folders)?;
    first_sync("Syncthing", args, &folders, || syncthing.start())?;
    fs::remove_dir_all(&folders[1])?;

    let cluster = Cluster::start_with(&executable()?, Broker::own_kafka)?;
    cluster.user_add("bench")?;
    // A broker in production has compiled its hot paths.
    cluster.kfs("bench", &["put", "-r"]).arg(&folders[0]).arg("/warm-up").finish()?;
    let processes = first_sync("kfs", args, &folders, || start_kfs(&cluster, "/s", &folders))?;
    write_files(&folders[0], args.files..args.large)?;
    await_files(&folders, args.files..args.large)?;
    large_folder("kfs", args, &folders, &processes)?;
    drop((processes, cluster));

    // Syncthing would need minutes to copy the large folder, so it indexes the two equal copies anew.
    folders.iter().try_for_each(|folder| fs::remove_dir_all(folder.join(".kfs")))?;
    let processes = syncthing::Pair::configure(&scratch.join("large"), &folders)?.start()?;
    large_folder("Syncthing", args, &folders, &processes)?;
    println!(
        "goals: a save in under 500 ms, at the same cost in both sizes; first sync three times as fast; idle under 1% and 200 MiB"
    );
    Ok(())
}

/// The seconds that kfs takes for a first sync through the new directory `remote`.
pub fn first_of_kfs(cluster: &Cluster, remote: &str, files: usize) -> Result<f64> {
    let (_scratch, folders) = new_folders(files)?;
    let (seconds, _processes) = time_first(&folders, files, || start_kfs(cluster, remote, &folders))?;
    Ok(seconds)
}

pub fn first_of_syncthing(files: usize) -> Result<f64> {
    let (scratch, folders) = new_folders(files)?;
    let syncthing = syncthing::Pair::configure(scratch.path(), &folders)?;
    let (seconds, _processes) = time_first(&folders, files, || syncthing.start())?;
    Ok(seconds)
}

/// Only the first folder exists.
fn new_folders(files: usize) -> Result<(Scratch, [PathBuf; 2])> {
    let scratch = Scratch::new("sync");
    let folders = ["a", "b"].map(|name| scratch.join(name));
    write_files(&folders[0], 0..files)?;
    Ok((scratch, folders))
}

fn start_kfs(cluster: &Cluster, remote: &str, folders: &[PathBuf; 2]) -> Result<Vec<Process>> {
    let start = |folder: &PathBuf| {
        let mut sync = cluster.kfs("bench", &["sync", "--init", remote]).arg(folder).command;
        Process::start("kfs sync", &mut sync, &folder.with_extension("log"))
    };
    folders.iter().map(start).collect()
}

/// The time includes starting both processes.
fn time_first(
    folders: &[PathBuf; 2],
    files: usize,
    start: impl FnOnce() -> Result<Vec<Process>>,
) -> Result<(f64, Vec<Process>)> {
    rustix::fs::syncfs(fs::File::open(&folders[0])?)?;
    let started = Instant::now();
    let processes = start()?;
    await_files(folders, 0..files).with_context(|| processes.iter().map(Process::output).collect::<String>())?;
    Ok((started.elapsed().as_secs_f64(), processes))
}

fn first_sync(
    name: &str,
    args: &SyncArgs,
    folders: &[PathBuf; 2],
    start: impl FnOnce() -> Result<Vec<Process>>,
) -> Result<Vec<Process>> {
    let (seconds, processes) = time_first(folders, args.files, start)?;
    println!("{name}, {} files: first sync {seconds:.2} s", args.files);
    await_idle(&processes)?;
    saves(&format!("{name}, {} files", args.files), args, folders, &processes)?;
    Ok(processes)
}

fn large_folder(name: &str, args: &SyncArgs, folders: &[PathBuf; 2], processes: &[Process]) -> Result<()> {
    let label = format!("{name}, {} files", args.large.max(args.files));
    await_idle(processes)?;
    saves(&label, args, folders, processes)?;
    let before = cpu_seconds(processes)?;
    sleep(Duration::from_secs(args.idle as u64));
    let percent = (cpu_seconds(processes)? - before) * 100.0 / (args.idle * processes.len()) as f64;
    let mib = processes.iter().map(|process| through::resident_mib(process.pid())).collect::<Result<Vec<_>>>()?;
    println!("{label}: idle {percent:.2}% CPU per process, {:.0} and {:.0} MiB", mib[0], mib[1]);
    Ok(())
}

fn saves(label: &str, args: &SyncArgs, folders: &[PathBuf; 2], processes: &[Process]) -> Result<()> {
    let save = |round: usize| {
        let (number, started) = (round * 997 % args.files, Instant::now());
        fs::write(file(&folders[0], number), format!("{started:?}"))?;
        await_files(folders, number..number + 1)?;
        let took = started.elapsed();
        sleep(Duration::from_millis(200));
        Ok(took.as_secs_f64() * 1000.0)
    };
    let before = cpu_seconds(processes)?;
    let ms = median((0..args.saves).map(save).collect::<Result<Vec<_>>>()?);
    let cpu_ms = (cpu_seconds(processes)? - before) * 1000.0 / args.saves as f64;
    println!("{label}: a save arrives in {ms:.0} ms, for {cpu_ms:.0} ms of CPU in both processes");
    Ok(())
}

fn file(folder: &Path, number: usize) -> PathBuf {
    folder.join(format!("{}/{number}", number / FILES_PER_DIR))
}

fn write_files(folder: &Path, numbers: Range<usize>) -> Result<()> {
    for number in numbers {
        if number.is_multiple_of(FILES_PER_DIR) {
            fs::create_dir_all(file(folder, number).with_file_name(""))?;
        }
        fs::write(file(folder, number), Random::new(number as u64).bytes(FILE_BYTES))?;
    }
    Ok(())
}

fn await_files([from, to]: &[PathBuf; 2], numbers: Range<usize>) -> Result<()> {
    let started = Instant::now();
    for number in numbers {
        let content = fs::read(file(from, number))?;
        while !fs::read(file(to, number)).is_ok_and(|copy| copy == content) {
            ensure!(started.elapsed() < BOUND, "file {number} did not arrive");
            sleep(Duration::from_millis(2));
        }
    }
    Ok(())
}

/// Waits for two seconds with less than 5% CPU.
fn await_idle(processes: &[Process]) -> Result<()> {
    let started = Instant::now();
    loop {
        let before = cpu_seconds(processes)?;
        sleep(Duration::from_secs(2));
        if cpu_seconds(processes)? - before < 0.1 {
            return Ok(());
        }
        ensure!(started.elapsed() < BOUND, "the processes do not become idle");
    }
}

fn cpu_seconds(processes: &[Process]) -> Result<f64> {
    processes.iter().map(|process| through::cpu_seconds(process.pid())).sum()
}
