//! Tracks the sockets of one librdkafka client.
//!
//! librdkafka counts only complete replies, so only the kernel can tell a slow link from a dead one.

pub(crate) mod budget;
pub(crate) mod client;
pub mod incidents;
pub(crate) mod native;
mod tcp_info;
pub(crate) mod warm_up;

use crate::connection::growth::Flow;
use crate::connection::{TRANSFER_BYTES, Traffic};
use kfs_base::mutex::lock;
use rustix::net::{Shutdown, sockopt};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tcp_info::TcpInfo;

/// Keeps a router's mapping alive. Linux would send its first probe after two hours.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Gives up a dead address after about 8 s, although a broker that has queued the connection gets longer.
const SYN_RETRIES: libc::c_int = 2;
/// Longer than librdkafka's pause between attempts, so that a broker that stays down counts as failed throughout.
const FAILURE_LIFETIME: Duration = Duration::from_secs(2);
/// Longer than the pauses between the fetches of a consumer.
const SURPLUS_AFTER_MS: u32 = 5000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Direction {
    Up,
    Down,
}

#[derive(Default)]
pub(crate) struct Sockets(Mutex<State>);

#[derive(Default)]
struct State {
    open: BTreeMap<RawFd, Socket>,
    /// The addresses to which the client may not connect.
    blocked: BTreeSet<String>,
    /// The addresses whose latest connection has failed, and when.
    failed: BTreeMap<String, Instant>,
    /// When a broker last accepted a connection and closed it without a reply, as Kafka does at its connection limit.
    rejected_at: Option<Instant>,
    /// The number of connections that have ever had a reply.
    replied: usize,
    /// The addresses whose connection was once closed as surplus.
    pruned: BTreeSet<String>,
    traffic: Traffic,
    /// The bytes in each [`Direction`] since the last [`Sockets::take_flow`].
    flow_bytes: [u64; 2],
    is_tracking: bool,
    is_shut_down: bool,
}

struct Socket {
    fd: OwnedFd,
    /// The broker's HOST:PORT.
    address: String,
    /// The counters that were last added to the traffic.
    info: TcpInfo,
    /// Since when a reply is outstanding without progress, and the bytes that had been sent by then.
    waiting: Option<(Instant, u64)>,
}

impl Socket {
    fn update(&mut self, info: TcpInfo) {
        let is_waiting = !info.has_reply() || info.last_received_ms > info.last_sent_ms;
        let is_stuck = |&(_, sent_bytes): &(Instant, u64)| {
            info.bytes_received == self.info.bytes_received && info.bytes_acked < sent_bytes + TRANSFER_BYTES
        };
        let since = ago(if info.has_reply() { info.last_sent_ms } else { 0 });
        self.waiting = is_waiting.then(|| self.waiting.filter(is_stuck).unwrap_or((since, info.bytes_acked)));
        self.info = info;
    }
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn address(host: &str, port: impl Display) -> String {
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn ago(ms: u32) -> Instant {
    let now = Instant::now();
    now.checked_sub(Duration::from_millis(ms.into())).unwrap_or(now)
}

impl Sockets {
    /// Until this is called, the client counts as connected.
    pub fn start_tracking(&self) {
        lock(&self.0).is_tracking = true;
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
        let mut state = lock(&self.0);
        if state.is_shut_down {
            return None;
        }
        state.open.insert(fd, Socket { fd: socket, address: String::new(), info: TcpInfo::default(), waiting: None });
        Some(fd)
    }

    /// Records the socket's broker. Returns whether it may connect there.
    pub fn admit(&self, fd: RawFd, address: String) -> bool {
        let mut state = lock(&self.0);
        let is_allowed = !state.blocked.contains(&address);
        state.open.entry(fd).and_modify(|socket| socket.address = address);
        is_allowed
    }

    pub fn close(&self, fd: RawFd) {
        let mut state = self.refreshed();
        let Some(socket) = state.open.remove(&fd) else { return };
        // The kernel would go on sending an abandoned request, in competition with its retry.
        if socket.info.notsent_bytes > 0 {
            let _ = sockopt::set_socket_linger(&socket.fd, Some(Duration::ZERO));
        }
        if socket.info.is_rejected() && !state.is_shut_down && !state.blocked.contains(&socket.address) {
            state.rejected_at = Some(Instant::now());
        }
        let has_timed_out = socket.waiting.is_some_and(|(since, _)| since.elapsed() >= FAILURE_LIFETIME);
        if !socket.info.has_reply() || has_timed_out || state.blocked.contains(&socket.address) {
            state.failed.insert(socket.address, Instant::now());
        }
    }

    /// Ends and refuses connections to exactly these addresses. Returns whether any was open.
    pub fn block(&self, addresses: &BTreeSet<String>) -> bool {
        let mut state = lock(&self.0);
        state.blocked.clone_from(addresses);
        let blocked = state.open.values().filter(|socket| addresses.contains(&socket.address));
        blocked.filter(|socket| rustix::net::shutdown(&socket.fd, Shutdown::Both).is_ok()).count() > 0
    }

    /// Closes idle connections, except the one used last. While librdkafka connects to a leader, it also connects to
    /// random brokers and keeps those. Each address is closed only once: a client that returns there needs it.
    pub fn close_surplus(&self) {
        let mut state = self.refreshed();
        let State { open, pruned, .. } = &mut *state;
        let mut ready = Vec::from_iter(open.values().filter(|socket| socket.info.has_reply()));
        ready.sort_by_key(|socket| socket.info.last_received_ms);
        for socket in ready.into_iter().skip(1).filter(|socket| socket.waiting.is_none()) {
            if socket.info.last_received_ms >= SURPLUS_AFTER_MS && pruned.insert(socket.address.clone()) {
                let _ = rustix::net::shutdown(&socket.fd, Shutdown::Both);
            }
        }
    }

    /// The addresses at which a connection has just failed, or has made no progress for `reply_time`.
    pub fn unresponsive(&self, reply_time: Duration) -> BTreeSet<String> {
        let mut state = self.refreshed();
        let State { open, failed, .. } = &mut *state;
        // A failure lasts through the next attempt, so that reconnecting does not hide a hung broker.
        let is_retrying =
            |address: &String| open.values().any(|socket| socket.address == *address && !socket.info.has_reply());
        failed.retain(|address, at| at.elapsed() < FAILURE_LIFETIME || is_retrying(address));
        let silent =
            state.open.values().filter(|socket| socket.waiting.is_some_and(|(since, _)| since.elapsed() >= reply_time));
        silent.map(|socket| &socket.address).chain(state.failed.keys()).cloned().collect()
    }

    /// The time and address of the latest reply on an open connection.
    pub fn latest_reply(&self) -> Option<(Instant, String)> {
        let state = self.refreshed();
        let ready = state.open.values().filter(|socket| socket.info.has_reply());
        ready.map(|socket| (ago(socket.info.last_received_ms), socket.address.clone())).max()
    }

    pub fn has_had_reply(&self) -> bool {
        let state = self.refreshed();
        state.replied + state.traffic.ready > 0
    }

    /// Whether the client has had a reply after its first connection, and so knows the cluster's brokers.
    pub fn has_left_bootstrap(&self) -> bool {
        self.refreshed().replied > 1
    }

    /// Whether an attempt has just failed, and no other is in progress.
    pub fn have_all_failed(&self) -> bool {
        let state = lock(&self.0);
        state.open.is_empty() && !state.failed.is_empty()
    }

    /// Whether a broker has just closed a new connection without a reply.
    pub fn is_rejected(&self) -> bool {
        lock(&self.0).rejected_at.is_some_and(|at| at.elapsed() < FAILURE_LIFETIME)
    }

    /// Ends all traffic of a client that cannot be destroyed yet.
    pub fn shut_down(&self) {
        let mut state = lock(&self.0);
        state.is_shut_down = true;
        for socket in state.open.values() {
            // This fails only if the connection has ended already.
            let _ = rustix::net::shutdown(&socket.fd, Shutdown::Both);
        }
    }

    pub fn is_shut_down(&self) -> bool {
        lock(&self.0).is_shut_down
    }

    /// The traffic since the previous call.
    pub fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.refreshed().traffic)
    }

    /// The bytes since the previous call, and the present state of the connection that has moved the most.
    pub fn take_flow(&self, direction: Direction) -> Flow {
        let mut state = self.refreshed();
        let bytes = std::mem::take(&mut state.flow_bytes[direction as usize]);
        let infos = state.open.values().map(|socket| &socket.info).filter(|info| info.has_reply());
        let flow = infos.map(|info| info.flow(direction)).max_by_key(|flow| (flow.is_backlogged, flow.bytes));
        Flow { bytes, ..flow.unwrap_or_default() }
    }

    /// The round trip to the most distant broker that has replied.
    pub fn round_trip(&self) -> Option<Duration> {
        let state = self.refreshed();
        let ready = state.open.values().filter(|socket| socket.info.has_reply());
        ready.map(|socket| socket.info.flow(Direction::Up).round_trip).max()
    }

    /// The largest receive window that a broker offers. 0 before Linux 5.4.
    pub fn peer_window_bytes(&self) -> u32 {
        self.refreshed().open.values().map(|socket| socket.info.peer_window_bytes).max().unwrap_or(0)
    }

    pub fn is_connected(&self) -> bool {
        self.refreshed().traffic.ready > 0
    }

    /// Whether a broker's machine has accepted a connection on which the broker has not replied yet.
    pub fn is_queued(&self) -> bool {
        self.refreshed()
            .open
            .values()
            .any(|Socket { info, .. }| info.state == TcpInfo::ESTABLISHED && info.bytes_received == 0)
    }

    fn refreshed(&self) -> MutexGuard<'_, State> {
        let mut state = lock(&self.0);
        let State { open, traffic, flow_bytes, is_tracking, failed, replied, .. } = &mut *state;
        traffic.pending = 0;
        for socket in open.values_mut() {
            let Some(info) = TcpInfo::of(&socket.fd) else { continue };
            let before = &socket.info;
            traffic.pending += usize::from(!info.has_reply());
            if info.has_reply() && !before.has_reply() {
                traffic.has_connected = true;
                *replied += 1;
                failed.remove(&socket.address);
            }
            let received = info.bytes_received.saturating_sub(before.bytes_received);
            let sent = info.bytes_acked.saturating_sub(before.bytes_acked);
            traffic.received_bytes += received;
            traffic.sent_bytes += sent;
            flow_bytes[Direction::Down as usize] += received;
            flow_bytes[Direction::Up as usize] += sent;
            socket.update(info);
        }
        traffic.ready = if *is_tracking { open.len() - traffic.pending } else { 1 };
        state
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

    #[test]
    fn only_a_connection_that_the_broker_closes_without_a_reply_is_rejected() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let is_rejected = |reply: Option<&[u8]>| {
            let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let sockets = Sockets::default();
            let fd = sockets.add(stream.try_clone().unwrap().into()).unwrap();
            let (mut broker, _) = listener.accept().unwrap();
            if let Some(reply) = reply {
                broker.write_all(reply).unwrap();
                broker.shutdown(std::net::Shutdown::Both).unwrap();
                stream.read_to_end(&mut Vec::new()).unwrap();
            }
            sockets.close(fd);
            sockets.is_rejected()
        };
        assert!(is_rejected(Some(b"")));
        assert!(!is_rejected(Some(b"reply")) && !is_rejected(None));
    }
}
