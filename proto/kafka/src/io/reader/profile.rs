//! Chooses a consumer's timeouts and fetch size by what it reads, and by the speed of its link.

use crate::connection::{FetchSize, LOGIN_FETCH_BYTES};
use crate::sockets::client;
use crate::view::cluster::Cluster;
use proto::log::{Start, Topic};
use std::time::Duration;

const FETCH_WAIT: Duration = Duration::from_millis(500);

/// Less than a chunk. Kafka then sends exactly one batch, and wastes nothing on a part of the next.
const SMALL_FETCH_BYTES: &str = "262144";
/// Enough for the largest record on a quarter of a 0.5 Mbit/s link. The policy detects a silent broker sooner.
const SMALL_FETCH_TIMEOUT_MS: &str = "60000";

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Profile {
    kind: Kind,
    fetch_size: FetchSize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Control,
    Bulk,
    /// For `replies`, which every idle client reads. A record still ends the wait at once.
    LongPoll,
    /// For a client's consumer of `auth`.
    Login,
}

impl Profile {
    pub fn of(cluster: &Cluster, starts: &[(Topic, u32, Start)]) -> Profile {
        // The user's timeout may be too short for a long poll.
        let may_wait = !cluster.embedded && !cluster.settings.properties.contains_key("socket.timeout.ms");
        let kind = match starts {
            [(Topic::Replies, ..)] if may_wait => Kind::LongPoll,
            [(Topic::Auth, ..)] if cluster.is_client => Kind::Login,
            _ if starts.iter().any(|(topic, ..)| topic.is_bulk()) => Kind::Bulk,
            _ => Kind::Control,
        };
        Profile { kind, fetch_size: FetchSize::Large }
    }

    pub fn with_fetch_size(self, fetch_size: FetchSize) -> Profile {
        Profile { fetch_size, ..self }
    }

    /// A lane changes its offset often, and the next fetch would wait behind a long poll.
    pub fn for_lane(self) -> Profile {
        if self.kind == Kind::LongPoll { Profile { kind: Kind::Control, ..self } } else { self }
    }

    pub fn fetch_bytes(self) -> &'static str {
        match self.fetch_size {
            FetchSize::Small => SMALL_FETCH_BYTES,
            FetchSize::Large if self.is_bulk() => "8388608",
            FetchSize::Large => "2097152",
        }
    }

    pub fn min_fetch_bytes(self) -> usize {
        if self.kind == Kind::Login { LOGIN_FETCH_BYTES } else { 1 }
    }

    pub fn is_bulk(self) -> bool {
        self.kind == Kind::Bulk
    }

    pub fn fetch_wait(self) -> Duration {
        FETCH_WAIT + self.extra_wait()
    }

    /// How much longer than usual a query can wait behind a fetch.
    pub fn extra_wait(self) -> Duration {
        if self.kind == Kind::LongPoll { Duration::from_secs(2) } else { Duration::ZERO }
    }

    pub fn socket_timeout_ms(self) -> Option<&'static str> {
        match self.kind {
            _ if self.fetch_size == FetchSize::Small => Some(SMALL_FETCH_TIMEOUT_MS),
            Kind::Control | Kind::Login => None,
            Kind::Bulk => Some(client::BULK_TIMEOUT_MS),
            // librdkafka adds the fetch's wait. With the same sum, it detects a silent broker as soon.
            Kind::LongPoll => Some("8000"),
        }
    }
}
