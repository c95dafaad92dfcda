//! The protocol and the server loop of all local sockets: those of mounts, syncs, login helpers and the Python package.
//!
//! A message is one line of JSON. If a payload follows the line, its length and a space come first. Each connection has
//! a thread, and every call blocks.

use kfs_base::mutex::lock;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, Shutdown, recv, shutdown};
use rustix::process::Pid;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A [`Server`] closes further connections at once.
pub const MAX_CONNECTIONS: usize = 256;
/// How long a server waits for a request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The default limit on a line, and on a payload.
pub const MAX_MESSAGE_BYTES: usize = 16 << 20;
const PEEK_BYTES: usize = 4096;
const HANG_UP_POLL: Duration = Duration::from_millis(20);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// One end of a connection. Any thread may send, but only one may receive.
#[derive(Debug)]
pub struct Channel {
    stream: UnixStream,
    sending: Mutex<()>,
    max_bytes: usize,
}

/// Serves a listening socket until it is dropped. Open connections continue.
#[derive(Debug)]
pub struct Server(Arc<UnixListener>);

/// The process at the other end of a socket.
pub(crate) struct Peer {
    pub uid: u32,
    /// `None` if it runs in a pid namespace that this process cannot see.
    pub pid: Option<Pid>,
}

impl Peer {
    pub fn of(socket: &impl AsFd) -> io::Result<Peer> {
        // rustix fails for the pid 0 that Linux reports then.
        let peer = nix::sys::socket::getsockopt(socket, nix::sys::socket::sockopt::PeerCredentials)?;
        Ok(Peer { uid: peer.uid(), pid: Pid::from_raw(peer.pid()) })
    }
}

impl Channel {
    pub fn new(stream: UnixStream) -> Channel {
        Channel { stream, sending: Mutex::default(), max_bytes: MAX_MESSAGE_BYTES }
    }

    pub fn with_limit(self, max_bytes: usize) -> Channel {
        Channel { max_bytes, ..self }
    }

    pub fn send(&self, message: &impl Serialize) -> io::Result<()> {
        self.send_with(message, &[])
    }

    pub fn send_with(&self, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
        let mut line = if payload.is_empty() { Vec::new() } else { format!("{} ", payload.len()).into_bytes() };
        serde_json::to_writer(&mut line, message)?;
        line.push(b'\n');
        let _sending = lock(&self.sending);
        (&self.stream).write_all(&line)?;
        (&self.stream).write_all(payload)
    }

    /// Receives a message that has no payload.
    pub fn receive<T: DeserializeOwned>(&self, timeout: Duration) -> io::Result<T> {
        Ok(self.receive_with(Some(timeout))?.0)
    }

    /// Fails with `TimedOut`, with `InvalidData`, or as the connection ends. It cannot be used after a failure.
    pub fn receive_with<T: DeserializeOwned>(&self, timeout: Option<Duration>) -> io::Result<(T, Vec<u8>)> {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let mut line = Vec::new();
        // A buffered reader would swallow a descriptor that follows the message.
        while !line.ends_with(b"\n") {
            let mut buffer = [0; PEEK_BYTES];
            let available = self.read(&mut buffer, RecvFlags::PEEK, deadline)?;
            let len = buffer[..available].iter().position(|byte| *byte == b'\n').map_or(available, |end| end + 1);
            let len = self.read(&mut buffer[..len], RecvFlags::empty(), deadline)?;
            line.extend_from_slice(&buffer[..len]);
            self.check_size(line.len())?;
        }
        let digits = line.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let (length, json) = line.split_at(digits);
        let length = if digits == 0 { 0 } else { serde_json::from_slice(length)? };
        self.check_size(length)?;
        let (mut payload, mut filled) = (vec![0; length], 0);
        while filled < length {
            filled += self.read(&mut payload[filled..], RecvFlags::empty(), deadline)?;
        }
        Ok((serde_json::from_slice(json)?, payload))
    }

    /// Whether the peer has hung up, or has sent its next message.
    pub fn has_input(&self) -> bool {
        recv(&self.stream, &mut [0u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT).err() != Some(Errno::AGAIN)
    }

    /// Waits until [`Channel::has_input`], and returns whether that came in time.
    pub fn await_input(&self, timeout: Duration) -> bool {
        let peeked = self.read(&mut [0; 1], RecvFlags::PEEK, Some(Instant::now() + timeout));
        !peeked.is_err_and(|error| matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock))
    }

    /// Runs `work` on `runtime`, and calls `tick` meanwhile. Cancels it if the peer stops waiting.
    pub fn wait_for<T: Send + 'static>(
        &self,
        runtime: &Handle,
        work: impl Future<Output = T> + Send + 'static,
        mut tick: impl FnMut(),
    ) -> io::Result<T> {
        let (sender, result) = mpsc::channel();
        let task = runtime.spawn(async move { drop(sender.send(work.await)) });
        loop {
            match result.recv_timeout(HANG_UP_POLL) {
                Ok(result) => return Ok(result),
                Err(RecvTimeoutError::Timeout) if !self.has_input() => tick(),
                Err(_) => break,
            }
        }
        task.abort();
        Err(ErrorKind::ConnectionAborted.into())
    }

    /// Ends the calls of all threads. The peer still gets what was sent.
    pub fn hang_up(&self) {
        let _ = shutdown(&self.stream, Shutdown::Both);
    }

    pub fn peer_uid(&self) -> Option<u32> {
        Some(Peer::of(&self.stream).ok()?.uid)
    }

    fn read(&self, buffer: &mut [u8], flags: RecvFlags, deadline: Option<Instant>) -> io::Result<usize> {
        loop {
            match recv(&self.stream, &mut *buffer, flags | RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok((len, _)) => return Ok(len),
                Err(Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            if left.is_some_and(|left| left.is_zero()) {
                return Err(ErrorKind::TimedOut.into());
            }
            let timeout = left.and_then(|left| Timespec::try_from(left).ok());
            // After an interruption, the loop tries again.
            let _ = poll(&mut [PollFd::new(&self.stream, PollFlags::IN)], timeout.as_ref());
        }
    }

    fn check_size(&self, bytes: usize) -> io::Result<()> {
        match bytes <= self.max_bytes {
            true => Ok(()),
            false => Err(io::Error::new(ErrorKind::InvalidData, "the message is too long")),
        }
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }
}

impl Server {
    /// Admits only `uid` and root, whatever the socket's mode says.
    pub fn start(
        listener: UnixListener,
        uid: u32,
        answer: impl Fn(Channel) -> io::Result<()> + Send + Sync + 'static,
    ) -> io::Result<Server> {
        let listener = Arc::new(listener);
        let server = Server(Arc::clone(&listener));
        let is_admitted = move |channel: &Channel| channel.peer_uid().is_some_and(|peer| peer == uid || peer == 0);
        let channels = std::iter::from_fn(move || accept(&listener)).filter(is_admitted);
        let run = move || serve(channels, MAX_CONNECTIONS, answer);
        std::thread::Builder::new().name("kfs-accept".to_owned()).spawn(run)?;
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = shutdown(&*self.0, Shutdown::Both);
    }
}

/// Answers each channel on a thread of its own. Closes it if `limit` are open, or if no thread can start.
pub fn serve(
    channels: impl Iterator<Item = Channel>,
    limit: usize,
    answer: impl Fn(Channel) -> io::Result<()> + Send + Sync + 'static,
) {
    let answer = Arc::new(answer);
    for channel in channels.filter(|_| Arc::strong_count(&answer) <= limit) {
        let answer = Arc::clone(&answer);
        let run = move || answer(channel).unwrap_or_else(|error| tracing::debug!("a local connection ended: {error}"));
        let _ = std::thread::Builder::new().name("kfs-socket".to_owned()).spawn(run);
    }
}

/// `None` once the listener is shut down.
fn accept(listener: &UnixListener) -> Option<Channel> {
    loop {
        match listener.accept() {
            Ok((stream, _)) => return Some(Channel::new(stream)),
            Err(error) if error.kind() == ErrorKind::InvalidInput => return None,
            // The process is probably out of descriptors until some are closed.
            Err(_) => std::thread::sleep(ACCEPT_RETRY),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Channel, UnixStream) {
        let (near, far) = UnixStream::pair().unwrap();
        (Channel::new(near), far)
    }

    #[test]
    fn messages_keep_their_payloads_and_their_order() {
        let (near, far) = pair();
        let (long, payload) = ("x\n".repeat(10_000), vec![b'\n'; 1 << 20]);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let far = Channel::new(far);
                far.send_with(&long, &payload).unwrap();
                far.send(&"last").unwrap();
            });
            assert!(near.receive_with::<String>(None).unwrap() == (long.clone(), payload.clone()));
            assert_eq!(near.receive::<String>(IDLE_TIMEOUT).unwrap(), "last");
        });
        assert_eq!(near.receive::<String>(IDLE_TIMEOUT).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }

    #[test]
    fn bad_input_fails_without_a_large_allocation() {
        let long = "x".repeat(200);
        for (input, kind) in [
            ("99999999999 null\n", ErrorKind::InvalidData),
            ("999999999999999999999999 null\n", ErrorKind::InvalidData),
            (long.as_str(), ErrorKind::InvalidData),
            ("nonsense\n", ErrorKind::InvalidData),
            ("5 null\nabc", ErrorKind::TimedOut),
        ] {
            let (near, mut far) = pair();
            far.write_all(input.as_bytes()).unwrap();
            assert_eq!(near.with_limit(100).receive::<()>(Duration::ZERO).unwrap_err().kind(), kind, "{input}");
        }
    }

    #[test]
    fn a_hang_up_cancels_the_work() {
        let (runtime, (near, far)) = (tokio::runtime::Runtime::new().unwrap(), pair());
        let (running, ended) = mpsc::channel::<()>();
        let work = async move {
            let _running = running;
            std::future::pending::<()>().await;
        };
        let mut far = Some(far);
        assert!(near.wait_for(runtime.handle(), work, || drop(far.take())).is_err());
        assert_eq!(ended.recv_timeout(IDLE_TIMEOUT), Err(RecvTimeoutError::Disconnected));
    }

    #[test]
    fn connections_beyond_the_limit_are_closed() {
        let (channels, peers): (Vec<_>, Vec<_>) = (0..3).map(|_| pair()).unzip();
        serve(channels.into_iter(), 2, |channel| channel.send(&channel.receive::<String>(IDLE_TIMEOUT)?));
        let echo = |peer: Channel| peer.send(&"hi").and_then(|()| peer.receive::<String>(IDLE_TIMEOUT)).is_ok();
        assert_eq!(Vec::from_iter(peers.into_iter().map(Channel::new).map(echo)), [true, true, false]);
    }
}
