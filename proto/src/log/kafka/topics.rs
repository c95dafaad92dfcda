//! The topics themselves: which are missing, creating them, and the commands for
//! an administrator who must do it instead.

use super::client::{self, refusal};
use super::{Cluster, KafkaLog, KafkaSettings, retried};
use crate::log::{Log, LogError, MAX_RECORD_BYTES, Start, Topic, block_on};
use rdkafka::admin::{
    AdminOptions, ConfigResource, NewTopic, OwnedResourceSpecifier, ResourceSpecifier, TopicReplication,
};
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::RDKafkaErrorCode;
use std::time::{Duration, Instant};

/// 180 days. A finite safety bound: the server trims long before it, and one that is switched off for a season still finds all that it
/// needs.
const DURABLE_RETENTION_MS: &str = "15552000000";
/// Answers and downloads that nobody has taken after 10 minutes never will be.
const PASSING_RETENTION_MS: &str = "600000";
/// Bounds the disk that 10 minutes of downloads can take: 1 GiB a partition.
const PASSING_RETENTION_BYTES: &str = "1073741824";
const PASSING_SEGMENT_BYTES: &str = "67108864";

/// How long somebody is kept waiting for what is only good to know.
const HASTE: Duration = Duration::from_secs(3);

/// What every topic must be like, whoever has made it.
const MUST: [(&str, &str); 3] = [
    ("message.timestamp.type", "LogAppendTime"),
    ("cleanup.policy", "delete"),
    // Nothing of ours is compressed there. So the broker unpacks what a stranger sends, and refuses what is too large then:
    // a small batch of much more than a reader takes would stop all readers.
    ("compression.type", "uncompressed"),
];

/// Kafka's own bound of a batch, which any record of ours fits in.
const BATCH_BYTES: &str = "1048588";

/// What must be so much at least, and what we set it to; -1 has no bound.
fn least(topic: Topic) -> [(&'static str, i64, &'static str); 2] {
    const MINUTE_MS: i64 = 60_000;
    let retention = match topic.is_durable() {
        // A server that was away for longer may find gone what nobody has applied.
        true => ("retention.ms", 24 * 60 * MINUTE_MS, DURABLE_RETENTION_MS),
        false => ("retention.ms", MINUTE_MS, PASSING_RETENTION_MS),
    };
    [retention, ("max.message.bytes", MAX_RECORD_BYTES as i64 + 1024, BATCH_BYTES)]
}

/// What [`create_topics`] did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    pub topics: Vec<Topic>,
    /// Copies that Kafka keeps of each record.
    pub replication: u32,
    /// What the administrator should know, in one line.
    pub warning: Option<String>,
}

/// The topics that the cluster lacks. Blocks for at most the settings' timeout.
///
/// # Errors
/// [`LogError::NoTopic`] for one that is there with too few partitions.
pub fn missing_topics(settings: &KafkaSettings) -> Result<Vec<Topic>, LogError> {
    Ok(survey(settings)?.missing)
}

/// Creates what is missing. Blocks for at most four times the settings' timeout.
///
/// # Errors
/// [`LogError::Refused`] where creating is not permitted: print [`topic_commands`] then.
pub fn create_topics(settings: &KafkaSettings) -> Result<Created, LogError> {
    let survey = survey(settings)?;
    let replication = replication(survey.brokers);
    let warning = warning(survey.copies.unwrap_or(replication), survey.brokers);
    let created = Created { topics: survey.missing, replication, warning };
    if created.topics.is_empty() {
        return Ok(created);
    }
    let names: Vec<String> = created.topics.iter().map(|&topic| settings.topic_name(topic)).collect();
    let new: Vec<NewTopic<'_>> = created
        .topics
        .iter()
        .zip(&names)
        .map(|(&topic, name)| {
            let new = NewTopic::new(
                name,
                settings.layout().partitions(topic) as i32,
                TopicReplication::Fixed(replication as i32),
            );
            properties(topic, replication).into_iter().fold(new, |new, (key, value)| new.set(key, value))
        })
        .collect();
    let timeout = Some(settings.timeout);
    let options = AdminOptions::new().request_timeout(timeout).operation_timeout(timeout);
    let admin = client::admin(settings)?;
    let outcomes = block_on(admin.create_topics(&new, &options))
        .map_err(|error| refusal(format!("create topics at {}", settings.brokers), &error))?;
    for outcome in outcomes {
        match outcome {
            // Another server was quicker.
            Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists)) => {}
            Err((name, code)) => {
                return Err(LogError::Refused {
                    tried: format!("create the topic {name}"),
                    reason: format!("{code}; `kfs-server topics --print` shows the commands for an administrator"),
                });
            }
        }
    }
    await_topics(settings)?;
    Ok(created)
}

/// The commands that mend topics which somebody has made or changed, where that would break what kfs promises. None if the
/// cluster does not let this user see how its topics are set, or does not say so within [`HASTE`].
pub fn mending_commands(settings: &KafkaSettings) -> Vec<String> {
    let names: Vec<String> = Topic::ALL.into_iter().map(|topic| settings.topic_name(topic)).collect();
    let asked: Vec<ResourceSpecifier<'_>> = names.iter().map(|name| ResourceSpecifier::Topic(name)).collect();
    let options = AdminOptions::new().request_timeout(Some(settings.timeout.min(HASTE)));
    let answer = client::admin(settings).map(|admin| block_on(admin.describe_configs(&asked, &options)));
    let Ok(Ok(found)) = answer else { return Vec::new() };
    found.into_iter().flatten().filter_map(|found| mending_command(settings, &found)).collect()
}

fn mending_command(settings: &KafkaSettings, found: &ConfigResource) -> Option<String> {
    let OwnedResourceSpecifier::Topic(name) = &found.specifier else { return None };
    let topic = Topic::ALL.into_iter().find(|topic| settings.topic_name(*topic) == *name)?;
    let value = |key: &str| found.get(key).and_then(|entry| entry.value.as_deref());
    let is_other = |(key, wanted): &&(&str, &str)| value(key).is_some_and(|value| value != *wanted);
    let is_less = |(key, least, _): &(&str, i64, &str)| {
        value(key).and_then(|value| value.parse().ok()).is_some_and(|value: i64| (0..*least).contains(&value))
    };
    let less = least(topic).into_iter().filter(is_less).map(|(key, _, wanted)| (key, wanted));
    let others: Vec<String> =
        MUST.iter().filter(is_other).copied().chain(less).map(|(key, wanted)| format!("{key}={wanted}")).collect();
    (!others.is_empty()).then(|| {
        format!(
            "kafka-configs.sh --bootstrap-server {}{} --alter --entity-type topics --entity-name {name} --add-config {}",
            settings.brokers,
            login(settings),
            others.join(",")
        )
    })
}

/// A broker answers that topics are created before it knows of each partition's
/// leader. Waits until all can be read, at most the settings' timeout.
fn await_topics(settings: &KafkaSettings) -> Result<(), LogError> {
    const LOOK_AGAIN: Duration = Duration::from_millis(50);
    let deadline = Instant::now() + settings.timeout;
    let log = KafkaLog::connect(settings.clone())?;
    let all: Vec<(Topic, u32, Start)> = Topic::ALL
        .into_iter()
        .flat_map(|topic| (0..settings.layout().partitions(topic)).map(move |partition| (topic, partition, Start::End)))
        .collect();
    loop {
        match log.read_from(&all) {
            Err(LogError::NoTopic { .. }) if Instant::now() < deadline => std::thread::sleep(LOOK_AGAIN),
            read => return read.map(drop),
        }
    }
}

/// The commands that create every topic, for an administrator to run. Counts the
/// brokers for that if they answer within [`HASTE`], else takes it that there are three.
pub fn topic_commands(settings: &KafkaSettings) -> Vec<String> {
    let hasty = KafkaSettings { timeout: settings.timeout.min(HASTE), ..settings.clone() };
    let replication = survey(&hasty).map_or(3, |survey| replication(survey.brokers));
    commands(settings, replication)
}

fn commands(settings: &KafkaSettings, replication: u32) -> Vec<String> {
    let login = login(settings);
    let command = |&topic: &Topic| {
        let mut line = format!(
            "kafka-topics.sh --bootstrap-server {}{login} --create --if-not-exists --topic {} --partitions {} --replication-factor {replication}",
            settings.brokers,
            settings.topic_name(topic),
            settings.layout().partitions(topic),
        );
        for (key, value) in properties(topic, replication) {
            line.push_str(&format!(" --config {key}={value}"));
        }
        line
    };
    Topic::ALL.iter().map(command).collect()
}

/// What Kafka's own commands need where the cluster wants to know who asks.
fn login(settings: &KafkaSettings) -> &'static str {
    let secured = settings.properties.keys().any(|key| key == "security.protocol" || key.starts_with("sasl."));
    if secured { " --command-config admin.properties" } else { "" }
}

fn replication(brokers: usize) -> u32 {
    brokers.clamp(1, 3) as u32
}

/// What is wrong with so many copies of each record. Topics have as many as there were brokers when they were made.
fn warning(copies: u32, brokers: usize) -> Option<String> {
    if copies >= replication(brokers) && copies > 1 {
        return None;
    }
    Some(match brokers {
        0 | 1 => "Kafka keeps one copy of each record: a broker that loses its disk, or its power, loses acknowledged changes; \
                  three brokers and replication 3 prevent it"
            .to_owned(),
        _ => format!(
            "Kafka keeps {copies} of {} copies of some records, since there were fewer brokers when the topics were made: losing \
             one can lose acknowledged changes; add copies with kafka-reassign-partitions.sh",
            replication(brokers)
        ),
    })
}

fn properties(topic: Topic, replication: u32) -> Vec<(&'static str, &'static str)> {
    let mut properties = MUST.to_vec();
    properties.push(("min.insync.replicas", if topic.is_durable() && replication >= 3 { "2" } else { "1" }));
    if topic.is_durable() {
        properties.push(("retention.ms", DURABLE_RETENTION_MS));
        properties.push(("retention.bytes", "-1"));
    } else {
        properties.push(("retention.ms", PASSING_RETENTION_MS));
        properties.push(("segment.ms", PASSING_RETENTION_MS));
        properties.push(("retention.bytes", PASSING_RETENTION_BYTES));
        properties.push(("segment.bytes", PASSING_SEGMENT_BYTES));
    }
    properties
}

struct Survey {
    missing: Vec<Topic>,
    brokers: usize,
    /// Of records that must not be lost, as far as their topics are there: the fewest.
    copies: Option<u32>,
}

fn survey(settings: &KafkaSettings) -> Result<Survey, LogError> {
    let cluster = Cluster::new(settings.clone());
    let watch = client::Watch::default();
    let trouble = watch.trouble.clone();
    let asking: BaseConsumer<client::Watch> = client::open(&client::config(settings, &[], &[]), watch)?;
    // All topics are asked for, since asking for one by name may create it.
    let metadata = retried(&cluster, &trouble, settings.timeout, |slice| {
        while asking.poll(Duration::ZERO).is_some() {}
        let answer = asking.fetch_metadata(None, slice);
        while asking.poll(Duration::ZERO).is_some() {}
        answer
    })?;
    let (mut missing, mut copies) = (Vec::new(), None);
    for topic in Topic::ALL {
        match metadata.topics().iter().find(|found| found.name() == cluster.name(topic)) {
            None => missing.push(topic),
            Some(found) if found.partitions().len() < settings.layout().partitions(topic) as usize => {
                return Err(cluster.no_topic(topic));
            }
            Some(found) if topic.is_durable() => {
                let fewest = found.partitions().iter().map(|partition| partition.replicas().len() as u32).min();
                copies = copies.into_iter().chain(fewest).min();
            }
            Some(_) => {}
        }
    }
    Ok(Survey { missing, brokers: metadata.brokers().len(), copies })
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
    fn few_brokers_keep_few_copies() {
        assert_eq!([0, 1, 2, 3, 9].map(replication), [1, 1, 2, 3, 3]);
    }

    #[test]
    fn too_few_copies_are_told_also_when_brokers_have_come_later() {
        assert_eq!([(2, 2), (3, 3), (3, 9)].map(|(copies, brokers)| warning(copies, brokers)), [None, None, None]);
        assert!(warning(1, 1).expect("one broker").contains("three brokers"));
        assert!(warning(1, 3).expect("too few").contains("1 of 3 copies"));
        assert!(warning(2, 3).expect("too few").contains("2 of 3 copies"));
    }
}
