//! Measures the round trip and the upload rate of one connection, and names the broker's buffers if they are the limit.
//!
//! The test records go to `reads`, which clients and servers may both write. Servers ignore them.

use super::{KafkaSettings, Report};
use crate::connection::growth::{Flow, MIN_ROUND_TRIP};
use crate::io::producer::Producer;
use crate::sockets::Direction;
use crate::sockets::client::Callbacks;
use crate::view::cluster::Cluster;
use bytes::Bytes;
use proto::log::{LogError, Topic, block_on};
use std::sync::Arc;
use std::time::{Duration, Instant};

const RECORD_BYTES: usize = 16 << 10;
/// Enough to leave TCP's slow start at a distance. A near broker needs less.
const FAR_BYTES: usize = 4 << 20;
const NEAR_BYTES: usize = 1 << 20;
/// The test ends after this time and these round trips.
const MAX_TIME: Duration = Duration::from_secs(1);
const MAX_ROUND_TRIPS: u32 = 16;
/// Assumed if the kernel does not show the broker's window.
const DEFAULT_BUFFER_BYTES: u32 = 100 << 10;
/// Linux's own sizing soon exceeds this.
const MAX_FIXED_BUFFER_BYTES: u32 = 1 << 20;
const FIX: &str = "ask the Kafka team to set socket.send.buffer.bytes=-1 and socket.receive.buffer.bytes=-1 on the \
                   brokers, which takes a restart; until then, kfs opens more connections for large transfers";

struct Measurement {
    flow: Flow,
    bytes_per_second: f64,
    /// The most bytes that the broker accepted at once.
    window_bytes: u32,
}

pub(super) fn examine(settings: &KafkaSettings, report: &mut Report) {
    let found = match measure(settings) {
        Ok(Some(found)) => found,
        Ok(None) => return report.skip("link", "kfs cannot observe its sockets on this system"),
        Err(error) => return report.skip("link", format!("cannot send test records: {error}")),
    };
    let (ms, rate) = (found.flow.round_trip.as_secs_f64() * 1e3, found.bytes_per_second / 1e6);
    let message = format!("the round trip to a broker takes {ms:.2} ms, and one connection uploads {rate:.1} MB/s");
    match found.is_limited_by_buffer() {
        true => report.warning("link", format!("{message}; the broker's socket buffers are the limit"), FIX),
        false => report.ok("link", message),
    }
}

fn measure(settings: &KafkaSettings) -> Result<Option<Measurement>, LogError> {
    let cluster = Arc::new(Cluster::new(settings.clone()));
    let producer = Producer::new(&cluster, false, true);
    let append = |value: Bytes| producer.append(&cluster, Topic::Reads, 0, value);
    block_on(append(Bytes::new()))?;
    let sockets =
        producer.with_client(|client, _| Ok(AsRef::<Callbacks>::as_ref(&**client.context()).sockets.clone()))?;
    let round_trip = sockets.take_flow(Direction::Up).round_trip;
    if round_trip.is_zero() {
        return Ok(None);
    }
    let total = if round_trip < MIN_ROUND_TRIP { NEAR_BYTES } else { FAR_BYTES };
    let (value, started) = (Bytes::from(vec![0; RECORD_BYTES]), Instant::now());
    (0..total / RECORD_BYTES).for_each(|_| drop(append(value.clone())));
    // The time and the bytes sent so far.
    let mut samples = vec![(Duration::ZERO, 0)];
    let (mut flow, mut window_bytes, mut sent) = (Flow::default(), 0, 0);
    while sent < total as u64 && started.elapsed() < MAX_TIME + MAX_ROUND_TRIPS * round_trip {
        std::thread::sleep(Duration::from_millis(2));
        flow = sockets.take_flow(Direction::Up);
        (sent, window_bytes) = (sent + flow.bytes, window_bytes.max(sockets.peer_window_bytes()));
        samples.push((started.elapsed(), sent));
    }
    producer.purge();
    // The first half includes the slow start, but the second is sometimes too short to measure.
    let (since, earlier) = samples[(samples.len() - 1) / 2];
    let rate = |bytes: u64, time: Duration| bytes as f64 / time.as_secs_f64();
    let bytes_per_second = rate(sent - earlier, started.elapsed() - since).max(rate(sent, started.elapsed()));
    Ok(Some(Measurement { flow, bytes_per_second, window_bytes }))
}

impl Measurement {
    fn is_limited_by_buffer(&self) -> bool {
        let Flow { round_trip, is_queueing, .. } = self.flow;
        let window_bytes = if self.window_bytes == 0 { DEFAULT_BUFFER_BYTES } else { self.window_bytes };
        let is_window_full = self.bytes_per_second * round_trip.as_secs_f64() >= f64::from(window_bytes) / 2.0;
        round_trip >= MIN_ROUND_TRIP && window_bytes <= MAX_FIXED_BUFFER_BYTES && is_window_full && !is_queueing
    }
}

#[test]
fn only_a_small_full_window_on_a_link_with_room_is_the_limit() {
    let is_limited = |micros, bytes_per_second, window_bytes, is_queueing| {
        let flow = Flow { round_trip: Duration::from_micros(micros), is_queueing, ..Flow::default() };
        Measurement { flow, bytes_per_second, window_bytes }.is_limited_by_buffer()
    };
    assert!(is_limited(50_000, 1.8e6, 110_000, false) && is_limited(50_000, 1.8e6, 0, false));
    assert!(!is_limited(300, 3e8, 110_000, false), "a local network");
    assert!(!is_limited(50_000, 1.2e6, 110_000, true), "a thin link");
    assert!(!is_limited(50_000, 4e5, 110_000, false), "a lossy link");
    assert!(!is_limited(50_000, 4e7, 3_000_000, false), "large buffers");
}
