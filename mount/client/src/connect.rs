//! Builds a login from flags, the environment and configuration files, for `kfs`, `kfs-mount` and `kfs dev`.
//!
//! A secret comes from a credential file, a password file, stdin or a prompt. It is never an argument, because every
//! local user can read those.

mod saved;

pub use saved::{SavedLogin, load_config, load_config_offline, logins_dir, overlap};

use crate::{ClientConfig, JournalConfig, Secret};
use anyhow::Context;
use kfs_base::text;
use kfs_config::{Config, ConfigError, Options};
use kfs_kafka::{KafkaLog, KafkaSettings};
use proto::clock::Clock;
use proto::keys::KeyFileError;
use proto::log::{Log, LogError};
use proto::login::{DeviceCredential, LoginError, MAX_PASSWORD_BYTES};
use proto::message::UserName;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use zeroize::Zeroizing;

/// Who one is and where the brokers are; whatever is not given comes from the
/// environment (`KFS_BROKERS`, `KFS_USER`, `KFS_PASSWORD_FILE`, `KFS_CONFIG`),
/// then from the configuration file, then from the login that `kfs login` saved.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Access {
    /// Kafka brokers, HOST:PORT[,HOST:PORT].
    #[arg(long, value_name = "HOST:PORT")]
    pub brokers: Option<String>,
    /// The user to log in as [default: the credential's, else your own name].
    #[arg(long)]
    pub user: Option<String>,
    /// A file with the password on its first line, or - for stdin.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// A device credential from `kfs-server user add --credential`.
    #[arg(long, value_name = "FILE")]
    pub credential: Option<PathBuf>,
    /// The only configuration file to read.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The cluster's topic prefix [default: kfs].
    #[arg(long)]
    pub prefix: Option<String>,
    /// Timeout for Kafka and the server [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = kfs_config::parse_duration)]
    pub timeout: Option<Duration>,
}

impl Access {
    /// The command line's layer of the configuration.
    #[doc(hidden)]
    pub fn options(&self) -> Options {
        let mut options = Options {
            config: self.config.clone(),
            brokers: self.brokers.clone(),
            prefix: self.prefix.clone(),
            user: self.user.clone(),
            password_file: self.password_file.clone(),
            credential: self.credential.clone(),
            ..Options::default()
        };
        options.mount.timeout = self.timeout;
        options
    }
}

/// Everything that a login needs.
#[derive(Clone)]
pub struct Login {
    pub kafka: KafkaSettings,
    pub user: UserName,
    pub secret: Secret,
    /// The file that has the secret, if that is a device's.
    pub credential: Option<PathBuf>,
    pub timeout: Duration,
    pub hard: bool,
    pub journal: Option<JournalConfig>,
}

impl Login {
    /// Reads the secret that the configuration names, or asks for it.
    ///
    /// # Errors
    /// Fails without brokers, with an invalid user name, or if the secret cannot be read.
    pub fn from_config(config: &Config) -> anyhow::Result<Login> {
        let mut config = config.clone();
        let (user, secret) = match &config.credential {
            Some(file) => {
                let credential = read_credential(file)?;
                config.brokers = config.brokers.or_else(|| credential.brokers.clone());
                let user = user_name(&credential.user)?;
                if let Some(named) = &config.user {
                    anyhow::ensure!(
                        named == user.as_str(),
                        "the credential {} is for the user {user}, not for {named}",
                        file.display()
                    );
                }
                (user, Secret::Device(credential))
            }
            None => {
                let user = user_of(&config)?;
                let password = password(config.password_file.as_deref(), &user)?;
                (user, Secret::Password(password))
            }
        };
        Ok(Login { credential: config.credential.clone(), ..Login::with_secret(&config, user, secret)? })
    }

    /// Ignores the user and the secret that the configuration names.
    pub fn with_secret(config: &Config, user: UserName, secret: Secret) -> anyhow::Result<Login> {
        let mut kafka = config.kafka_settings()?.with_client_name("kfs-cli");
        kafka.timeout = config.mount.timeout;
        if let Some(file) = config.credential.as_deref().and_then(saved::broker_cache) {
            kafka = kafka.with_broker_cache(&file);
        }
        let (timeout, hard) = (config.mount.timeout, config.mount.hard);
        Ok(Login { kafka, user, secret, credential: None, timeout, hard, journal: None })
    }

    /// Connects to the brokers and makes the client's configuration. Blocks for at most the timeout.
    pub fn connect(self) -> Result<ClientConfig, LogError> {
        let log = KafkaLog::connect_for_login(self.kafka.clone())?;
        Ok(self.with_log(Arc::new(log)))
    }

    pub(crate) fn with_log(self, log: Arc<dyn Log>) -> ClientConfig {
        ClientConfig {
            log,
            brokers: self.kafka.brokers,
            prefix: self.kafka.prefix,
            user: self.user,
            secret: self.secret,
            timeout: self.timeout,
            hard: self.hard,
            journal: self.journal,
            clock: Clock::default(),
        }
    }
}

fn read_credential(file: &Path) -> anyhow::Result<DeviceCredential> {
    DeviceCredential::read(file).map_err(|error| {
        let is_damaged = matches!(error, KeyFileError::Format { .. } | KeyFileError::Io { tried: "read", .. });
        let remedy = if is_damaged { " (restore it, or run `kfs login USER@HOST:PORT` for a new one)" } else { "" };
        anyhow::Error::new(error).context(format!("cannot use the credential{remedy}"))
    })
}

/// The user of a password login. Fails without brokers, so that nobody types a password in vain.
pub fn user_of(config: &Config) -> anyhow::Result<UserName> {
    let how = "run `kfs login INVITATION` or `kfs login USER@HOST:PORT`, or set --brokers, KFS_BROKERS or `brokers` in \
               the configuration file";
    anyhow::ensure!(config.brokers.is_some(), ConfigError::Missing { what: "Kafka broker", how });
    let name = config.user.clone().or_else(|| std::env::var("USER").ok());
    user_name(&name.context("no user is given; run `kfs login`, write USER@HOST:PORT, or set --user or KFS_USER")?)
}

fn user_name(name: &str) -> anyhow::Result<UserName> {
    UserName::new(name).with_context(|| format!("`{name}` is not a valid user name"))
}

/// The password: from a file's first line, stdin (`-`) or a prompt.
fn password(file: Option<&Path>, user: &UserName) -> anyhow::Result<Zeroizing<String>> {
    if let Some(file) = file {
        return password_line(file, user).with_context(|| format!("cannot read the password file {}", file.display()));
    }
    anyhow::ensure!(
        std::io::stdin().is_terminal(),
        "no password for {user}: stdin is not a terminal; use a credential or a password file"
    );
    let typed = rpassword::prompt_password(format!("kfs password for {user}: "));
    Ok(Zeroizing::new(typed.context("cannot read the password")?))
}

/// The whole first line if it is UTF-8: see [`text::read_password_line`].
fn password_line(file: &Path, user: &UserName) -> anyhow::Result<Zeroizing<String>> {
    let line = text::read_password_line(text::open_or_stdin(file)?)?;
    let password = text::password_of(&line);
    anyhow::ensure!(!line.is_empty(), "the password for {user} is empty");
    anyhow::ensure!(password.len() <= MAX_PASSWORD_BYTES, LoginError::PasswordTooLong);
    let text = std::str::from_utf8(&line).or_else(|_| std::str::from_utf8(&password)).ok();
    Ok(Zeroizing::new(text.context("it is not valid UTF-8; save the file as UTF-8")?.to_owned()))
}
