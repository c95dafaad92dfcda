//! Keeps content from filling the disk.
//!
//! Buffered content counts as written. Below the reserve the server refuses writes, and below half of it uploads stay
//! in Kafka.

use super::Packs;
use crate::storage::disk::{Outlook, Space};
use bytes::Bytes;
use kfs_machine::limits::limits;
use proto::message::{DiskSpace, Outcome, PreflightResponse, Reply, Response};

/// A larger response is no `RelocationCost`, and is not worth decoding.
const MAX_COST_BYTES: usize = 128;

impl Packs {
    /// Measures the free disk space. While it is low, freed chunks are dropped without a grace period.
    pub fn look_at_disk(&self) {
        let level = self.space().map(|space| space.level_given(self.outlook()));
        self.set_space_level(level.unwrap_or_else(|| self.shared.disk.databases.room(&self.shared.dir)));
    }

    /// Marks the disk as low or full if it is. Runs for every chunk, so that uploads cannot outrun the check. Only
    /// [`Packs::look_at_disk`] clears the state.
    pub(crate) fn notice_full_disk(&self) {
        match self.space().map(|space| space.level_given(self.outlook())) {
            Some(DiskSpace::Full) => self.set_space_level(DiskSpace::Full),
            Some(DiskSpace::Short) if self.disk_room().is_enough() => self.set_space_level(DiskSpace::Short),
            _ => {}
        }
    }

    /// Lets uploads use the disk's whole reserve if the log is volatile. They cannot wait in such a log: it would drop
    /// them, and checkpoints must include them.
    pub(crate) fn with_volatile_log(mut self, is_volatile: bool) -> Packs {
        self.is_log_volatile = is_volatile;
        self
    }

    /// Whether uploads must stay in Kafka until there is space.
    pub(crate) fn defers_uploads(&self) -> bool {
        (!self.is_log_volatile && self.space().is_some_and(|space| !space.fits_uploads()))
            || (self.shared.uploads.is_refused() && self.shared.lock().is_full())
    }

    /// The most that one rewrite may copy. A checkpoint would fail if the copy filled the disk.
    pub(super) fn rewrite_limit_bytes(&self) -> u64 {
        self.space().map_or(u64::MAX, |space| space.free_bytes / 2).min(limits().pack_bytes as u64)
    }

    fn set_space_level(&self, room: DiskSpace) {
        let dir = self.shared.dir.display();
        let before =
            std::mem::replace(&mut *self.shared.space_level.lock().expect("nobody panics while holding it"), room);
        match (before, room) {
            (DiskSpace::Enough, DiskSpace::Short) => {
                tracing::warn!(
                    "the disk of {dir} is nearly full: expiring old history early unless another server has space; \
                     enlarge the disk"
                );
            }
            (DiskSpace::Enough | DiskSpace::Short, DiskSpace::Full) => tracing::error!(
                "the disk of {dir} is full: writes fail with \"No space left on device\" until history is purged or \
                 the disk is enlarged"
            ),
            (DiskSpace::Full, DiskSpace::Enough | DiskSpace::Short) => {
                tracing::info!("the disk of {dir} has free space again; accepting writes");
            }
            _ => {}
        }
    }

    /// How full the disk was at the last measurement.
    pub fn disk_room(&self) -> DiskSpace {
        *self.shared.space_level.lock().expect("nobody panics while holding it")
    }

    /// The content that still fits on the disk. `None` if that is unknown, as with an object store.
    pub(crate) fn usable_bytes(&self) -> Option<u64> {
        let usable = self.shared.disk.databases.usable_bytes(&self.shared.dir).filter(|_| self.is_local())?;
        Some(self.spare_space().map_or(usable, Space::usable_bytes))
    }

    /// The free space below which the disk is full. `None` if that is unknown.
    pub(crate) fn reserve_bytes(&self) -> Option<u64> {
        self.space().map(Space::reserve_bytes)
    }

    /// Fills in `spare_disk_bytes` if the reply's payload is a `RelocationCost`.
    pub(crate) fn add_spare_bytes(&self, answer: &Reply, payload: Bytes) -> Bytes {
        if matches!(answer.result, Ok(Outcome::Done))
            && (1..=MAX_COST_BYTES).contains(&payload.len())
            && let Some(Response::Preflight(PreflightResponse::Cost(mut cost))) = Response::decode(&payload)
        {
            cost.spare_disk_bytes = self.spare_space().map(Space::spare_bytes);
            return Response::Preflight(PreflightResponse::Cost(cost)).encode();
        }
        payload
    }

    pub(crate) fn buffered_bytes(&self) -> usize {
        self.shared.lock().buffered_bytes()
    }

    pub(crate) fn dir(&self) -> &std::path::Path {
        &self.shared.dir
    }

    /// Tells a store that shares its disk with the metadata what those databases hold back.
    pub(crate) fn set_outlook(&self, outlook: Outlook) {
        *self.shared.outlook.lock().expect("nobody panics while holding it") = outlook;
    }

    fn outlook(&self) -> Outlook {
        *self.shared.outlook.lock().expect("nobody panics while holding it")
    }

    fn spare_space(&self) -> Option<Space> {
        Some(self.space()?.given(self.outlook()))
    }

    /// The space that is left once the buffers are written.
    fn space(&self) -> Option<Space> {
        // Measure the buffers before the disk, so that a pack that is written in between counts at least once.
        let buffered = self.is_local().then(|| self.buffered_bytes())?;
        let space = self.shared.disk.databases.space(&self.shared.dir)?;
        Some(space.without(buffered as u64))
    }

    fn is_local(&self) -> bool {
        self.shared.disk.objects.is_none() && self.bucket().is_none()
    }
}
