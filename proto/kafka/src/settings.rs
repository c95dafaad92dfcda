//! The settings from which every client of a Kafka cluster is made.

pub mod acl;
pub(crate) mod baseline;
pub mod policy;
pub mod properties;
pub(crate) mod script;

use proto::log::{Layout, Topic};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Properties that start with `kfs.` are settings of kfs itself and never reach librdkafka.
const LAYOUT_PROPERTY: &str = "kfs.layout";

/// The settings for connecting to a Kafka cluster.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
pub struct KafkaSettings {
    /// `HOST:PORT[,HOST:PORT...]`
    pub brokers: String,
    /// The topics are named `<prefix>.<suffix>`.
    pub prefix: String,
    /// The user's librdkafka properties. They override kfs's defaults, except those that its guarantees depend on.
    pub properties: BTreeMap<String, String>,
    /// Bounds every blocking call and the time within which an append succeeds or fails.
    pub timeout: Duration,
}

impl KafkaSettings {
    pub fn new(brokers: impl Into<String>, prefix: impl Into<String>) -> Self {
        KafkaSettings {
            brokers: brokers.into(),
            prefix: prefix.into(),
            properties: BTreeMap::new(),
            timeout: Duration::from_secs(30),
        }
    }

    /// Sets the layout with which topics are created and checked.
    pub fn with_layout(mut self, layout: Layout) -> Self {
        self.properties.insert(LAYOUT_PROPERTY.to_owned(), layout.to_string());
        self
    }

    /// The layout from [`KafkaSettings::with_layout`], by default the standard one.
    pub fn layout(&self) -> Layout {
        self.properties.get(LAYOUT_PROPERTY).and_then(|name| name.parse().ok()).unwrap_or_default()
    }

    /// The topic's full name.
    pub fn topic_name(&self, topic: Topic) -> String {
        format!("{}.{}", self.prefix, topic.suffix())
    }
}

/// Passwords, keys and tokens among the properties do not show.
impl fmt::Debug for KafkaSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let properties: BTreeMap<&str, &str> = self
            .properties
            .iter()
            .map(|(key, value)| (key.as_str(), if is_secret(key) { "***" } else { value.as_str() }))
            .collect();
        f.debug_struct("KafkaSettings")
            .field("brokers", &self.brokers)
            .field("prefix", &self.prefix)
            .field("properties", &properties)
            .field("timeout", &self.timeout)
            .finish()
    }
}

/// Whether a client property's value must never be shown.
pub fn is_secret(property: &str) -> bool {
    ["password", "passphrase", "secret", "key.pem", "oauthbearer.config", "jaas", "token"]
        .iter()
        .any(|word| property.contains(word))
}
