//! Configuration of all programs, in one place.
//!
//! The sources are, from lowest to highest precedence: `/etc/kfs/config.toml`, `kfs/config.toml` in the user's
//! configuration directory (or only the file named by `--config` or `KFS_CONFIG`), the environment, the command line.
//! Each source is a layer of [`Options`], and overrides only the settings that it contains. An error names its file,
//! line and key.

mod file;
pub mod invitation;
mod java;
#[cfg(test)]
mod tests;
pub mod ticket_cache;
mod value;

use kfs_base::escape::shown;
use kfs_base::mutex::lock;
use kfs_base::print::escape_controls;
use kfs_kafka::settings::properties;
use kfs_kafka::{CONFIG_READER, KafkaSettings, is_secret};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

pub use file::kafka_table;
pub use value::{check_brokers, check_prefix, check_user, parse_duration, parse_size};

/// The file for everyone on the machine.
pub const SYSTEM_FILE: &str = "/etc/kfs/config.toml";

/// The ends of the Kafka properties whose value is a secret.
pub const SECRET_PROPERTIES: [&str; 4] = ["password", "passphrase", "secret", "key.pem"];

/// The settings from one source: a file, the environment or the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Only from the command line: read this file instead of the usual ones.
    pub config: Option<PathBuf>,
    pub brokers: Option<String>,
    pub prefix: Option<String>,
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    pub credential: Option<PathBuf>,
    pub kafka: Properties,
    pub server: ServerOptions,
    pub mount: MountOptions,
}

/// The table `[server]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct ServerOptions {
    #[serde(deserialize_with = "file::path")]
    pub data: Option<PathBuf>,
    #[serde(deserialize_with = "file::path")]
    pub key_file: Option<PathBuf>,
    #[serde(deserialize_with = "file::address")]
    pub metrics: Option<SocketAddr>,
}

/// The table `[mount]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct MountOptions {
    #[serde(deserialize_with = "file::duration")]
    pub timeout: Option<Duration>,
    pub hard: Option<bool>,
    #[serde(deserialize_with = "file::size")]
    pub cache: Option<u64>,
    #[serde(deserialize_with = "file::path")]
    pub cache_dir: Option<PathBuf>,
    #[serde(deserialize_with = "file::size")]
    pub cache_dir_size: Option<u64>,
    #[serde(deserialize_with = "file::size")]
    pub journal: Option<u64>,
    #[serde(deserialize_with = "file::duration")]
    pub umount_timeout: Option<Duration>,
}

/// Kafka client properties. Passwords, keys and tokens do not show in `Debug`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Properties(pub BTreeMap<String, String>);

impl fmt::Debug for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.0.iter().map(|(key, value)| (key, if is_secret(key) { "***" } else { value.as_str() }));
        f.debug_map().entries(shown).finish()
    }
}

/// The effective configuration, after all layers are merged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `HOST:PORT[,HOST:PORT...]`
    pub brokers: Option<String>,
    /// The cluster: its topics are named `<prefix>.<suffix>`. Default `kfs`.
    pub prefix: String,
    pub user: Option<String>,
    pub password_file: Option<PathBuf>,
    /// A device credential, for logins without a password.
    pub credential: Option<PathBuf>,
    /// Handed to every Kafka client unchanged.
    pub kafka: Properties,
    pub server: ServerConfig,
    pub mount: MountConfig,
    /// The configuration files that were read. Later ones override earlier ones.
    pub files: Vec<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    /// The data directory.
    pub data: Option<PathBuf>,
    /// The cluster key, if it is not in the data directory.
    pub key_file: Option<PathBuf>,
    /// Where the server serves metrics.
    pub metrics: Option<SocketAddr>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountConfig {
    /// How long an operation waits for Kafka and the server. Default 30 s.
    pub timeout: Duration,
    /// Ignores `timeout` and waits indefinitely.
    pub hard: bool,
    /// Bytes of content cached in memory. Default 256 MiB.
    pub cache: u64,
    /// The directory of the disk cache, if that is enabled.
    pub cache_dir: Option<PathBuf>,
    /// The size limit of the disk cache in bytes. Default 4 GiB.
    pub cache_dir_size: u64,
    /// Bytes that the journal may take; 0 switches it off. Default 256 MiB.
    pub journal: u64,
    /// Whether no setting has chosen `journal`.
    pub is_default_journal: bool,
    /// How long an unmount waits for unsent changes. Default 60 s.
    pub umount_timeout: Duration,
}

/// Something is wrong with the configuration; the text is one line for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read the configuration {}: {}", shown(file), escape_controls(reason))]
    Unreadable { file: PathBuf, reason: String },
    #[error("{}:{line}: {}", shown(file), escape_controls(what))]
    InFile { file: PathBuf, line: usize, what: String },
    #[error("environment variable {variable}: {}", escape_controls(what))]
    InEnvironment { variable: &'static str, what: String },
    #[error("no {what} is given; {how}")]
    Missing { what: &'static str, how: &'static str },
}

impl Config {
    /// Reads all layers; `flags` is the last one.
    pub fn load(flags: &Options) -> Result<Self, ConfigError> {
        let variable = |name: &str| match name {
            // Without the variable, this reads the user database.
            "HOME" => std::env::home_dir().map(PathBuf::into_os_string),
            _ => std::env::var_os(name),
        };
        Self::load_in(&Sources { system_file: Path::new(SYSTEM_FILE), variable: &variable }, flags)
            .inspect(|config| ticket_cache::select(&config.kafka.0))
    }

    fn load_in(sources: &Sources<'_>, flags: &Options) -> Result<Self, ConfigError> {
        let environment = sources.options()?;
        let mut layers = Options::default();
        let mut files = Vec::new();
        match flags.config.as_ref().or(environment.config.as_ref()) {
            Some(named) => {
                // Relative paths start at the file's directory, and a daemon changes its working directory.
                let named = std::path::absolute(named)
                    .map_err(|error| ConfigError::Unreadable { file: named.clone(), reason: error.to_string() })?;
                layers.replace_by(file::read(&named)?);
                files.push(named);
            }
            None => {
                for default_file in std::iter::once(sources.system_file.to_owned()).chain(sources.user_file()) {
                    match file::read(&default_file) {
                        Ok(layer) => {
                            layers.replace_by(layer);
                            files.push(default_file);
                        }
                        Err(error) if !is_accessible(&default_file) => {
                            tracing::debug!("skipped: {error}");
                        }
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        layers.replace_by(environment);
        layers.replace_by(flags.clone());
        Ok(layers.complete(files))
    }

    /// The configured brokers. The error explains how to set them.
    pub fn brokers(&self) -> Result<&str, ConfigError> {
        self.brokers.as_deref().ok_or(ConfigError::Missing {
            what: "Kafka broker",
            how: "set one with --brokers HOST:PORT, KFS_BROKERS, or `brokers` in the configuration file",
        })
    }

    /// Opens fewer connections, for a command that normally transfers no content. Its first download takes longer.
    pub fn for_metadata_only(mut self) -> Self {
        self.kafka.0.insert(properties::METADATA_ONLY.to_owned(), true.to_string());
        self
    }

    /// Opens the connections for an upload of this size during the login.
    pub fn for_upload(mut self, bytes: u64) -> Self {
        self.kafka.0.insert(properties::UPLOAD_BYTES.to_owned(), bytes.to_string());
        self
    }

    /// Takes the TLS and SASL settings from `file` alone. Its other Kafka properties are defaults.
    pub fn with_kafka_login(mut self, file: &Path) -> Result<Self, ConfigError> {
        self.replace_kafka_login(file::read(file)?.kafka);
        self.files.push(file.to_owned());
        Ok(self)
    }

    fn replace_kafka_login(&mut self, mut login: Properties) {
        const STARTS: [&str; 7] = ["security.", "ssl.", "enable.ssl.", "sasl.", "https.", "kfs.token.", "kfs.msk."];
        self.kafka.0.retain(|key, _| !STARTS.iter().any(|start| key.starts_with(start)));
        login.0.append(&mut self.kafka.0);
        self.kafka = login;
    }

    /// A doctor's warning for each file of which [`exposes_secret`] holds.
    pub fn report_exposed_files(&self, report: &mut kfs_base::print::report::Report) {
        for file in self.files.iter().filter(|file| exposes_secret(file)) {
            let problem = format!("other users can read the Kafka password in {file:?}");
            report.warning("config", problem, "run `chmod o-r` on that file");
        }
    }

    /// The settings for connecting to Kafka.
    pub fn kafka_settings(&self) -> Result<KafkaSettings, ConfigError> {
        enable_reloading();
        Ok(KafkaSettings {
            brokers: self.brokers()?.to_owned(),
            prefix: self.prefix.clone(),
            properties: self.kafka.0.clone(),
            timeout: self.mount.timeout,
        }
        .with_config_files(&self.files))
    }
}

/// Whether this configuration file has a Kafka password or key, and every local user may read it.
pub fn exposes_secret(file: &Path) -> bool {
    let is_secret = |key: &String| SECRET_PROPERTIES.iter().any(|end| key.ends_with(end));
    is_world_readable(file) && file::read(file).is_ok_and(|options| options.kafka.0.keys().any(is_secret))
}

pub fn is_world_readable(file: &Path) -> bool {
    file.metadata().is_ok_and(|found| found.is_file() && found.mode() & 0o004 != 0)
}

/// Lets Kafka clients follow the credentials in configuration files. A process that inherits its settings calls this.
pub fn enable_reloading() {
    let _ = CONFIG_READER.set(reread_kafka);
}

/// The brokers and Kafka properties that the files have now.
pub fn reread_kafka(files: &[PathBuf]) -> Result<(Option<String>, BTreeMap<String, String>), String> {
    let options = reread(files).map_err(|error| error.to_string())?;
    Ok((options.brokers, options.kafka.0))
}

/// Reads the files of [`Config::files`] again.
fn reread(files: &[PathBuf]) -> Result<Options, ConfigError> {
    let mut layers = Options::default();
    for file in files {
        // Opening a pipe again would block.
        if !file.is_file() {
            return Err(ConfigError::Unreadable {
                file: file.clone(),
                reason: "it is missing or not a regular file".into(),
            });
        }
        layers.replace_by(file::read(file)?);
    }
    Ok(layers)
}

/// A running program reads its configuration repeatedly, and must not repeat the warnings.
fn warn_once(message: &str) {
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if lock(&WARNED).insert(message.to_owned()) {
        tracing::warn!("{message}");
    }
}

/// A default file is skipped if it is missing or unreadable, such as an administrator's file with a password.
fn is_accessible(file: &Path) -> bool {
    match std::fs::File::open(file) {
        Ok(_) => true,
        Err(error) => {
            !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
        }
    }
}

impl Options {
    /// Overrides these settings with those that `later` contains.
    pub fn replace_by(&mut self, later: Options) {
        fn take<T>(mine: &mut Option<T>, later: Option<T>) {
            if later.is_some() {
                *mine = later;
            }
        }
        let Options { config, brokers, prefix, user, password_file, credential, kafka, server, mount } = later;
        take(&mut self.config, config);
        take(&mut self.brokers, brokers);
        take(&mut self.prefix, prefix);
        take(&mut self.user, user);
        // A password file and a credential exclude each other, so the later layer's choice wins.
        if password_file.is_some() != credential.is_some() {
            self.password_file = None;
            self.credential = None;
        }
        take(&mut self.password_file, password_file);
        take(&mut self.credential, credential);
        self.kafka.0.extend(kafka.0);
        let ServerOptions { data, key_file, metrics } = server;
        take(&mut self.server.data, data);
        take(&mut self.server.key_file, key_file);
        take(&mut self.server.metrics, metrics);
        let MountOptions { timeout, hard, cache, cache_dir, cache_dir_size, journal, umount_timeout } = mount;
        // An explicit timeout cancels `hard` from an earlier layer.
        if timeout.is_some() {
            self.mount.hard = None;
        }
        take(&mut self.mount.timeout, timeout);
        take(&mut self.mount.hard, hard);
        take(&mut self.mount.cache, cache);
        take(&mut self.mount.cache_dir, cache_dir);
        take(&mut self.mount.cache_dir_size, cache_dir_size);
        take(&mut self.mount.journal, journal);
        take(&mut self.mount.umount_timeout, umount_timeout);
    }

    fn complete(self, files: Vec<PathBuf>) -> Config {
        const MIB: u64 = 1 << 20;
        Config {
            brokers: self.brokers,
            prefix: self.prefix.unwrap_or_else(|| "kfs".to_owned()),
            user: self.user,
            password_file: self.password_file,
            credential: self.credential,
            kafka: self.kafka,
            server: ServerConfig {
                data: self.server.data,
                key_file: self.server.key_file,
                metrics: self.server.metrics,
            },
            mount: MountConfig {
                timeout: self.mount.timeout.unwrap_or(DEFAULT_TIMEOUT),
                hard: self.mount.hard.unwrap_or(false),
                cache: self.mount.cache.unwrap_or(256 * MIB),
                cache_dir: self.mount.cache_dir,
                cache_dir_size: self.mount.cache_dir_size.unwrap_or(4096 * MIB),
                journal: self.mount.journal.unwrap_or(256 * MIB),
                is_default_journal: self.mount.journal.is_none(),
                umount_timeout: self.mount.umount_timeout.unwrap_or(Duration::from_secs(60)),
            },
            files,
        }
    }
}

/// The system file and the environment, which tests replace.
struct Sources<'a> {
    system_file: &'a Path,
    variable: &'a dyn Fn(&str) -> Option<OsString>,
}

impl Sources<'_> {
    /// An empty variable counts as absent.
    fn get(&self, name: &str) -> Option<OsString> {
        (self.variable)(name).filter(|value| !value.is_empty())
    }

    fn text(
        &self,
        variable: &'static str,
        check: impl Fn(&str) -> Result<(), String>,
    ) -> Result<Option<String>, ConfigError> {
        let Some(value) = self.get(variable) else { return Ok(None) };
        let wrong = |what| ConfigError::InEnvironment { variable, what };
        let value = value.into_string().map_err(|_| wrong("not valid UTF-8".to_owned()))?;
        check(&value).map_err(wrong)?;
        Ok(Some(value))
    }

    fn options(&self) -> Result<Options, ConfigError> {
        Ok(Options {
            config: self.get("KFS_CONFIG").map(PathBuf::from),
            brokers: self.text("KFS_BROKERS", check_brokers)?,
            user: self.text("KFS_USER", check_user)?,
            password_file: self.get("KFS_PASSWORD_FILE").map(PathBuf::from),
            ..Options::default()
        })
    }

    /// The user's own file. A relative XDG_CONFIG_HOME is invalid and ignored, as its specification says.
    fn user_file(&self) -> Option<PathBuf> {
        let xdg = self.get("XDG_CONFIG_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
        let directory = xdg.or_else(|| Some(PathBuf::from(self.get("HOME")?).join(".config")))?;
        Some(directory.join("kfs/config.toml"))
    }
}
