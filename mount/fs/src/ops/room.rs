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
const ASK_AGAIN: Duration = Duration::from_millis(20);
const ASK_AGAIN_MAX: Duration = Duration::from_millis(640);

/// What was found for a write.
pub(super) enum RoomFor {
    /// Room for as much as it says, at most all of it.
    Reserved(Room),
    /// So much has been written through.
    Written(u32),
}

impl Fs {
    pub(super) async fn room_for(
        &self,
        handle: &FileHandle,
        (offset, appends): (u64, bool),
        data: &[u8],
        timeout: &Patience,
    ) -> Result<RoomFor, FsError> {
        if let Some(room) = self.all_room(handle.ino(), Resource::Bytes, data.len(), timeout).await? {
            return Ok(RoomFor::Reserved(room));
        }
        if !appends && let written @ 1.. = self.write_over(handle, offset, data, timeout).await? {
            return Ok(RoomFor::Written(written));
        }
        match self.volume(handle.ino()).client().ask_for_room(Resource::Bytes, data.len(), true, timeout).await? {
            (Some(room), _) => Ok(RoomFor::Reserved(room)),
            (None, _) => Err(FsError::QuotaExceeded),
        }
    }

    /// Room for an inode, if there is any.
    pub(super) async fn room_to_make(&self, dir: Ino, timeout: &Patience) -> Result<InodeReservation, FsError> {
        match self.all_room(dir, Resource::Inodes, 1, timeout).await {
            Ok(room) => Ok(room.map_or(InodeReservation::Missing, InodeReservation::Found)),
            // Where the name is taken, that is what the program is to be told.
            Err(error) if error.is(Refusal::NoSpace) => Ok(InodeReservation::Missing),
            Err(error) => Err(error),
        }
    }

    /// As much room as is asked for, or none.
    async fn all_room(
        &self,
        ino: Ino,
        of: Resource,
        amount: usize,
        timeout: &Patience,
    ) -> Result<Option<Room>, FsError> {
        let mut wait = ASK_AGAIN;
        let mut has_sent = of == Resource::Inodes;
        let volume = self.volume(ino);
        loop {
            let (room, more) = volume.client().ask_for_room(of, amount, false, timeout).await?;
            if let Some(room) = room.filter(|room| room.amount() == amount) {
                return Ok(Some(room));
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
            if !more || wait > ASK_AGAIN_MAX {
                return Ok(None);
            }
            timeout.wait(tokio::time::sleep(wait)).await?;
            wait *= 2;
        }
    }

    /// Writes over what a file has, as far as that adds nothing that does not fit: says how much that is.
    async fn write_over(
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
        let hole = volume.reader().seek_before(handle, offset..end, Seek::Hole, timeout).await?;
        let len = (hole.filter(|hole| offset < *hole && *hole < end).ok_or(refused)? - offset) as usize;
        volume.writer().write_through(handle, offset, &data[..len], check_locks, timeout).await.map(|()| len)
    }
}
