//! The everyday workloads of one benchmark round.

use super::super::through;
use super::{PeersArgs, Remote};
use anyhow::{Context, Result, ensure};
use harness::command::{self, SCRIPT_BOUND};
use harness::quantile::quantile;
use harness::run::Scratch;
use harness::tree::Random;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The size of each small file.
pub const SMALL_BYTES: usize = 4096;
/// Threads that create files in parallel.
const CREATE_THREADS: usize = 4;
/// The number of individually timed fsyncs and stats.
pub const LATENCY_SAMPLES: usize = 200;
/// The time limit for random reads or writes. They stop earlier once every page was visited.
const AT_RANDOM_FOR: Duration = Duration::from_secs(10);

/// One row of the table.
pub struct Row {
    pub what: &'static str,
    /// True for a rate, false for a time.
    more_is_better: bool,
}

impl Row {
    pub const fn rate(what: &'static str) -> Row {
        Row { what, more_is_better: true }
    }

    pub const fn time(what: &'static str) -> Row {
        Row { what, more_is_better: false }
    }

    /// How many times as good `ours` is as `theirs`.
    pub fn better_by(&self, ours: f64, theirs: f64) -> f64 {
        if self.more_is_better { ours / theirs } else { theirs / ours }
    }
}

/// The table's rows, in the order in which [`all`] measures them.
pub const WORK: [Row; 24] = [
    Row::rate("create 4 KiB files, files/s"),
    Row::rate("create 4 KiB files, 4 in parallel, files/s"),
    Row::rate("untar, files/s"),
    Row::rate("untar until it is synced, files/s"),
    Row::rate("cp -r inside, files/s"),
    Row::rate("rm -rf, files/s"),
    Row::rate("find, cold, entries/s"),
    Row::rate("ls -lR, cold, entries/s"),
    Row::rate("grep -r, cold, MB/s"),
    Row::rate("read 4 KiB files, cold, files/s"),
    Row::rate("list and stat, cold, files/s"),
    Row::time("stat, cold, median, us"),
    Row::time("stat, cold, 99th percentile, us"),
    Row::rate("unlink, files/s"),
    Row::time("git clone, s"),
    Row::time("git status, cold, s"),
    Row::time("git status, warm, s"),
    Row::time("append 4 KiB and fsync, median, ms"),
    Row::time("append 4 KiB and fsync, 99th percentile, ms"),
    Row::rate("write in sequence and fsync, MB/s"),
    Row::rate("read in sequence, cold, MB/s"),
    Row::rate("read in sequence, warm, MB/s"),
    Row::rate("read 4 KiB at random, cold, 1/s"),
    Row::rate("write 4 KiB at random, one fsync, 1/s"),
];

/// One figure for each of [`WORK`].
pub type Results = Vec<f64>;

/// The input data of the workloads.
pub struct TestData {
    files: usize,
    bulk_mib: usize,
    content: Vec<u8>,
    archive: PathBuf,
    repository: PathBuf,
    tree: Size,
}

impl TestData {
    pub fn make(scratch: &Scratch, args: &PeersArgs) -> Result<TestData> {
        let PeersArgs { files, bulk_mib, .. } = *args;
        let (plain, archive, repository) = super::source_tree(scratch.path(), args)?;
        let mut tree = Size::default();
        tree.add(&plain)?;
        Ok(TestData { files, bulk_mib, content: Random::new(3).bytes(SMALL_BYTES), archive, repository, tree })
    }
}

/// How large a tree is.
#[derive(Default)]
struct Size {
    files: usize,
    entries: usize,
    megabytes: f64,
}

impl Size {
    fn add(&mut self, dir: &Path) -> Result<()> {
        self.entries += 1;
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let metadata = path.symlink_metadata()?;
            if metadata.is_dir() {
                self.add(&path)?;
                continue;
            }
            self.entries += 1;
            if metadata.is_file() {
                self.files += 1;
                self.megabytes += metadata.len() as f64 / 1e6;
            }
        }
        Ok(())
    }
}

/// Runs all workloads in the empty directory `name`, and leaves their files there.
pub fn all(remote: &mut dyn Remote, name: &str, data: &TestData) -> Result<Results> {
    let dir = remote.dir().join(name);
    let (small, tree, copy, clone) = (dir.join("small"), dir.join("tree"), dir.join("copy"), dir.join("clone"));
    let (files, size) = (data.files, &data.tree);
    let file = |number: usize| numbered(&small, number);
    let mut results = Results::new();
    // A row must not pay for the changes that the previous one has left unsent.
    let settle = |dir: &Path| File::open(dir)?.sync_all();

    fs::create_dir(&small)?;
    let took = timed(|| (0..files).try_for_each(|number| Ok(fs::write(file(number), &data.content)?)))?;
    results.push(files as f64 / took);
    settle(&small)?;
    results.push(files as f64 / timed(|| create_in_parallel(&dir.join("beside"), files, &data.content))?);
    settle(&dir.join("beside"))?;

    fs::create_dir(&tree)?;
    let untar = timed(|| program("tar", &["-xf".as_ref(), &data.archive, "-C".as_ref(), &tree]))?;
    let sync = timed(|| Ok(settle(&tree)?))?;
    results.push(size.files as f64 / untar);
    results.push(size.files as f64 / (untar + sync));
    results.push(size.files as f64 / timed(|| program("cp", &["-r".as_ref(), &tree, &copy]))?);
    settle(&copy)?;
    results.push(size.files as f64 / timed(|| program("rm", &["-rf".as_ref(), &copy]))?);

    cold(remote)?;
    results.push(size.entries as f64 / timed(|| program("find", &[&tree]))?);
    cold(remote)?;
    results.push(size.entries as f64 / timed(|| program("ls", &["-lR".as_ref(), &tree]))?);
    cold(remote)?;
    // grep exits with 1, because nothing matches.
    let searched = || program("sh", &["-c".as_ref(), "! grep -r qqzz_is_not_there_zzqq \"$0\"".as_ref(), &tree]);
    results.push(size.megabytes / timed(searched)?);

    cold(remote)?;
    let read = |number: usize| {
        let content = fs::read(file(number))?;
        ensure!(content == data.content, "{:?} is not what was written", file(number));
        Ok(())
    };
    results.push(files as f64 / timed(|| (0..files).try_for_each(read))?);
    cold(remote)?;
    let listed = || fs::read_dir(&small)?.try_for_each(|entry| Ok(fs::symlink_metadata(entry?.path()).map(|_| ())?));
    results.push(files as f64 / timed(listed)?);
    results.extend(cold_stats(remote, &small, files)?);
    results.push(files as f64 / timed(|| (0..files).try_for_each(|number| Ok(fs::remove_file(file(number))?)))?);

    let git = |args: &[&Path]| {
        let safe = ["-c".as_ref(), "safe.directory=*".as_ref()];
        program("git", &[&safe[..], args].concat())
    };
    let cloned = || git(&["clone".as_ref(), "-q".as_ref(), "--no-hardlinks".as_ref(), &data.repository, &clone]);
    results.push(timed(cloned)?);
    cold(remote)?;
    let status = || timed(|| git(&["-C".as_ref(), &clone, "status".as_ref(), "--porcelain".as_ref()]));
    results.extend([status()?, status()?]);

    let mut appended = File::options().append(true).create(true).open(dir.join("appended"))?;
    let mut append = || {
        timed(|| {
            appended.write_all(&data.content)?;
            Ok(appended.sync_all()?)
        })
    };
    let times: Result<Vec<f64>> = (0..LATENCY_SAMPLES).map(|_| append()).collect();
    results.extend(median_and_tail(times?).map(|secs| secs * 1e3));
    // An open file would prevent the unmount.
    drop(appended);

    let (bulk, megabytes) = (dir.join("bulk"), (data.bulk_mib << 20) as f64 / 1e6);
    results.push(megabytes / timed(|| through::write_file(&bulk, data.bulk_mib, 1))?);
    cold(remote)?;
    let read = || timed(|| through::read_file(&bulk, data.bulk_mib, 1));
    results.extend([megabytes / read()?, megabytes / read()?]);
    cold(remote)?;
    let (bulk, mut page) = (File::open(bulk)?, [0; SMALL_BYTES]);
    results.push(at_random(data.bulk_mib, AT_RANDOM_FOR, |offset| bulk.read_exact_at(&mut page, offset), || Ok(()))?);
    let (written, mib) = (dir.join("written"), data.bulk_mib.div_ceil(4));
    through::write_file(&written, mib, 2)?;
    let written = File::options().write(true).open(written)?;
    results.push(at_random(
        mib,
        AT_RANDOM_FOR,
        |offset| written.write_all_at(&data.content, offset),
        || written.sync_all(),
    )?);
    ensure!(results.len() == WORK.len(), "a figure for each row");
    Ok(results)
}

pub fn numbered(dir: &Path, number: usize) -> PathBuf {
    dir.join(format!("file{number}"))
}

/// The median and the 99th percentile of `stat` on [`numbered`] files after a new mount, in microseconds.
pub fn cold_stats(remote: &mut dyn Remote, dir: &Path, files: usize) -> Result<[f64; 2]> {
    cold(remote)?;
    fs::symlink_metadata(dir)?;
    // The stride avoids listing order.
    let stat = |number: usize| timed(|| Ok(fs::symlink_metadata(numbered(dir, number * 7919 % files)).map(|_| ())?));
    let times: Result<Vec<f64>> = (0..LATENCY_SAMPLES.min(files)).map(stat).collect();
    Ok(median_and_tail(times?).map(|secs| secs * 1e6))
}

/// Runs `work` and returns its duration in seconds.
pub fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let begun = Instant::now();
    work()?;
    Ok(begun.elapsed().as_secs_f64())
}

/// The median and the 99th percentile.
fn median_and_tail(times: Vec<f64>) -> [f64; 2] {
    [0.5, 0.99].map(|share| quantile(times.iter().copied(), share).expect("something was measured"))
}

/// Calls `work` for the page offsets of `mib` MiB in random order, then calls `end`. Returns pages per second.
pub fn at_random(
    mib: usize,
    limit: Duration,
    mut work: impl FnMut(u64) -> io::Result<()>,
    end: impl FnOnce() -> io::Result<()>,
) -> Result<f64> {
    let (mut offsets, mut random) = (Vec::from_iter((0..(mib as u64) << 20).step_by(SMALL_BYTES)), Random::new(5));
    offsets.sort_by_cached_key(|_| random.number());
    let (begun, mut done) = (Instant::now(), 0);
    for offset in offsets.into_iter().take_while(|_| begun.elapsed() < limit) {
        work(offset)?;
        done += 1;
    }
    end()?;
    Ok(f64::from(done) / begun.elapsed().as_secs_f64())
}

fn create_in_parallel(dir: &Path, files: usize, content: &[u8]) -> Result<()> {
    fs::create_dir(dir)?;
    std::thread::scope(|scope| {
        let make = |maker: usize| {
            (0..files / CREATE_THREADS).try_for_each(|number| fs::write(dir.join(format!("{maker}-{number}")), content))
        };
        let makers: Vec<_> = (0..CREATE_THREADS).map(|maker| scope.spawn(move || make(maker))).collect();
        makers.into_iter().try_for_each(|maker| maker.join().expect("making files does not panic"))
    })?;
    Ok(())
}

fn program(name: &str, args: &[&Path]) -> Result<()> {
    command::run(Command::new(name).args(args), SCRIPT_BOUND)?.done().map(drop).context(name.to_owned())
}

/// Empties the caches of the mount and the kernel.
pub fn cold(remote: &mut dyn Remote) -> Result<()> {
    remote.remount()?;
    rustix::fs::sync();
    // This fails unless the benchmark runs as root.
    let _ = fs::write("/proc/sys/vm/drop_caches", "3");
    Ok(())
}
