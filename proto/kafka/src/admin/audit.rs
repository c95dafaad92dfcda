//! Compares the topics' settings with what kfs needs.

use super::inspect::{Inspector, TopicState};
use crate::settings::KafkaSettings;
use crate::settings::policy;
use crate::settings::policy::{DAY_MS, MIN_MESSAGE_BYTES, MINUTE_MS};
use crate::settings::script;
use kfs_base::escape::quoted;
use proto::log::{LogError, Topic};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A topic setting that is not as kfs needs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Issue {
    pub topic: String,
    /// `None` if the topic's settings cannot be read.
    pub setting: Option<&'static str>,
    pub severity: Severity,
    pub message: String,
    pub fix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Advisory,
    /// The setting can lose data, and the operator has accepted that.
    Accepted,
    /// The setting can lose data.
    Unsafe,
    /// kfs cannot work with the setting.
    Unusable,
}

impl Issue {
    /// Whether this issue keeps a new cluster from starting.
    pub fn is_blocking(&self) -> bool {
        matches!(self.severity, Severity::Unsafe | Severity::Unusable)
    }
}

impl fmt::Display for Issue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; fix: {}", self.message, self.fix)
    }
}

/// Checks the topics that exist. Each request blocks for at most the settings' timeout.
pub fn check(settings: &KafkaSettings) -> Result<Vec<Issue>, LogError> {
    check_with(&Inspector::new(settings)?, settings)
}

/// The `retention.ms` of the topics where it is limited and readable.
pub fn retention(settings: &KafkaSettings) -> Result<BTreeMap<Topic, Duration>, LogError> {
    let inspector = Inspector::new(settings)?;
    // Until a request has succeeded, the kind of broker is unknown.
    inspector.survey()?;
    let configs = if inspector.is_embedded() { BTreeMap::new() } else { inspector.configs()? };
    let limit = |values: &BTreeMap<String, String>| values.get("retention.ms")?.parse().ok().map(Duration::from_millis);
    Ok(configs.iter().filter_map(|(topic, values)| Some((*topic, limit(values)?))).collect())
}

pub(crate) fn check_with(inspector: &Inspector, settings: &KafkaSettings) -> Result<Vec<Issue>, LogError> {
    let survey = inspector.survey()?;
    // The embedded broker has no settings, and does not reply to a request for them.
    if inspector.is_embedded() {
        return Ok(Vec::new());
    }
    let mut configs = inspector.configs()?;
    let mut issues = Vec::new();
    for (&topic, state) in &survey.topics {
        match (state, configs.remove(&topic)) {
            (TopicState::Missing, _) => {}
            (&TopicState::Present { replicas, .. }, Some(values)) => {
                issues.extend(
                    TopicDescription { topic, brokers: survey.brokers.len(), replicas, values }.issues(settings),
                );
            }
            _ => issues.push(unreadable(settings.topic_name(topic))),
        }
    }
    Ok(issues)
}

fn alter_command(settings: &KafkaSettings, topic: &str, assignment: &str) -> String {
    let (tool, topic) = (script::tool("kafka-configs.sh", settings), quoted(topic));
    format!("{tool} --alter --entity-type topics --entity-name {topic} --add-config {assignment}")
}

fn unreadable(topic: String) -> Issue {
    Issue {
        message: format!("the settings of topic {topic} cannot be read, so unsafe ones go unnoticed"),
        fix: format!("ask for the ACL DescribeConfigs on topic {topic}"),
        topic,
        setting: None,
        severity: Severity::Advisory,
    }
}

/// One topic as Kafka describes it.
struct TopicDescription {
    topic: Topic,
    brokers: usize,
    replicas: u32,
    values: BTreeMap<String, String>,
}

impl TopicDescription {
    fn issues(mut self, settings: &KafkaSettings) -> Vec<Issue> {
        self.values.insert("replication.factor".to_owned(), self.replicas.to_string());
        // The configured value may be the unsafe one. The fix then names the default.
        let defaults = KafkaSettings::new("", "");
        let wanted = [settings, &defaults].map(|settings| policy::wanted(settings, self.topic, self.replicas)).concat();
        let topic = settings.topic_name(self.topic);
        let issue = |setting: &'static str| {
            let value = self.values.get(setting)?;
            let (severity, effect) = self.judge(setting, value)?;
            let (severity, note) = match severity {
                Severity::Unsafe if policy::accepts(settings, setting) => (Severity::Accepted, " (accepted)"),
                Severity::Advisory if policy::omits(settings, setting) => return None,
                severity => (severity, ""),
            };
            let safe = wanted.iter().find(|(key, value)| *key == setting && self.judge(key, value).is_none());
            let fix = match safe {
                Some((key, value)) => alter_command(settings, &topic, &format!("{key}={value}")),
                None => "add replicas with kafka-reassign-partitions.sh".to_owned(),
            };
            let message = format!("topic {topic} has {setting}={}{note}, so {effect}", value.escape_debug());
            Some(Issue { topic: topic.clone(), setting: Some(setting), severity, message, fix })
        };
        let keys = policy::wanted(settings, self.topic, self.replicas).into_iter().map(|(key, _)| key);
        keys.chain(["replication.factor"]).filter_map(issue).collect()
    }

    /// The severity and the effect of a wrong value.
    fn judge(&self, setting: &str, value: &str) -> Option<(Severity, &'static str)> {
        use Severity::{Advisory, Unsafe, Unusable};
        const DELETES: &str = "Kafka may delete data before kfs stores it";
        const ONE_COPY: &str = "the failure of one broker can lose acknowledged changes";
        const NEEDS_ALL: &str = "a partition needs every replica and stops while one broker restarts";
        const LINGERS: &str = "records fill the brokers' disks long after their retention";
        // Negative limits mean "unlimited".
        let below = |limit: i64| value.parse().is_ok_and(|number: i64| (0..limit).contains(&number));
        let above = |limit: i64| value.parse().is_ok_and(|number: i64| number > limit);
        let retention_ms = self.values.get("retention.ms").and_then(|ms| ms.parse::<i64>().ok()).unwrap_or(0);
        let durable = self.topic.is_durable();
        let replicated = durable && self.replicas > 1;
        Some(match setting {
            "message.timestamp.type" if value != "LogAppendTime" => {
                (if self.topic == Topic::Requests { Unusable } else { Advisory }, "records lack the broker's time")
            }
            "max.message.bytes" if below(MIN_MESSAGE_BYTES) => match self.topic {
                Topic::Reads | Topic::Auth => (Advisory, "Kafka may refuse large batches"),
                _ => (Unusable, "Kafka refuses kfs's largest records"),
            },
            "cleanup.policy" if value.contains("compact") => {
                (Unusable, "Kafka refuses kfs's records, which have no key")
            }
            "cleanup.policy" if value != "delete" => (Advisory, "old records are never deleted"),
            // Redpanda reports `uncompressed` as `none`.
            "compression.type" if !matches!(value, "uncompressed" | "none") => {
                (Advisory, "an oversized compressed batch can stop all consumers")
            }
            "retention.bytes" if durable && below(i64::MAX) => (Unsafe, DELETES),
            "retention.ms" if durable && below(DAY_MS) => (Unsafe, DELETES),
            "retention.ms" if below(MINUTE_MS) => (Advisory, "Kafka may delete records before they are read"),
            "unclean.leader.election.enable" if replicated && value == "true" => {
                (Unsafe, "a new leader may lack acknowledged changes")
            }
            "min.insync.replicas" if replicated && below(2) => (Unsafe, ONE_COPY),
            // A single broker is taken to be for development.
            "replication.factor" if durable && self.brokers > 1 && below(2) => (Unsafe, ONE_COPY),
            "replication.factor" if self.brokers > 1 && below(2) => (Advisory, NEEDS_ALL),
            "min.insync.replicas" if self.replicas > 1 && above(i64::from(self.replicas) - 1) => (Advisory, NEEDS_ALL),
            "segment.ms" if above(retention_ms.max(60 * MINUTE_MS)) => (Advisory, LINGERS),
            "segment.bytes" if above(256 << 20) => (Advisory, LINGERS),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Severity::*;
    use super::*;
    use crate::settings::policy::TopicOption;

    fn issues(settings: &KafkaSettings, topic: Topic, brokers: usize, replicas: u32, change: &str) -> Vec<Issue> {
        let wanted = policy::wanted(settings, topic, replicas).into_iter();
        let changed = change.split_once('=').map(|(key, value)| (key, value.to_owned()));
        let values = wanted.chain(changed).map(|(key, value)| (key.to_owned(), value)).collect();
        TopicDescription { topic, brokers, replicas, values }.issues(settings)
    }

    #[test]
    fn topics_that_kfs_creates_have_no_issues() {
        for (topic, brokers) in Topic::ALL.into_iter().flat_map(|topic| [(topic, 1), (topic, 3)]) {
            assert_eq!(issues(&KafkaSettings::new("b:1", "t"), topic, brokers, brokers as u32, ""), []);
        }
    }

    #[test]
    fn each_wrong_setting_is_named_with_its_severity() {
        for (topic, brokers, replicas, change, severity) in [
            (Topic::Chunks, 1, 1, "retention.bytes=1073741824", Some(Unsafe)),
            (Topic::Requests, 1, 1, "retention.ms=3600000", Some(Unsafe)),
            (Topic::Requests, 1, 1, "retention.ms=-1", None),
            (Topic::Requests, 3, 3, "unclean.leader.election.enable=true", Some(Unsafe)),
            (Topic::Requests, 1, 1, "unclean.leader.election.enable=true", None),
            (Topic::Chunks, 3, 3, "min.insync.replicas=1", Some(Unsafe)),
            (Topic::Chunks, 3, 1, "replication.factor=1", Some(Unsafe)),
            (Topic::Replies, 3, 1, "replication.factor=1", Some(Advisory)),
            (Topic::Chunks, 3, 2, "min.insync.replicas=2", Some(Advisory)),
            (Topic::Chunks, 3, 3, "min.insync.replicas=3", Some(Advisory)),
            (Topic::Auth, 1, 1, "cleanup.policy=compact,delete", Some(Unusable)),
            (Topic::Requests, 1, 1, "message.timestamp.type=CreateTime", Some(Unusable)),
            (Topic::Bulk, 1, 1, "max.message.bytes=131072", Some(Unusable)),
            (Topic::Bulk, 1, 1, "compression.type=producer", Some(Advisory)),
            (Topic::Bulk, 1, 1, "compression.type=none", None),
            (Topic::Bulk, 1, 1, "segment.bytes=1073741824", Some(Advisory)),
            (Topic::Bulk, 1, 1, "segment.ms=604800000", Some(Advisory)),
            (Topic::Chunks, 1, 1, "segment.ms=604800000", None),
        ] {
            let found = issues(&KafkaSettings::new("b:1", "t"), topic, brokers, replicas, change);
            assert!(found.iter().map(|issue| issue.severity).eq(severity), "{change}: {found:?}");
            assert!(found.iter().all(|issue| issue.message.contains(change)), "{found:?}");
        }
    }

    #[test]
    fn acceptance_covers_only_the_named_setting() {
        let mut settings = KafkaSettings::new("b:1", "t");
        settings.properties.extend(TopicOption::Retention.parse("2h"));
        settings.properties.extend(TopicOption::AcceptUnsafe.parse("retention.ms"));
        let found = issues(&settings, Topic::Chunks, 1, 1, "retention.bytes=1");
        assert!(found.iter().map(|issue| issue.severity).eq([Accepted, Unsafe]), "{found:?}");
        assert!(found[0].fix.ends_with("retention.ms=15552000000"), "{found:?}");
    }

    #[test]
    fn an_omitted_setting_is_reported_only_if_it_is_unsafe() {
        let mut settings = KafkaSettings::new("b.confluent.cloud:9092", "t");
        settings.properties.extend(TopicOption::Omit.parse("segment.ms,min.insync.replicas"));
        assert_eq!(issues(&settings, Topic::Bulk, 3, 3, "compression.type=producer"), []);
        assert_eq!(issues(&settings, Topic::Bulk, 3, 3, "segment.ms=604800000"), []);
        assert_eq!(issues(&settings, Topic::Chunks, 3, 3, "min.insync.replicas=1")[0].severity, Unsafe);
        assert!(TopicOption::Omit.parse("retention.ms").is_err());
    }
}
