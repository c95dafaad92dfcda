//! Parses one TOML configuration file. An unknown key or a wrong type is an error that names its line.

use super::{ConfigError, Options, java, value};
use crate::log::kafka::policy::TopicOption;
use crate::log::kafka::{self, properties};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Larger files are not configuration.
const MAX_BYTES: u64 = 1 << 20;

const TOP: &[&str] =
    &["brokers", "prefix", "user", "password_file", "credential", "[kafka]", "[server]", "[mount]", "[topics]"];
const SERVER: &[&str] = &["data", "key_file", "metrics"];
const MOUNT: &[&str] = &["timeout", "hard", "cache", "cache_dir", "cache_dir_size", "journal", "umount_timeout"];
const TOPICS: &[&str] = &["replication", "retention", "transient_retention", "accept_unsafe", "check_interval", "omit"];

/// Reads a file into a layer. Relative paths in it count from its directory.
pub(super) fn read(file: &Path) -> Result<Options, ConfigError> {
    let text = crate::text::read_file(file, MAX_BYTES)
        .map_err(|error| ConfigError::Unreadable { file: file.to_owned(), reason: error.to_string() })?;
    parse(file, &text)
        .or_else(|error| if java::is_properties(file, &text) { java::parse(file, &text) } else { Err(error) })
}

pub(super) fn parse(file: &Path, text: &str) -> Result<Options, ConfigError> {
    let document = Document { file, text };
    let table = DeTable::parse(text)
        .map_err(|error| document.invalid(error.span().map_or(0, |span| span.start), error.message().to_owned()))?;
    let mut options = Options::default();
    for (key, value) in table.get_ref() {
        let entry = Entry { document: &document, table: "", key, value };
        match entry.name() {
            "brokers" => options.brokers = Some(entry.checked(value::check_brokers)?),
            "prefix" => options.prefix = Some(entry.checked(value::check_prefix)?),
            "user" => options.user = Some(entry.checked(value::check_user)?),
            "password_file" => options.password_file = Some(entry.path()?),
            "credential" => options.credential = Some(entry.path()?),
            "kafka" => {
                for entry in entry.entries("kafka")? {
                    let (key, value) = match entry.name() {
                        "token_command" => (properties::TOKEN_COMMAND, entry.string()?.to_owned()),
                        "max_connections" => {
                            let limit = entry.parsed("an integer", properties::parse_connection_limit)?;
                            (properties::CONNECTION_LIMIT, limit.to_string())
                        }
                        name => (name, entry.property()?),
                    };
                    options.kafka.0.insert(key.to_owned(), value);
                }
            }
            "topics" => {
                for entry in entry.entries("topics")? {
                    options.kafka.0.extend([entry.topic_option()?]);
                }
            }
            "server" => {
                for entry in entry.entries("server")? {
                    match entry.name() {
                        "data" => options.server.data = Some(entry.path()?),
                        "key_file" => options.server.key_file = Some(entry.path()?),
                        "metrics" => {
                            options.server.metrics = Some(entry.parsed("an address", crate::metrics::parse_address)?)
                        }
                        _ => return Err(entry.unknown(SERVER)),
                    }
                }
            }
            "mount" => {
                let mount = &mut options.mount;
                for entry in entry.entries("mount")? {
                    match entry.name() {
                        "timeout" => mount.timeout = Some(entry.parsed("a duration", value::parse_duration)?),
                        "hard" => mount.hard = Some(entry.flag()?),
                        "cache" => mount.cache = Some(entry.parsed("a size", value::parse_size)?),
                        "cache_dir" => mount.cache_dir = Some(entry.path()?),
                        "cache_dir_size" => mount.cache_dir_size = Some(entry.parsed("a size", value::parse_size)?),
                        "journal" => mount.journal = Some(entry.parsed("a size", value::parse_size)?),
                        "umount_timeout" => {
                            mount.umount_timeout = Some(entry.parsed("a duration", value::parse_duration)?);
                        }
                        _ => return Err(entry.unknown(MOUNT)),
                    }
                }
            }
            _ => return Err(entry.unknown(TOP)),
        }
    }
    Ok(options)
}

/// The text of a configuration file with these Kafka properties.
pub fn kafka_table(properties: &BTreeMap<String, String>) -> String {
    let entries = properties.iter().filter_map(|(key, value)| Some((written_name(key)?, value)));
    format!("[kafka]\n{}", toml::to_string(&BTreeMap::from_iter(entries)).expect("strings serialize"))
}

/// A property's key in `[kafka]`. `None` for one that carries a setting of another table.
pub(super) fn written_name(property: &str) -> Option<&str> {
    match property {
        properties::TOKEN_COMMAND => Some("token_command"),
        properties::CONNECTION_LIMIT => Some("max_connections"),
        kafka::msk::OPTIONS => Some("sasl.jaas.config"),
        _ => Some(property).filter(|property| !property.starts_with("kfs.")),
    }
}

struct Document<'a> {
    file: &'a Path,
    text: &'a str,
}

impl Document<'_> {
    /// An error at the line that holds byte `at`.
    fn invalid(&self, at: usize, what: String) -> ConfigError {
        let before = &self.text.as_bytes()[..at.min(self.text.len())];
        let line = before.iter().filter(|&&byte| byte == b'\n').count() + 1;
        // The parser explains itself over several lines.
        let what = what.split('\n').map(str::trim).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ");
        ConfigError::InFile { file: self.file.to_owned(), line, what }
    }
}

/// `~/` is the user's home; other relative paths count from the file's directory.
fn resolve(file: &Path, text: &str) -> PathBuf {
    if let Some(rest) = text.strip_prefix("~/")
        && let Some(home) = std::env::home_dir()
    {
        return home.join(rest);
    }
    file.parent().unwrap_or(Path::new("")).join(text)
}

/// Checks a Kafka client property. A path becomes absolute, because a background mount changes its directory.
pub(super) fn property_value(file: &Path, name: &str, text: String) -> Result<String, String> {
    kafka::check_property(name, &text)?;
    if !properties::is_path(name, &text) {
        return Ok(text);
    }
    locate(file, &text).into_os_string().into_string().map_err(|path| format!("{path:?} is not UTF-8; move the file"))
}

/// The file that a Kafka client property names.
pub(super) fn locate(file: &Path, text: &str) -> PathBuf {
    let path = resolve(file, text);
    // kfs 0.1.0 looked in the current directory.
    std::path::absolute(text).ok().filter(|here| !path.exists() && here.exists()).unwrap_or(path)
}

/// A key with its value.
struct Entry<'a> {
    document: &'a Document<'a>,
    /// The enclosing table; empty at the top level.
    table: &'a str,
    key: &'a Spanned<std::borrow::Cow<'a, str>>,
    value: &'a Spanned<DeValue<'a>>,
}

impl<'a> Entry<'a> {
    fn name(&self) -> &'a str {
        self.key.get_ref()
    }

    /// The key with its table, such as `mount.timeout`.
    fn full_name(&self) -> String {
        match self.table {
            "" => self.name().to_owned(),
            table => format!("{table}.{}", self.name()),
        }
    }

    fn invalid(&self, what: String) -> ConfigError {
        self.document.invalid(self.value.span().start, format!("`{}`: {what}", self.full_name()))
    }

    fn unknown(&self, known: &[&str]) -> ConfigError {
        let place = if self.table.is_empty() { "here".to_owned() } else { format!("in [{}]", self.table) };
        let what = format!("unknown key `{}`; valid keys {place}: {}", self.name(), known.join(", "));
        self.document.invalid(self.key.span().start, what)
    }

    fn expected(&self, what: &str) -> ConfigError {
        let found = match self.value.get_ref() {
            DeValue::String(_) => "a string",
            DeValue::Integer(_) => "an integer",
            DeValue::Float(_) => "a floating-point number",
            DeValue::Boolean(_) => "true or false",
            DeValue::Datetime(_) => "a date",
            DeValue::Array(_) => "a list",
            DeValue::Table(_) => "a table",
        };
        self.invalid(format!("expected {what}, found {found}"))
    }

    fn entries(&self, table: &'a str) -> Result<Vec<Entry<'a>>, ConfigError> {
        let DeValue::Table(found) = self.value.get_ref() else { return Err(self.expected("a table")) };
        Ok(found.iter().map(|(key, value)| Entry { document: self.document, table, key, value }).collect())
    }

    fn string(&self) -> Result<&'a str, ConfigError> {
        self.value.get_ref().as_str().ok_or_else(|| self.expected("a string"))
    }

    fn checked(&self, check: impl Fn(&str) -> Result<(), String>) -> Result<String, ConfigError> {
        let text = self.string()?;
        check(text).map_err(|what| self.invalid(what))?;
        Ok(text.to_owned())
    }

    fn path(&self) -> Result<PathBuf, ConfigError> {
        match self.string()? {
            "" => Err(self.invalid("the path must not be empty".to_owned())),
            text => Ok(resolve(self.document.file, text)),
        }
    }

    fn flag(&self) -> Result<bool, ConfigError> {
        self.value.get_ref().as_bool().ok_or_else(|| self.expected("true or false"))
    }

    /// A number, or a string that `parse` understands.
    fn parsed<T>(&self, what: &str, parse: impl Fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
        let text = match self.value.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(_) => self.integer()?.to_string(),
            _ => return Err(self.expected(what)),
        };
        parse(&text).map_err(|what| self.invalid(what))
    }

    fn integer(&self) -> Result<i64, ConfigError> {
        let DeValue::Integer(found) = self.value.get_ref() else { return Err(self.expected("an integer")) };
        i64::from_str_radix(found.as_str(), found.radix()).map_err(|error| self.invalid(error.to_string()))
    }

    /// An entry of `[topics]`, as the property that carries it.
    fn topic_option(&self) -> Result<(String, String), ConfigError> {
        let (option, kind) = match self.name() {
            "replication" => (TopicOption::Replication, "an integer"),
            "retention" => (TopicOption::Retention, "a duration"),
            "transient_retention" => (TopicOption::TransientRetention, "a duration"),
            "check_interval" => (TopicOption::CheckInterval, "a duration"),
            "accept_unsafe" => {
                return TopicOption::AcceptUnsafe.parse(&self.strings()?.join(",")).map_err(|what| self.invalid(what));
            }
            "omit" => return TopicOption::Omit.parse(&self.strings()?.join(",")).map_err(|what| self.invalid(what)),
            _ => return Err(self.unknown(TOPICS)),
        };
        self.parsed(kind, |text| option.parse(text))
    }

    fn strings(&self) -> Result<Vec<&'a str>, ConfigError> {
        let DeValue::Array(items) = self.value.get_ref() else { return Err(self.expected("a list of strings")) };
        items.iter().map(|value| Entry { value, ..*self }.string()).collect()
    }

    /// A Kafka client property's value, as the client library reads it.
    fn property(&self) -> Result<String, ConfigError> {
        let text = match self.value.get_ref() {
            DeValue::String(text) => text.to_string(),
            DeValue::Integer(_) => self.integer()?.to_string(),
            DeValue::Boolean(flag) => flag.to_string(),
            // `sasl.mechanism = ...` without quotes is a table in TOML.
            DeValue::Table(_) => {
                let what = "is a table; quote names with dots, like \"sasl.mechanism\" = \"SCRAM-SHA-512\"";
                return Err(self.invalid(what.to_owned()));
            }
            _ => return Err(self.expected("a string, an integer, true or false")),
        };
        if self.name() == "bootstrap.servers" {
            return Err(self.invalid("set `brokers` at the top of the file instead".to_owned()));
        }
        property_value(self.document.file, self.name(), text).map_err(|what| self.invalid(what))
    }
}
