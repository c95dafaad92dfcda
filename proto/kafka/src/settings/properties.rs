//! Client properties that need more than passing on: aliases, paths, client ids and login defaults.
//!
//! Keys that start with `kfs.` carry kfs's own settings and never reach librdkafka.

use super::KafkaSettings;
use super::baseline::Baseline;
use crate::connection::growth::MAX_CONNECTIONS;
use kfs_base::mutex::lock;
use rdkafka::ClientConfig;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The shell command that prints an OAUTHBEARER token.
pub const TOKEN_COMMAND: &str = "kfs.token.command";
const CLIENT_NAME: &str = "kfs.client.name";
/// The [`Baseline`] as JSON. The word "secret" keeps it out of logs.
const BASELINE: &str = "kfs.secret.baseline";
pub(crate) const BROKER_CACHE: &str = "kfs.broker.cache";
pub const CONNECTION_LIMIT: &str = "kfs.max.connections";
pub const METADATA_ONLY: &str = "kfs.metadata.only";
pub const UPLOAD_BYTES: &str = "kfs.upload.bytes";

/// Two names of one property. rdkafka applies properties in hash order, so only one of them may be set.
const ALIASES: [[&str; 2]; 7] = [
    ["acks", "request.required.acks"],
    ["bootstrap.servers", "metadata.broker.list"],
    ["delivery.timeout.ms", "message.timeout.ms"],
    ["enable.auto.commit", "auto.commit.enable"],
    ["linger.ms", "queue.buffering.max.ms"],
    ["max.in.flight", "max.in.flight.requests.per.connection"],
    ["max.partition.fetch.bytes", "fetch.message.max.bytes"],
];

impl KafkaSettings {
    /// Sets the start of the client ids, by which brokers apply quotas. A configured `client.id` takes precedence.
    pub fn with_client_name(mut self, name: &str) -> Self {
        self.properties.insert(CLIENT_NAME.to_owned(), name.to_owned());
        self
    }

    /// Saves the cluster's brokers in `file`, and tries those if the configured ones are down.
    pub fn with_broker_cache(mut self, file: &Path) -> Self {
        self.properties.extend(file.to_str().map(|file| (BROKER_CACHE.to_owned(), file.to_owned())));
        self
    }

    /// Follows the credentials in these files, if the connection has any.
    pub fn with_config_files(mut self, files: &[PathBuf]) -> Self {
        if self.properties.contains_key("security.protocol")
            && let Some(baseline) = Baseline::read(files).ok().and_then(|read| serde_json::to_string(&read).ok())
        {
            self.properties.insert(BASELINE.to_owned(), baseline);
        }
        self
    }

    pub(crate) fn baseline(&self) -> Baseline {
        self.property(BASELINE).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub fn is_metadata_only(&self) -> bool {
        self.properties.contains_key(METADATA_ONLY)
    }

    /// How much a command will upload right after its login.
    pub fn upload_bytes(&self) -> u64 {
        self.property(UPLOAD_BYTES).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    pub(crate) fn is_secured(&self) -> bool {
        self.property("security.protocol").is_some_and(|protocol| !protocol.eq_ignore_ascii_case("plaintext"))
    }

    pub(crate) fn max_connections(&self) -> usize {
        self.property(CONNECTION_LIMIT).and_then(|text| parse_connection_limit(text).ok()).unwrap_or(MAX_CONNECTIONS)
    }

    /// Whether both reach the same topics in the same way, whatever their client names and timeouts.
    pub(crate) fn has_same_access(&self, other: &KafkaSettings) -> bool {
        let [own, others] =
            [self, other].map(|settings| settings.properties.iter().filter(|(key, _)| *key != CLIENT_NAME));
        self.brokers == other.brokers && self.prefix == other.prefix && own.eq(others)
    }

    /// The properties without those in which the programs that share a configuration differ.
    pub fn configured_properties(&self) -> impl Iterator<Item = (&String, &String)> {
        self.properties.iter().filter(|(key, _)| ![CLIENT_NAME, METADATA_ONLY, UPLOAD_BYTES].contains(&key.as_str()))
    }

    /// Bulk traffic has its own id, so that a quota on it does not delay control traffic.
    pub(crate) fn client_id(&self, bulk: bool) -> String {
        format!("{}-{}", self.property(CLIENT_NAME).unwrap_or("kfs"), if bulk { "bulk" } else { "control" })
    }

    /// Earlier releases look up this group, so the ACLs still cover it.
    pub(crate) fn group(&self) -> String {
        format!("{}-unused", self.prefix)
    }

    pub(crate) fn property(&self, key: &str) -> Option<&str> {
        self.properties.get(key).map(String::as_str)
    }
}

pub fn parse_connection_limit(text: &str) -> Result<usize, String> {
    let limit = text.parse().ok().filter(|limit| (1..=MAX_CONNECTIONS).contains(limit));
    limit.ok_or_else(|| format!("expected a number from 1 to {MAX_CONNECTIONS}"))
}

/// Sets a property and removes it under its other names. Returns the value that it had.
pub(crate) fn replace(config: &mut ClientConfig, key: &str, value: &str) -> Option<String> {
    // librdkafka also accepts topic properties with a prefix.
    let bare = key.strip_prefix("topic.").unwrap_or(key);
    let aliases = ALIASES.iter().filter(|names| names.contains(&bare)).flatten();
    let mut previous = None;
    for name in aliases.chain([&bare]).flat_map(|name| [(*name).to_owned(), format!("topic.{name}")]) {
        previous = previous.or(config.get(&name).map(str::to_owned));
        config.remove(&name);
    }
    config.set(key, value);
    previous
}

/// Sets a property that kfs's guarantees depend on. Warns once if that overrides the user.
pub(crate) fn enforce(config: &mut ClientConfig, key: &str, value: &str) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if replace(config, key, value).is_some_and(|previous| previous != value) && lock(&WARNED).insert(key.to_owned()) {
        tracing::warn!("kfs sets the Kafka property {key} itself and ignores your value; remove it from [kafka]");
    }
}

/// Whether the value names a file or directory.
pub fn is_path(property: &str, value: &str) -> bool {
    match property {
        _ if value.is_empty() => false,
        "ssl.ca.location" | "https.ca.location" => value != "probe",
        // The dynamic loader searches for the engine.
        "ssl.engine.location" => false,
        // Kerberos also takes TYPE:NAME.
        "sasl.kerberos.keytab" => !value.contains(':'),
        _ => property.ends_with(".location") || property.ends_with(".file"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sockets::client;

    #[test]
    fn no_alias_overrides_a_fixed_property() {
        for name in ["acks", "request.required.acks", "topic.acks", "topic.request.required.acks"] {
            let mut settings = KafkaSettings::new("b:1", "t");
            settings.properties.insert(name.to_owned(), "1".to_owned());
            let config = client::config(&settings, &[], &[("acks", "all")]);
            let acks: Vec<_> = config.config_map().into_iter().filter(|(key, _)| key.ends_with("acks")).collect();
            assert_eq!(acks, [("acks", "all")], "{name}");
        }
    }

    #[test]
    fn an_alias_overrides_a_default() {
        let mut settings = KafkaSettings::new("b:1", "t");
        settings.properties.insert("queue.buffering.max.ms".to_owned(), "7".to_owned());
        let config = client::config(&settings, &[("linger.ms", "0")], &[]);
        assert_eq!((config.get("linger.ms"), config.get("queue.buffering.max.ms")), (None, Some("7")));
    }

    #[test]
    fn client_ids_name_the_program_and_the_traffic() {
        let settings = KafkaSettings::new("b:1", "t").with_client_name("kfs-cli");
        assert_eq!(client::config(&settings, &[], &[]).get("client.id"), Some("kfs-cli-control"));
        assert_eq!(settings.client_id(true), "kfs-cli-bulk");
    }
}
