//! Translates the `client.properties` of Kafka's Java clients.
//!
//! Only settings of the connection apply; the others tune some other application. A TLS or SASL setting without a
//! translation is an error, because ignoring it could weaken the connection.

mod jaas;
#[cfg(test)]
mod tests;

use super::file::property_value;
use super::{ConfigError, Options, value};
use crate::log::kafka::script::quote;
use crate::print::escape_controls;
use java_properties::{LineContent, PropertiesIter};
use std::collections::BTreeMap;
use std::path::Path;

/// Starts of the keys that describe the connection.
const CONNECTION_KEYS: [&str; 8] = [
    "bootstrap.servers",
    "security.protocol",
    "ssl.",
    "sasl.",
    "enable.ssl.",
    "client.id",
    "client.rack",
    "client.dns.lookup",
];

/// Starts of keys that only select or tune Java's implementation, or that are read together with another key.
const IGNORED_KEYS: [&str; 15] = [
    "ssl.protocol",
    "ssl.enabled.protocols",
    "ssl.keymanager.algorithm",
    "ssl.trustmanager.algorithm",
    "ssl.secure.random.implementation",
    "ssl.keystore.type",
    "ssl.truststore.type",
    "ssl.truststore.password",
    "sasl.kerberos.kinit.cmd",
    "sasl.kerberos.min.time.before.relogin",
    "sasl.kerberos.ticket.renew.",
    "sasl.login.connect.",
    "sasl.login.read.",
    "sasl.login.refresh.",
    "sasl.login.retry.",
];

const USE_TOKEN_COMMAND: &str =
    "kfs cannot run Java login code; use a TOML configuration with OAUTHBEARER and `token_command` instead";

/// Names and values for librdkafka.
type Translated<'a> = Vec<(&'a str, String)>;

/// Whether a file that is not a valid kfs configuration was meant as Java properties.
pub(super) fn is_properties(file: &Path, text: &str) -> bool {
    let has_line = |starts: &[&str]| text.lines().any(|line| starts_with_any(line.trim_start(), starts));
    match file.extension().and_then(|extension| extension.to_str()) {
        Some("properties") => true,
        Some("toml") => false,
        _ => has_line(&CONNECTION_KEYS) && !has_line(&["[", "brokers"]),
    }
}

pub(super) fn parse(file: &Path, text: &str) -> Result<Options, ConfigError> {
    let at = |line, what| ConfigError::InFile { file: file.to_owned(), line, what };
    let mut settings = Settings::default();
    for line in PropertiesIter::new_with_encoding(text.as_bytes(), encoding_rs::UTF_8) {
        let line = line.map_err(|error| {
            at(error.line_number().unwrap_or(1), r"invalid \u escape; write a backslash as \\".to_owned())
        })?;
        if let LineContent::KVPair(key, value) = line.content() {
            // Kafka trims values too.
            settings.0.insert(key.clone(), (line.line_number(), value.trim().to_owned()));
        }
    }
    let mut options = Options::default();
    for (key, (line, text)) in settings.0.iter().filter(|(key, _)| starts_with_any(key, &CONNECTION_KEYS)) {
        let wrong = |what: String| at(*line, escape_controls(&format!("`{key}`: {what}")));
        if text.contains("${") && settings.get("config.providers").is_some() {
            return Err(wrong("kfs has no config providers; replace ${...} with its value".to_owned()));
        }
        if key == "bootstrap.servers" {
            options.brokers = Some(brokers(text).map_err(wrong)?);
            continue;
        }
        for (name, value) in settings.translate(key, text).map_err(wrong)? {
            let value = property_value(file, name, value)
                .map_err(|what| wrong(format!("{what}; remove the line or use librdkafka's form of the setting")))?;
            options.kafka.0.insert(name.to_owned(), value);
        }
    }
    Ok(options)
}

/// The line and value of each key. The last line wins, as in Java.
#[derive(Default)]
struct Settings(BTreeMap<String, (usize, String)>);

#[derive(PartialEq)]
enum StoreFormat {
    Pem,
    Pkcs12,
    Jks,
}

impl Settings {
    fn translate<'a>(&self, key: &'a str, value: &str) -> Result<Translated<'a>, String> {
        let under = |names: &[&'a str]| Ok(names.iter().map(|name| (*name, value.to_owned())).collect());
        match key {
            "ssl.endpoint.identification.algorithm" if value.is_empty() => Ok(vec![(key, "none".to_owned())]),
            "ssl.enabled.protocols" if !value.is_empty() && !value.contains("TLSv1.2") => {
                Err("kfs cannot restrict TLS versions; set MinProtocol in openssl.cnf and remove the line".to_owned())
            }
            _ if value.is_empty() || starts_with_any(key, &IGNORED_KEYS) => Ok(Vec::new()),
            "ssl.truststore.location" if self.format("ssl.truststore.type", value) == StoreFormat::Pem => {
                under(&["ssl.ca.location"])
            }
            "ssl.truststore.location" => Err(format!(
                "kfs cannot read a Java truststore. Convert it with `keytool -list -rfc -keystore {} > ca.pem`, then \
                 set ssl.truststore.location=ca.pem and ssl.truststore.type=PEM",
                quote(value)
            )),
            "ssl.keystore.location" => match self.format("ssl.keystore.type", value) {
                StoreFormat::Pem => under(&["ssl.certificate.location", "ssl.key.location"]),
                StoreFormat::Pkcs12 => under(&[key]),
                StoreFormat::Jks => Err(format!(
                    "kfs cannot read a JKS keystore. Convert it with `keytool -importkeystore -srckeystore {} \
                     -destkeystore client.p12 -deststoretype PKCS12`, then set ssl.keystore.location=client.p12 and \
                     ssl.keystore.type=PKCS12",
                    quote(value)
                )),
            },
            "ssl.truststore.certificates" => Ok(vec![("ssl.ca.pem", pem_lines(value))]),
            "ssl.keystore.certificate.chain" => Ok(vec![("ssl.certificate.pem", pem_lines(value))]),
            "ssl.keystore.key" => Ok(vec![("ssl.key.pem", pem_lines(value))]),
            "ssl.cipher.suites" if value.contains("TLS_") => {
                Err("kfs needs OpenSSL's cipher names; `openssl ciphers -convert NAME` prints each one".to_owned())
            }
            "sasl.jaas.config" => jaas::translate(value),
            "sasl.oauthbearer.token.endpoint.url" => {
                Ok(vec![(key, value.to_owned()), ("sasl.oauthbearer.method", "oidc".to_owned())])
            }
            "sasl.login.callback.handler.class" if value.ends_with(".OAuthBearerLoginCallbackHandler") => under(&[]),
            _ if key.starts_with("sasl.") && key.ends_with(".class") => Err(USE_TOKEN_COMMAND.to_owned()),
            _ => under(&[key]),
        }
    }

    /// Java opens PKCS#12 files under its default type too, so the file name counts where no type is set.
    fn format(&self, type_key: &str, location: &str) -> StoreFormat {
        let name = self.get(type_key).or(location.rsplit('.').next()).unwrap_or_default();
        match name.to_ascii_lowercase().as_str() {
            "pem" | "crt" => StoreFormat::Pem,
            "pkcs12" | "p12" | "pfx" => StoreFormat::Pkcs12,
            _ => StoreFormat::Jks,
        }
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(_, value)| value.as_str())
    }
}

/// Java allows spaces and a listener name, as in `SASL_SSL://a:9093, b:9093`.
fn brokers(list: &str) -> Result<String, String> {
    let each = list.split(',').map(str::trim).filter(|broker| !broker.is_empty());
    let brokers = each.map(|broker| broker.split_once("://").map_or(broker, |(_, rest)| rest)).collect::<Vec<_>>();
    let brokers = brokers.join(",");
    value::check_brokers(&brokers).map(|()| brokers)
}

/// Restores the line breaks of PEM text, which continuation lines remove.
fn pem_lines(value: &str) -> String {
    let mut text = String::new();
    for (index, part) in value.split("-----").enumerate() {
        if index % 2 == 1 {
            text += &format!("-----{part}-----\n");
        } else {
            let base64: Vec<char> = part.chars().filter(|c| !c.is_whitespace()).collect();
            text.extend(base64.chunks(64).flat_map(|line| line.iter().chain(&['\n'])));
        }
    }
    text
}

fn starts_with_any(text: &str, starts: &[&str]) -> bool {
    starts.iter().any(|start| text.starts_with(start))
}
