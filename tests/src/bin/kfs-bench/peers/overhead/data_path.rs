//! Large files, random reads and fsync, beside raw Kafka, sshfs and other builds of kfs.

use super::super::work::{LATENCY_SAMPLES, SMALL_BYTES, at_random, cold, timed};
use super::super::{Kfs, Remote};
use super::{Bench, Meter, read_rate, write_rate};
use crate::table::Line;
use crate::through;
use anyhow::Result;
use harness::quantile::median;
use harness::{Scratch, sh};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const RANDOM_READS_FOR: Duration = Duration::from_secs(4);
const BULK: &str = "bulk";

/// Whether a larger figure is the better one.
#[derive(Clone, Copy)]
enum Unit {
    Rate,
    Time,
}

impl Unit {
    fn compare(self, line: &mut Line, peer: &str, ours: f64, theirs: f64) {
        line.compare(peer, theirs, if matches!(self, Unit::Rate) { ours / theirs } else { theirs / ours });
    }

    /// `builds` has the figure of the build under test, and then those of the baselines.
    fn compare_builds(self, line: &mut Line, baselines: &[PathBuf], builds: &[f64]) {
        for (dir, theirs) in baselines.iter().zip(&builds[1..]) {
            self.compare(line, &dir.file_name().unwrap_or_default().to_string_lossy(), builds[0], *theirs);
        }
    }
}

impl Bench<'_> {
    pub(super) fn sequential(&mut self, round: usize) -> Result<()> {
        let mib = self.args.bulk_mib;
        let results = self.with_each_build(round, |kfs, meter| {
            let file = kfs.dir.join(BULK);
            remove_if_there(&file)?;
            let written = meter.cpu_per_gib(kfs, mib, || write_rate(&file, mib))?;
            cold(kfs)?;
            Ok([written, meter.cpu_per_gib(kfs, mib, || read_rate(&file, mib))?])
        })?;
        let (raw, file) = (self.raw.bulk(mib)?, self.sshfs.dir().join(BULK));
        remove_if_there(&file)?;
        let written = write_rate(&file, mib)?;
        cold(&mut self.sshfs)?;
        let rows = [
            ("write in sequence and fsync, MB/s", "written", written),
            ("read in sequence, cold, MB/s", "read", read_rate(&file, mib)?),
        ];
        for (index, (what, how, sshfs)) in rows.into_iter().enumerate() {
            let rates = Vec::from_iter(results.iter().map(|result| result[index].0));
            self.record_builds(what, Unit::Rate, &rates, &[("sshfs", sshfs), ("raw Kafka", raw)]);
            for (at, process) in ["broker", "server", "mount"].into_iter().enumerate() {
                let seconds = Vec::from_iter(results.iter().map(|result| result[index].1[at]));
                let line = self.costs.record(&format!("CPU time of the {process} per GiB {how}, s"), seconds[0]);
                Unit::Time.compare_builds(line, &self.args.baselines, &seconds);
            }
        }
        Ok(())
    }

    pub(super) fn random(&mut self, round: usize) -> Result<()> {
        let (mib, trip_ms) = (self.args.bulk_mib, self.raw_trip_ms()?);
        let results = self.with_each_build(round, |kfs, meter| {
            write_if_missing(&kfs.dir.join(BULK), mib)?;
            kfs.remount_with(&format!("cache={}M", mib / 8))?;
            // sshd has its file in the page cache, so the kfs server gets its packs there too.
            sh(&kfs.cluster.data(), "find . -name '*.pack' -exec cat {} + >/dev/null || true", &[])?;
            let before = meter.download_kib()?;
            let (rate, reads) = random_reads(&kfs.dir.join(BULK), mib)?;
            let kib = meter.download_kib()? - before;
            kfs.remount()?;
            Ok((rate, kib / f64::from(reads)))
        })?;
        write_if_missing(&self.sshfs.dir().join(BULK), mib)?;
        self.sshfs.remount()?;
        let (sshfs, _) = random_reads(&self.sshfs.dir().join(BULK), mib)?;
        let (rates, kib): (Vec<f64>, Vec<f64>) = results.into_iter().unzip();
        self.record_builds("read 4 KiB at random beyond the cache, 1/s", Unit::Rate, &rates, &[("sshfs", sshfs)]);
        self.costs.record("random read: time, raw round trips", 1e3 / rates[0] / trip_ms);
        self.costs.record("random read: KiB through Kafka", kib[0]);
        Ok(())
    }

    pub(super) fn fsync(&mut self, round: usize) -> Result<()> {
        let name = format!("log{round}");
        let times = self.with_each_build(round, |kfs, _| fsync_ms(&kfs.dir.join(&name)))?;
        let sshfs = fsync_ms(&self.sshfs.dir().join(&name))?;
        let raw = self.raw.acknowledged(LATENCY_SAMPLES, SMALL_BYTES)?;
        let peers = [("sshfs", sshfs), ("raw Kafka", raw)];
        self.record_builds("append 4 KiB and fsync, median, ms", Unit::Time, &times, &peers);
        Ok(())
    }

    pub(super) fn put(&mut self, round: usize) -> Result<()> {
        let (local, remote) = (Scratch::new("put"), format!("/put{round}"));
        let (file, copy) = (local.join("file"), local.join("copy"));
        // Content that repeats would be cheaper for deltas.
        let mut source = File::create(&file)?;
        (0..self.args.bulk_mib).try_for_each(|mib| source.write_all(&through::noise(mib as u64, 1 << 20)))?;
        source.sync_all()?;
        let results = self.with_each_build(round, |kfs, _| {
            let put = timed(|| kfs.cluster.kfs("bench", &["put"]).arg(&file).arg(&remote).finish().map(drop))?;
            remove_if_there(&copy)?;
            Ok((put, timed(|| kfs.cluster.kfs("bench", &["get", &remote]).arg(&copy).finish().map(drop))?))
        })?;
        let (put, get): (Vec<f64>, Vec<f64>) = results.into_iter().unzip();
        self.record_builds("first `kfs put` of the large file, s", Unit::Time, &put, &[]);
        self.record_builds("`kfs get` of the large file, s", Unit::Time, &get, &[]);
        Ok(())
    }

    /// Returns the result of the build under test, and then those of the baselines. The builds take turns to go first.
    fn with_each_build<T>(&mut self, round: usize, work: impl Fn(&mut Kfs, &Meter) -> Result<T>) -> Result<Vec<T>> {
        let mut builds = Vec::from_iter([&mut self.kfs].into_iter().chain(&mut self.baselines));
        let first = round % builds.len();
        builds.rotate_left(first);
        let mut results = builds.into_iter().map(|kfs| work(kfs, &self.meter)).collect::<Result<Vec<T>>>()?;
        results.rotate_right(first);
        Ok(results)
    }

    fn record_builds(&mut self, what: &str, unit: Unit, builds: &[f64], peers: &[(&str, f64)]) {
        let line = self.speeds.record(what, builds[0]);
        peers.iter().for_each(|(peer, theirs)| unit.compare(line, peer, builds[0], *theirs));
        unit.compare_builds(line, &self.args.baselines, builds);
    }
}

fn remove_if_there(file: &Path) -> Result<()> {
    if file.exists() { Ok(fs::remove_file(file)?) } else { Ok(()) }
}

fn write_if_missing(file: &Path, mib: usize) -> Result<()> {
    if file.exists() { Ok(()) } else { through::write_file(file, mib, 1) }
}

/// Returns reads per second, and their number.
fn random_reads(file: &Path, mib: usize) -> Result<(f64, u32)> {
    let (file, mut page, mut reads) = (File::open(file)?, [0; SMALL_BYTES], 0);
    let read = |offset: u64| {
        reads += 1;
        file.read_exact_at(&mut page, offset)
    };
    Ok((at_random(mib, RANDOM_READS_FOR, read, || Ok(()))?, reads))
}

fn fsync_ms(path: &Path) -> Result<f64> {
    let (mut file, page) = (File::create(path)?, through::noise(1, SMALL_BYTES));
    let mut append = || timed(|| Ok(file.write_all(&page).and_then(|()| file.sync_all())?));
    Ok(median((0..5 * LATENCY_SAMPLES).map(|_| append()).collect::<Result<Vec<f64>>>()?) * 1e3)
}
