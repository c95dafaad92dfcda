//! The ioctl with which `kfs warm` has a mount cache an open file.
//!
//! Plain reads would not do: the kernel may serve them from its own pages, and they do not tell what the mount kept.
//! An ioctl needs an open file, so the kernel checks the caller's permissions.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

/// One request covers this much of a file.
pub const STEP_BYTES: u64 = 1 << 20;
pub const COMMAND: u32 = libc::_IOWR::<Buffer>(b'k' as u32, 0xa1) as u32;

/// A request or a reply in MessagePack, padded with zeros.
type Buffer = [u8; 1024];

#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Request {
    Capacity,
    Fetch { offset: u64 },
    Check { offset: u64 },
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    Capacity(Capacity),
    Cached,
    Missing,
    Failed(String),
}

/// How much the cache can take without evicting any of it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Capacity {
    pub bytes: u64,
    pub chunks: u64,
    pub is_on_disk: bool,
}

/// `file` must be in a kfs mount.
pub fn call(file: &File, request: Request) -> io::Result<Reply> {
    let mut buffer = encode(&request).ok_or(io::ErrorKind::InvalidInput)?;
    // SAFETY: the command encodes the size of the buffer, and FUSE accesses no more than that.
    if unsafe { libc::ioctl(file.as_raw_fd(), COMMAND as libc::Ioctl, buffer.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    decode(&buffer).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

pub fn encode(message: &impl Serialize) -> Option<Buffer> {
    let mut buffer = [0; size_of::<Buffer>()];
    rmp_serde::encode::write(&mut buffer.as_mut_slice(), message).ok()?;
    Some(buffer)
}

pub fn decode<T: DeserializeOwned>(buffer: &[u8]) -> Option<T> {
    proto::msgpack::decode(buffer).ok()
}
