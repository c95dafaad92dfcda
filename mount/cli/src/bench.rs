//! `kfs bench DIR`: times common file operations in any directory. On a kfs mount it also counts Kafka records.
//!
//! * It works only in a scratch directory below DIR, which it removes. `--files` and `--size` bound the data written.
//! * The content is incompressible, so that compression does not inflate the results.

use kfs_base::outln;
use kfs_config::parse_size;
use kfs_engines::error::{Context, Result, ensure};
use kfs_sys::control::{self, Connection};
use kfs_sys::signals::Signals;
use serde_json::{Value, json};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The size of each small file.
const SMALL_BYTES: usize = 4096;
/// The size of each write and read of the large file.
const BLOCK_BYTES: usize = 1 << 20;
/// The number of appends that are each followed by an fsync.
const SYNCED_APPENDS: usize = 20;
/// How long the mount may take to send its pending changes. After a timeout, records are no longer counted.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(super) struct BenchArgs {
    /// Print JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Number of 4 KiB files.
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    files: u32,
    /// Size of the large file.
    #[arg(long, value_name = "SIZE", default_value = "64M", value_parser = parse_size)]
    size: u64,
    /// The directory to measure, on any filesystem.
    dir: PathBuf,
}

/// One row of the table.
struct Row {
    what: &'static str,
    /// The duration of each step, sorted.
    steps: Vec<Duration>,
    /// The bytes transferred, for a row that measures throughput.
    bytes: Option<u64>,
    elapsed: Duration,
    /// The records that the mount sent during this row.
    records: Option<u64>,
}

/// The benchmark's directory, which is removed on drop.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0)
            && error.kind() != io::ErrorKind::NotFound
        {
            kfs_base::errln!("kfs: cannot remove {}: {error}; please remove it by hand", self.0.display());
        }
    }
}

struct Bench {
    scratch: ScratchDir,
    /// The control socket for reading counters, if DIR is in a kfs mount.
    mount: Option<Connection>,
    rows: Vec<Row>,
    interrupted: Arc<AtomicBool>,
}

pub(super) fn run(args: BenchArgs) -> Result<()> {
    let interrupted = listen_for_interrupt().context("cannot listen for signals")?;
    let scratch = args.dir.join(format!(".kfs-bench-{}", std::process::id()));
    fs::create_dir(&scratch).with_context(|| format!("cannot create {}", scratch.display()))?;
    let mount = control::connect_for(&args.dir).ok();
    let mut bench = Bench { scratch: ScratchDir(scratch), mount, rows: Vec::new(), interrupted };
    bench.small_files(args.files)?;
    bench.large_file(args.size)?;
    if args.json {
        let rows: Vec<Value> = bench.rows.iter().map(Row::json).collect();
        outln!("{}", json!({ "dir": args.dir.display().to_string(), "rows": rows }))?;
    } else {
        outln!("{:<28} {:>14} {:>10} {:>10} {:>10}", "", "rate", "median", "p99", "records")?;
        for row in &bench.rows {
            outln!("{}", row.line())?;
        }
    }
    Ok(())
}

/// The first Ctrl-C sets the returned flag, so that the benchmark stops and removes its directory. The second exits.
fn listen_for_interrupt() -> io::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = runtime.block_on(async { Signals::listen() })?;
    let interrupted = Arc::new(AtomicBool::new(false));
    let flag = interrupted.clone();
    std::thread::Builder::new().name("kfs-signals".to_owned()).spawn(move || {
        runtime.block_on(async {
            signals.next().await;
            flag.store(true, Ordering::Relaxed);
            signals.next().await;
            kfs_base::exit::now(std::process::ExitCode::FAILURE);
        })
    })?;
    Ok(interrupted)
}

impl Bench {
    fn small_files(&mut self, count: u32) -> Result<()> {
        let dir = self.scratch.0.join("small");
        fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = |number: u32| dir.join(format!("file-{number}"));
        let mut content = Noise(1);
        self.measure("create, write 4 KiB, close", count, |number| {
            fs::write(path(number), content.bytes(SMALL_BYTES))
        })?;
        self.measure("stat", count, |number| fs::metadata(path(number)).map(drop))?;
        self.measure("stat of an absent name", count, |number| match fs::metadata(path(number + count)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
            Ok(_) => Err(io::Error::other("another program is using the benchmark directory")),
        })?;
        self.measure("list with attributes", 1, |_| {
            fs::read_dir(&dir)?.try_for_each(|entry| entry?.metadata().map(drop))
        })?;
        self.measure("read 4 KiB", count, |number| fs::read(path(number)).map(drop))?;
        self.measure("rename", count, |number| fs::rename(path(number), dir.join(format!("renamed-{number}"))))?;
        self.measure("remove", count, |number| fs::remove_file(dir.join(format!("renamed-{number}"))))
    }

    fn large_file(&mut self, size: u64) -> Result<()> {
        let path = self.scratch.0.join("large");
        let mut file = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let mut content = Noise(2);
        self.measure("append 4 KiB, fsync", SYNCED_APPENDS as u32, |_| {
            file.write_all(&content.bytes(SMALL_BYTES))?;
            file.sync_data()
        })?;
        self.measure_throughput("sequential write and fsync", size, |moved| {
            let block = content.bytes(BLOCK_BYTES);
            while *moved < size {
                let len = (size - *moved).min(block.len() as u64);
                file.write_all(&block[..len as usize])?;
                *moved += len;
            }
            file.sync_data()
        })?;
        drop(file);
        self.measure_throughput("sequential read", size, |moved| {
            let mut file = OpenOptions::new().read(true).open(&path)?;
            // Drops only the kernel's page cache, not the mount's own cache.
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            let mut block = vec![0; BLOCK_BYTES];
            loop {
                match file.read(&mut block)? {
                    0 => return Ok(()),
                    len => *moved += len as u64,
                }
            }
        })
    }

    /// Times `count` calls of `step` and adds a row.
    fn measure(&mut self, what: &'static str, count: u32, mut step: impl FnMut(u32) -> io::Result<()>) -> Result<()> {
        let before = self.records();
        let started_at = Instant::now();
        let mut steps = Vec::with_capacity(count as usize);
        for number in 0..count {
            ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
            let since = Instant::now();
            step(number).with_context(|| format!("cannot {what} in {}", self.scratch.0.display()))?;
            steps.push(since.elapsed());
        }
        let elapsed = started_at.elapsed();
        steps.sort_unstable();
        let records = self.records().zip(before).map(|(after, before)| after.saturating_sub(before));
        self.rows.push(Row { what, steps, bytes: None, elapsed, records });
        Ok(())
    }

    /// Times one call of `work`, which counts the bytes that it transfers, and adds a row.
    fn measure_throughput(
        &mut self,
        what: &'static str,
        size: u64,
        work: impl FnOnce(&mut u64) -> io::Result<()>,
    ) -> Result<()> {
        let (mut moved, mut work) = (0, Some(work));
        self.measure(what, 1, |_| work.take().map_or(Ok(()), |work| work(&mut moved)))?;
        ensure!(moved >= size, "{what}: {moved} of {size} bytes");
        if let Some(row) = self.rows.last_mut() {
            row.bytes = Some(moved);
        }
        Ok(())
    }

    /// The number of request, read and chunk records that the mount has sent so far.
    fn records(&mut self) -> Option<u64> {
        let mount = self.mount.as_mut()?;
        // Locally completed changes may still be unsent.
        if mount.drain(DRAIN_TIMEOUT, |_| {}).is_err() {
            self.mount = None;
            return None;
        }
        let status = mount.status().ok()?;
        let counters = &status["client"]["counters"];
        ["records_sent", "reads", "chunks_uploaded"].iter().map(|counter| counters[*counter].as_u64()).sum()
    }
}

impl Row {
    fn rate(&self) -> f64 {
        let done = self.bytes.map_or(self.steps.len() as f64, |bytes| bytes as f64 / 1e6);
        done / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// A percentile of the steps' durations.
    fn percentile(&self, percent: usize) -> Duration {
        let last = self.steps.len().saturating_sub(1);
        self.steps.get(last * percent / 100).copied().unwrap_or_default()
    }

    fn line(&self) -> String {
        let rate = format!("{:.0} {}", self.rate(), if self.bytes.is_some() { "MB/s" } else { "/s" });
        let ms = |percent| format!("{:.2} ms", self.percentile(percent).as_secs_f64() * 1000.0);
        let records = self.records.map_or("-".to_owned(), |records| records.to_string());
        format!("{:<28} {rate:>14} {:>10} {:>10} {records:>10}", self.what, ms(50), ms(99))
    }

    fn json(&self) -> Value {
        json!({ "what": self.what, "count": self.steps.len(), "bytes": self.bytes, "seconds": self.elapsed.as_secs_f64(),
            "median_us": self.percentile(50).as_micros() as u64, "p99_us": self.percentile(99).as_micros() as u64,
            "records": self.records })
    }
}

/// Generates incompressible bytes with xorshift64*.
struct Noise(u64);

impl Noise {
    fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut out = Vec::with_capacity(len + 8);
        while out.len() < len {
            self.0 ^= self.0 >> 12;
            self.0 ^= self.0 << 25;
            self.0 ^= self.0 >> 27;
            out.extend_from_slice(&self.0.wrapping_mul(0x2545_f491_4f6c_dd1d).to_le_bytes());
        }
        out.truncate(len);
        out
    }
}
