//! Remembers how many connections help and how many a broker allows, for this process and for later ones with the same
//! saved login.
//!
//! The file is only a cache. Without it, a process measures the link and meets the limit once more.

use super::{KafkaSettings, properties, saved};
use crate::connection::growth::Finding;
use crate::sockets::Direction;
use kfs_base::mutex::lock;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

/// The file lies beside the saved brokers.
const FILE_NAME: &str = "link.json";
/// Enough for another mount.
const CONNECTIONS_FOR_OTHERS: usize = 6;
/// The limit depends on the neighbours and on the address, which both change.
const LIMIT_LIFETIME: Duration = Duration::from_secs(3600);
/// Lanes that opened together are rejected together, and those that are given back take time to close.
const LIMIT_SETTLE_TIME: Duration = Duration::from_secs(6);
/// A link is measured again after this time, because the broker may have got larger buffers.
const LINK_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Both directions in four places.
const MAX_LINKS: usize = 8;
/// Round trips that differ by more than this factor belong to different places.
const ROUND_TRIP_TOLERANCE: f64 = 1.25;

pub(super) struct Memory {
    file: Option<PathBuf>,
    facts: Mutex<Facts>,
}

/// Identifies one direction of a link. A laptop that moves gets another round trip.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Route {
    pub direction: Direction,
    pub round_trip: Duration,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Facts {
    limit: Option<Limit>,
    /// The most recently changed one is first.
    links: Vec<KnownLink>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct KnownLink {
    route: Route,
    finding: Finding,
    measured_at: SystemTime,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Limit {
    max_lanes: usize,
    found_at: SystemTime,
}

impl Memory {
    pub fn load(settings: &KafkaSettings) -> Memory {
        let file = settings.property(properties::BROKER_CACHE).map(|file| Path::new(file).with_file_name(FILE_NAME));
        let facts = file.as_deref().and_then(saved::read).unwrap_or_default();
        Memory { file, facts: Mutex::new(facts) }
    }

    /// How many lanes leave room for another client. `None` unless a broker has rejected one recently.
    pub fn max_lanes(&self, now: SystemTime) -> Option<usize> {
        lock(&self.facts)
            .limit
            .filter(|limit| is_newer_than(limit.found_at, LIMIT_LIFETIME, now))
            .map(|limit| limit.max_lanes)
    }

    /// Records that a broker rejected a lane while the process had `connected` of them.
    pub fn note_limit(&self, connected: usize, now: SystemTime) {
        let mut facts = lock(&self.facts);
        if facts.limit.is_some_and(|limit| is_newer_than(limit.found_at, LIMIT_SETTLE_TIME, now)) {
            return;
        }
        let max_lanes = connected.saturating_sub(CONNECTIONS_FOR_OTHERS);
        facts.limit = Some(Limit { max_lanes, found_at: now });
        drop(facts);
        tracing::info!(
            "Kafka rejects further connections, possibly because of max.connections.per.ip; \
             transfers now use at most {max_lanes} extra connections"
        );
        self.save();
    }

    pub fn knows_links(&self) -> bool {
        !lock(&self.facts).links.is_empty()
    }

    pub fn finding(&self, route: Route, now: SystemTime) -> Option<Finding> {
        let known = lock(&self.facts).links.iter().copied().find(|link| link.route.matches(route))?;
        is_newer_than(known.measured_at, LINK_LIFETIME, now).then_some(known.finding)
    }

    pub fn note_finding(&self, route: Route, finding: Finding, now: SystemTime) {
        let mut facts = lock(&self.facts);
        let earlier = facts.links.extract_if(.., |link| link.route.matches(route)).last();
        // A resumed transfer measures no single connection, and so must not extend the lifetime.
        let resumed = earlier.filter(|earlier| earlier.finding.single_rate as u64 == finding.single_rate as u64);
        let measured_at = resumed.map_or(now, |earlier| earlier.measured_at);
        facts.links.insert(0, KnownLink { route, finding, measured_at });
        facts.links.truncate(MAX_LINKS);
        drop(facts);
        if resumed.is_none_or(|earlier| earlier.finding.extra != finding.extra) {
            self.save();
        }
    }

    fn save(&self) {
        let facts = lock(&self.facts).clone();
        if let Some(file) = &self.file {
            saved::write(file, &facts);
        }
    }
}

impl Route {
    fn matches(self, other: Route) -> bool {
        let ratio = self.round_trip.div_duration_f64(other.round_trip);
        self.direction == other.direction && (1.0 / ROUND_TRIP_TOLERANCE..ROUND_TRIP_TOLERANCE).contains(&ratio)
    }
}

/// False if the clock has been set back since.
fn is_newer_than(time: SystemTime, age: Duration, now: SystemTime) -> bool {
    now.duration_since(time).is_ok_and(|elapsed| elapsed < age)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_applies_to_its_direction_and_place_until_it_expires() {
        let dir = tempfile::tempdir().unwrap();
        let settings = KafkaSettings::new("a:1", "t").with_broker_cache(&dir.path().join("brokers.json"));
        let route = |direction, ms| Route { direction, round_trip: Duration::from_millis(ms) };
        let finding = |extra| Finding { extra, single_rate: 2e6 };
        let now = SystemTime::now();
        let memory = Memory::load(&settings);
        memory.note_finding(route(Direction::Up, 50), finding(15), now);
        memory.note_finding(route(Direction::Up, 20), finding(3), now);
        memory.note_finding(route(Direction::Up, 52), finding(9), now + LINK_LIFETIME / 2);
        let later = Memory::load(&settings);
        let found = [55, 21, 100, 0].map(|ms| later.finding(route(Direction::Up, ms), now));
        assert_eq!(found, [Some(finding(9)), Some(finding(3)), None, None]);
        assert_eq!(later.finding(route(Direction::Down, 50), now), None);
        assert_eq!(later.finding(route(Direction::Up, 50), now + LINK_LIFETIME), None);
    }

    #[test]
    fn a_limit_leaves_room_reaches_later_processes_and_expires() {
        let dir = tempfile::tempdir().unwrap();
        let settings = KafkaSettings::new("a:1", "t").with_broker_cache(&dir.path().join("brokers.json"));
        let memory = Memory::load(&settings);
        let now = SystemTime::now();
        assert_eq!(memory.max_lanes(now), None);
        memory.note_limit(10, now);
        memory.note_limit(4, now + LIMIT_SETTLE_TIME / 2);
        let later = Memory::load(&settings);
        assert_eq!(later.max_lanes(now + LIMIT_SETTLE_TIME), Some(4));
        assert_eq!([now + LIMIT_LIFETIME, now - LIMIT_LIFETIME].map(|time| later.max_lanes(time)), [None, None]);
        later.note_limit(3, now + LIMIT_SETTLE_TIME);
        assert_eq!(later.max_lanes(now + LIMIT_SETTLE_TIME), Some(0));
        std::fs::write(dir.path().join(FILE_NAME), "{damaged").unwrap();
        assert_eq!(Memory::load(&settings).max_lanes(now + LIMIT_SETTLE_TIME), None);
    }
}
