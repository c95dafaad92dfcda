//! Finds the restore points in a bucket, and builds a data directory from one. It only reads the point.
//!
//! Every chunk is verified and written to the new server's own packs, so the old prefix can be deleted afterwards.

use super::format::{Item, Listing, PointId, PointReader};
use crate::backup::progress::Progress;
use crate::backup::restore::{OUTAGE_LIMIT, Restore, create_private};
use crate::state::check::check_except;
use crate::storage::disk::Disk;
use crate::storage::disk::shared::TargetDisk;
use crate::storage::packs::export::{Exported, ExportedChunk};
use crate::storage::packs::{IngestPosition, Packs, pack_number, pack_path};
use crate::storage::s3::{Bucket, Location};
use crate::storage::store::state_copy::StoreWriter;
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use proto::keys::{ClusterId, ClusterKey, KeyPair, PublicKey};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};

const PARALLEL_DOWNLOADS: usize = 4;
const CACHE_BYTES: usize = 32 << 20;

/// The points of all servers below a bucket URL, newest first.
pub(crate) struct Catalog {
    points: Vec<(String, PointId, Arc<Bucket>)>,
    recovery: KeyPair,
}

impl Catalog {
    pub fn read(location: &Location, recovery: KeyPair) -> Result<Catalog> {
        let mut points = Vec::new();
        for server in location.servers()? {
            let bucket = Arc::new(Bucket::connect(location, server)?);
            let dated = newest_first(Listing::read(&bucket)?.points);
            points.extend(dated.map(|(unix_s, id)| (unix_s, (id.name(server), id, bucket.clone()))));
        }
        ensure!(
            !points.is_empty(),
            "it has no restore points; give the URL of `init --objects`, without a server id. Servers write none \
             with --restore-point-count 0 --yes"
        );
        points.sort_by_key(|(unix_s, _)| Reverse(*unix_s));
        Ok(Catalog { points: points.into_iter().map(|(_, point)| point).collect(), recovery })
    }

    /// At least one and at most `limit` of the points that the recovery key decrypts.
    pub fn open(&self, only: Option<&str>, limit: usize) -> Result<Vec<Point>> {
        let (mut opened, mut skipped) = (Vec::new(), Vec::new());
        for (name, id, bucket) in self.points.iter().filter(|(name, ..)| only.is_none_or(|only| only == name)) {
            match PointReader::open(bucket, *id, &self.recovery) {
                Ok(Some(reader)) => opened.push(Point { name: name.clone(), reader, recovery: self.recovery.public() }),
                Ok(None) => skipped.push(name),
                // An archived old point must not hide the newer ones.
                Err(error) if !opened.is_empty() && bucket.is_unreadable(&id.manifest()) => {
                    tracing::warn!("skipped the restore point {name}: {error:#}");
                }
                Err(error) => return Err(error),
            }
            if opened.len() == limit {
                break;
            }
        }
        match (opened.is_empty(), skipped.first()) {
            (true, None) => bail!("it has no such restore point; --list shows their names"),
            (true, Some(name)) => bail!("the recovery key does not open {name}; use the key of that cluster"),
            (false, Some(name)) => tracing::warn!(
                "skipped {} restore points, such as {name}, that are damaged or belong to another cluster",
                skipped.len()
            ),
            (false, None) => {}
        }
        Ok(opened)
    }
}

pub(crate) struct Point {
    pub name: String,
    reader: PointReader,
    recovery: PublicKey,
}

pub(crate) struct Restored {
    /// The content that was intact.
    pub bytes: u64,
    /// A description of the damage in the restored data, if any.
    pub damage: Option<String>,
}

impl Point {
    /// RFC 3339. The point has every change that was synced before this time.
    pub fn time(&self) -> String {
        self.reader.id.time().to_string()
    }

    /// Whether the server had lost content before it wrote the point.
    pub fn is_damaged(&self) -> bool {
        self.reader.id.is_damaged
    }

    pub fn bytes(&self) -> u64 {
        self.reader.manifest.bytes
    }

    pub fn verify(&self, progress: &Progress) -> Result<()> {
        progress.start("verifying", Some(self.bytes()));
        runtime()?.block_on(self.read(None, false, progress)).map(drop)
    }

    /// Builds a data directory from the point. `anyway` leaves damaged and unreadable chunks out.
    pub fn restore(&self, target: &Restore<'_>, anyway: bool) -> Result<Restored> {
        let (runtime, mut bytes) = (runtime()?, 0);
        target.run(|bucket| {
            target.progress.start("restoring", Some(self.bytes()));
            let cluster = self.write_keys(target.data)?;
            let (dir, handle) = (target.data.join("packs"), runtime.handle().clone());
            let packs = Packs::open_with_bucket(&dir, cluster.0, &Disk::default(), bucket.cloned(), handle)?;
            let mut sink = Sink { state: target.data.join("state"), cluster, partition: 0, rows: None, packs };
            let disk = TargetDisk::of(target.data, None);
            bytes = runtime.block_on(disk.guard(self.read(Some(&mut sink), anyway, target.progress)))?;
            Ok(sink.packs.flush()?)
        })?;
        target.progress.start("verifying the metadata", None);
        let damage = crate::backup::damage(&check_except(target.data, None, &Disk::default(), &|_| true)?);
        Ok(Restored { bytes, damage })
    }

    fn write_keys(&self, data: &Path) -> Result<ClusterId> {
        let recovery = format!("{}\n", self.recovery).into_bytes();
        for (name, content) in [("cluster.key", &self.reader.manifest.key_file), ("recovery.pub", &recovery)] {
            let path = data.join(name);
            let written = create_private(&path).and_then(|mut file| file.write_all(content).and(file.sync_all()));
            written.with_context(|| format!("cannot write {path:?}"))?;
        }
        Ok(ClusterKey::read(&data.join("cluster.key"))?.id())
    }

    /// Downloads and verifies the point, and writes it to `sink`. Returns the size of the intact content.
    async fn read(&self, mut sink: Option<&mut Sink>, anyway: bool, progress: &Progress) -> Result<u64> {
        let (bucket, mut bytes) = (&self.reader.bucket, 0);
        // The listing tells a missing pack from a failed request.
        let stored: BTreeSet<u64> =
            bucket.list(None).await?.iter().filter_map(|path| pack_number(path.as_ref())).collect();
        bucket.retry_for(OUTAGE_LIMIT);
        for part in 0..self.reader.manifest.parts {
            let mut content = Vec::new();
            for item in self.reader.part(part)? {
                match (item, &mut sink) {
                    (Item::Content(exported), _) => content.push(self.fetch(exported, &stored, anyway)),
                    (item, Some(sink)) => sink.add_metadata(item)?,
                    (_, None) => {}
                }
            }
            let mut fetched = stream::iter(content).buffered(PARALLEL_DOWNLOADS);
            while let Some(chunks) = fetched.next().await {
                for (chunk, content) in chunks? {
                    progress.add(chunk.bytes.into());
                    bytes += u64::from(chunk.bytes);
                    if let Some(sink) = &sink {
                        sink.packs.adopt(chunk.name, chunk.fresh, content).await?;
                    }
                }
            }
        }
        Ok(bytes)
    }

    /// The intact chunks with their content.
    async fn fetch(
        &self,
        exported: Exported,
        stored: &BTreeSet<u64>,
        anyway: bool,
    ) -> Result<Vec<(ExportedChunk, Bytes)>> {
        let bucket = &self.reader.bucket;
        let (source, content, chunks) = match exported {
            Exported::Unpacked { chunk, content } => (format!("the chunk {}", chunk.name), content, vec![chunk]),
            Exported::Pack { number, chunks } => {
                let path = pack_path(number);
                let content =
                    if stored.contains(&number) { read_pack(bucket, number, anyway).await? } else { Bytes::new() };
                (format!("{bucket}/{path}"), content, chunks)
            }
        };
        let mut intact = Vec::new();
        for chunk in chunks {
            let range = chunk.offset as usize..chunk.offset as usize + chunk.bytes as usize;
            match content.get(range).filter(|data| blake3::hash(data) == chunk.name.hash) {
                Some(data) => intact.push((chunk, content.slice_ref(data))),
                None => ensure!(
                    anyway,
                    "{source} is missing or damaged; choose another point with --point, or restore the rest with \
                     --anyway"
                ),
            }
        }
        Ok(intact)
    }
}

/// The databases of the new data directory.
struct Sink {
    state: PathBuf,
    cluster: ClusterId,
    partition: u32,
    rows: Option<StoreWriter>,
    packs: Packs,
}

impl Sink {
    fn add_metadata(&mut self, item: Item) -> Result<()> {
        match item {
            Item::Row { key, value } => {
                let rows = self.take_rows()?;
                self.rows.insert(rows).add(key.into(), value.into())?;
            }
            Item::Checkpoint(checkpoint) => {
                self.take_rows()?.finish(checkpoint)?;
                self.partition += 1;
            }
            Item::Ingested { partition, epoch, next_offset, last } => {
                self.packs.ingest(partition, IngestPosition { epoch, next_offset, last }, None)?;
            }
            Item::Content(_) => unreachable!("the caller fetches content"),
        }
        Ok(())
    }

    fn take_rows(&mut self) -> Result<StoreWriter> {
        let create = || StoreWriter::create(&self.state, self.partition, self.cluster.0, CACHE_BYTES, &Disk::default());
        Ok(self.rows.take().map_or_else(create, Ok)?)
    }
}

/// One server's points, each with the time that orders it among other servers' points.
///
/// Numbers are reliable and clocks are not, so no point counts as later than its successor.
fn newest_first(oldest_first: Vec<PointId>) -> impl Iterator<Item = (u64, PointId)> {
    oldest_first.into_iter().rev().scan(u64::MAX, |unix_s, id| {
        *unix_s = id.unix_s.min(*unix_s);
        Some((*unix_s, id))
    })
}

/// With `anyway`, a pack that a working bucket refuses to serve counts as empty.
async fn read_pack(bucket: &Bucket, number: u64, anyway: bool) -> Result<Bytes> {
    let path = pack_path(number);
    match bucket.read(&path, None).await {
        Err(error) if bucket.is_unreadable(&path) => {
            ensure!(anyway, "cannot read {bucket}/{path}: {error}; --anyway restores the rest without it");
            tracing::warn!("leaving out {bucket}/{path}: {error}");
            Ok(Bytes::new())
        }
        read => Ok(read?),
    }
}

fn runtime() -> Result<Runtime> {
    Ok(Builder::new_multi_thread().worker_threads(1).enable_all().build()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::s3::mock::MockS3;

    #[test]
    fn a_corrected_clock_does_not_make_an_older_point_the_newest() {
        let points = [(1, 10), (2, 900), (3, 30)].map(|(number, unix_s)| PointId { number, unix_s, is_damaged: false });
        assert!(newest_first(points.into()).map(|(unix_s, id)| (id.number, unix_s)).eq([(3, 30), (2, 30), (1, 10)]));
    }

    #[tokio::test]
    async fn anyway_leaves_out_an_archived_pack_but_not_an_outage() {
        let mock = MockS3::start();
        let bucket = mock.bucket();
        bucket.initialise().await.unwrap();
        bucket.retry_for(std::time::Duration::ZERO);
        mock.state().failing = Some((".pack", 403, "InvalidObjectState"));
        let error = read_pack(&bucket, 1, false).await.unwrap_err().to_string();
        assert!(error.contains("is archived") && error.contains("--anyway"), "{error}");
        assert!(read_pack(&bucket, 1, true).await.unwrap().is_empty());
        mock.state().failing = Some(("GET", 500, "InternalError"));
        assert!(read_pack(&bucket, 2, true).await.is_err());
    }
}
