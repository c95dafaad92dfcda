//! What a repeated `put -u` or `get -u` costs, and that its record never changes a result.

use super::large_trees::Machine;
use super::trace::sleep_ms;
use super::users::replace;
use kfs_engines::error::{Result, ensure};
use kfs_engines::report::Silent;
use kfs_engines::transfer::{self, Direction, Options, TargetMode};
use kfs_support::random::Random;
use proto::Time;
use proto::message::{AttrChange, Op, Upload};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

const REMOTE: &str = "/tree";
const KIB: usize = 1 << 10;
/// Every version of a file has this mtime, so that only the content tells them apart.
const MTIME_SECS: u64 = 1_500_000_000;
const SEEDS: u64 = 6;

/// Each path with its content. A directory has none.
type Contents = BTreeMap<PathBuf, Option<Vec<u8>>>;

pub fn read_tree(top: &Path) -> Result<Contents> {
    let mut contents = Contents::new();
    let mut dirs = vec![top.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let content = if path.is_dir() { None } else { Some(fs::read(&path)?) };
            dirs.extend(content.is_none().then(|| path.clone()));
            contents.insert(path.strip_prefix(top)?.to_owned(), content);
        }
    }
    Ok(contents)
}

async fn read_remote(machine: &Machine) -> Result<Contents> {
    let copy = machine.dir.join("copy");
    let options = Options { recursive: true, target: TargetMode::Exact, ..Options::default() };
    Box::pin(transfer::get(&machine.near, &[REMOTE.into()], &copy, options, &Silent)).await?;
    let contents = read_tree(&copy)?;
    fs::remove_dir_all(copy)?;
    Ok(contents)
}

fn write_with_old_mtime(path: &Path, content: &[u8]) -> Result<()> {
    fs::write(path, content)?;
    Ok(File::open(path)?.set_modified(UNIX_EPOCH + Duration::from_secs(MTIME_SECS))?)
}

/// The bytes that this thread has read from files. The server's share of them is small.
fn bytes_read() -> Result<usize> {
    let counters = fs::read_to_string("/proc/thread-self/io")?;
    Ok(counters.lines().find_map(|line| line.strip_prefix("rchar: ")).unwrap_or_default().parse()?)
}

/// The mirror of one direction.
struct Nightly<'a> {
    machine: &'a Machine,
    direction: Direction,
    local: PathBuf,
}

impl Nightly<'_> {
    /// Uploads `source`. A download then mirrors it to another directory.
    async fn new(machine: &Machine, direction: Direction, source: PathBuf) -> Result<Nightly<'_>> {
        let upload = Nightly { machine, direction: Direction::Put, local: source };
        if direction == Direction::Put {
            return Ok(upload);
        }
        upload.run(false).await?;
        Ok(Nightly { machine, direction, local: machine.dir.join("mirror") })
    }

    async fn run(&self, checksum: bool) -> Result<()> {
        let remote = Path::new(REMOTE);
        let (from, to) = if self.direction == Direction::Put { (&*self.local, remote) } else { (remote, &*self.local) };
        Box::pin(self.machine.mirror(self.direction, from, to, checksum)).await
    }

    /// Runs until all listings are kept.
    async fn settle(&self) -> Result<()> {
        for _ in 0..3 {
            self.run(false).await?;
        }
        Ok(())
    }

    async fn check(&self) -> Result<()> {
        let (local, remote) = (read_tree(&self.local)?, read_remote(self.machine).await?);
        let differing = local.keys().chain(remote.keys()).find(|path| local.get(*path) != remote.get(*path));
        ensure!(differing.is_none(), "{:?}: {differing:?} differs", self.direction);
        Ok(())
    }

    fn change_locally(&self, random: &mut Random) -> Result<()> {
        let contents = Vec::from_iter(read_tree(&self.local)?);
        let (below, content) = random.pick(&contents);
        let path = self.local.join(below);
        let new = path.with_file_name(format!("local-{}", random.below(1 << 30)));
        match (random.below(5), content) {
            (0, _) => fs::rename(path, new)?,
            (1, _) => write_with_old_mtime(&new, b"new")?,
            (2, Some(_)) => fs::remove_file(path)?,
            (_, Some(old)) => write_with_old_mtime(&path, &random.bytes(old.len()))?,
            (_, None) => fs::create_dir(new)?,
        }
        Ok(())
    }

    /// Another client's change. It can fail, because the paths are those of the local side.
    async fn change_remotely(&self, paths: &[(PathBuf, Option<Vec<u8>>)], random: &mut Random) -> Result<()> {
        let home = &self.machine.near;
        let (below, content) = random.pick(paths);
        let path = Path::new(REMOTE).join(below).into_os_string();
        let new = Path::new(&path).with_file_name(format!("remote-{}", random.below(1 << 30))).into_os_string();
        match (random.below(6), content) {
            (0, _) => return Ok(home.rename(&path, &new).await.map(drop)?),
            (1, _) if below.iter().count() > 1 => return home.remove(&path, true).await,
            (2, Some(old)) => replace(home, &path, &random.bytes(old.len())).await?,
            (_, Some(_)) => home.session.write(home.resolve(&path).await?.ino, 0, random.bytes(3).into()).await?,
            (_, None) => return Ok(home.mkdir(&new, false, 0o755).await?),
        }
        let change = AttrChange { mtime: Some(Time { secs: MTIME_SECS as i64, nanos: 0 }), ..AttrChange::default() };
        home.call(&path, Op::Upload(Upload::Setattr { ino: home.resolve(&path).await?.ino, change })).await?;
        Ok(())
    }

    fn damage_record(&self, random: &mut Random) -> Result<()> {
        for record in fs::read_dir(self.machine.dir.join("state/mirrors"))? {
            let path = record?.path();
            let mut bytes = fs::read(&path)?;
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1;
            fs::write(path, bytes)?;
        }
        Ok(())
    }
}

fn a_mirror_costs_what_has_changed(direction: Direction) {
    Machine::test(0, async |machine, random| {
        let source = machine.fill(random, 50, 1000)?;
        for number in 0..20 {
            fs::write(source.join(format!("year-0/large-{number}")), random.bytes(200 * KIB))?;
        }
        let nightly = Nightly::new(machine, direction, source).await?;
        nightly.settle().await?;

        let before = bytes_read()?;
        machine.cost("unchanged", nightly.run(false)).await?.assert_within(5, 8, 4 * KIB);
        assert!(bytes_read()? - before < 1000 * KIB);

        let edited = nightly.local.join("year-1/run-1/frame-1");
        let meta = edited.metadata()?;
        fs::write(&edited, random.bytes(meta.len() as usize))?;
        File::open(&edited)?.set_modified(meta.modified()?)?;
        machine.cost("one edit", nightly.run(false)).await?.assert_within(10, 14, 12 * KIB);
        nightly.check().await?;

        if direction == Direction::Put {
            fs::rename(nightly.local.join("year-0"), nightly.local.join("renamed"))?;
        } else {
            machine.near.rename("/tree/year-0".as_ref(), "/tree/renamed".as_ref()).await?;
        }
        machine.cost("a renamed directory", nightly.run(false)).await?.assert_within(24, 70, 300 * KIB);
        nightly.check().await?;

        let before = bytes_read()?;
        nightly.run(true).await?;
        assert!(bytes_read()? - before > 4000 * KIB);
        Ok(())
    });
}

#[test]
fn an_upload_costs_what_has_changed() {
    a_mirror_costs_what_has_changed(Direction::Put);
}

#[test]
fn a_download_costs_what_has_changed() {
    a_mirror_costs_what_has_changed(Direction::Get);
}

#[test]
fn a_rename_passes_through_two_mirrors_without_content() {
    Machine::test(0, async |machine, random| {
        let source = machine.fill(random, 2, 2)?;
        for (name, bytes) in [("same", 300 * KIB), ("edited", 20 * KIB)] {
            write_with_old_mtime(&source.join("year-0").join(name), &random.bytes(bytes))?;
        }
        let upload = Nightly::new(machine, Direction::Put, source.clone()).await?;
        let download = Nightly::new(machine, Direction::Get, source.clone()).await?;
        download.run(false).await?;

        fs::rename(source.join("year-0"), source.join("renamed"))?;
        write_with_old_mtime(&source.join("renamed/edited"), &random.bytes(20 * KIB))?;
        upload.run(false).await?;
        let cost = machine.cost("one file of two", download.run(false)).await?;
        assert!(cost.bytes < 100 * KIB, "{cost:?}");
        download.check().await
    });
}

/// Both sides change between the runs, and the server's side during them too. The next run must make them equal.
fn a_record_changes_no_result(direction: Direction) {
    let seeds = std::env::var("KFS_TEST_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    for seed in 0..seeds {
        Machine::test(seed, async |machine, random| {
            let source = machine.fill(random, 40, 60)?;
            for (below, content) in read_tree(&source)? {
                content.map_or(Ok(()), |content| write_with_old_mtime(&source.join(below), &content))?;
            }
            let nightly = Nightly::new(machine, direction, source).await?;
            nightly.settle().await?;
            for night in 0..6 {
                let paths = Vec::from_iter(read_tree(&nightly.local)?);
                for _ in 0..random.below(4) {
                    nightly.change_locally(random)?;
                }
                let interfere = async {
                    for _ in 0..random.below(8) {
                        let _ = nightly.change_remotely(&paths, random).await;
                        sleep_ms(random.below(200) as i64).await;
                    }
                };
                // This run may fail, because the tree changes under it.
                let (_, ()) = tokio::join!(nightly.run(false), interfere);
                if night == 4 {
                    nightly.damage_record(random)?;
                }
                nightly.run(false).await?;
                nightly.check().await?;
            }
            Ok(())
        });
    }
}

#[test]
fn a_record_changes_no_result_of_an_upload() {
    a_record_changes_no_result(Direction::Put);
}

#[test]
fn a_record_changes_no_result_of_a_download() {
    a_record_changes_no_result(Direction::Get);
}
