//! Finds and creates missing topics, or prints the commands with which an administrator creates them.

mod grow;

pub use grow::{grow_commands, grow_reply_topics};

use super::inspect::{Inspector, Refusal, Survey, TopicState};
use crate::connection::Backoff;
use crate::io::adapter::KafkaLog;
use crate::settings::KafkaSettings;
use crate::settings::policy::TopicConfig;
use crate::settings::{acl, policy, script};
use proto::log::{Log, LogError, Start, Topic};
use rdkafka::error::RDKafkaErrorCode;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// The timeout for queries whose result is optional.
const OPTIONAL_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// New topics may take this many times the settings' timeout to become readable.
const NEW_TOPIC_TIMEOUTS: u32 = 10;

/// The result of [`create_topics`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub topics: Vec<Topic>,
    /// Copies that Kafka keeps of each record.
    pub replication: u32,
    /// A one-line warning about too few replicas.
    pub warning: Option<String>,
}

/// The topics that the cluster lacks. Blocks for at most the settings' timeout.
///
/// # Errors
/// [`LogError::NoTopic`] for one that is there with too few partitions, [`LogError::Refused`] for one without an ACL.
pub fn missing_topics(settings: &KafkaSettings) -> Result<Vec<Topic>, LogError> {
    Ok(survey(&Inspector::new(settings)?, settings)?.topics_in(&TopicState::Missing))
}

/// Creates what is missing. Each request blocks for at most the settings' timeout.
///
/// # Errors
/// [`LogError::Refused`] where creating is not permitted: print [`topic_commands`] then.
pub fn create_topics(settings: &KafkaSettings) -> Result<Created, LogError> {
    let inspector = Inspector::new(settings)?;
    let survey = survey(&inspector, settings)?;
    let brokers = survey.brokers.len();
    let (topics, mut factors) = (survey.topics_in(&TopicState::Missing), replication_factors(settings, brokers));
    let mut omitted = BTreeSet::new();
    for &topic in &topics {
        let result = create_with_most_replicas(&mut factors, |replicas| {
            create_within_policy(policy::requested(settings, topic, replicas), |config| {
                inspector.create_topic(topic, replicas, config)
            })
        });
        omitted.extend(result.map_err(|Refusal { code, explanation }| LogError::Refused {
            tried: format!("create the topic {}", settings.topic_name(topic)),
            reason: format!(
                "{code}{}{}; `kfs-server topics --print` shows the commands for an administrator",
                explanation.map(|text| format!(": {text}")).unwrap_or_default(),
                if code == RDKafkaErrorCode::InvalidReplicationFactor {
                    "; start all brokers, or set `replication` in [topics]"
                } else {
                    ""
                }
            ),
        })?);
    }
    if !omitted.is_empty() {
        tracing::warn!(
            "Kafka's policy refused some topic settings, so its own values apply; set omit = {:?} in [topics]",
            Vec::from_iter(omitted)
        );
    }
    let replication = if topics.is_empty() {
        *factors.start()
    } else {
        await_topics(&inspector, settings)?;
        *factors.end()
    };
    let durable_replicas = survey.topics.iter().filter_map(|(topic, state)| match state {
        TopicState::Present { replicas, .. } if topic.is_durable() => Some(*replicas),
        _ => None,
    });
    let copies = durable_replicas.min().unwrap_or(replication);
    let warning = warning(copies, brokers).filter(|_| policy::replication(settings) != Some(copies));
    Ok(Created { topics, replication, warning })
}

/// The acceptable replication factors when `listed` brokers are running.
///
/// Metadata omit a stopped broker, but Kafka still places replicas on it, so only an attempt shows the cluster's size.
fn replication_factors(settings: &KafkaSettings, listed: usize) -> RangeInclusive<u32> {
    // Two replicas are both needed for every write, which is wrong if the configuration names a third broker.
    let brokers = if settings.brokers.split(',').count() >= 3 { 3 } else { listed };
    policy::replication(settings).map_or(replication(brokers)..=3, |chosen| chosen..=chosen)
}

/// Lowers the end of `factors` until Kafka accepts it.
fn create_with_most_replicas<T>(
    factors: &mut RangeInclusive<u32>,
    create: impl Fn(u32) -> Result<T, Refusal>,
) -> Result<T, Refusal> {
    use RDKafkaErrorCode::{InvalidReplicationFactor, PolicyViolation};
    loop {
        let (fewest, most) = (*factors.start(), *factors.end());
        match create(most) {
            Err(Refusal { code: InvalidReplicationFactor | PolicyViolation, .. }) if most > fewest => {
                *factors = fewest..=most - 1
            }
            result => return result,
        }
    }
}

/// Retries without the optional settings that a refusal names, or else without all of them. Returns those left out.
fn create_within_policy(
    mut config: TopicConfig,
    create: impl Fn(&TopicConfig) -> Result<(), Refusal>,
) -> Result<Vec<&'static str>, Refusal> {
    use RDKafkaErrorCode::{InvalidConfig, InvalidRequest, PolicyViolation, TopicAlreadyExists};
    let mut omitted = Vec::new();
    loop {
        let refusal = match create(&config) {
            // Another server may have been quicker.
            Ok(()) | Err(Refusal { code: TopicAlreadyExists, .. }) => return Ok(omitted),
            Err(refusal) => refusal,
        };
        let optional = config.iter().map(|(key, _)| *key).filter(|key| policy::OPTIONAL.contains(key));
        let (named, others): (Vec<&'static str>, Vec<&'static str>) =
            optional.partition(|key| refusal.explanation.as_ref().is_some_and(|text| text.contains(*key)));
        let suspects = if named.is_empty() { others } else { named };
        if suspects.is_empty() || !matches!(refusal.code, PolicyViolation | InvalidConfig | InvalidRequest) {
            return Err(refusal);
        }
        config.retain(|(key, _)| !suspects.contains(key));
        omitted.extend(suspects);
    }
}

fn with_short_timeout(settings: &KafkaSettings) -> KafkaSettings {
    KafkaSettings { timeout: settings.timeout.min(OPTIONAL_QUERY_TIMEOUT), ..settings.clone() }
}

/// Waits until all partitions can be read. Kafka confirms a new topic before its brokers know of it.
fn await_topics(inspector: &Inspector, settings: &KafkaSettings) -> Result<(), LogError> {
    let (started, limit) = (Instant::now(), settings.timeout.saturating_mul(NEW_TOPIC_TIMEOUTS));
    let seed = u64::from_le_bytes(proto::random::random());
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1), seed);
    let mut has_logged = false;
    loop {
        match read_all_topics(inspector, settings) {
            Err(LogError::NoTopic { .. } | LogError::Unreachable { .. }) if started.elapsed() < limit => {}
            Err(LogError::NoTopic { topic, .. }) => {
                return Err(LogError::Refused {
                    tried: format!("serve the new topic {topic}"),
                    reason: format!(
                        "the brokers do not list it after {limit:?}; check the brokers' load and logs, then try again"
                    ),
                });
            }
            result => return result,
        }
        if started.elapsed() >= OPTIONAL_QUERY_TIMEOUT && !std::mem::replace(&mut has_logged, true) {
            tracing::info!("waiting up to {limit:?} for Kafka to serve the new topics");
        }
        std::thread::sleep(backoff.next_delay());
    }
}

fn read_all_topics(inspector: &Inspector, settings: &KafkaSettings) -> Result<(), LogError> {
    // The survey comes first, because it needs no new connection.
    if let Some(&topic) = survey(inspector, settings)?.topics_in(&TopicState::Missing).first() {
        return Err(LogError::NoTopic {
            topic: settings.topic_name(topic),
            partitions: settings.layout().partitions(topic),
        });
    }
    let all: Vec<(Topic, u32, Start)> = Topic::ALL
        .into_iter()
        .flat_map(|topic| (0..settings.layout().partitions(topic)).map(move |partition| (topic, partition, Start::End)))
        .collect();
    KafkaLog::connect(settings.clone())?.read_from(&all).map(drop)
}

/// The commands that create every topic, for an administrator to run. Unless replication is configured, it follows the
/// number of brokers, which is taken to be three if Kafka does not reply promptly.
pub fn topic_commands(settings: &KafkaSettings) -> Vec<String> {
    let by_brokers = || {
        let survey = Inspector::new(&with_short_timeout(settings)).and_then(|inspector| inspector.survey());
        survey.map_or(3, |survey| *replication_factors(settings, survey.brokers.len()).start())
    };
    commands(settings, policy::replication(settings).unwrap_or_else(by_brokers))
}

fn commands(settings: &KafkaSettings, replication: u32) -> Vec<String> {
    let tool = script::tool("kafka-topics.sh", settings);
    let command = |&topic: &Topic| {
        let mut line = format!(
            "{tool} --create --if-not-exists --topic {} --partitions {} --replication-factor {replication}",
            settings.topic_name(topic),
            settings.layout().partitions(topic),
        );
        for (key, value) in policy::requested(settings, topic, replication) {
            line.push_str(&format!(" --config {key}={value}"));
        }
        line
    };
    Topic::ALL.iter().map(command).collect()
}

fn replication(brokers: usize) -> u32 {
    brokers.clamp(1, 3) as u32
}

/// Warns if the topics have fewer replicas than the cluster allows, or only one.
fn warning(copies: u32, brokers: usize) -> Option<String> {
    if copies >= replication(brokers) && copies > 1 {
        return None;
    }
    Some(match brokers {
        0 | 1 => "Kafka keeps one copy of each record: a broker that loses its disk, or its power, loses acknowledged changes; \
                  three brokers and replication 3 prevent it"
            .to_owned(),
        _ => format!(
            "some partitions have only {copies} of {} replicas, so losing a broker can lose acknowledged changes; \
             add replicas with kafka-reassign-partitions.sh",
            replication(brokers)
        ),
    })
}

/// Fails if a topic is forbidden or has too few partitions.
fn survey(inspector: &Inspector, settings: &KafkaSettings) -> Result<Survey, LogError> {
    let survey = inspector.survey()?;
    let forbidden = survey.topics_in(&TopicState::Forbidden);
    if !forbidden.is_empty() {
        let names: Vec<String> = forbidden.into_iter().map(|topic| settings.topic_name(topic)).collect();
        return Err(acl::denied(acl::Operation::Describe, &names.join(", ")));
    }
    check_partitions(settings, &survey)?;
    Ok(survey)
}

pub(crate) fn check_partitions(settings: &KafkaSettings, survey: &Survey) -> Result<(), LogError> {
    for (&topic, state) in &survey.topics {
        let partitions = settings.layout().partitions(topic);
        if matches!(state, TopicState::Present { leaders, .. } if leaders.len() < partitions as usize) {
            return Err(LogError::NoTopic { topic: settings.topic_name(topic), partitions });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_name_every_topic_and_what_it_must_be_like() {
        let commands = commands(&KafkaSettings::new("b1:9092,b2:9092", "shop"), 3);
        assert_eq!(commands.len(), Topic::ALL.len());
        assert!(commands.iter().all(|command| command.contains("message.timestamp.type=LogAppendTime")));
        assert!(commands[0].contains("--topic shop.requests --partitions 16 --replication-factor 3"));
        assert!(commands[0].contains("min.insync.replicas=2"));
        assert!(commands[0].contains("retention.ms=15552000000"));
        assert!(commands[3].contains("--topic shop.replies --partitions 64"));
        assert!(commands[3].contains("retention.ms=600000"));
        assert!(commands[3].contains("segment.ms=600000"));
        assert!(!commands[0].contains("--command-config"));
    }

    #[test]
    fn a_stopped_broker_does_not_lower_the_replication_factor() {
        for (configured, listed, registered, expected) in [
            ("a:1", 2, 3, Some(3)),
            ("a:1", 1, 3, Some(3)),
            ("a:1", 2, 2, Some(2)),
            ("a:1", 1, 1, Some(1)),
            ("a:1,b:1,c:1", 2, 2, None),
            ("a:1,b:1,c:1", 1, 2, None),
        ] {
            let mut factors = replication_factors(&KafkaSettings::new(configured, "t"), listed);
            let create = |replicas: u32| {
                (replicas <= registered).then_some(replicas).ok_or(RDKafkaErrorCode::InvalidReplicationFactor.into())
            };
            assert_eq!(create_with_most_replicas(&mut factors, create).ok(), expected);
        }
    }

    #[test]
    fn few_brokers_keep_few_copies() {
        assert_eq!([0, 1, 2, 3, 9].map(replication), [1, 1, 2, 3, 3]);
    }

    #[test]
    fn too_few_replicas_are_reported_after_brokers_were_added() {
        assert_eq!([(2, 2), (3, 3), (3, 9)].map(|(copies, brokers)| warning(copies, brokers)), [None, None, None]);
        assert!(warning(1, 1).expect("one broker").contains("three brokers"));
        assert!(warning(1, 3).expect("too few").contains("1 of 3 replicas"));
        assert!(warning(2, 3).expect("too few").contains("2 of 3 replicas"));
    }

    #[test]
    fn only_optional_settings_give_way_to_a_policy() {
        let create = |forbidden: &str, explains: bool| {
            create_within_policy(policy::requested(&KafkaSettings::new("b:1", "t"), Topic::Bulk, 3), |config| {
                let Some((key, _)) = config.iter().find(|(key, _)| key.starts_with(forbidden)) else { return Ok(()) };
                Err(Refusal {
                    code: RDKafkaErrorCode::PolicyViolation,
                    explanation: explains.then(|| format!("no {key}")),
                })
            })
        };
        assert_eq!(create("segment.", true).unwrap(), ["segment.ms", "segment.bytes"]);
        assert_eq!(create("segment.", false).unwrap().len(), 4);
        assert_eq!(create("retention.ms", true).unwrap_err().explanation.unwrap(), "no retention.ms");
    }
}
