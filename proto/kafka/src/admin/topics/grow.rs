//! Adds partitions to `replies` and `bulk`.

use crate::admin::inspect::{Inspector, TopicState};
use crate::settings::KafkaSettings;
use crate::settings::script;
use proto::log::{LogError, Topic, block_on};
use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::error::RDKafkaErrorCode;
use std::time::{Duration, Instant};

const TOPICS: [Topic; 2] = [Topic::Replies, Topic::Bulk];
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ASK_ADMINISTRATOR: &str = "add --print to get the commands for an administrator";

/// Raises each topic that has fewer than `count` partitions. Repeating the call completes an interrupted one.
pub fn grow_reply_topics(settings: &KafkaSettings, count: u32) -> Result<(), LogError> {
    let inspector = Inspector::new(settings)?;
    let smaller = smaller_topics(&inspector, settings, count)?;
    let admin = inspector.cluster.admin()?;
    let options = AdminOptions::new().request_timeout(Some(settings.timeout)).operation_timeout(Some(settings.timeout));
    for topic in smaller {
        let name = settings.topic_name(topic);
        let failure = match block_on(admin.create_partitions(&[NewPartitions::new(&name, count as usize)], &options)) {
            Ok(results) => match results.into_iter().find_map(Result::err) {
                // The topic may have grown already: a broker's metadata lags behind the controller.
                None | Some((_, RDKafkaErrorCode::InvalidPartitions)) => continue,
                Some((_, code)) => code.to_string(),
            },
            Err(error) => error.to_string(),
        };
        return Err(refused(settings, topic, count, format!("{failure}; {ASK_ADMINISTRATOR}")));
    }
    let started = Instant::now();
    while let Some(&topic) = smaller_topics(&inspector, settings, count)?.first() {
        if started.elapsed() >= settings.timeout {
            let reason = format!("the brokers still list fewer; try again, or {ASK_ADMINISTRATOR}");
            return Err(refused(settings, topic, count, reason));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn smaller_topics(inspector: &Inspector, settings: &KafkaSettings, count: u32) -> Result<Vec<Topic>, LogError> {
    let survey = super::survey(inspector, settings)?;
    if inspector.is_embedded() {
        return Err(refused(settings, Topic::Replies, count, "the embedded broker cannot add partitions".to_owned()));
    }
    let mut smaller = Vec::new();
    for topic in TOPICS {
        let Some(TopicState::Present { leaders, .. }) = survey.topics.get(&topic) else {
            let partitions = settings.layout().partitions(topic);
            return Err(LogError::NoTopic { topic: settings.topic_name(topic), partitions });
        };
        if leaders.len() > count as usize {
            let reason = format!("it has {}, and partitions cannot be removed", leaders.len());
            return Err(refused(settings, topic, count, reason));
        }
        smaller.extend((leaders.len() < count as usize).then_some(topic));
    }
    Ok(smaller)
}

fn refused(settings: &KafkaSettings, topic: Topic, count: u32, reason: String) -> LogError {
    LogError::Refused { tried: format!("give {} {count} partitions", settings.topic_name(topic)), reason }
}

/// The commands with which an administrator does the same.
pub fn grow_commands(settings: &KafkaSettings, count: u32) -> Vec<String> {
    let tool = script::tool("kafka-topics.sh", settings);
    TOPICS.map(|topic| format!("{tool} --alter --topic {} --partitions {count}", settings.topic_name(topic))).into()
}
