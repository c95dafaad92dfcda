//! Room under a quota: what a write does that finds none, or a create.
//!
//! The server is asked for it. If it has not enough, what is written here is sent first, since content
//! that lies over other content gives room back; the others are asked for theirs, for a
//! while. What is then left is written, and after that `EDQUOT` comes at the write; `ENOSPC` if the server's disk is full. Writing over
//! what is there adds nothing and must go on in a full namespace: such a write goes through
//! to the server, which knows what it adds, and is answered with its answer.

use crate::Fs;
use crate::error::FsError;
use crate::meta::InodeReservation;
use crate::read::Seek;
use crate::write::FileHandle;
use kfs_client::{Patience, Room};
use proto::Ino;
use proto::chunk::INLINE_BYTES;
use proto::message::{Refusal, Resource};
use std::time::Duration;

/// Between askings while others may give room back: first, and at most; 1.3 s together.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(640);

/// What was found for a write.
pub(super) enum QuotaOutcome {
    /// Room for as much as it says, at most all of it.
    Reserved(Room),
    /// So much has been written through.
    Written(u32),
}

impl Fs {
    pub(super) async fn reserve_or_overwrite(
        &self,
        handle: &FileHandle,
        (offset, appends): (u64, bool),
        data: &[u8],
        timeout: &Patience,
    ) -> Result<QuotaOutcome, FsError> {
        if let Some(reservation) = self.reserve_exactly(handle.ino(), Resource::Bytes, data.len(), timeout).await? {
            return Ok(QuotaOutcome::Reserved(reservation));
        }
        if !appends && let written @ 1.. = self.overwrite(handle, offset, data, timeout).await? {
            return Ok(QuotaOutcome::Written(written));
        }
        match self.volume(handle.ino()).client().ask_for_room(Resource::Bytes, data.len(), true, timeout).await? {
            (Some(reservation), _) => Ok(QuotaOutcome::Reserved(reservation)),
            (None, _) => Err(FsError::QuotaExceeded),
        }
    }

    /// Room for an inode, if there is any.
    pub(super) async fn reserve_inode(&self, dir: Ino, timeout: &Patience) -> Result<InodeReservation, FsError> {
        match self.reserve_exactly(dir, Resource::Inodes, 1, timeout).await {
            Ok(reservation) => Ok(reservation.map_or(InodeReservation::Missing, InodeReservation::Found)),
            // Where the name is taken, that is what the program is to be told.
            Err(error) if error.is(Refusal::NoSpace) => Ok(InodeReservation::Missing),
            Err(error) => Err(error),
        }
    }

    /// As much room as is asked for, or none.
    async fn reserve_exactly(
        &self,
        ino: Ino,
        of: Resource,
        amount: usize,
        timeout: &Patience,
    ) -> Result<Option<Room>, FsError> {
        let mut wait = INITIAL_RETRY_DELAY;
        let mut has_sent = of == Resource::Inodes;
        let volume = self.volume(ino);
        loop {
            let (reservation, more) = volume.client().ask_for_room(of, amount, false, timeout).await?;
            if let Some(reservation) = reservation.filter(|reservation| reservation.amount() == amount) {
                return Ok(Some(reservation));
            }
            if !has_sent && volume.writer().has_buffered_data() {
                has_sent = true;
                volume.writer().wait_all_sent(timeout).await?;
                continue;
            }
            // A truncation that waits on the server has freed nothing yet.
            if let Some(file) = volume.writer().file(ino)
                && volume.writer().wait_for_truncation(&file, timeout).await?
            {
                continue;
            }
            if !more || wait > MAX_RETRY_DELAY {
                return Ok(None);
            }
            timeout.wait(tokio::time::sleep(wait)).await?;
            wait *= 2;
        }
    }

    /// Writes over what a file has, as far as that adds nothing that does not fit: says how much that is.
    async fn overwrite(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        timeout: &Patience,
    ) -> Result<u32, FsError> {
        let volume = self.volume(handle.ino());
        volume.writer().wait_acknowledged(handle.file(), timeout).await?;
        let size = volume.meta().attr(handle.ino(), timeout).await?.size;
        let mut written = 0;
        while written < data.len() && offset + (written as u64) < size {
            let part = &data[written..data.len().min(written + INLINE_BYTES)];
            match self.write_what_fits(handle, offset + written as u64, part, timeout).await {
                Ok(all) if all == part.len() => written += all,
                Ok(some) => return Ok((written + some) as u32),
                Err(error) if error.is(Refusal::QuotaExceeded) => break,
                // What has been written is not to be lost sight of.
                Err(_) if written > 0 => break,
                Err(error) => return Err(error),
            }
        }
        Ok(written as u32)
    }

    /// Writes all of it through, or else as far as the file has content. With the little room that is left that would take a
    /// round for each few bytes, since what is written over gives it back each time.
    async fn write_what_fits(
        &self,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        timeout: &Patience,
    ) -> Result<usize, FsError> {
        let volume = self.volume(handle.ino());
        let check_locks = || volume.locks().session_for_write(handle);
        let refused = match volume.writer().write_through(handle, offset, data, check_locks, timeout).await {
            Err(error) if error.is(Refusal::QuotaExceeded) => error,
            done => return done.map(|()| data.len()),
        };
        let end = offset + data.len() as u64;
        let hole = volume.reader().seek_in_range(handle, offset..end, Seek::Hole, timeout).await?;
        let len = (hole.filter(|hole| offset < *hole && *hole < end).ok_or(refused)? - offset) as usize;
        volume.writer().write_through(handle, offset, &data[..len], check_locks, timeout).await.map(|()| len)
    }
}
