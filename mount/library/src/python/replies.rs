//! Extends [`Channel`] for Python with passed descriptors, and replies in parts.
//!
//! A request gets any number of messages with the key `part`, and then one with `done` or `error`.

use kfs_sys::socket::Channel;
use rustix::io::Errno;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use serde_json::{Value, json};
use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sends the parts of one reply, until Python sends its next request or closes the socket.
#[derive(Clone, Copy)]
pub struct Parts<'a>(pub &'a Channel);

impl Parts<'_> {
    pub fn send(self, part: &Value, payload: &[u8]) -> io::Result<()> {
        self.0.send_with(&json!({ "part": part }), payload)
    }

    /// [`Parts::send`] fails only if the socket is closed, which cancels the request.
    pub fn report(self, part: &Value) {
        let _ = self.send(part, &[]);
    }

    pub fn is_cancelled(self) -> bool {
        self.0.has_input()
    }

    pub async fn cancelled(self) {
        while !self.is_cancelled() {
            tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
        }
    }
}

/// The next request cancels a read-ahead after a seek.
impl Write for Parts<'_> {
    fn write(&mut self, content: &[u8]) -> io::Result<usize> {
        if self.is_cancelled() {
            return Err(io::Error::other("the read was cancelled"));
        }
        self.send(&Value::Null, content).map(|()| content.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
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
