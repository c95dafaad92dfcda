//! The logins that `kfs login` saves, and how they complete a command's configuration.
//!
//! Each cluster and user has a directory with `credential` and `login.json`. The second file is written only after
//! the server has the device. Nothing goes into `config.toml`, where older programs reject unknown keys.

use super::Access;
use anyhow::Context;
use proto::config::{Config, Options};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const DESCRIPTION: &str = "login.json";
const MAX_DESCRIPTION_BYTES: u64 = 64 << 10;
const DEFAULT_PREFIX: &str = "kfs";

/// [`Config::load`], completed by the most recent saved login that agrees with it.
pub(crate) fn load_config(options: &Options) -> anyhow::Result<Config> {
    let config = Config::load(options)?;
    if config.credential.is_some() || config.password_file.is_some() && config.brokers.is_some() {
        return Ok(config);
    }
    let mut logins = SavedLogin::of_cluster(options, &config);
    logins.sort_by_key(|login| login.is_for_user(&config));
    // Another user's login still names the cluster.
    let Some(login) = logins.pop().filter(|login| login.is_for_user(&config) || config.brokers.is_none()) else {
        return Ok(config);
    };
    let mut options = login.complete(options, &config);
    if !login.is_for_user(&config) || config.password_file.is_some() {
        (options.credential, options.password_file) = (None, config.password_file);
    }
    Ok(Config::load(&options)?)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedLogin {
    pub user: String,
    pub brokers: String,
    prefix: String,
    /// The configuration file that `kfs login` was given, which may have Kafka's TLS and SASL settings.
    config: Option<PathBuf>,
    #[serde(skip)]
    dir: PathBuf,
}

impl SavedLogin {
    /// Creates the directory for a user of the configured cluster.
    pub fn prepare(options: &Options, config: &Config, user: &str) -> anyhow::Result<SavedLogin> {
        let (brokers, prefix) = (config.brokers()?.to_owned(), config.prefix.clone());
        let mut known = SavedLogin::of_cluster(options, config);
        known.retain(|login| login.prefix == prefix);
        let cluster = blake3::hash(format!("{brokers} {prefix}").as_bytes()).to_hex();
        let dir = match known.iter().rfind(|login| login.user == user) {
            Some(login) => login.dir.clone(),
            None => logins_dir().context("set HOME or XDG_CONFIG_HOME")?.join(format!("{user}-{}", &cluster[..8])),
        };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        let config = if names_config(options) {
            config.files.last().cloned()
        } else {
            known.pop().and_then(|login| login.config)
        };
        Ok(SavedLogin { user: user.to_owned(), brokers, prefix, config, dir })
    }

    /// The most recent login that agrees with the options, and the configuration that uses its credential.
    pub fn find(options: &Options) -> anyhow::Result<Option<(SavedLogin, Config)>> {
        let config = Config::load(options)?;
        let login = SavedLogin::of_cluster(options, &config).into_iter().rfind(|login| login.is_for_user(&config));
        let Some(login) = login else { return Ok(None) };
        let config = Config::load(&login.complete(options, &config))?;
        Ok(Some((login, config)))
    }

    /// The flags that select a saved login of this user and prefix. A cluster has many addresses, so `brokers` only
    /// ranks the logins, and the caller must check which cluster it has reached.
    pub fn access_for(user: &str, prefix: &str, brokers: &[String]) -> Option<Access> {
        let logins = SavedLogin::all().into_iter().filter(|(_, login)| login.user == user && login.prefix == prefix);
        let (_, login) =
            logins.max_by_key(|(saved, login)| (brokers.iter().any(|broker| login.has_broker(broker)), *saved))?;
        Some(Access {
            credential: Some(login.credential()),
            config: login.config.filter(|_| !names_config(&Options::default())),
            brokers: Some(login.brokers),
            prefix: Some(login.prefix),
            user: Some(login.user),
            ..Access::default()
        })
    }

    pub fn credential(&self) -> PathBuf {
        self.dir.join("credential")
    }

    /// Makes this the most recent login.
    pub fn save(&self) -> anyhow::Result<()> {
        let write = || -> io::Result<()> {
            let temporary = self.dir.join("login.new");
            let mut file = File::create(&temporary)?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.sync_all()?;
            fs::rename(temporary, self.dir.join(DESCRIPTION))
        };
        write().with_context(|| format!("cannot save the login in {}", self.dir.display()))
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.dir).with_context(|| format!("cannot remove {}", self.dir.display()))
    }

    /// The logins that agree with the configured brokers and prefix, oldest first.
    fn of_cluster(options: &Options, config: &Config) -> Vec<SavedLogin> {
        // Brokers from a file or the environment come with their prefix, also if that is the default.
        let names_prefix =
            options.prefix.is_some() || config.prefix != DEFAULT_PREFIX || config.brokers != options.brokers;
        let mut logins = SavedLogin::all();
        logins.retain(|(_, login)| {
            config.brokers.as_ref().is_none_or(|brokers| brokers.split(',').any(|broker| login.has_broker(broker)))
                && (!names_prefix || login.prefix == config.prefix)
        });
        logins.sort_by_key(|(saved, _)| *saved);
        logins.into_iter().map(|(_, login)| login).collect()
    }

    fn all() -> Vec<(SystemTime, SavedLogin)> {
        let entries = logins_dir().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten();
        entries.filter_map(|entry| SavedLogin::read(&entry.ok()?.path())).collect()
    }

    fn has_broker(&self, broker: &str) -> bool {
        self.brokers.split(',').any(|saved| saved.trim() == broker.trim())
    }

    fn read(dir: &Path) -> Option<(SystemTime, SavedLogin)> {
        let path = dir.join(DESCRIPTION);
        let saved = fs::metadata(&path).ok().filter(fs::Metadata::is_file)?.modified().ok()?;
        let login = serde_json::from_reader(BufReader::new(File::open(&path).ok()?.take(MAX_DESCRIPTION_BYTES)))
            .inspect_err(|error| proto::errln!("kfs: ignoring {}: {error}; run `kfs login` again", path.display()));
        Some((saved, SavedLogin { dir: dir.to_owned(), ..login.ok()? }))
    }

    fn is_for_user(&self, config: &Config) -> bool {
        config.user.as_ref().is_none_or(|user| *user == self.user)
    }

    fn complete(&self, options: &Options, config: &Config) -> Options {
        Options {
            config: if names_config(options) { options.config.clone() } else { self.config.clone() },
            brokers: config.brokers.clone().or_else(|| Some(self.brokers.clone())),
            prefix: Some(self.prefix.clone()),
            user: config.user.clone().or_else(|| Some(self.user.clone())),
            credential: Some(self.credential()),
            password_file: None,
            ..options.clone()
        }
    }
}

fn names_config(options: &Options) -> bool {
    options.config.is_some() || std::env::var_os("KFS_CONFIG").is_some_and(|file| !file.is_empty())
}

fn logins_dir() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    Some(absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?.join("kfs/logins"))
}
