//! Delta transfers: their bytes on the link, their content, and what reused chunks still hold.

use super::cluster::{Cluster, simulate};
use super::device::Device;
use super::kernel::Kernel;
use super::link::{Gate, Link};
use super::number;
use super::remote::grant_to_bob;
use super::script::{Choice, DeviceSetup, User};
use super::trace::sleep_ms;
use anyhow::{Result, bail};
use kfs_engines::history::purge::Purge;
use kfs_engines::remote::session::ShareCall;
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::report::Silent;
use kfs_engines::shares::members;
use kfs_engines::transfer::delta::Index;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::scrub::{copies_with_hidden_bytes, scrub};
use kfs_engines::transfer::{self, Options, Uploaders};
use kfs_support::random::Random;
use proto::log::altered::Altered;
use proto::log::{Consumer, Log};
use proto::message::{HistoryRequest, Op, Range, Upload};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const FILE: &str = "/Documents/data";
const SECRET: &str = "the launch code is 0000";
const LATENCY_MS: i64 = 5;

#[test]
fn put_sends_and_history_keeps_about_the_change() {
    Site::test(1, async |site, random| {
        let mut content = random.bytes(8 * MIB);
        assert!(site.put(FILE, &content).await? > 8 * MIB);
        at_most("unchanged", site.put(FILE, &content).await?, 8 * KIB);
        site.remote.session.mark_now().await?;
        let before = site.history_bytes().await?;
        content.splice(1000..1000, *b"a new row");
        at_most("insertion", site.put(FILE, &content).await?, 40 * KIB);
        at_most("history", site.history_bytes().await? - before, 20 * KIB);
        for _ in 0..30 {
            small_edit(&mut content, random);
        }
        at_most("30 edits", site.put(FILE, &content).await?, 30 * 12 * KIB);
        assert!(site.read(FILE).await? == content);

        fs::remove_dir_all(site.dir.join("signatures"))?;
        transfer::get(&site.remote, &[FILE.into()], &site.dir.join("got"), site.options(), &Silent).await?;
        content.insert(0, 1);
        at_most("after get", site.put(FILE, &content).await?, 60 * KIB);
        assert!(site.read(FILE).await? == content);
        Ok(())
    });
}

#[test]
fn syncs_exchange_deltas_and_copy_only_whole_chunks() {
    Site::test(2, async |site, random| {
        let (mut devices, mut content) = (site.devices(), random.bytes(4 * MIB));
        content.splice(5000..5000, SECRET.bytes());
        site.save(&devices[0], "data", &content)?;
        site.settle(&mut devices).await?;
        for round in 1..4 {
            content.drain(5000..5100);
            site.save(&devices[round % 2], "data", &content)?;
            let (up, down) = site.settle(&mut devices).await?;
            at_most("sync up", up, 50 * KIB);
            at_most("sync down", down, 200 * KIB);
            assert!(fs::read(devices[1 - round % 2].root.join("data"))? == content);
        }
        site.save(&devices[0], "copy", &content)?;
        at_most("copy", site.settle(&mut devices).await?.0, MIB);
        assert!(fs::read(devices[1].root.join("copy"))? == content);
        assert!(site.stores_secret(FILE).await? && !site.stores_secret("/Documents/copy").await?);
        Ok(())
    });
}

#[test]
fn a_hundred_edits_keep_a_cold_read_cheap() {
    Site::test(3, async |site, random| {
        let (mut content, mut sent) = (random.text(2 * MIB), 0);
        site.put(FILE, &content).await?;
        for edit in 1..=100 {
            small_edit(&mut content, random);
            if edit % 2 == 0 {
                let at = below(random, content.len() - 20 * KIB);
                content.drain(at..at + 20 * KIB);
                content.extend(random.text(20 * KIB));
            }
            sent += site.put(FILE, &content).await?;
            if edit % 20 == 0 {
                let fresh = format!("/fresh{edit}");
                site.put(&fresh, &content).await?;
                assert!(site.read(&fresh).await? == content);
                let limit = site.meter.take().1 * 3 / 2;
                assert!(site.read(FILE).await? == content);
                at_most("cold read", site.meter.take().1, limit);
            }
        }
        at_most("100 edits", sent, 100 * 80 * KIB);
        Ok(())
    });
}

#[test]
fn appends_send_little_and_add_few_extents() {
    Site::test(9, async |site, random| {
        let (mut content, mut sent, path) = (random.bytes(480 * KIB), 0, OsStr::new(FILE));
        site.put(FILE, &content).await?;
        for _ in 0..50 {
            content.extend(random.bytes(KIB));
            sent += site.put(FILE, &content).await?;
        }
        at_most("50 appends", sent, 50 * 10 * KIB);
        assert!(site.remote.extents(path, site.remote.resolve(path).await?.ino, 0).await?.extents.len() <= 10);
        assert!(site.read(FILE).await? == content);
        Ok(())
    });
}

#[test]
fn a_bad_index_costs_only_a_full_upload() {
    Site::test(4, async |site, random| {
        let (dir, mut content) = (site.dir.join("signatures"), random.bytes(200 * KIB));
        let mut previous = Vec::new();
        site.put(FILE, &content).await?;
        for damage in ["entry", "stale", "trailer", "short", "empty", "no directory"] {
            let mut files = fs::read_dir(&dir)?.flatten().map(|entry| entry.path());
            let file = files.find(|path| path.extension().is_none()).unwrap();
            assert_eq!([dir.metadata()?.mode() & 0o777, file.metadata()?.mode() & 0o777], [0o700, 0o600]);
            let mut bytes = fs::read(&file)?;
            let (stale, len) = (std::mem::replace(&mut previous, bytes.clone()), bytes.len());
            match damage {
                "entry" => bytes[10 * 24 - 1] ^= 1,
                "stale" => bytes = stale,
                "trailer" => bytes[len - 40] ^= 1,
                "short" => bytes.truncate(len / 2),
                _ => bytes.clear(),
            }
            fs::write(file, bytes)?;
            if damage == "no directory" {
                fs::remove_dir_all(&dir)?;
                fs::write(&dir, "")?;
            }
            content.insert(0, 7);
            assert!(site.put(FILE, &content).await? > content.len(), "{damage}");
            assert!(site.read(FILE).await? == content, "{damage}");
        }
        at_most("unchanged without an index", site.put(FILE, &content).await?, 8 * KIB);
        Ok(())
    });
}

#[test]
fn removed_bytes_survive_neither_a_scrub_nor_a_first_share() {
    Site::test(5, async |site, random| {
        let (remote, mut files) = (&site.remote, Vec::new());
        remote.mkdir(OsStr::new("/t"), false, 0o755).await?;
        for (path, at) in [("/head", 0), ("/middle", 300 * KIB), ("/tail", 700 * KIB), ("/t/shared", 9000)] {
            files.push((path, site.put_and_remove_secret(path, at, random).await?));
        }
        members::grant(remote, OsStr::new("/t"), &grant_to_bob(&site.dir), &Silent).await?;
        let before = remote.resolve(OsStr::new("/middle")).await?;
        site.history_bytes().await?;
        remote.session.manage(HistoryRequest::Purge { before: None }).await?;
        assert!(scrub(remote, &Silent).await? && !scrub(remote, &Silent).await?);
        assert_eq!(site.history_bytes().await?, 0);
        assert_eq!(remote.resolve(OsStr::new("/middle")).await?, before);
        for (path, content) in files {
            assert!(!site.stores_secret(path).await? && site.read(path).await? == content, "{path}");
        }
        Ok(())
    });
}

#[test]
fn a_purge_finds_the_clone_that_hides_removed_bytes() {
    Site::test(6, async |site, random| {
        let (remote, path) = (&site.remote, OsStr::new(FILE));
        let content = site.put_and_remove_secret(FILE, 9000, random).await?;
        site.put("/uploaded", &content).await?;
        site.put("/cloned", b"").await?;
        let from = Range { ino: remote.resolve(path).await?.ino, offset: 0, len: content.len() as u64 };
        let to = remote.resolve(OsStr::new("/cloned")).await?.ino;
        remote.call(path, Op::Upload(Upload::Clone { from, to, to_offset: 0 })).await?;
        remote.session.mark_now().await?;
        remote.remove(path, false).await?;
        let versions = &Purge::prepare(remote, path, &Silent).await?[0].versions;
        assert_eq!(copies_with_hidden_bytes(remote, path, versions, &Silent).await?, ["/cloned"]);

        // The copy is edited instead of the original.
        let path = OsStr::new("/uploaded");
        let from = Range { ino: remote.resolve(path).await?.ino, ..from };
        remote.call(path, Op::Upload(Upload::Clone { from, to, to_offset: 0 })).await?;
        site.put("/cloned", &content[10..]).await?;
        remote.remove(path, false).await?;
        let versions = &Purge::prepare(remote, path, &Silent).await?[0].versions;
        assert_eq!(copies_with_hidden_bytes(remote, path, versions, &Silent).await?, ["/cloned"]);
        Ok(())
    });
}

#[test]
fn reuse_evades_no_quota() {
    Site::test(7, async |site, random| {
        let mut content = random.bytes(MIB);
        site.cluster.set_quota(User::Alice, Some(3 * MIB as u64)).await?;
        site.put(FILE, &content).await?;
        let error = site.put(FILE, &content.repeat(4)).await.unwrap_err();
        assert!(error.to_string().contains("quota"), "{error}");
        while content.len() > 100 * KIB {
            content.truncate(content.len() * 9 / 10);
            site.put(FILE, &content).await?;
            assert_eq!(site.remote.resolve(OsStr::new(FILE)).await?.allocated, content.len() as u64);
            assert!(site.stored(FILE).await?.len() <= content.len() * 5 / 4);
        }
        Ok(())
    });
}

#[test]
fn an_overwrite_at_any_time_does_not_reach_the_new_version() {
    Site::test(8, async |site, random| {
        let (mut content, other) = (random.bytes(200 * KIB), site.cluster.connect(User::Alice).await?);
        site.put(FILE, &content).await?;
        for step in 0..30 {
            small_edit(&mut content, random);
            let write = overwrite(&other, step * LATENCY_MS, random.bytes(100));
            tokio::try_join!(site.put(FILE, &content), write)?;
            assert!(site.read(FILE).await? == content, "step {step}");
        }
        Ok(())
    });
}

#[test]
fn random_edits_kills_and_concurrent_changes_yield_exact_content() {
    for seed in 0..number("KFS_TEST_DELTA_SEEDS").unwrap_or(3) {
        println!("seed {seed}");
        Site::test(seed, async |site, random| {
            let (mut devices, other) = (site.devices(), site.cluster.connect(User::Alice).await?);
            let size = below(random, 3 * MIB);
            let mut content = random.bytes(size);
            site.put(FILE, &content).await?;
            site.settle(&mut devices).await?;
            for step in 0..6 {
                any_edit(&mut content, random);
                if random.below(2) == 0 {
                    site.save(random.pick(&devices), "data", &content)?;
                } else {
                    let lifetime = Duration::from_millis(random.below(200));
                    let _ = tokio::time::timeout(lifetime, site.put(FILE, &content)).await;
                    sleep_ms(100).await;
                    any_edit(&mut content, random);
                    let write = overwrite(&other, random.below(300) as i64, random.bytes(100));
                    tokio::try_join!(site.put(FILE, &content), write)?;
                }
                sleep_ms(random.below(400) as i64).await;
                devices[below(random, 2)].kill().await?;
                site.settle(&mut devices).await?;
                assert!(site.read(FILE).await? == content, "step {step}");
                for device in &devices {
                    assert!(fs::read(device.root.join("data"))? == content, "step {step}");
                }
            }
            Ok(())
        });
    }
}

/// A cluster, and one of Alice's machines.
struct Site {
    cluster: Cluster,
    kernel: Rc<Kernel>,
    remote: Remote,
    meter: Arc<Meter>,
    dir: PathBuf,
    index: Index,
}

/// The bytes that all clients have sent and received.
#[derive(Default)]
struct Meter {
    up: AtomicUsize,
    down: AtomicUsize,
}

impl Site {
    fn test(seed: u64, test: impl AsyncFnOnce(&Site, &mut Random) -> Result<()> + Send) {
        simulate(seed, async move |dir: &Path| {
            let (mut cluster, meter) = (Cluster::from_template(dir).await.unwrap(), Arc::<Meter>::default());
            cluster.log = meter.attach(Arc::clone(&cluster.log));
            let link = Link::new(Arc::clone(&cluster.log), Gate::default(), LATENCY_MS);
            let remote = Remote::connect(cluster.login(User::Alice, link.connect())).await.unwrap();
            let (kernel, index) = (Kernel::install(None), Index::inside(dir));
            let site = Site { cluster, kernel, remote, meter, dir: dir.to_owned(), index };
            test(&site, &mut Random::new(seed)).await.unwrap();
        });
    }

    fn options(&self) -> Options<'_> {
        Options { index: Some(&self.index), ..Options::default() }
    }

    /// Returns the bytes sent.
    async fn put(&self, path: &str, content: &[u8]) -> Result<usize> {
        let source = self.dir.join("source");
        fs::write(&source, content)?;
        self.meter.take();
        transfer::put(&self.remote, &Uploaders::default(), &[source.into()], path.as_ref(), self.options(), &Silent)
            .await?;
        Ok(self.meter.take().0)
    }

    async fn put_and_remove_secret(&self, path: &str, at: usize, random: &mut Random) -> Result<Vec<u8>> {
        let content = random.bytes(700 * KIB);
        self.put(path, &[&content[..at], SECRET.as_bytes(), &content[at..]].concat()).await?;
        self.put(path, &content).await?;
        assert!(self.stores_secret(path).await?, "{path}");
        Ok(content)
    }

    async fn read(&self, path: &str) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        transfer::write_content(&self.remote, path.as_ref(), Rate::default(), &mut content).await?;
        Ok(content)
    }

    /// The whole content of the chunks that a file references.
    async fn stored(&self, path: &str) -> Result<Vec<u8>> {
        let (remote, mut all) = (self.remote.enter(path.as_ref()).await?, Vec::new());
        let mut page = remote.extents(path.as_ref(), remote.resolve(path.as_ref()).await?.ino, 0).await?;
        page.extents.sort_by_key(|extent| extent.chunk);
        page.extents.dedup_by_key(|extent| extent.chunk);
        for extent in page.extents {
            let sealed = match extent.inline {
                Some((from, len)) => kfs_client::part(&page.payload, from, len).unwrap(),
                None => remote.client.download(&extent.chunk, None, &remote.client.patience()).await?,
            };
            all.extend_from_slice(&remote.client.keys().open_content(&extent.key, &extent.chunk.hash, &sealed)?);
        }
        Ok(all)
    }

    async fn stores_secret(&self, path: &str) -> Result<bool> {
        Ok(String::from_utf8_lossy(&self.stored(path).await?).contains(SECRET))
    }

    async fn history_bytes(&self) -> Result<usize> {
        // A replaced file reaches history once the session has released it.
        sleep_ms(5000).await;
        Ok(self.remote.session.manage(HistoryRequest::Usage).await?.bytes as usize)
    }

    fn devices(&self) -> [Device; 2] {
        let setup = DeviceSetup { user: User::Alice, choice: Choice::Everything, latency_ms: LATENCY_MS };
        ["x", "y"].map(|name| Device::new(self.dir.join(name), &setup, &self.cluster, &Gate::default(), &self.kernel))
    }

    fn save(&self, device: &Device, name: &str, content: &[u8]) -> Result<()> {
        let (new, path) = (self.dir.join("saved"), device.root.join(name));
        fs::write(&new, content)?;
        fs::rename(new, &path)?;
        self.kernel.touch(&path);
        self.kernel.notice_changes(&device.root);
        Ok(())
    }

    /// Runs the syncs until they are idle. Returns the bytes sent and received.
    async fn settle(&self, devices: &mut [Device]) -> Result<(usize, usize)> {
        let mut idle_polls = 0;
        for _ in 0..600 {
            for device in &mut *devices {
                device.start(&self.cluster, false).await?;
            }
            sleep_ms(500).await;
            idle_polls = if devices.iter().all(Device::is_idle) { idle_polls + 1 } else { 0 };
            if idle_polls == 6 {
                return Ok(self.meter.take());
            }
        }
        bail!("the syncs do not become idle")
    }
}

impl Meter {
    fn attach(self: &Arc<Meter>, log: Arc<dyn Log>) -> Arc<dyn Log> {
        let (sent, received) = (Arc::clone(self), Arc::clone(self));
        let log = Altered::new(log).appends(move |log, topic, partition, value| {
            sent.up.fetch_add(value.len(), Ordering::Relaxed);
            log.append(topic, partition, value)
        });
        Arc::new(log.reads(move |log, starts| {
            let (mut tail, meter) = (log.read_from(starts)?, Arc::clone(&received));
            let (sender, records) = tokio::sync::mpsc::channel(Consumer::QUEUE_RECORDS);
            proto::task::spawn(async move {
                while let Some(item) = tail.next().await
                    && let Ok(slot) = sender.reserve().await
                {
                    meter.down.fetch_add(item.as_ref().map_or(0, |record| record.value.len()), Ordering::Relaxed);
                    slot.send(item);
                }
            });
            Ok(Consumer::queue(records))
        }))
    }

    fn take(&self) -> (usize, usize) {
        (self.up.swap(0, Ordering::Relaxed), self.down.swap(0, Ordering::Relaxed))
    }
}

/// Writes into the file's current inode after a delay, as a mount would.
async fn overwrite(tree: &Tree, delay_ms: i64, plain: Vec<u8>) -> Result<()> {
    let attr = tree.resolve(OsStr::new(FILE)).await?;
    sleep_ms(delay_ms).await;
    // The inode may have been replaced by now.
    let _ = tree.session.sharing(ShareCall::Write { ino: attr.ino, offset: attr.size / 2, plain: plain.into() }).await;
    Ok(())
}

fn small_edit(content: &mut Vec<u8>, random: &mut Random) {
    let at = below(random, content.len() - 50);
    content.splice(at..at + below(random, 50), random.bytes(25));
}

fn any_edit(content: &mut Vec<u8>, random: &mut Random) {
    for _ in 0..=random.below(4) {
        let (at, len) = (below(random, content.len() + 1), *random.pick(&[1, 100, 9000, 150 * KIB, MIB]));
        let (head, rest) = content.split_at(at);
        let (middle, tail) = rest.split_at(len.min(rest.len()));
        *content = match random.below(8) {
            0 => [head, tail].concat(),
            1 => [head, &random.bytes(len), rest].concat(),
            2 => [head, &random.bytes(len), tail].concat(),
            3 => [head, &vec![0; len], tail].concat(),
            4 => [middle, head, tail].concat(),
            5 => [head, middle, rest].concat(),
            6 => [head, rest, &random.bytes(len)].concat(),
            _ => content[..content.len().saturating_sub(len)].to_vec(),
        };
    }
}

fn below(random: &mut Random, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

#[track_caller]
fn at_most(what: &str, bytes: usize, limit: usize) {
    println!("{what}: {bytes} of {limit} bytes");
    assert!(bytes <= limit, "{what}: {bytes} bytes exceed {limit}");
}
