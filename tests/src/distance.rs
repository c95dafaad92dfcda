//! A TCP proxy that simulates a slow link by adding delay and a rate limit in both directions.
//!
//! The proxy buffers the bytes in flight plus a router queue of [`MAX_QUEUE_DELAY`], and then stops reading from the
//! sender. All connections of one proxy share its rate, its counters and its [`Faults`].

mod faults;
mod frames;

pub use faults::Faults;

use anyhow::{Context, Result};
use faults::Control;
use frames::FrameCounter;
use kfs_base::mutex::lock;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// The send queue of a rate-limited link, measured in transmission time.
const MAX_QUEUE_DELAY: Duration = Duration::from_millis(50);
/// The size of one read. At most `MAX_PIECES` such reads are in flight.
const PIECE_BYTES: usize = 64 << 10;
const MAX_PIECES: usize = 1024;
/// The listen backlog of a Kafka broker.
const LISTEN_QUEUE: i32 = 50;
/// A reply this late and this small ends an idle consumer's poll. Any record would make it larger.
const EMPTY_POLL_WAIT: Duration = Duration::from_millis(450);
const EMPTY_POLL_BYTES: usize = 120;

/// The latency and bandwidth of a simulated link.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Distance {
    pub round_trip: Duration,
    /// Bytes a second in each direction; `None` has no limit.
    pub rate: Option<f64>,
}

impl Distance {
    /// For a proxy that only counts.
    pub const NONE: Distance = Distance { round_trip: Duration::ZERO, rate: None };

    pub fn of_ms(round_trip_ms: u64) -> Distance {
        Distance { round_trip: Duration::from_millis(round_trip_ms), rate: None }
    }

    /// The distance in `KFS_TEST_ROUND_TRIP_MS`.
    pub fn from_env() -> Option<Distance> {
        let value = std::env::var("KFS_TEST_ROUND_TRIP_MS").ok()?;
        Some(Distance::of_ms(value.parse().expect("KFS_TEST_ROUND_TRIP_MS must be a number of milliseconds")))
    }
}

/// The traffic of a proxy's clients.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Meaningful only for Kafka without TLS.
    pub requests: u64,
    /// The longest chain of exchanges in which each began after the previous one had ended, over all connections.
    /// TCP's handshakes and the polls of idle consumers do not count. Not for [`Distance::NONE`].
    pub round_trips: u64,
}

/// One direction of a link.
struct LinkDirection {
    distance: Distance,
    control: Arc<Control>,
    free_at: Mutex<Instant>,
    bytes: AtomicU64,
    frames: AtomicU64,
    /// The Lamport clock of the receiving side: the longest chain of one-way trips that has arrived there.
    hops: AtomicU64,
}

/// A delay proxy on a loopback port. Dropping it closes the listener but not the open connections.
pub struct DelayProxy {
    port: u16,
    stopped: Arc<AtomicBool>,
    control: Arc<Control>,
    /// Client to service, then service to client.
    directions: [Arc<LinkDirection>; 2],
    reported_hops: AtomicU64,
}

impl DelayProxy {
    /// Starts a proxy for the loopback port `target`, which need not be listening yet.
    pub fn from(target: u16, distance: Distance) -> Result<DelayProxy> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).context("bind the delay proxy")?;
        rustix::net::listen(&listener, LISTEN_QUEUE)?;
        let port = listener.local_addr()?.port();
        let stopped = Arc::new(AtomicBool::new(false));
        let is_stopped = stopped.clone();
        let control = Arc::new(Control::default());
        let directions = [(); 2].map(|()| Arc::new(LinkDirection::new(distance, control.clone())));
        let (shared, gate) = (directions.clone(), control.clone());
        thread::Builder::new().name("far".into()).spawn(move || {
            while let Ok((client, _)) = listener.accept()
                && !is_stopped.load(Ordering::Relaxed)
            {
                let connection = gate.admit();
                // If the service is not listening yet, the client's connection is closed.
                let Ok(upstream) = TcpStream::connect(("127.0.0.1", target)) else { continue };
                if let Err(error) = join(client, upstream, connection, shared.clone()) {
                    eprintln!("the delay proxy lost a connection: {error}");
                }
                thread::sleep(gate.faults().accept_interval);
            }
        })?;
        Ok(DelayProxy { port, stopped, control, directions, reported_hops: AtomicU64::new(0) })
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// `HOST:PORT`
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    pub fn set_faults(&self, faults: Faults) {
        self.control.set(faults);
    }

    /// Silently discards all further bytes of the open connections.
    pub fn drop_connections(&self) {
        self.control.drop_connections();
    }

    /// The number of accepted connections.
    pub fn connections(&self) -> u64 {
        self.control.accepted()
    }

    /// Returns the counters and resets them.
    pub fn take_usage(&self) -> Usage {
        let ([up, down], take) = (&self.directions, |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed));
        let hops = down.hops.load(Ordering::Relaxed);
        let round_trips = hops.saturating_sub(self.reported_hops.swap(hops, Ordering::Relaxed)) / 2;
        Usage {
            sent_bytes: take(&up.bytes),
            received_bytes: take(&down.bytes),
            requests: take(&up.frames),
            round_trips,
        }
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        self.set_faults(Faults::default());
        // Wake the accept loop, so that it sees the flag.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl LinkDirection {
    fn new(distance: Distance, control: Arc<Control>) -> LinkDirection {
        LinkDirection {
            distance,
            control,
            free_at: Mutex::new(Instant::now()),
            bytes: AtomicU64::new(0),
            frames: AtomicU64::new(0),
            hops: AtomicU64::new(0),
        }
    }

    /// Counts and forwards what arrives, until the stream ends or `forward` returns false.
    fn read(&self, mut from: TcpStream, connection: u64, mut forward: impl FnMut(&[u8]) -> bool) {
        let (mut buffer, mut frames) = (vec![0; PIECE_BYTES], FrameCounter::default());
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            self.bytes.fetch_add(len as u64, Ordering::Relaxed);
            self.frames.fetch_add(frames.count(&buffer[..len]), Ordering::Relaxed);
            // A slow link carries small pieces, so that its connections take turns.
            let piece_bytes =
                self.rate().map_or(PIECE_BYTES, |rate| (rate * MAX_QUEUE_DELAY.as_secs_f64()).ceil() as usize);
            if !buffer[..len].chunks(piece_bytes).all(|piece| !self.control.carries(connection) || forward(piece)) {
                break;
            }
        }
    }

    fn rate(&self) -> Option<f64> {
        self.control.faults().rate.or(self.distance.rate)
    }

    /// Queues bytes behind those of all connections. Returns when the last of them is sent.
    fn reserve(&self, bytes: usize) -> Instant {
        let takes = self.rate().map_or(Duration::ZERO, |rate| Duration::from_secs_f64(bytes as f64 / rate));
        let mut free_at = self.free_at.lock().expect("no holder panics");
        *free_at = Instant::now().max(*free_at) + takes;
        *free_at
    }
}

fn join(
    client: TcpStream,
    upstream: TcpStream,
    connection: u64,
    [up, down]: [Arc<LinkDirection>; 2],
) -> std::io::Result<()> {
    for stream in [&client, &upstream] {
        stream.set_nodelay(true)?;
    }
    let asked_at = Arc::new(Mutex::new(Instant::now()));
    let answered_since = asked_at.clone();
    let request_counts = move |_: &[u8], due: Instant| {
        *lock(&asked_at) = due;
        true
    };
    let reply_counts =
        move |piece: &[u8], _| piece.len() > EMPTY_POLL_BYTES || lock(&answered_since).elapsed() < EMPTY_POLL_WAIT;
    relay(client.try_clone()?, upstream.try_clone()?, connection, [up.clone(), down.clone()], request_counts)?;
    relay(upstream, client, connection, [down, up], reply_counts)
}

/// Forwards one direction of a connection until it closes. `counts` gets each piece and the time when it is due, and
/// tells whether it continues a chain of round trips.
fn relay(
    from: TcpStream,
    mut to: TcpStream,
    connection: u64,
    [direction, back]: [Arc<LinkDirection>; 2],
    counts: impl Fn(&[u8], Instant) -> bool + Send + 'static,
) -> std::io::Result<()> {
    if direction.distance == Distance::NONE {
        // Saves a thread and a copy on each of a fleet's hundreds of connections.
        let copy = move || {
            direction.read(from, connection, |piece| to.write_all(piece).is_ok());
            let _ = to.shutdown(Shutdown::Both);
        };
        return thread::Builder::new().name("far-copy".into()).spawn(copy).map(drop);
    }
    let (pieces, due) = mpsc::sync_channel::<(Instant, u64, Vec<u8>)>(MAX_PIECES);
    let arrivals = direction.clone();
    thread::Builder::new().name("far-read".into()).spawn(move || {
        direction.read(from, connection, |piece| {
            let sent_at = direction.reserve(piece.len());
            let round_trip = direction.distance.round_trip + direction.control.faults().delay;
            let due = sent_at + round_trip / 2;
            let hops = if counts(piece, due) { back.hops.load(Ordering::Relaxed) + 1 } else { 0 };
            let is_open = pieces.send((due, hops, piece.to_vec())).is_ok();
            thread::sleep(sent_at.saturating_duration_since(Instant::now()).saturating_sub(MAX_QUEUE_DELAY));
            is_open
        });
    })?;
    thread::Builder::new().name("far-write".into()).spawn(move || {
        for (at, hops, piece) in due {
            thread::sleep(at.saturating_duration_since(Instant::now()));
            arrivals.hops.fetch_max(hops, Ordering::Relaxed);
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        // Ends the stream for the peer and for the thread that reads this socket.
        let _ = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_bytes_arrive_delayed_and_intact() {
        let service = TcpListener::bind(("127.0.0.1", 0)).expect("listens");
        let round_trip = Duration::from_millis(40);
        let distance = Distance { round_trip, rate: Some(10e6) };
        let far = DelayProxy::from(service.local_addr().expect("has one").port(), distance).expect("starts");
        let echo = thread::spawn(move || {
            let (mut stream, _) = service.accept().expect("somebody comes");
            let mut all = Vec::new();
            stream.read_to_end(&mut all).expect("reads");
            all
        });
        let mut stream = TcpStream::connect(("127.0.0.1", far.port())).expect("is let in");
        let sent: Vec<u8> = (0..2_000_000u32).map(|number| number as u8).collect();
        let begun = Instant::now();
        stream.write_all(&sent).expect("sends");
        stream.shutdown(Shutdown::Write).expect("ends");
        assert!(echo.join().expect("ends") == sent);
        // Transmission takes 200 ms at this rate, plus the one-way delay.
        assert!(begun.elapsed() >= Duration::from_millis(200) + round_trip / 2, "{:?}", begun.elapsed());
        assert_eq!([far.take_usage().sent_bytes, far.take_usage().sent_bytes], [2_000_000, 0]);
    }
}
