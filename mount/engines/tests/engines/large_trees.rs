//! Counts the round trips, requests and bytes of jobs on thousands of files.

use super::cluster::{Cluster, ROUND_TRIP_MS, simulate};
use super::link::{Gate, Link};
use super::simulated::deltas::Meter;
use super::trace::now_ms;
use super::users::User;
use futures_util::future::BoxFuture;
use indicatif::ProgressBar;
use kfs_engines::error::Result;
use kfs_engines::remote::{Remote, Usage};
use kfs_engines::report::{Failures, Reporter};
use kfs_engines::transfer::{Direction, Options, TargetMode, Transfer, Uploaders};
use kfs_support::random::Random;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const FILES: usize = 2000;
const FILE_BYTES: usize = 1000;
const KIB: usize = 1 << 10;

/// A distant machine whose traffic is metered. Its files are on a disk, because a mirror remembers none on tmpfs.
pub struct Machine {
    pub far: Remote,
    pub near: Remote,
    pub dir: PathBuf,
    meter: Arc<Meter>,
}

#[derive(Debug)]
pub struct Cost {
    pub round_trips: i64,
    pub requests: u64,
    pub bytes: usize,
}

struct Consenting;

impl Reporter for Consenting {
    fn notice(&self, _: String) {}

    fn confirm(&self, _: String, _: kfs_engines::error::Hint) -> BoxFuture<'_, Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl Machine {
    pub fn test(seed: u64, test: impl AsyncFnOnce(&Machine, &mut Random) -> Result<()> + Send) {
        let disk = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let run = async |dir: &Path| {
            let cluster = Cluster::from_template(dir).await?;
            let meter = Arc::<Meter>::default();
            let link = Link::new(meter.attach(Arc::clone(&cluster.log)), Gate::default(), ROUND_TRIP_MS / 2);
            let far = Remote::connect(cluster.login(User::Alice, link.connect())).await?;
            let near = cluster.connect(User::Alice).await?;
            test(&Machine { far, near, dir: disk.path().to_owned(), meter }, &mut Random::new(seed)).await
        };
        simulate(seed, run).unwrap_or_else(|error| panic!("seed {seed}: {error:?}"));
    }

    pub async fn cost(&self, name: &str, work: impl Future<Output = Result<()>>) -> Result<Cost> {
        let replies = || self.far.client.status().counters.answers;
        let before = (now_ms(), replies());
        self.meter.take();
        Box::pin(work).await?;
        let (up, down) = self.meter.take();
        let cost = Cost {
            round_trips: (now_ms() - before.0) / ROUND_TRIP_MS,
            requests: replies() - before.1,
            bytes: up + down,
        };
        println!("{name}: {cost:?}");
        Ok(cost)
    }

    pub async fn transfer(&self, direction: Direction, from: &Path, to: &Path, options: Options<'_>) -> Result<()> {
        let options = Options { recursive: true, target: TargetMode::Exact, ..options };
        let uploaders = Uploaders::default();
        let failures = Failures::new(&Consenting);
        let transfer = Transfer::new(direction, &self.far, &uploaders, options, &Consenting, &failures);
        Box::pin(transfer.run(&[from.into()], to)).await?;
        failures.finish()
    }

    /// `put -rTu --delete` or `get -rTu --delete`, with consent to everything.
    pub async fn mirror(&self, direction: Direction, from: &Path, to: &Path, checksum: bool) -> Result<()> {
        // A file that has changed within the clock's last tick is not remembered.
        std::thread::sleep(Duration::from_millis(30));
        let state_dir = self.dir.join("state");
        let options = Options {
            update: true,
            checksum,
            delete: true,
            max_delete: Some(u64::MAX),
            state_dir: Some(&state_dir),
            ..Options::default()
        };
        self.transfer(direction, from, to, options).await
    }

    /// A local tree whose `files` are spread over `dirs` directories.
    pub fn fill(&self, random: &mut Random, dirs: usize, files: usize) -> Result<PathBuf> {
        let top = self.dir.join("tree");
        for number in 0..files {
            let dir = top.join(format!("year-{}/run-{}", number % dirs % 2, number % dirs));
            fs::create_dir_all(&dir)?;
            fs::write(dir.join(format!("frame-{number}")), random.bytes(FILE_BYTES))?;
        }
        Ok(top)
    }
}

impl Cost {
    #[track_caller]
    pub fn assert_within(&self, round_trips: i64, requests: u64, bytes: usize) {
        assert!(self.round_trips <= round_trips && self.requests <= requests && self.bytes <= bytes, "{self:?}");
    }
}

fn commands_ask_once_for_many_files(dirs: usize) {
    Machine::test(0, async |machine, random| {
        let local = machine.fill(random, dirs, FILES)?;
        let [tree, copy] = ["/tree", "/copy"].map(Path::new);
        let transfer = |direction, from, to| machine.transfer(direction, from, to, Options::default());
        let put = machine.cost("put", transfer(Direction::Put, &local, tree)).await?;
        let usage = async {
            let top = machine.far.resolve(tree.as_os_str()).await?;
            let usage = Usage::measure(&machine.far, &top, &ProgressBar::hidden()).await?;
            assert_eq!((usage.files(), usage.bytes()), (FILES as u64, (FILES * FILE_BYTES) as u64));
            Ok(())
        };
        let du = machine.cost("du", usage).await?;
        let cp = machine.cost("cp", transfer(Direction::Copy, tree, copy)).await?;
        let downloaded = machine.dir.join("downloaded");
        let get = machine.cost("get", transfer(Direction::Get, copy, &downloaded)).await?;
        assert_eq!(super::mirrors::read_tree(&downloaded)?, super::mirrors::read_tree(&local)?);
        let rm = machine.cost("rm", machine.far.remove(copy.as_os_str(), true)).await?;

        put.assert_within(20, 100, FILES * (FILE_BYTES + 450));
        du.assert_within(5, 12, 16 * KIB);
        cp.assert_within(20, 80, FILES * 300);
        get.assert_within(14, 80, FILES * (FILE_BYTES + 400));
        rm.assert_within(18, 80, FILES * 250);
        Ok(())
    });
}

#[test]
fn commands_ask_once_for_many_files_in_many_directories() {
    commands_ask_once_for_many_files(100);
}

#[test]
fn commands_ask_once_for_many_files_in_one_directory() {
    commands_ask_once_for_many_files(1);
}
