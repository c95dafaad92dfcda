//! An invitation: one file with a user's name, a first password and everything that a client needs to reach Kafka.
//!
//! It comes from another person, so it may hold only the [`ALLOWED`] settings. None of them names a command, a library
//! or a file, or makes a client present credentials of its own.

mod pem;
#[cfg(test)]
mod tests;

use super::{Config, Options, Properties, check_brokers, check_prefix, file};
use kfs_base::print::escape_controls;
use kfs_kafka::settings::properties;
use kfs_kafka::{KafkaSettings, check_property};
use proto::keys;
use proto::keys::KeyFileError;
use proto::message::UserName;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const FORMAT: i64 = 1;
/// Fits a system's whole bundle of CAs.
const MAX_BYTES: u64 = 512 << 10;
const HEADER: &str = "# An invitation to kfs. Keep it private, and run `kfs login FILE`.\n";

const ALLOWED: [&str; 28] = [
    "security.protocol",
    "ssl.ca.pem",
    "ssl.certificate.pem",
    "ssl.key.pem",
    "ssl.cipher.suites",
    "ssl.endpoint.identification.algorithm",
    "enable.ssl.certificate.verification",
    "sasl.mechanism",
    "sasl.username",
    "sasl.password",
    "sasl.oauthbearer.method",
    "sasl.oauthbearer.client.id",
    "sasl.oauthbearer.client.secret",
    "sasl.oauthbearer.scope",
    "sasl.oauthbearer.extensions",
    "sasl.oauthbearer.token.endpoint.url",
    "https.ca.pem",
    "client.id",
    "client.rack",
    "client.dns.lookup",
    "broker.address.family",
    "socket.send.buffer.bytes",
    "socket.receive.buffer.bytes",
    "socket.timeout.ms",
    "request.timeout.ms",
    "connections.max.idle.ms",
    "metadata.max.age.ms",
    properties::CONNECTION_LIMIT,
];

/// Kerberos and MSK IAM would present the recipient's own identity to the sender's brokers.
const MECHANISMS: [&str; 4] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"];

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invitation {
    #[serde(rename = "kfs_invitation")]
    format: i64,
    /// Detects damage, not forgery.
    checksum: String,
    pub user: String,
    /// The first password. An invitation for an existing user has none.
    pub password: Option<String>,
    pub brokers: String,
    pub prefix: String,
    pub kafka: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub enum InvitationError {
    #[error("cannot use the invitation {path:?}: {}", escape_controls(reason))]
    Unusable { path: PathBuf, reason: String },
    #[error("cannot make an invitation: {}", escape_controls(.0))]
    Settings(String),
}

impl Invitation {
    /// Takes the Kafka settings from `client_config`, and inlines the certificates that it names.
    pub fn new(user: &UserName, server: &KafkaSettings, client_config: Option<&Path>) -> Result<Self, InvitationError> {
        let (brokers, kafka) = client_settings(server, client_config).map_err(InvitationError::Settings)?;
        let invitation = Invitation {
            format: FORMAT,
            checksum: String::new(),
            user: user.to_string(),
            password: None,
            brokers: brokers.replace(' ', ""),
            prefix: server.prefix.clone(),
            kafka,
        };
        let advice = "correct the clients' configuration, or let users run `kfs login USER@HOST:PORT --config FILE`";
        invitation.check().map_err(|reason| InvitationError::Settings(format!("{reason}; {advice}")))?;
        Ok(invitation)
    }

    pub fn kafka_settings(&self) -> KafkaSettings {
        KafkaSettings { properties: self.kafka.clone(), ..KafkaSettings::new(&self.brokers, &self.prefix) }
    }

    pub fn with_password(self, password: String) -> Invitation {
        Invitation { password: Some(password), ..self }
    }

    /// Creates the file with mode 0600, and never overwrites one.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        let sealed = Invitation { checksum: self.checksum(), ..self.clone() };
        keys::create_secret_file(path, &(HEADER.to_owned() + &toml::to_string(&sealed).expect("strings serialize")))
    }

    pub fn read(path: &Path) -> Result<Invitation, InvitationError> {
        let unusable = |reason| InvitationError::Unusable { path: path.to_owned(), reason };
        let text = kfs_base::text::read_file(path, MAX_BYTES).map_err(|error| unusable(error.to_string()))?;
        Invitation::parse(&text).map_err(unusable)
    }

    /// Loads the usual configuration, but with this invitation's user, cluster and Kafka login.
    pub fn config(&self, flags: &Options) -> Result<(Options, Config), super::ConfigError> {
        let options = Options {
            user: Some(self.user.clone()),
            brokers: Some(self.brokers.clone()),
            prefix: Some(self.prefix.clone()),
            ..flags.clone()
        };
        let mut config = Config { credential: None, ..Config::load(&options)? };
        config.replace_kafka_login(Properties(self.kafka.clone()));
        Ok((options, config))
    }

    /// Errors never quote the text, which has passwords.
    fn parse(text: &str) -> Result<Invitation, String> {
        let damaged = |what: &str| format!("{what}; ask your administrator to send the file again, as an attachment");
        if !text.contains("kfs_invitation") {
            return Err("it is not from `kfs-server user add --invite`; give a configuration with --config".to_owned());
        }
        let table: toml::Table = toml::from_str(text).map_err(|error| {
            let before = text.bytes().take(error.span().map_or(0, |span| span.start));
            damaged(&format!("line {} is damaged", before.filter(|byte| *byte == b'\n').count() + 1))
        })?;
        if table.get("kfs_invitation").and_then(toml::Value::as_integer).is_some_and(|format| format > FORMAT) {
            return Err("it is from a newer release; upgrade kfs".to_owned());
        }
        let mut invitation: Invitation = table.try_into().map_err(|_| damaged("a key is missing or unknown"))?;
        // Mail programs and editors indent lines, or add spaces and empty lines.
        for (_, pem) in invitation.kafka.iter_mut().filter(|(key, _)| key.ends_with(".pem")) {
            *pem = pem::trim_lines(pem);
        }
        invitation.check().map_err(|reason| format!("{reason}; ask your administrator for another invitation"))?;
        if invitation.checksum != invitation.checksum() {
            return Err(damaged("it is incomplete or was edited"));
        }
        Ok(invitation)
    }

    fn check(&self) -> Result<(), String> {
        UserName::new(&self.user).map_err(|error| error.to_string())?;
        check_prefix(&self.prefix)?;
        check_brokers(&self.brokers)?;
        if !self.brokers.chars().all(|c| c.is_ascii_alphanumeric() || ".-_:,[]%".contains(c)) {
            return Err("`brokers` has a character that no address has".to_owned());
        }
        for (key, value) in &self.kafka {
            match key.as_str() {
                key if !ALLOWED.contains(&key) => {
                    return Err(format!("an invitation may not set `{:.64}`", file::written_name(key).unwrap_or(key)));
                }
                properties::CONNECTION_LIMIT => properties::parse_connection_limit(value).map(drop)?,
                key => check_property(key, value)?,
            }
        }
        let get = |key: &str| self.kafka.get(key).map_or("", String::as_str);
        let has_sasl = get("security.protocol").to_ascii_uppercase().contains("SASL");
        if has_sasl && !MECHANISMS.contains(&get("sasl.mechanism")) {
            return Err(format!("an invitation's sasl.mechanism must be one of {}", MECHANISMS.join(", ")));
        }
        let endpoint = get("sasl.oauthbearer.token.endpoint.url");
        if (get("sasl.mechanism") == "OAUTHBEARER" || !endpoint.is_empty()) && !endpoint.starts_with("https://") {
            return Err("an invitation's OAUTHBEARER login needs a token endpoint that starts with https://".to_owned());
        }
        Ok(())
    }

    fn checksum(&self) -> String {
        let fields = serde_json::json!([self.format, self.user, self.password, self.brokers, self.prefix, self.kafka]);
        blake3::hash(fields.to_string().as_bytes()).to_hex()[..16].to_owned()
    }
}

/// The clients' brokers and Kafka properties.
fn client_settings(server: &KafkaSettings, file: Option<&Path>) -> Result<(String, BTreeMap<String, String>), String> {
    let own = &server.properties;
    let Some(file) = file else {
        if own.get("security.protocol").is_some_and(|protocol| !protocol.eq_ignore_ascii_case("plaintext")) {
            return Err("Kafka needs TLS or a login; give the clients' settings with --client-config FILE".to_owned());
        }
        return Ok((server.brokers.clone(), BTreeMap::new()));
    };
    let Options { brokers, prefix, kafka: Properties(mut kafka), server: server_table, .. } =
        file::read(file).map_err(|error| error.to_string())?;
    // The comparison below misses the server's login if this command runs with another one.
    if server_table.data.is_some() || server_table.key_file.is_some() {
        return Err(format!("{} has a [server] table; give a file with the clients' own Kafka login", file.display()));
    }
    if prefix.is_some_and(|prefix| prefix != server.prefix) {
        return Err(format!("{} has another prefix than this cluster's, {}", file.display(), server.prefix));
    }
    kafka.retain(|key, _| file::written_name(key).is_some());
    if let Some(mechanism) = kafka.remove("sasl.mechanisms") {
        kafka.insert("sasl.mechanism".to_owned(), mechanism);
    }
    pem::inline(&mut kafka)?;
    let is_same = |key: &str| login_name(&kafka, key).is_some_and(|name| login_name(own, key) == Some(name));
    if is_same("sasl.username") || is_same("sasl.oauthbearer.client.id") || pem::has_same_identity(own, &kafka)? {
        return Err(format!(
            "{} has the server's own Kafka login, which can delete the log; ask the Kafka team for a login for clients",
            file.display()
        ));
    }
    Ok((brokers.unwrap_or_else(|| server.brokers.clone()), kafka))
}

/// The value of `key`. All Event Hubs logins share one user name, and the policy in their password tells them apart.
fn login_name<'a>(kafka: &'a BTreeMap<String, String>, key: &str) -> Option<&'a str> {
    let name = kafka.get(key)?.as_str();
    if name != "$ConnectionString" {
        return Some(name);
    }
    let password = kafka.get("sasl.password")?.as_str();
    Some(password.split(';').find_map(|field| field.strip_prefix("SharedAccessKeyName=")).unwrap_or(password))
}
