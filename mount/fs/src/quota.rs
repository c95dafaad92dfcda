//! Handles writes and creates that have no quota reservation.
//!
//! The mount requests a reservation. If too little is free, it sends its buffered writes, because overwrites release
//! quota, and retries briefly while other sessions return their reservations. It then writes as much as fits. Further
//! writes fail with `EDQUOT`, or `ENOSPC` if the server's disk is full.
//!
//! Overwriting must work in a full namespace. Such a write waits for the server, which knows how much it adds.

use crate::context::Context;
use crate::error::FsError;
use crate::locks::Locks;
use crate::meta::{InodeReservation, Meta};
use crate::read::{FileReader, Seek};
use crate::write::{FileHandle, Writer};
use kfs_client::{Reservation, WaitLimit};
use proto::Ino;
use proto::chunk::INLINE_BYTES;
use proto::message::{Refusal, Resource};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The backoff while other sessions may return reservations; 1.3 s in total.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(640);

/// How a write without a reservation can proceed.
pub enum QuotaOutcome {
    /// Quota is reserved for all or part of the write.
    Reserved(Reservation),
    /// This many bytes were written directly to the server.
    Written(u32),
}

/// Gets quota for the calls that have no reservation.
pub struct Quota {
    context: Arc<Context>,
    meta: Arc<Meta>,
    writer: Arc<Writer>,
    locks: Arc<Locks>,
    reader: Arc<FileReader>,
}

impl Quota {
    pub fn new(
        context: Arc<Context>,
        meta: Arc<Meta>,
        writer: Arc<Writer>,
        locks: Arc<Locks>,
        reader: Arc<FileReader>,
    ) -> Quota {
        Quota { context, meta, writer, locks, reader }
    }

    pub async fn reserve_or_overwrite(
        &self,
        handle: &FileHandle,
        (offset, appends): (u64, bool),
        data: &[u8],
        timeout: &WaitLimit,
    ) -> Result<QuotaOutcome, FsError> {
        if let Some(reservation) = self.reserve_exactly(handle.ino(), Resource::Bytes, data.len(), timeout).await? {
            return Ok(QuotaOutcome::Reserved(reservation));
        }
        if !appends && let written @ 1.. = self.overwrite(handle, offset, data, timeout).await? {
            return Ok(QuotaOutcome::Written(written));
        }
        match self.context.client().quota().ask_for_room(Resource::Bytes, data.len(), true, timeout).await? {
            (Some(reservation), _) => Ok(QuotaOutcome::Reserved(reservation)),
            (None, _) => Err(FsError::QuotaExceeded),
        }
    }

    /// Requests a quota reservation for one inode.
    pub async fn reserve_inode(&self, dir: Ino, timeout: &WaitLimit) -> Result<InodeReservation, FsError> {
        match self.reserve_exactly(dir, Resource::Inodes, 1, timeout).await {
            Ok(reservation) => Ok(reservation.map_or(InodeReservation::Missing, InodeReservation::Found)),
            // Try the create anyway: if the name exists, the program must get `EEXIST`.
            Err(error) if error.is(Refusal::NoSpace) => Ok(InodeReservation::Missing),
            Err(error) => Err(error),
        }
    }

    /// Fails if the quota is certainly too small to fill a range of a file.
    pub async fn check_quota_for(&self, ino: Ino, range: Range<u64>, timeout: &WaitLimit) -> Result<(), FsError> {
        let attr = self.meta.attr(ino, timeout).await?;
        let filled = attr.allocated.min(attr.size.saturating_sub(range.start));
        let bytes = (range.end - range.start).saturating_sub(filled) as usize;
        if bytes > 0 {
            self.reserve_exactly(ino, Resource::Bytes, bytes, timeout).await?.ok_or(FsError::QuotaExceeded)?;
            // A large range must not keep other clients from the quota.
            if bytes > self.context.config().dirty_bytes {
                self.context.client().quota().free_surplus();
            }
        }
        Ok(())
    }

    /// Reserves the full `amount` of quota, or nothing.
    pub async fn reserve_exactly(
        &self,
        ino: Ino,
        of: Resource,
        amount: usize,
        timeout: &WaitLimit,
    ) -> Result<Option<Reservation>, FsError> {
        let mut wait = INITIAL_RETRY_DELAY;
        let mut has_sent = of == Resource::Inodes;
        loop {
            // In the last attempt, the server disregards the sessions that have not answered.
            let is_last = wait > MAX_RETRY_DELAY;
            let (reservation, more) = self.context.client().quota().ask_for_room(of, amount, is_last, timeout).await?;
            if let Some(reservation) = reservation.filter(|reservation| reservation.amount() == amount) {
                return Ok(Some(reservation));
            }
            if !has_sent && self.writer.has_buffered_data() {
                has_sent = true;
                self.writer.wait_all_sent(timeout).await?;
                continue;
            }
            // A truncation that waits on the server has freed nothing yet.
            if let Some(file) = self.writer.files().get(ino)
                && self.writer.wait_for_truncation(&file, timeout).await?
            {
                continue;
            }
            if !more || is_last {
                return Ok(None);
            }
            timeout.wait(tokio::time::sleep(wait)).await?;
            wait *= 2;
        }
    }

    /// Overwrites existing content without a reservation, as far as the quota allows. Returns the bytes written.
    async fn overwrite(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        timeout: &WaitLimit,
    ) -> Result<u32, FsError> {
        self.writer.wait_acknowledged(handle.file(), timeout).await?;
        let size = self.meta.attr(handle.ino(), timeout).await?.size;
        let mut written = 0;
        while written < data.len() && offset + (written as u64) < size {
            let part = &data[written..data.len().min(written + INLINE_BYTES)];
            match self.write_what_fits(handle, offset + written as u64, part, timeout).await {
                Ok(all) if all == part.len() => written += all,
                Ok(some) => return Ok((written + some) as u32),
                Err(error) if error.is(Refusal::QuotaExceeded) => break,
                // Report a short write, because an error would hide the bytes already written.
                Err(_) if written > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(written as u32)
    }

    /// Writes all of `data` directly to the server, or else the part before the next hole. Reserving the little quota
    /// that is left would take a round trip per few bytes, because each overwrite releases it again.
    async fn write_what_fits(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        timeout: &WaitLimit,
    ) -> Result<usize, FsError> {
        let check_locks = || self.locks.session_for_write(handle);
        let refused = match self.writer.write_through(handle, offset, data, check_locks, timeout).await {
            Err(error) if error.is(Refusal::QuotaExceeded) => error,
            done => return done.map(|()| data.len()),
        };
        let end = offset + data.len() as u64;
        let hole = self.reader.seek_in_range(handle, offset..end, Seek::Hole, timeout).await?;
        let len = (hole.filter(|hole| offset < *hole && *hole < end).ok_or(refused)? - offset) as usize;
        self.writer.write_through(handle, offset, &data[..len], check_locks, timeout).await.map(|()| len)
    }
}
