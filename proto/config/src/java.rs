//! Translates the `client.properties` of Kafka's Java clients.
//!
//! Only settings of the connection apply; the others tune some other application. A TLS or SASL setting without a
//! translation is an error, because ignoring it could weaken the connection.

mod jaas;
mod jks;
mod store;
#[cfg(test)]
mod tests;

use super::file::{property_value, resolve};
use super::{ConfigError, Options, value};
use java_properties::{LineContent, PropertiesIter};
use kfs_base::escape::quoted;
use kfs_base::print::escape_controls;
use kfs_kafka::logins::msk;
use std::collections::BTreeMap;
use std::path::Path;
use store::{Format, Store};

/// Starts of the keys that describe the connection.
const CONNECTION_KEYS: [&str; 9] = [
    "bootstrap.servers",
    "security.protocol",
    "ssl.",
    "sasl.",
    "enable.ssl.",
    "https.ca.",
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

/// Starts of keys that only brokers read. Java clients ignore them.
const BROKER_KEYS: [&str; 13] = [
    "ssl.client.auth",
    "ssl.principal.mapping.rules",
    "ssl.allow.dn.changes",
    "ssl.allow.san.changes",
    "sasl.enabled.mechanisms",
    "sasl.mechanism.inter.broker.protocol",
    "sasl.mechanism.controller.protocol",
    "sasl.kerberos.principal.to.local.rules",
    "sasl.server.",
    "sasl.oauthbearer.jwks.endpoint.",
    "sasl.oauthbearer.expected.audience",
    "sasl.oauthbearer.expected.issuer",
    "sasl.oauthbearer.clock.skew.seconds",
];

const USE_TOKEN_COMMAND: &str =
    "kfs cannot run Java login code; use a TOML configuration with OAUTHBEARER and `token_command` instead";

/// Java classes that fetch a token with OAuth client credentials, as librdkafka does.
const OIDC_CLASSES: [&str; 4] = [
    ".OAuthBearerLoginCallbackHandler",
    ".JaasClientOauthLoginCallbackHandler",
    ".ClientCredentialsJwtRetriever",
    ".DefaultJwtRetriever",
];

/// Amazon's callback handlers for the mechanisms AWS_MSK_IAM and OAUTHBEARER.
const IAM_CLASSES: [&str; 2] = [".IAMClientCallbackHandler", ".IAMOAuthBearerLoginCallbackHandler"];

/// Names and values for librdkafka.
type Translated<'a> = Vec<(&'a str, String)>;

/// Whether a file that is not a valid kfs configuration was meant as Java properties.
pub(crate) fn is_properties(file: &Path, text: &str) -> bool {
    let has_line = |starts: &[&str]| text.lines().any(|line| starts_with_any(line.trim_start(), starts));
    match file.extension().and_then(|extension| extension.to_str()) {
        Some("properties") => true,
        Some("toml") => false,
        _ => has_line(&CONNECTION_KEYS) && !has_line(&["[", "brokers"]),
    }
}

pub(crate) fn parse(file: &Path, text: &str) -> Result<Options, ConfigError> {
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
        if starts_with_any(key, &BROKER_KEYS) {
            super::warn_once(
                &wrong("ignored, because only brokers use this setting; remove the line".to_owned()).to_string(),
            );
            continue;
        }
        if text.contains("${") && settings.get("config.providers").is_some() {
            return Err(wrong("kfs has no config providers; replace ${...} with its value".to_owned()));
        }
        if key == "bootstrap.servers" {
            options.brokers = Some(brokers(text).map_err(wrong)?);
            continue;
        }
        for (name, value) in settings.translate(file, key, text).map_err(wrong)? {
            let checked = if name == msk::OPTIONS { Ok(value) } else { property_value(file, name, value) };
            let value = checked
                .map_err(|what| wrong(format!("{what}; remove the line or use librdkafka's form of the setting")))?;
            options.kafka.0.insert(name.to_owned(), value);
        }
    }
    Ok(options)
}

/// The line and value of each key. The last line wins, as in Java.
#[derive(Default)]
struct Settings(BTreeMap<String, (usize, String)>);

impl Settings {
    fn translate<'a>(&self, file: &Path, key: &'a str, value: &str) -> Result<Translated<'a>, String> {
        let under = |names: &[&'a str]| Ok(names.iter().map(|name| (*name, value.to_owned())).collect());
        match key {
            "ssl.endpoint.identification.algorithm" if value.is_empty() => Ok(vec![(key, "none".to_owned())]),
            "ssl.enabled.protocols" if !value.is_empty() && !value.contains("TLSv1.2") => Err(
                "kfs cannot restrict TLS versions; set MinProtocol in an openssl.cnf, name that file in the variable \
                     OPENSSL_CONF, and remove the line"
                    .to_owned(),
            ),
            _ if value.is_empty() || starts_with_any(key, &IGNORED_KEYS) => Ok(Vec::new()),
            "ssl.truststore.location" => truststore(file, ["ssl.ca.location", "ssl.ca.pem"], |key| self.get(key)),
            "ssl.keystore.location" => match store_format(&resolve(file, value), self.get("ssl.keystore.type")) {
                Format::Pem => under(&["ssl.certificate.location", "ssl.key.location"]),
                Format::Pkcs12 => under(&[key]),
                Format::Jks => {
                    let password = self.get("ssl.key.password").filter(|password| !password.is_empty());
                    let password = password.or(self.get("ssl.keystore.password")).unwrap_or_default();
                    let (chain, key) = Store::read(&resolve(file, value))?.jks_identity(password)?;
                    Ok(vec![("ssl.certificate.pem", chain), ("ssl.key.pem", key)])
                }
                Format::Jceks => Err(format!(
                    "kfs cannot read a JCEKS keystore. Convert it with `keytool -importkeystore -srckeystore {} \
                     -destkeystore client.p12 -deststoretype PKCS12`, then set ssl.keystore.location=client.p12 and \
                     ssl.keystore.type=PKCS12",
                    quoted(value)
                )),
            },
            "ssl.truststore.certificates" => Ok(vec![("ssl.ca.pem", pem_lines(value))]),
            "ssl.keystore.certificate.chain" => Ok(vec![("ssl.certificate.pem", pem_lines(value))]),
            "ssl.keystore.key" => Ok(vec![("ssl.key.pem", pem_lines(value))]),
            "ssl.cipher.suites" if value.contains("TLS_") => {
                Err("kfs needs OpenSSL's cipher names; `openssl ciphers -convert NAME` prints each one".to_owned())
            }
            "sasl.mechanism"
                if value == "OAUTHBEARER" && self.0.iter().any(|(key, (_, value))| is_iam_handler(key, value)) =>
            {
                Ok(vec![(key, msk::MECHANISM.to_owned())])
            }
            _ if is_iam_handler(key, value) => under(&[]),
            "sasl.jaas.config" => jaas::translate(file, value),
            "sasl.oauthbearer.token.endpoint.url" => {
                Ok(vec![(key, value.to_owned()), ("sasl.oauthbearer.method", "oidc".to_owned())])
            }
            "sasl.oauthbearer.jwt.retriever.class" if value.ends_with(".JwtBearerJwtRetriever") => {
                Ok(vec![("sasl.oauthbearer.grant.type", "urn:ietf:params:oauth:grant-type:jwt-bearer".to_owned())])
            }
            "sasl.oauthbearer.assertion.template.file" => under(&["sasl.oauthbearer.assertion.jwt.template.file"]),
            // Under one name, these replace the values from the JAAS line, as in Java.
            "sasl.oauthbearer.client.credentials.client.id" => under(&["sasl.oauthbearer.client.id"]),
            "sasl.oauthbearer.client.credentials.client.secret" => under(&["sasl.oauthbearer.client.secret"]),
            _ if key.ends_with(".class") && OIDC_CLASSES.iter().any(|class| value.ends_with(class)) => under(&[]),
            _ if key.starts_with("sasl.") && key.ends_with(".class") => Err(USE_TOKEN_COMMAND.to_owned()),
            _ => under(&[key]),
        }
    }

    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|(_, value)| value.as_str())
    }
}

fn is_iam_handler(key: &str, value: &str) -> bool {
    key.starts_with("sasl.") && key.ends_with(".class") && IAM_CLASSES.iter().any(|class| value.ends_with(class))
}

/// Translates the `ssl.truststore.*` settings that `get` finds into one of two properties: a path or PEM text.
fn truststore<'a>(
    file: &Path,
    [path_property, pem_property]: [&'static str; 2],
    get: impl Fn(&str) -> Option<&'a str>,
) -> Result<Translated<'static>, String> {
    let Some(location) = get("ssl.truststore.location") else {
        return Ok(Vec::from_iter(get("ssl.truststore.certificates").map(|pem| (pem_property, pem_lines(pem)))));
    };
    let path = resolve(file, location);
    Ok(vec![match store_format(&path, get("ssl.truststore.type")) {
        Format::Pem => (path_property, location.to_owned()),
        _ => (pem_property, Store::read(&path)?.certificates(get("ssl.truststore.password").unwrap_or_default())?),
    }])
}

/// The declared type and the name count only for an unreadable store, which librdkafka reports when it needs it.
fn store_format(path: &Path, declared: Option<&str>) -> Format {
    let name = declared.or_else(|| path.extension()?.to_str()).unwrap_or_default().to_ascii_lowercase();
    let guess = if matches!(name.as_str(), "pem" | "crt") { Format::Pem } else { Format::Pkcs12 };
    Store::read(path).map_or(guess, |store| store.format())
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
