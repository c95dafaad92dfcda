//! Reads the offsets in Kafka's `Fetch` and `Produce` messages, for the proxy.

use bytes::Buf;
use std::io::{self, Read};
use std::sync::Arc;

/// The only versions that are parsed. Others pass without delay.
pub(super) const FETCH_VERSION: i16 = 11;
pub(super) const PRODUCE_VERSION: i16 = 7;
const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
/// Above the largest fetch that a client of Kafka asks for by default.
const MAX_FRAME_BYTES: usize = 64 << 20;
const SIZE_BYTES: usize = 4;
/// Where the header of a record batch has its number of records.
const RECORD_COUNT_AT: usize = 57;

pub(super) enum Request {
    Fetch(Vec<Position>),
    Produce(Append),
}

pub(super) struct Position {
    pub topic: Arc<str>,
    pub partition: i32,
    pub offset: i64,
}

/// A `Produce` request. The mock cluster answers each, also with `acks=0`.
pub(super) struct Append {
    correlation_id: i32,
    /// For each partition, in the order of the request and of its reply.
    record_counts: Vec<i64>,
}

impl Position {
    pub fn is_before(&self, other: &Position) -> bool {
        self.partition == other.partition && self.offset < other.offset && self.topic == other.topic
    }
}

impl Append {
    pub fn is_answered_by(&self, reply: &[u8]) -> bool {
        reply[SIZE_BYTES..].starts_with(&self.correlation_id.to_be_bytes())
    }

    /// Where the partitions end that have stored their records.
    pub fn ends(self, reply: &[u8]) -> Option<Vec<Position>> {
        let mut record_counts = self.record_counts.into_iter();
        let mut ends = Vec::new();
        for_each_partition(&mut reply.get(SIZE_BYTES + 4..)?, |topic, partition, rest| {
            let mut entry = rest.split_off(..26)?;
            let error = entry.get_i16();
            let offset = entry.get_i64().saturating_add(record_counts.next()?);
            if error == 0 {
                ends.push(Position { topic: topic.clone(), partition, offset });
            }
            Some(())
        })?;
        Some(ends)
    }
}

/// Reads a request or a reply, with the size that precedes it.
pub(super) fn read_frame(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut size = [0; SIZE_BYTES];
    stream.read_exact(&mut size)?;
    let bytes = u32::from_be_bytes(size) as usize;
    if bytes > MAX_FRAME_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut frame = vec![0; SIZE_BYTES + bytes];
    frame[..SIZE_BYTES].copy_from_slice(&size);
    stream.read_exact(&mut frame[SIZE_BYTES..])?;
    Ok(frame)
}

pub(super) fn request(frame: &[u8]) -> Option<Request> {
    let rest = &mut &frame[SIZE_BYTES..];
    let kind = rest.try_get_i16().ok()?;
    let version = rest.try_get_i16().ok()?;
    let correlation_id = rest.try_get_i32().ok()?;
    let _client_id = string(rest)?;
    match (kind, version) {
        (FETCH, FETCH_VERSION) => fetched_positions(rest).map(Request::Fetch),
        (PRODUCE, PRODUCE_VERSION) => {
            Some(Request::Produce(Append { correlation_id, record_counts: record_counts(rest)? }))
        }
        _ => None,
    }
}

fn fetched_positions(rest: &mut &[u8]) -> Option<Vec<Position>> {
    // The replica id, three limits, the isolation level and the fetch session.
    rest.split_off(..25)?;
    let mut positions = Vec::new();
    for_each_partition(rest, |topic, partition, rest| {
        let mut entry = rest.split_off(..24)?;
        let _leader_epoch = entry.get_i32();
        positions.push(Position { topic: topic.clone(), partition, offset: entry.get_i64() });
        Some(())
    })?;
    Some(positions)
}

fn record_counts(rest: &mut &[u8]) -> Option<Vec<i64>> {
    let _transactional_id = string(rest)?;
    let _acks = rest.try_get_i16().ok()?;
    let _timeout = rest.try_get_i32().ok()?;
    let mut counts = Vec::new();
    for_each_partition(rest, |_, _, rest| {
        let bytes = usize::try_from(rest.try_get_i32().ok()?).ok()?;
        let batch = rest.split_off(..bytes)?;
        counts.push(batch.get(RECORD_COUNT_AT..)?.try_get_i32().ok()?.into());
        Some(())
    })?;
    Some(counts)
}

/// Walks a list of topics with their partitions. `read` consumes what follows a partition's number.
fn for_each_partition(rest: &mut &[u8], mut read: impl FnMut(&Arc<str>, i32, &mut &[u8]) -> Option<()>) -> Option<()> {
    for _ in 0..rest.try_get_i32().ok()? {
        let topic = Arc::from(str::from_utf8(string(rest)?).ok()?);
        for _ in 0..rest.try_get_i32().ok()? {
            read(&topic, rest.try_get_i32().ok()?, rest)?;
        }
    }
    Some(())
}

/// A null string reads as empty.
fn string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let bytes = rest.try_get_i16().ok()?.max(0);
    rest.split_off(..bytes as usize)
}
