//! What the policy learns about a client once a second.

use std::time::Duration;

/// Fewer bytes in a sample may be only polls and metadata.
pub(crate) const TRANSFER_BYTES: u64 = 8 << 10;

/// A client's sockets now, and their traffic since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    /// Connections on which a broker has replied.
    pub ready: usize,
    /// Connections that await their first reply.
    pub pending: usize,
    /// A connection has got its first reply.
    pub has_connected: bool,
    pub received_bytes: u64,
    pub sent_bytes: u64,
}

/// A client's activity since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub elapsed: Duration,
    pub traffic: Traffic,
    /// The client needs nothing from Kafka.
    pub is_idle: bool,
    /// A record was read or stored, or a query was answered.
    pub has_succeeded: bool,
    /// A replacement would drop records that still have time to be stored.
    pub holds_records: bool,
    /// The size of the records read. `None` unless the client is fetching.
    pub fetched_bytes: Option<u64>,
    /// The delay that a Kafka quota currently imposes.
    pub throttle: Option<Duration>,
}
