//! A background writer that records each successful fsync, so that a test can later prove that none was lost.

use crate::tree::Random;
use anyhow::{Context, Result, anyhow, ensure};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const LOG: &str = "log";

/// Alternates between saving a new file and appending a line to a log. Each step ends with fsync.
pub struct Writer {
    control: Arc<Control>,
    thread: Option<JoinHandle<Result<Ledger>>>,
}

#[derive(Default)]
struct Control {
    stop: AtomicBool,
    /// Odd while the mount is being replaced.
    generation: AtomicU64,
    fsyncs: AtomicU64,
}

/// The steps that fsync acknowledged to a writer.
#[derive(Default)]
pub struct Ledger {
    steps: Vec<Step>,
    /// The longest successful step. The time for which the mount itself was down does not count.
    pub longest_pause: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Step(u64);

impl Writer {
    /// Creates `dir` and writes in it, resting for `interval` after each step.
    pub fn start(dir: PathBuf, interval: Duration) -> Result<Writer> {
        fs::create_dir(&dir)?;
        let control = Arc::new(Control::default());
        let shared = control.clone();
        Ok(Writer { control, thread: Some(std::thread::spawn(move || write(&dir, interval, &shared))) })
    }

    /// Errors are expected only in steps that overlap `replace`.
    pub fn replacing_mount<T>(&self, replace: impl FnOnce() -> T) -> T {
        self.control.generation.fetch_add(1, SeqCst);
        let result = replace();
        self.control.generation.fetch_add(1, SeqCst);
        result
    }

    /// Waits for further successful steps. Fails with the writer's error if it has met one.
    pub fn wait_for_steps(&mut self, steps: u64, bound: Duration) -> Result<()> {
        let wanted = self.control.fsyncs.load(SeqCst) + steps;
        let has_ended = || self.thread.as_ref().is_none_or(JoinHandle::is_finished);
        let is_done = || (has_ended() || self.control.fsyncs.load(SeqCst) >= wanted).then_some(());
        crate::run::wait_for("a writer to make progress", bound, is_done)?;
        if has_ended() { self.finish().map(drop) } else { Ok(()) }
    }

    pub fn finish(&mut self) -> Result<Ledger> {
        self.control.stop.store(true, SeqCst);
        self.thread.take().context("the writer has ended")?.join().map_err(|_| anyhow!("the writer panicked"))?
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.control.stop.store(true, SeqCst);
    }
}

fn write(dir: &Path, interval: Duration, control: &Control) -> Result<Ledger> {
    let mut ledger = Ledger::default();
    for step in (0..).map(Step).take_while(|_| !control.stop.load(SeqCst)) {
        let (generation, started) = (control.generation.load(SeqCst), Instant::now());
        match step.run(dir) {
            Ok(()) => {
                ledger.steps.push(step);
                ledger.longest_pause = ledger.longest_pause.max(started.elapsed());
                control.fsyncs.fetch_add(1, SeqCst);
            }
            Err(_) if generation % 2 == 1 || generation != control.generation.load(SeqCst) => {}
            Err(error) => return Err(error).context(format!("{step:?} in {dir:?} after {:?}", started.elapsed())),
        }
        std::thread::sleep(interval);
    }
    Ok(ledger)
}

impl Ledger {
    pub fn fsyncs(&self) -> usize {
        self.steps.len()
    }

    /// Checks that `dir` has every fsynced file, and every fsynced line once and in order.
    pub fn verify(&self, dir: &Path) -> Result<()> {
        let lines: Vec<u64> = fs::read_to_string(dir.join(LOG))?.lines().map(str::parse).collect::<Result<_, _>>()?;
        let disorder = lines.windows(2).find(|pair| pair[0] >= pair[1]);
        ensure!(disorder.is_none(), "the log in {dir:?} has the lines {disorder:?}");
        for step in &self.steps {
            let is_intact = match step.content() {
                Some(content) => fs::read(step.path(dir)).with_context(|| format!("{step:?} in {dir:?}"))? == content,
                None => lines.binary_search(&step.0).is_ok(),
            };
            ensure!(is_intact, "{step:?} in {dir:?} was fsynced and is lost");
        }
        Ok(())
    }
}

impl Step {
    /// `None` for an append. Some files span several chunks.
    fn content(self) -> Option<Vec<u8>> {
        let mut random = Random::new(self.0);
        let bytes = random.below(if self.0.is_multiple_of(32) { 3 << 19 } else { 16 << 10 });
        self.0.is_multiple_of(2).then(|| random.bytes(bytes as usize))
    }

    fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.0.to_string())
    }

    fn run(self, dir: &Path) -> io::Result<()> {
        let Some(content) = self.content() else {
            let mut log = File::options().create(true).append(true).open(dir.join(LOG))?;
            log.write_all(format!("{}\n", self.0).as_bytes())?;
            return log.sync_all();
        };
        let temporary = self.path(dir).with_extension("new");
        let mut file = File::create_new(&temporary)?;
        file.write_all(&content)?;
        file.sync_all()?;
        fs::rename(temporary, self.path(dir))?;
        File::open(dir)?.sync_all()
    }
}
