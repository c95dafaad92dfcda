//! Pieces of the shell commands that kfs prints for a Kafka administrator.

use super::KafkaSettings;
use kfs_base::escape::quoted;

/// One of Kafka's tools with its connection arguments.
pub(crate) fn tool(name: &str, settings: &KafkaSettings) -> String {
    let secured = settings.properties.keys().any(|key| key == "security.protocol" || key.starts_with("sasl."));
    let login = if secured { " --command-config admin.properties" } else { "" };
    format!("{name} --bootstrap-server {}{login}", quoted(&settings.brokers))
}
