//! The kernel's counters of one TCP connection.

use super::Direction;
use crate::connection::growth::{Flow, MIN_ROUND_TRIP};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

/// The start of Linux's `struct tcp_info`. glibc's definition lacks the byte counters. Fields that an older kernel
/// lacks stay zero.
#[derive(Default)]
#[repr(C)]
pub struct TcpInfo {
    pub state: u8,
    _flags: [u8; 7],
    _timeouts_and_segments: [u32; 9],
    /// The times since data last left and arrived.
    pub last_sent_ms: u32,
    _last_ack_sent_ms: u32,
    pub last_received_ms: u32,
    _last_ack_and_sizes: [u32; 3],
    /// The smoothed round trip of sent data, and the receiver's estimate of it.
    send_rtt_us: u32,
    _variance_and_windows: [u32; 5],
    receive_rtt_us: u32,
    _receive_space: u32,
    retransmissions: u32,
    _pacing_rates: [u64; 2],
    pub bytes_acked: u64,
    pub bytes_received: u64,
    _segments_out: u32,
    segments_in: u32,
    pub notsent_bytes: u32,
    min_rtt_us: u32,
    _delivery: [u64; 9],
    out_of_order_packets: u32,
    pub peer_window_bytes: u32,
}

impl TcpInfo {
    pub const ESTABLISHED: u8 = 1;
    const CLOSE: u8 = 7;
    const CLOSE_WAIT: u8 = 8;

    /// `None` if the kernel lacks the counters, or leaves them at zero as some sandboxes do.
    pub fn of(socket: &OwnedFd) -> Option<TcpInfo> {
        let (mut info, mut length) = (TcpInfo::default(), size_of::<TcpInfo>() as libc::socklen_t);
        // SAFETY: the kernel writes at most `length` bytes, and every bit pattern is a valid `TcpInfo`.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, (&raw mut info).cast(), &mut length)
        };
        (result == 0 && (info.state != TcpInfo::ESTABLISHED || info.segments_in > 0)).then_some(info)
    }

    /// The end of the stream counts as one byte.
    pub fn has_reply(&self) -> bool {
        self.bytes_received > 1
    }

    /// Whether the peer has completed the handshake, which counts as one byte, and then closed without a reply.
    pub fn is_rejected(&self) -> bool {
        self.bytes_acked > 0 && !self.has_reply() && [TcpInfo::CLOSE, TcpInfo::CLOSE_WAIT].contains(&self.state)
    }

    /// The traffic since the connection opened.
    pub fn flow(&self, direction: Direction) -> Flow {
        let round_trip = Duration::from_micros(self.min_rtt_us.into());
        let [sent, received] = [self.last_sent_ms, self.last_received_ms].map(|ms| Duration::from_millis(ms.into()));
        let (bytes, is_backlogged, rtt_us, losses) = match direction {
            Direction::Up => (self.bytes_acked, self.notsent_bytes > 0, self.send_rtt_us, self.retransmissions),
            Direction::Down => {
                // A reply is still arriving two round trips after its request.
                let is_arriving = sent >= received + 2 * round_trip && received <= 2 * round_trip;
                (self.bytes_received, is_arriving, self.receive_rtt_us, self.out_of_order_packets)
            }
        };
        let is_queueing = Duration::from_micros(rtt_us.into()) > round_trip * 5 / 4 + MIN_ROUND_TRIP;
        Flow { bytes, round_trip, is_backlogged, is_queueing, has_loss: losses > 0 }
    }
}

#[test]
fn the_fields_are_where_linux_puts_them() {
    use std::mem::offset_of;
    let round_trips =
        [offset_of!(TcpInfo, send_rtt_us), offset_of!(TcpInfo, receive_rtt_us), offset_of!(TcpInfo, min_rtt_us)];
    assert_eq!(round_trips, [68, 92, 148]);
    assert_eq!([offset_of!(TcpInfo, bytes_acked), offset_of!(TcpInfo, peer_window_bytes)], [120, 228]);
}
