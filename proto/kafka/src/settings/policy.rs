//! The topic settings that kfs asks for, and the operator's choices among them: the table `[topics]`.

use super::KafkaSettings;
use proto::log::{MAX_RECORD_BYTES, Topic};
use std::time::Duration;

pub(crate) const MINUTE_MS: i64 = 60_000;
pub(crate) const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// The largest batch that kfs sends, with Kafka's framing.
pub(crate) const MIN_MESSAGE_BYTES: i64 = MAX_RECORD_BYTES as i64 + 1024;

/// The settings that can lose data, which an operator may accept.
const ACCEPTABLE: [&str; 5] =
    ["retention.bytes", "retention.ms", "unclean.leader.election.enable", "min.insync.replicas", "replication.factor"];

/// The settings that a managed Kafka may forbid. kfs can create topics without them, and then checks Kafka's values.
pub(crate) const OPTIONAL: [&str; 5] =
    ["compression.type", "min.insync.replicas", "unclean.leader.election.enable", "segment.ms", "segment.bytes"];

/// Names and values of topic settings.
pub(crate) type TopicConfig = Vec<(&'static str, String)>;

/// A key of `[topics]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicOption {
    /// Replicas of each partition.
    Replication,
    /// Retention of `requests` and `chunks`.
    Retention,
    /// Retention of the other topics.
    TransientRetention,
    /// Unsafe settings to accept, separated by commas.
    AcceptUnsafe,
    /// Time between a running server's checks of the settings.
    CheckInterval,
    /// Settings to leave to Kafka, separated by commas.
    Omit,
}

impl TopicOption {
    /// Validates a value. Returns the entry of [`KafkaSettings::properties`] that carries it.
    pub fn parse(self, text: &str) -> Result<(String, String), String> {
        let value = match self {
            TopicOption::Replication => match text.parse::<i16>() {
                Ok(replicas @ 1..) => replicas.to_string(),
                _ => return Err(format!("{text:?} is not a replication factor; write a number from 1 to 32767")),
            },
            TopicOption::Retention | TopicOption::TransientRetention => parse_ms(text, MINUTE_MS)?.to_string(),
            TopicOption::CheckInterval => parse_ms(text, 1000)?.to_string(),
            TopicOption::AcceptUnsafe => parse_names(text, &ACCEPTABLE, "accepted")?,
            TopicOption::Omit => parse_names(text, &OPTIONAL, "omitted")?,
        };
        Ok((self.property().to_owned(), value))
    }

    fn property(self) -> &'static str {
        match self {
            TopicOption::Replication => "kfs.topics.replication",
            TopicOption::Retention => "kfs.topics.retention.ms",
            TopicOption::TransientRetention => "kfs.topics.transient.retention.ms",
            TopicOption::AcceptUnsafe => "kfs.topics.accept.unsafe",
            TopicOption::CheckInterval => "kfs.topics.check.interval.ms",
            TopicOption::Omit => "kfs.topics.omit",
        }
    }

    fn number<T: std::str::FromStr>(self, settings: &KafkaSettings) -> Option<T> {
        settings.property(self.property())?.parse().ok()
    }

    fn lists(self, settings: &KafkaSettings, setting: &str) -> bool {
        settings.property(self.property()).is_some_and(|names| names.split(',').any(|name| name == setting))
    }
}

fn parse_names(text: &str, allowed: &[&str], action: &str) -> Result<String, String> {
    match text.split_terminator(',').find(|name| !allowed.contains(name)) {
        None => Ok(text.to_owned()),
        Some(name) => Err(format!("{name:?} cannot be {action}; choose from {}", allowed.join(", "))),
    }
}

/// Retention is longer than any timeout, and its unit is required: Kafka counts milliseconds where kfs counts seconds.
fn parse_ms(text: &str, min_ms: i64) -> Result<i64, String> {
    let units = [('s', 1000), ('m', MINUTE_MS), ('h', 60 * MINUTE_MS), ('d', DAY_MS)];
    let ms = units.iter().find_map(|&(unit, ms)| text.strip_suffix(unit)?.parse::<i64>().ok()?.checked_mul(ms));
    ms.filter(|ms| *ms >= min_ms).ok_or_else(|| {
        format!("{text:?} is not a duration of at least {}s; write a number with s, m, h or d, like 7d", min_ms / 1000)
    })
}

/// Time between a running server's checks of the topic settings.
pub fn check_interval(settings: &KafkaSettings) -> Duration {
    Duration::from_millis(TopicOption::CheckInterval.number(settings).unwrap_or(MINUTE_MS as u64))
}

pub(crate) fn replication(settings: &KafkaSettings) -> Option<u32> {
    TopicOption::Replication.number(settings)
}

pub(crate) fn accepts(settings: &KafkaSettings, setting: &str) -> bool {
    TopicOption::AcceptUnsafe.lists(settings, setting)
}

pub(crate) fn omits(settings: &KafkaSettings, setting: &str) -> bool {
    // Confluent Cloud accepts a compression type, but ignores it.
    TopicOption::Omit.lists(settings, setting)
        || (setting == "compression.type" && settings.brokers.contains(".confluent.cloud:"))
}

/// The settings with which a topic is created.
pub(crate) fn requested(settings: &KafkaSettings, topic: Topic, replicas: u32) -> TopicConfig {
    wanted(settings, topic, replicas).into_iter().filter(|(key, _)| !omits(settings, key)).collect()
}

/// The settings that a topic should have.
pub(crate) fn wanted(settings: &KafkaSettings, topic: Topic, replicas: u32) -> TopicConfig {
    // With two replicas, a minimum of two stops writes while either broker is down. The operator may prefer the risk.
    let needs_two = replicas > 2 || (replicas == 2 && !accepts(settings, "min.insync.replicas"));
    let retention_ms = match topic.is_durable() {
        // Servers trim these topics. The limit matters only while all of them are stopped.
        true => TopicOption::Retention.number(settings).unwrap_or(180 * DAY_MS),
        false => TopicOption::TransientRetention.number(settings).unwrap_or(10 * MINUTE_MS),
    }
    .to_string();
    let mut wanted = vec![
        ("message.timestamp.type", "LogAppendTime"),
        ("cleanup.policy", "delete"),
        // The broker then applies its size limit after decompression. An oversized batch would stop all consumers.
        ("compression.type", "uncompressed"),
        ("min.insync.replicas", if topic.is_durable() && needs_two { "2" } else { "1" }),
        ("retention.ms", &retention_ms),
    ];
    if topic.is_durable() {
        wanted.extend([("retention.bytes", "-1"), ("unclean.leader.election.enable", "false")]);
    } else {
        // Kafka deletes whole segments, so short retention needs small ones.
        wanted.extend([
            ("segment.ms", &*retention_ms),
            ("retention.bytes", "1073741824"),
            ("segment.bytes", "67108864"),
        ]);
    }
    // Kafka's default, which a broker may have lowered.
    wanted.push(("max.message.bytes", "1048588"));
    wanted.into_iter().map(|(key, value)| (key, value.to_owned())).collect()
}
