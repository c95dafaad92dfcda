//! A link made of two TUN devices and a thread that carries packets between them, for kernels without netem.
//!
//! The devices accept batches of TCP segments (GSO), so the thread stays cheap even in a debug build. TCP still counts
//! its windows in segments of the [`super::MTU`].

use super::namespace::Namespace;
use super::{Conditions, MAX_QUEUE_DELAY};
use crate::tree::Random;
use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

/// `struct virtio_net_hdr`, which precedes each packet and describes its batch.
const VIRTIO_HEADER_BYTES: usize = 10;
const MAX_PACKET_BYTES: usize = VIRTIO_HEADER_BYTES + (64 << 10);
/// The IP and TCP headers of a segment, with timestamps.
const SEGMENT_HEADER_BYTES: usize = 52;
const MAX_BYTES_IN_FLIGHT: usize = 128 << 20;
/// The packets read from one device before the other gets its turn.
const MAX_READS: usize = 256;
/// The shortest pause between two passes, so that a busy link does not wake the thread for every packet.
const TICK: Duration = Duration::from_micros(250);
/// How soon an idle thread notices that its relay was dropped.
const IDLE_WAIT: Duration = Duration::from_millis(200);

/// Dropping it ends the thread, which removes the devices.
pub struct Relay(Arc<Mutex<Conditions>>);

impl Relay {
    pub fn join(one: &Namespace, other: &Namespace, device: &str) -> Result<Relay> {
        let open = || open_tun(device).context("cannot create a TUN device, and the kernel has no netem");
        let (devices, relay) = ([one.run(open)?, other.run(open)?], Relay(Arc::default()));
        let conditions = Arc::downgrade(&relay.0);
        thread::Builder::new().name("link".into()).spawn(move || carry(&devices, &conditions))?;
        Ok(relay)
    }

    pub fn set(&self, conditions: Conditions) {
        *self.0.lock().expect("no holder panics") = conditions;
    }
}

fn open_tun(name: &str) -> io::Result<File> {
    let tun = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    let ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: `ifreq` is plain data, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_flags = ifru_flags;
    request.ifr_name.iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte as libc::c_char);
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: the first call takes an `ifreq`, which outlives it, and the second an integer.
    let has_failed = unsafe {
        libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, &raw mut request) < 0
            || libc::ioctl(tun.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) < 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(tun) }
}

fn carry([one, other]: &[File; 2], conditions: &Weak<Mutex<Conditions>>) {
    // Waiting for a core would add to the delay. The link still works if the priority is refused.
    let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -15);
    let mut directions = [Direction::new(one, other, 1), Direction::new(other, one, 2)];
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    while let Some(conditions) = conditions.upgrade().map(|shared| *shared.lock().expect("no holder panics")) {
        for direction in &mut directions {
            direction.receive(&mut buffer, &conditions);
            direction.deliver();
        }
        thread::sleep(TICK);
        let next = directions.iter().filter_map(|direction| Some(direction.in_flight.front()?.0)).min();
        let wait = next.map_or(IDLE_WAIT, |due| due.saturating_duration_since(Instant::now()));
        // An interrupted wait only makes the next pass early.
        let _ =
            poll(&mut [one, other].map(|tun| PollFd::new(tun, PollFlags::IN)), Timespec::try_from(wait).ok().as_ref());
    }
}

struct Direction<'a> {
    from: &'a File,
    to: &'a File,
    /// Packets with their times of arrival, in the order of sending.
    in_flight: VecDeque<(Instant, Vec<u8>)>,
    bytes_in_flight: usize,
    /// When the rate limit has let the last queued packet pass.
    free_at: Instant,
    random: Random,
}

impl<'a> Direction<'a> {
    fn new(from: &'a File, to: &'a File, seed: u64) -> Direction<'a> {
        let (free_at, random) = (Instant::now(), Random::new(seed));
        Direction { from, to, in_flight: VecDeque::new(), bytes_in_flight: 0, free_at, random }
    }

    fn receive(&mut self, buffer: &mut [u8], conditions: &Conditions) {
        let (delay, loss_ppm) = (conditions.round_trip / 2, (conditions.loss_percent * 1e4) as u64);
        for _ in 0..MAX_READS {
            let Ok(len) = self.from.read(buffer) else { return };
            let (packet, now) = (&buffer[..len], Instant::now());
            let is_full = self.free_at > now + MAX_QUEUE_DELAY || self.bytes_in_flight > MAX_BYTES_IN_FLIGHT;
            if is_full || self.random.below(1_000_000) < loss_ppm {
                continue;
            }
            self.free_at = self.free_at.max(now);
            if let Some(rate) = conditions.rate {
                self.free_at += Duration::from_secs_f64(wire_bytes(packet) as f64 / rate);
            }
            self.bytes_in_flight += len;
            self.in_flight.push_back((self.free_at + delay, packet.to_vec()));
        }
    }

    fn deliver(&mut self) {
        let now = Instant::now();
        while let Some((_, packet)) = self.in_flight.pop_front_if(|(due, _)| *due <= now) {
            self.bytes_in_flight -= packet.len();
            // A device that is not up yet loses the packet.
            let _ = self.to.write(&packet);
        }
    }
}

/// The size of a batch once each of its segments has its own headers.
fn wire_bytes(packet: &[u8]) -> usize {
    let (ip_bytes, segment_bytes) = (packet.len() - VIRTIO_HEADER_BYTES, u16::from_ne_bytes([packet[4], packet[5]]));
    let further_segments = ip_bytes.saturating_sub(SEGMENT_HEADER_BYTES + 1).checked_div(segment_bytes.into());
    ip_bytes + further_segments.unwrap_or(0) * SEGMENT_HEADER_BYTES
}
