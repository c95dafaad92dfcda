//! Keeps the local index and a bucket consistent.
//!
//! A PUT can arrive after its sender has crashed, so the index reserves each pack number before the upload and never
//! reuses it. An unindexed object below the next number is therefore garbage. Any higher object was written from
//! another copy of the data directory.

use super::{PackError, Packs, pack_number, pack_path};
use crate::storage::s3;
use crate::storage::s3::Bucket;
use kfs_machine::limits::limits;
use proto::chunk::ChunkName;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// While the bucket refuses uploads, writes fail once this many packs' worth is buffered. Uploaded chunks fill at most
/// two. Inline chunks cannot wait in Kafka, and would block all requests at eight.
const MAX_REFUSED_BUFFERS: usize = 3;

impl Packs {
    pub(crate) fn bucket(&self) -> Option<&Arc<Bucket>> {
        self.shared.objects.bucket()
    }

    /// Whether a read or write is overdue, on a disk or in a bucket.
    pub(crate) fn is_stalled(&self, now: Instant) -> bool {
        let uploads = &self.shared.uploads;
        // An upload that is merely slow is no fault until somebody waits for it.
        let is_failing = uploads.is_refused() || self.bucket().is_some_and(|bucket| bucket.has_outage());
        self.shared.in_flight.overdue(now).is_some()
            || (is_failing && uploads.is_overdue(now))
            || self.is_bucket_unwritable(now)
    }

    /// Whether clients' writes must fail because the bucket refuses uploads. Unless the bucket reports a lack of space,
    /// writes are buffered first, because the refusal may be brief, as during a key rotation.
    pub(crate) fn is_bucket_unwritable(&self, now: Instant) -> bool {
        let uploads = &self.shared.uploads;
        let buffers = if uploads.is_overdue(now) { 1 } else { MAX_REFUSED_BUFFERS };
        uploads.is_out_of_space() || uploads.is_refused() && self.buffered_bytes() >= buffers * limits().pack_bytes
    }

    /// Whether the bucket has refused uploads for so long that it counts as full.
    pub(super) fn is_bucket_full(&self, now: Instant) -> bool {
        self.shared.uploads.is_refused() && self.shared.uploads.is_overdue(now)
    }

    /// Whether clients have waited so long for the bucket that a standby should try.
    pub(crate) fn is_bucket_stalled(&self, now: Instant) -> bool {
        self.bucket().is_some() && self.is_stalled(now)
    }

    /// Whether a read failed for a reason that says nothing about the content, such as throttling.
    pub(crate) fn is_unavailable(&self, error: &PackError) -> bool {
        let PackError::Read { pack, .. } = error else { return false };
        self.bucket().is_some_and(|bucket| !bucket.has_lost(&pack_path(*pack)))
    }

    /// Whether a chunk that could not be read is damaged. On a disk, every failure counts.
    pub(crate) async fn confirm_damage(&self, name: &ChunkName) -> Result<bool, PackError> {
        if self.bucket().is_none() {
            return Ok(true);
        }
        let Some(location) = self.shared.index.find(name)? else { return Ok(false) };
        Ok(self.shared.content(name, location).await.is_err_and(|error| !self.is_unavailable(&error)))
    }

    /// Fails if the bucket has packs that are newer than the index. Nothing overrides this: they may belong to a server
    /// that still runs, or hold the only copy of rewritten chunks.
    pub(crate) fn expect_no_newer_packs(&self) -> Result<(), PackError> {
        let Some(pack) = self.newest_unknown_pack()? else { return Ok(()) };
        let reason = format!(
            "it is older than the pack {pack} in {}, so this data directory is an outdated copy or has lost its index. \
             Use the original, add a new server with `kfs-server init --join`, or restore a backup",
            self.shared.objects
        );
        Err(self.shared.index.error("use", &reason))
    }

    /// Deletes the one local pack that a kill can leave unindexed. If a restore copied it to a bucket, the server would
    /// take its index for outdated. No write may be in flight.
    pub(crate) async fn delete_unindexed_file(&self) -> anyhow::Result<()> {
        self.shared.objects.delete(&pack_path(self.shared.index.next_pack()?)).await
    }

    /// Deletes the uploads of earlier runs that never reached the index.
    pub(crate) async fn delete_unindexed(&self) -> anyhow::Result<()> {
        let Some(bucket) = self.bucket() else { return Ok(()) };
        let indexed: BTreeSet<u64> = self.shared.index.packs()?.into_iter().map(|(pack, ..)| pack).collect();
        for path in bucket.list(None).await? {
            let Some(pack) = pack_number(path.as_ref()) else { continue };
            if pack < self.shared.first_pack && !indexed.contains(&pack) && !self.shared.index.is_pinned(pack)? {
                bucket.delete(&path).await?;
            }
        }
        Ok(())
    }

    fn newest_unknown_pack(&self) -> Result<Option<u64>, PackError> {
        let Some(bucket) = self.bucket() else { return Ok(None) };
        let next = self.shared.index.next_pack()?;
        let newer = s3::block_on(bucket.list(Some(pack_path(next - 1))));
        let newer = newer.map_err(|error| self.shared.index.error("compare the bucket with", &error))?;
        Ok(newer.iter().filter_map(|path| pack_number(path.as_ref())).filter(|pack| *pack >= next).max())
    }
}
