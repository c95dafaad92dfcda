//! Asks Kafka about its brokers, kfs's topics and this principal's rights, and creates topics.

mod admin;
mod rights;

pub(super) use admin::Refusal;

use crate::settings::KafkaSettings;
use crate::sockets::client;
use crate::sockets::client::{Callbacks, refusal};
use crate::view::cluster::Cluster;
use crate::view::query::retry_query;
use proto::log::{LogError, Topic, block_on};
use rdkafka::admin::{AdminOptions, ConfigResource, OwnedResourceSpecifier, ResourceSpecifier};
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::metadata::Metadata;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub(crate) struct Inspector {
    pub cluster: Cluster,
    /// Unlike rdkafka's admin client, a consumer reports why a connection failed.
    consumer: Arc<BaseConsumer<Callbacks>>,
}

#[derive(Default)]
pub(crate) struct Survey {
    /// Advertised addresses by broker id.
    pub brokers: BTreeMap<i32, String>,
    pub topics: BTreeMap<Topic, TopicState>,
}

#[derive(PartialEq, Eq)]
pub(crate) enum TopicState {
    Missing,
    /// Without Describe, Kafka does not say whether the topic exists.
    Forbidden,
    Present {
        /// The leader's broker id by partition; negative where there is no leader.
        leaders: BTreeMap<i32, i32>,
        /// The lowest replica count of any partition.
        replicas: u32,
    },
}

impl Inspector {
    pub fn new(settings: &KafkaSettings) -> Result<Inspector, LogError> {
        let cluster = Cluster::new(settings.clone());
        let consumer = cluster.view.open(&client::config(settings, &[], &[]), Callbacks::default(), None)?;
        Ok(Inspector { cluster, consumer })
    }

    /// Asks for each topic by name, because a full listing omits forbidden topics.
    pub fn survey(&self) -> Result<Survey, LogError> {
        self.survey_within(self.cluster.settings.timeout)
    }

    pub fn survey_within(&self, timeout: Duration) -> Result<Survey, LogError> {
        let mut survey = Survey::default();
        self.query(timeout, |timeout| {
            for topic in Topic::ALL.into_iter().skip(survey.topics.len()) {
                let metadata = self.cluster.view.metadata(self.consumer.client(), topic, timeout)?;
                let brokers = metadata.brokers().iter();
                survey.brokers.extend(brokers.map(|at| (at.id(), format!("{}:{}", at.host(), at.port()))));
                survey.topics.insert(topic, topic_state(&metadata)?);
            }
            Ok(())
        })?;
        Ok(survey)
    }

    pub fn is_embedded(&self) -> bool {
        client::is_embedded(self.consumer.client(), self.cluster.settings.timeout)
    }

    /// The settings of the topics that exist and allow DescribeConfigs.
    pub fn configs(&self) -> Result<BTreeMap<Topic, BTreeMap<String, String>>, LogError> {
        let settings = &self.cluster.settings;
        let topics = Topic::ALL.map(|topic| ResourceSpecifier::Topic(self.cluster.name(topic)));
        let options = AdminOptions::new().request_timeout(Some(settings.timeout));
        let admin = self.cluster.admin()?;
        let described = block_on(admin.describe_configs(&topics, &options))
            .map_err(|error| refusal("describe the topic settings".to_owned(), &error))?;
        let entry = |resource: ConfigResource| {
            let OwnedResourceSpecifier::Topic(name) = resource.specifier else { return None };
            let values = resource.entries.into_iter().filter_map(|entry| Some((entry.name, entry.value?)));
            let (topic, values) = (self.topic_named(&name)?, BTreeMap::from_iter(values));
            if let Some(replicas) = values.get("min.insync.replicas").and_then(|replicas| replicas.parse().ok()) {
                self.cluster.view.set_min_in_sync(topic, replicas);
            }
            Some((topic, values))
        };
        // rdkafka drops a topic's error and returns it without entries.
        Ok(described.into_iter().flatten().filter(|resource| !resource.entries.is_empty()).filter_map(entry).collect())
    }

    /// Sends a request to the partition's leader, at its advertised address.
    pub fn reach_leader(&self, topic: Topic, partition: i32) -> Result<(), LogError> {
        let request = |timeout| self.consumer.fetch_watermarks(self.cluster.name(topic), partition, timeout);
        self.query(self.cluster.settings.timeout, request).map(drop)
    }

    /// The kind of the latest connection failure.
    pub fn failure(&self) -> Option<RDKafkaErrorCode> {
        self.consumer.context().last_error.code()
    }

    fn topic_named(&self, name: &str) -> Option<Topic> {
        Topic::ALL.into_iter().find(|topic| self.cluster.name(*topic) == name)
    }

    fn query<T>(
        &self,
        timeout: Duration,
        mut request: impl FnMut(Duration) -> Result<T, KafkaError>,
    ) -> Result<T, LogError> {
        retry_query(&self.cluster, &self.consumer.context().last_error, timeout, |timeout| {
            client::serve_events(&self.consumer);
            request(timeout).inspect_err(|_| client::serve_events(&self.consumer))
        })
    }
}

impl Survey {
    pub fn topics_in(&self, wanted: &TopicState) -> Vec<Topic> {
        self.topics.iter().filter(|(_, state)| *state == wanted).map(|(topic, _)| *topic).collect()
    }
}

pub(crate) fn topic_state(metadata: &Metadata) -> Result<TopicState, KafkaError> {
    let Some(found) = metadata.topics().first() else { return Ok(TopicState::Missing) };
    match found.error().map(RDKafkaErrorCode::from) {
        Some(RDKafkaErrorCode::TopicAuthorizationFailed) => Ok(TopicState::Forbidden),
        Some(RDKafkaErrorCode::UnknownTopicOrPartition) => Ok(TopicState::Missing),
        Some(code) => Err(KafkaError::MetadataFetch(code)),
        None => Ok(TopicState::Present {
            leaders: found.partitions().iter().map(|partition| (partition.id(), partition.leader())).collect(),
            replicas: found.partitions().iter().map(|partition| partition.replicas().len() as u32).min().unwrap_or(0),
        }),
    }
}
