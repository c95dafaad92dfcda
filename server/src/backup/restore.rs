//! Builds a data directory from a backup, under a new server id. It only reads the backup.
//!
//! `server.toml` comes last, so no server starts in a partial copy.

use super::manifest::{Entry, Manifest};
use super::progress::Progress;
use crate::storage::data;
use crate::storage::disk::shared::TargetDisk;
use crate::storage::s3;
use crate::storage::s3::{Bucket, Location};
use anyhow::{Context, Result, bail, ensure};
use futures_util::future::join_all;
use proto::ServerId;
use proto::keys::ClusterKey;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

const SUBDIRECTORIES: [&str; 2] = ["state", "packs"];
/// The files of an unfinished restore. The marker is deleted last, so that an interrupted cleanup can be repeated.
const FILES: [&str; 3] = ["cluster.key", "recovery.pub", data::RESTORED];
const PARALLEL_UPLOADS: usize = 4;
/// How long a restore waits for an unavailable bucket. It is long because giving up discards all uploads.
pub(crate) const OUTAGE_LIMIT: Duration = Duration::from_secs(3600);

pub(crate) struct Restore<'a> {
    pub data: &'a Path,
    pub objects: Option<&'a Location>,
    pub progress: &'a Progress,
}

impl Restore<'_> {
    /// Restores the backup in `source`. With `salvages`, damaged packs are copied as they are and unreadable ones left
    /// out. Servers verify each chunk. Returns the number of bytes copied.
    pub fn copy_backup(&self, source: &Path, manifest: &Manifest, salvages: bool) -> Result<u64> {
        let mut bytes = 0;
        let disk = TargetDisk::of(self.data, None);
        self.run(|bucket| {
            self.progress.start("restoring", Some(manifest.bytes()));
            manifest.files.chunks(PARALLEL_UPLOADS).try_for_each(|batch| {
                let entries = Vec::from_iter(batch.iter().filter_map(|entry| match entry.pack() {
                    Some(_) if salvages => entry.as_found(source),
                    _ => Some(entry.clone()),
                }));
                bytes += entries.iter().map(|entry| entry.bytes).sum::<u64>();
                let local = entries.iter().filter(|entry| bucket.is_none() || entry.pack().is_none());
                disk.ensure_spare(local.map(|entry| entry.bytes).sum())?;
                let copies = join_all(entries.iter().map(|entry| self.copy(source, entry, bucket)));
                s3::block_on(copies).into_iter().collect()
            })
        })?;
        Ok(bytes)
    }

    /// Creates the data directory and calls `write` to store the keys, state and packs. A failure leaves it empty.
    pub fn run(&self, write: impl FnOnce(Option<&Arc<Bucket>>) -> Result<()>) -> Result<()> {
        self.discard_interrupted()?;
        data::make_empty(self.data)?;
        // Of two concurrent restores only one gets past this, so neither cleans up the other's files.
        let marker = self.data.join(data::RESTORED);
        let marker = File::create_new(&marker).with_context(|| format!("cannot create {marker:?}"))?;
        self.lock(&marker)?;
        // A restore that finds the marker first takes it for a leftover.
        ensure!(marker.metadata()?.nlink() > 0, "another restore is writing to {:?}", self.data);
        let mut bucket = None;
        self.fill(&marker, &mut bucket, write).inspect_err(|_| self.clean_up(bucket.as_deref()))
    }

    /// Deletes what a killed restore has left, unless the directory holds anything else.
    fn discard_interrupted(&self) -> Result<()> {
        let Ok(mut marker) = File::options().read(true).write(true).open(self.data.join(data::RESTORED)) else {
            return Ok(());
        };
        self.lock(&marker)?;
        let expected = [&FILES[..], &SUBDIRECTORIES, &["lost+found"]].concat();
        let is_leftover = |entry: fs::DirEntry| expected.iter().any(|name| entry.file_name() == *name);
        if marker.metadata()?.nlink() == 0 || !fs::read_dir(self.data)?.all(|entry| entry.is_ok_and(is_leftover)) {
            return Ok(());
        }
        let mut bucket = String::new();
        marker.read_to_string(&mut bucket)?;
        if !bucket.is_empty() {
            tracing::warn!("an interrupted restore has left a partial copy in {bucket}; delete that prefix yourself");
        }
        self.clean_up(None);
        Ok(())
    }

    /// The lock on the marker tells a running restore from a killed one.
    fn lock(&self, marker: &File) -> Result<()> {
        match marker.try_lock() {
            Err(TryLockError::WouldBlock) => bail!("another restore is writing to {:?}; wait for it", self.data),
            result => result.with_context(|| format!("cannot lock {:?}", self.data)),
        }
    }

    fn fill(
        &self,
        mut marker: &File,
        bucket: &mut Option<Arc<Bucket>>,
        write: impl FnOnce(Option<&Arc<Bucket>>) -> Result<()>,
    ) -> Result<()> {
        let server = ServerId::random();
        *bucket = self.objects.map(|location| data::create_bucket_prefix(location, server)).transpose()?.map(Arc::new);
        if let Some(bucket) = bucket {
            bucket.retry_for(OUTAGE_LIMIT);
            write!(marker, "{bucket}")?;
        }
        for path in SUBDIRECTORIES.map(|name| self.data.join(name)) {
            DirBuilder::new().mode(0o700).create(&path).with_context(|| format!("cannot create {path:?}"))?;
        }
        write(bucket.as_ref())?;
        for name in SUBDIRECTORIES.into_iter().chain(["."]) {
            File::open(self.data.join(name))?.sync_all()?;
        }
        let key = ClusterKey::read(&self.data.join("cluster.key"))?;
        Ok(data::write_server_file(self.data, server, &key, self.objects)?)
    }

    async fn copy(&self, source: &Path, entry: &Entry, bucket: Option<&Arc<Bucket>>) -> Result<()> {
        if let Some((bucket, pack)) = bucket.zip(entry.pack()) {
            let mut content = Vec::new();
            entry.copy(source, &mut content, self.progress)?;
            let created = bucket.create(&pack.into(), content.into()).await;
            return created.with_context(|| format!("cannot write {pack} to {bucket}"));
        }
        let path = self.data.join(&entry.path);
        let unwritable = || format!("cannot write {path:?}");
        let mut file = create_private(&path).with_context(unwritable)?;
        entry.copy(source, &mut file, self.progress)?;
        file.sync_all().with_context(unwritable)
    }

    fn clean_up(&self, bucket: Option<&Bucket>) {
        // Some of these do not exist yet. The next restore reports any that remain.
        let _ = fs::remove_file(self.data.join("server.toml"));
        for name in SUBDIRECTORIES {
            let _ = fs::remove_dir_all(self.data.join(name));
        }
        for name in FILES {
            let _ = fs::remove_file(self.data.join(name));
        }
        if let Some(bucket) = bucket
            && let Err(error) = s3::block_on(delete_all(bucket))
        {
            tracing::warn!("cannot delete the partial copy in {bucket}: {error}; delete that prefix yourself");
        }
    }
}

pub(crate) fn create_private(path: &Path) -> std::io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(path)
}

async fn delete_all(bucket: &Bucket) -> Result<()> {
    for path in bucket.list(None).await? {
        bucket.delete(&path).await?;
    }
    Ok(())
}
