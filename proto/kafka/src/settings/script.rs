//! Pieces of the shell commands that kfs prints for a Kafka administrator.

use super::settings::KafkaSettings;

/// One of Kafka's tools with its connection arguments.
pub(super) fn tool(name: &str, settings: &KafkaSettings) -> String {
    let secured = settings.properties.keys().any(|key| key == "security.protocol" || key.starts_with("sasl."));
    let login = if secured { " --command-config admin.properties" } else { "" };
    format!("{name} --bootstrap-server {}{login}", quote(&settings.brokers))
}

/// Makes `word` one shell argument.
pub(crate) fn quote(word: &str) -> String {
    match !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-:,=/@".contains(c)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
