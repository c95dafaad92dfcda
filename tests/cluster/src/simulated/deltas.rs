//! A machine whose delta transfers are metered, and random edits of a file.

use super::cluster::{Cluster, simulate};
use super::link::{Gate, Link};
use super::trace::sleep_ms;
use super::users::User;
use anyhow::Result;
use kfs_engines::remote::{Remote, Tree};
use kfs_engines::report::Silent;
use kfs_engines::transfer::delta::Index;
use kfs_engines::transfer::flow::Rate;
use kfs_engines::transfer::{self, Options, Uploaders};
use kfs_support::random::Random;
use proto::log::altered::Altered;
use proto::log::{Consumer, Log};
use proto::message::HistoryRequest;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub const KIB: usize = 1 << 10;
pub const MIB: usize = 1 << 20;
pub const FILE: &str = "/Documents/data";
pub const SECRET: &str = "the launch code is 0000";
pub const LATENCY_MS: i64 = 5;

/// A cluster, and one of Alice's machines.
pub struct Site {
    pub cluster: Cluster,
    pub remote: Remote,
    pub meter: Arc<Meter>,
    pub dir: PathBuf,
    pub index: Index,
}

/// The bytes that all clients have sent and received.
#[derive(Default)]
pub struct Meter {
    up: AtomicUsize,
    down: AtomicUsize,
}

impl Site {
    pub fn test(seed: u64, test: impl AsyncFnOnce(&Site, &mut Random) -> Result<()> + Send) {
        simulate(seed, async move |dir: &Path| {
            let (mut cluster, meter) = (Cluster::from_template(dir).await.unwrap(), Arc::<Meter>::default());
            cluster.log = meter.attach(Arc::clone(&cluster.log));
            let link = Link::new(Arc::clone(&cluster.log), Gate::default(), LATENCY_MS);
            let remote = Remote::connect(cluster.login(User::Alice, link.connect())).await.unwrap();
            let index = Index::inside(dir);
            let site = Site { cluster, remote, meter, dir: dir.to_owned(), index };
            test(&site, &mut Random::new(seed)).await.unwrap();
        });
    }

    pub fn options(&self) -> Options<'_> {
        Options { index: Some(&self.index), ..Options::default() }
    }

    /// Returns the bytes sent.
    pub async fn put(&self, path: &str, content: &[u8]) -> Result<usize> {
        let source = self.dir.join("source");
        fs::write(&source, content)?;
        self.meter.take();
        transfer::put(&self.remote, &Uploaders::default(), &[source.into()], path.as_ref(), self.options(), &Silent)
            .await?;
        Ok(self.meter.take().0)
    }

    pub async fn put_and_remove_secret(&self, path: &str, at: usize, random: &mut Random) -> Result<Vec<u8>> {
        let content = random.bytes(700 * KIB);
        self.put(path, &[&content[..at], SECRET.as_bytes(), &content[at..]].concat()).await?;
        self.put(path, &content).await?;
        assert!(self.stores_secret(path).await?, "{path}");
        Ok(content)
    }

    pub async fn read(&self, path: &str) -> Result<Vec<u8>> {
        let mut content = Vec::new();
        transfer::write_entry(&self.remote.open(path.as_ref()).await?, Rate::default(), &mut content).await?;
        Ok(content)
    }

    /// The whole content of the chunks that a file references.
    pub async fn stored(&self, path: &str) -> Result<Vec<u8>> {
        let (remote, mut all) = (self.remote.enter(path.as_ref()).await?, Vec::new());
        let mut page = remote.extents(path.as_ref(), remote.resolve(path.as_ref()).await?.ino, 0).await?;
        page.extents.sort_by_key(|extent| extent.chunk);
        page.extents.dedup_by_key(|extent| extent.chunk);
        for extent in page.extents {
            let sealed = match extent.inline {
                Some((from, len)) => kfs_client::part(&page.payload, from, len).unwrap(),
                None => remote.client.content().download(&extent.chunk, None, &remote.client.patience()).await?,
            };
            all.extend_from_slice(&remote.client.keys().open_content(&extent.key, &extent.chunk.hash, &sealed)?);
        }
        Ok(all)
    }

    pub async fn stores_secret(&self, path: &str) -> Result<bool> {
        Ok(String::from_utf8_lossy(&self.stored(path).await?).contains(SECRET))
    }

    pub async fn history_bytes(&self) -> Result<usize> {
        // A replaced file reaches history once the session has released it.
        sleep_ms(5000).await;
        Ok(self.remote.session.manage(HistoryRequest::Usage).await?.bytes as usize)
    }
}

impl Meter {
    pub fn attach(self: &Arc<Meter>, log: Arc<dyn Log>) -> Arc<dyn Log> {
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

    pub fn take(&self) -> (usize, usize) {
        (self.up.swap(0, Ordering::Relaxed), self.down.swap(0, Ordering::Relaxed))
    }
}

/// Writes into the file's current inode after a delay, as a mount would.
pub async fn overwrite(tree: &Tree, delay_ms: i64, plain: Vec<u8>) -> Result<()> {
    let attr = tree.resolve(OsStr::new(FILE)).await?;
    sleep_ms(delay_ms).await;
    // The inode may have been replaced by now.
    let _ = tree.session.write(attr.ino, attr.size / 2, plain.into()).await;
    Ok(())
}

pub fn small_edit(content: &mut Vec<u8>, random: &mut Random) {
    let at = below(random, content.len() - 50);
    content.splice(at..at + below(random, 50), random.bytes(25));
}

pub fn any_edit(content: &mut Vec<u8>, random: &mut Random) {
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

pub fn below(random: &mut Random, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

#[track_caller]
pub fn at_most(what: &str, bytes: usize, limit: usize) {
    println!("{what}: {bytes} of {limit} bytes");
    assert!(bytes <= limit, "{what}: {bytes} bytes exceed {limit}");
}
