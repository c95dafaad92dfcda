//! Tracks the sockets of one librdkafka client.
//!
//! librdkafka counts only complete replies, so only the kernel can tell a slow link from a dead one.

use crate::log::connection::Traffic;
use rustix::net::{Shutdown, sockopt};
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Keeps a router's mapping alive. Linux would send its first probe after two hours.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Gives up a dead address after about 8 s, although a broker that has queued the connection gets longer.
const SYN_RETRIES: libc::c_int = 2;

#[derive(Default)]
pub(super) struct Sockets(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each open socket, with the counters that were last added to `traffic`.
    open: BTreeMap<RawFd, (OwnedFd, TcpInfo)>,
    traffic: Traffic,
    is_tracking: bool,
    is_shut_down: bool,
}

impl Sockets {
    /// Until this is called, the client counts as connected.
    pub fn start_tracking(&self) {
        self.state().is_tracking = true;
    }

    /// Owns the socket until [`Sockets::close`]. Refuses it after [`Sockets::shut_down`].
    pub fn add(&self, socket: OwnedFd) -> Option<RawFd> {
        let (fd, retries) = (socket.as_raw_fd(), SYN_RETRIES);
        // The connection also works without these options.
        let _ = sockopt::set_tcp_keepidle(&socket, KEEPALIVE_IDLE);
        let _ = sockopt::set_tcp_keepintvl(&socket, KEEPALIVE_INTERVAL);
        let length = size_of_val(&retries) as libc::socklen_t;
        // SAFETY: the socket is open, and the pointer and length describe `retries`.
        unsafe { libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_SYNCNT, (&raw const retries).cast(), length) };
        let mut state = self.state();
        if state.is_shut_down {
            return None;
        }
        state.open.insert(fd, (socket, TcpInfo::default()));
        Some(fd)
    }

    pub fn close(&self, fd: RawFd) {
        // The kernel would go on sending an abandoned request, in competition with its retry.
        if let Some((socket, info)) = self.refreshed().open.remove(&fd)
            && info.notsent_bytes > 0
        {
            let _ = sockopt::set_socket_linger(&socket, Some(Duration::ZERO));
        }
    }

    /// Ends all traffic of a client that cannot be destroyed yet.
    pub fn shut_down(&self) {
        let mut state = self.state();
        state.is_shut_down = true;
        for (socket, _) in state.open.values() {
            // This fails only if the connection has ended already.
            let _ = rustix::net::shutdown(socket, Shutdown::Both);
        }
    }

    /// The traffic since the previous call.
    pub fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.refreshed().traffic)
    }

    pub fn is_connected(&self) -> bool {
        self.refreshed().traffic.ready > 0
    }

    /// Whether a broker's machine has accepted a connection on which the broker has not replied yet.
    pub fn is_queued(&self) -> bool {
        self.refreshed().open.values().any(|(_, info)| info.state == TcpInfo::ESTABLISHED && info.bytes_received == 0)
    }

    fn refreshed(&self) -> MutexGuard<'_, State> {
        let mut state = self.state();
        let State { open, traffic, is_tracking, .. } = &mut *state;
        traffic.pending = 0;
        for (socket, before) in open.values_mut() {
            let Some(info) = TcpInfo::of(socket) else { continue };
            traffic.pending += usize::from(!info.has_reply());
            traffic.has_connected |= info.has_reply() && !before.has_reply();
            traffic.received_bytes += info.bytes_received.saturating_sub(before.bytes_received);
            traffic.sent_bytes += info.bytes_acked.saturating_sub(before.bytes_acked);
            *before = info;
        }
        traffic.ready = if *is_tracking { open.len() - traffic.pending } else { 1 };
        state
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The start of Linux's `struct tcp_info`. glibc's definition lacks the byte counters.
#[derive(Default)]
#[repr(C)]
struct TcpInfo {
    state: u8,
    _flags: [u8; 7],
    _timers_and_rates: [u64; 14],
    bytes_acked: u64,
    bytes_received: u64,
    _segments_out: u32,
    segments_in: u32,
    notsent_bytes: u32,
    _min_rtt: u32,
}

impl TcpInfo {
    const ESTABLISHED: u8 = 1;

    /// `None` if the kernel lacks the counters, or leaves them at zero as some sandboxes do.
    fn of(socket: &OwnedFd) -> Option<TcpInfo> {
        let (mut info, mut length) = (TcpInfo::default(), size_of::<TcpInfo>() as libc::socklen_t);
        // SAFETY: the kernel writes at most `length` bytes, and every bit pattern is a valid `TcpInfo`.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length)
        };
        (result == 0 && (info.state != TcpInfo::ESTABLISHED || info.segments_in > 0)).then_some(info)
    }

    /// The end of the stream counts as one byte.
    fn has_reply(&self) -> bool {
        self.bytes_received > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_connection_is_pending_until_bytes_arrive() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let sockets = Sockets::default();
        sockets.start_tracking();
        let fd = sockets.add(stream.try_clone().unwrap().into()).unwrap();
        assert_eq!(sockopt::tcp_keepidle(&stream), Ok(KEEPALIVE_IDLE));
        assert!(sockets.is_queued() && !sockets.is_connected());

        let (mut broker, _) = listener.accept().unwrap();
        broker.write_all(&[0; 1000]).unwrap();
        stream.read_exact(&mut [0; 1000]).unwrap();
        assert!(!sockets.is_queued() && sockets.is_connected());
        sockets.close(fd);
        let traffic = sockets.take_traffic();
        assert_eq!((traffic.ready, traffic.has_connected, traffic.received_bytes), (0, true, 1000));
        assert_eq!(sockets.take_traffic().received_bytes, 0);

        sockets.shut_down();
        assert_eq!(sockets.add(stream.into()), None);
    }
}
