//! Parses one TOML configuration file. An unknown key or a wrong type is an error that names its line.

use super::{ConfigError, MountOptions, Options, ServerOptions, java, value};
use kfs_kafka::settings::policy::TopicOption;
use kfs_kafka::settings::properties;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use toml::de::DeTable;
use toml::{Spanned, Value};

/// Larger files are not configuration.
const MAX_BYTES: u64 = 1 << 20;

type Parser<T> = fn(&str) -> Result<T, String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    #[serde(deserialize_with = "brokers")]
    brokers: Option<String>,
    #[serde(deserialize_with = "prefix")]
    prefix: Option<String>,
    #[serde(deserialize_with = "user")]
    user: Option<String>,
    #[serde(deserialize_with = "path")]
    password_file: Option<PathBuf>,
    #[serde(deserialize_with = "path")]
    credential: Option<PathBuf>,
    kafka: BTreeMap<String, Spanned<Value>>,
    server: ServerOptions,
    mount: MountOptions,
    topics: BTreeMap<TopicOption, Spanned<Value>>,
}

/// Reads a file into a layer. Relative paths in it count from its directory.
pub(crate) fn read(file: &Path) -> Result<Options, ConfigError> {
    let text = kfs_base::text::read_file(file, MAX_BYTES)
        .map_err(|error| ConfigError::Unreadable { file: file.to_owned(), reason: error.to_string() })?;
    parse(file, &text)
        .or_else(|error| if java::is_properties(file, &text) { java::parse(file, &text) } else { Err(error) })
}

pub(crate) fn parse(file: &Path, text: &str) -> Result<Options, ConfigError> {
    let invalid = |at: usize, what: String| {
        let line = text.bytes().take(at).filter(|&byte| byte == b'\n').count() + 1;
        ConfigError::InFile { file: file.to_owned(), line, what }
    };
    let start = |error: &toml::de::Error| error.span().map_or(0, |span| span.start);
    let table = DeTable::parse(text).map_err(|error| invalid(start(&error), message(&error)))?;
    let invalid_value = |at: usize, what: String| match key_at(table.get_ref(), at) {
        Some(key) => invalid(at, format!("`{key}`: {what}")),
        None => invalid(at, what),
    };
    let File { brokers, prefix, user, password_file, credential, kafka, server, mount, topics } =
        File::deserialize(toml::Deserializer::from(table.clone()))
            .map_err(|error| invalid_value(start(&error), message(&error)))?;

    let mut options = Options { brokers, prefix, user, password_file, credential, server, mount, ..Options::default() };
    let properties = kafka.iter().map(|(name, value)| (value.span(), kafka_property(file, name, value.get_ref())));
    let carriers = topics.iter().map(|(option, value)| (value.span(), topic_property(*option, value.get_ref())));
    for (span, property) in properties.chain(carriers) {
        options.kafka.0.extend([property.map_err(|what| invalid_value(span.start, what))?]);
    }
    let Options { password_file, credential, server, mount, .. } = &mut options;
    let paths = [password_file, credential, &mut server.data, &mut server.key_file, &mut mount.cache_dir];
    for path in paths.into_iter().flatten() {
        *path = resolve(file, &path.to_string_lossy());
    }
    Ok(options)
}

/// The text of a configuration file with these Kafka properties.
pub fn kafka_table(properties: &BTreeMap<String, String>) -> String {
    let entries = properties.iter().filter_map(|(key, value)| Some((written_name(key)?, value)));
    format!("[kafka]\n{}", toml::to_string(&BTreeMap::from_iter(entries)).expect("strings serialize"))
}

/// A property's key in `[kafka]`. `None` for one that carries a setting of another table.
pub(crate) fn written_name(property: &str) -> Option<&str> {
    match property {
        properties::TOKEN_COMMAND => Some("token_command"),
        properties::CONNECTION_LIMIT => Some("max_connections"),
        kfs_kafka::logins::msk::OPTIONS => Some("sasl.jaas.config"),
        _ => Some(property).filter(|property| !property.starts_with("kfs.")),
    }
}

/// `~/` is the user's home; other relative paths count from the file's directory.
pub(crate) fn resolve(file: &Path, text: &str) -> PathBuf {
    if let Some(rest) = text.strip_prefix("~/")
        && let Some(home) = std::env::home_dir()
    {
        return home.join(rest);
    }
    file.parent().unwrap_or(Path::new("")).join(text)
}

/// Checks a Kafka client property. A path becomes absolute, because a background mount changes its directory.
pub(crate) fn property_value(file: &Path, name: &str, text: String) -> Result<String, String> {
    kfs_kafka::check_property(name, &text)?;
    if !properties::is_path(name, &text) {
        return Ok(text);
    }
    resolve(file, &text).into_os_string().into_string().map_err(|path| format!("{path:?} is not UTF-8; move the file"))
}

/// The parser's message on one line. It omits a value of the wrong type, which may be a secret.
fn message(error: &toml::de::Error) -> String {
    match error.message() {
        message if message.starts_with("invalid type") => kfs_base::text::without_value(message),
        message => Vec::from_iter(message.lines().map(str::trim).filter(|line| !line.is_empty())).join(", "),
    }
}

/// The key, such as `mount.timeout`, whose value holds byte `at`.
fn key_at(table: &DeTable<'_>, at: usize) -> Option<String> {
    table.iter().find_map(|(key, value)| match value.get_ref().as_table().and_then(|table| key_at(table, at)) {
        Some(inner) => Some(format!("{key}.{inner}")),
        None => value.span().contains(&at).then(|| key.to_string()),
    })
}

/// An entry of `[kafka]`, as the client library reads it.
fn kafka_property(file: &Path, name: &str, value: &Value) -> Result<(String, String), String> {
    let text = scalar(value)?;
    let (name, text) = match name {
        "bootstrap.servers" => return Err("set `brokers` at the top of the file instead".to_owned()),
        "token_command" => (properties::TOKEN_COMMAND, text),
        "max_connections" => (properties::CONNECTION_LIMIT, properties::parse_connection_limit(&text)?.to_string()),
        name => (name, property_value(file, name, text)?),
    };
    Ok((name.to_owned(), text))
}

/// An entry of `[topics]`, as the property that carries it.
fn topic_property(option: TopicOption, value: &Value) -> Result<(String, String), String> {
    option.parse(&match value {
        Value::Array(items) => items.iter().map(scalar).collect::<Result<Vec<_>, _>>()?.join(","),
        value => scalar(value)?,
    })
}

fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Boolean(flag) => Ok(flag.to_string()),
        // `sasl.mechanism = ...` without quotes is a table in TOML.
        Value::Table(_) => Err(r#"is a table; quote names with dots, like "sasl.mechanism" = "SCRAM-SHA-512""#.into()),
        _ => Err(format!("invalid type: {}, expected a string, an integer or a boolean", value.type_str())),
    }
}

fn brokers<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    checked(input, value::check_brokers)
}

fn prefix<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    checked(input, value::check_prefix)
}

fn user<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    checked(input, value::check_user)
}

pub(crate) fn path<'de, D: Deserializer<'de>>(input: D) -> Result<Option<PathBuf>, D::Error> {
    let check = |text: &str| if text.is_empty() { Err("the path must not be empty".to_owned()) } else { Ok(()) };
    Ok(checked(input, check)?.map(PathBuf::from))
}

pub(crate) fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Duration>, D::Error> {
    parsed(input, value::parse_duration)
}

pub(crate) fn size<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    parsed(input, value::parse_size)
}

pub(crate) fn address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<SocketAddr>, D::Error> {
    parsed(input, kfs_base::metrics::parse_address)
}

fn checked<'de, D: Deserializer<'de>>(input: D, check: Parser<()>) -> Result<Option<String>, D::Error> {
    let text = String::deserialize(input)?;
    check(&text).map(|()| Some(text)).map_err(D::Error::custom)
}

fn parsed<'de, D: Deserializer<'de>, T>(input: D, parse: Parser<T>) -> Result<Option<T>, D::Error> {
    scalar(&Value::deserialize(input)?).and_then(|text| parse(&text)).map(Some).map_err(D::Error::custom)
}
