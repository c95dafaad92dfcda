//! The frames on a socket to Python: two little-endian `u32` lengths, a JSON header and a payload.
//!
//! A request gets any number of frames with the key `part`, and then one with `done` or `error`.

use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recv, recvmsg};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Enough for the paths of a million files.
const MAX_REQUEST_BYTES: usize = 256 << 20;
const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Channel(UnixStream);

impl Channel {
    pub fn new(socket: UnixStream) -> Channel {
        Channel(socket)
    }

    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<(T, Vec<u8>)> {
        let mut lengths = [[0; 4]; 2];
        (&self.0).read_exact(lengths.as_flattened_mut())?;
        let [header, payload] = lengths.map(|length| u32::from_le_bytes(length) as usize);
        if header.max(payload) > MAX_REQUEST_BYTES {
            return Err(io::Error::other("the request is too large; pass fewer paths at once"));
        }
        let (mut header, mut payload) = (vec![0; header], vec![0; payload]);
        (&self.0).read_exact(&mut header)?;
        (&self.0).read_exact(&mut payload)?;
        Ok((serde_json::from_slice(&header)?, payload))
    }

    /// The local file that Python passes after a request.
    pub fn receive_file(&self) -> io::Result<File> {
        Ok(receive_descriptor(&self.0)?.ok_or(Errno::MFILE)?.into())
    }

    pub fn send(&self, header: &Value, payload: &[u8]) -> io::Result<()> {
        let header = header.to_string();
        let lengths = [header.len(), payload.len()].map(|length| (length as u32).to_le_bytes());
        (&self.0).write_all(&[lengths.as_flattened(), header.as_bytes()].concat())?;
        (&self.0).write_all(payload)
    }

    /// Sends a part. That fails only if the socket is closed, which cancels the request.
    pub fn report(&self, part: &Value) {
        let _ = self.send(&json!({ "part": part }), &[]);
    }

    /// Whether Python has sent its next request, or closed the socket.
    pub fn is_cancelled(&self) -> bool {
        recv(&self.0, &mut [0u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT).is_ok()
    }

    /// Completes once Python has stopped waiting for the current request.
    pub async fn cancelled(&self) {
        while !self.is_cancelled() {
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }
    }
}

/// Receives one byte and the descriptor that comes with it. `None` if this process has too many open.
pub fn receive_descriptor(socket: impl AsFd) -> Result<Option<OwnedFd>, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut passed = RecvAncillaryBuffer::new(&mut space);
    if recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut passed, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
        return Err(Errno::PIPE);
    }
    let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = passed.drain().next() else { return Ok(None) };
    Ok(descriptors.next())
}

/// Sends content as parts, until Python sends its next request. That cancels a read-ahead after a seek.
impl Write for &Channel {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        if self.is_cancelled() {
            return Err(io::Error::other("the read was cancelled"));
        }
        self.send(&json!({ "part": null }), content).map(|()| content.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
