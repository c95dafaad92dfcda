//! Remembers a broker's limit on connections, for this process and for later ones with the same saved login.
//!
//! The file is only a cache. Without it, a process meets the limit once more.

use super::{KafkaSettings, lock, properties, saved};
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

pub(super) struct Memory {
    file: Option<PathBuf>,
    facts: Mutex<Facts>,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Facts {
    limit: Option<Limit>,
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
        lock(&self.facts).limit.filter(|limit| limit.is_newer_than(LIMIT_LIFETIME, now)).map(|limit| limit.max_lanes)
    }

    /// Records that a broker rejected a lane while the process had `connected` of them.
    pub fn note_limit(&self, connected: usize, now: SystemTime) {
        let mut facts = lock(&self.facts);
        if facts.limit.is_some_and(|limit| limit.is_newer_than(LIMIT_SETTLE_TIME, now)) {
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

    fn save(&self) {
        let facts = *lock(&self.facts);
        if let Some(file) = &self.file {
            saved::write(file, &facts);
        }
    }
}

impl Limit {
    /// False if the clock has been set back since.
    fn is_newer_than(&self, age: Duration, now: SystemTime) -> bool {
        now.duration_since(self.found_at).is_ok_and(|elapsed| elapsed < age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
