//! The logins that `kfs login` saves, and how they complete a command's configuration.
//!
//! Each cluster and user has a directory with `credential` and `login.json`. The second file is written only after
//! the server has the device. Nothing goes into `config.toml`, where older programs reject unknown keys.
//!
//! A cluster's address can change. An address belongs to a login once a server there has accepted its credential.
//! Trying that is safe: the login reveals no secret, and only the server that registered the device can complete it.

mod damage;
mod invited;

use super::{Access, Login};
use crate::{ConnectError, try_login};
use anyhow::Context;
use kfs_base::escape::shown;
use kfs_base::small_file;
use kfs_base::small_file::Survives;
use kfs_config::{Config, Options};
use kfs_kafka::KafkaSettings;
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const DESCRIPTION: &str = "login.json";
/// A separate file, because released programs verify and rewrite the description.
const BROKER_CACHE: &str = "brokers.json";
const MAX_DESCRIPTION_BYTES: u64 = 64 << 10;
const DEFAULT_PREFIX: &str = "kfs";
/// The length limit of each address list in a saved login.
const MAX_ADDRESSES: usize = 16;
/// The most recent logins that are tried at an unknown address.
const MAX_TRIED_LOGINS: usize = 3;

/// [`Config::load`], completed by the most recent saved login that agrees with it.
pub fn load_config(options: &Options) -> anyhow::Result<Config> {
    let config = Config::load(options)?;
    if !has_secret(&config) {
        SavedLogin::recognise_address(options, &config);
    }
    SavedLogin::with_invited_settings(options, complete_config(options, config)?)
}

/// [`load_config`] for a process that will fork, and so cannot connect yet.
///
/// At an unknown address it assumes the most recent login, unless it can ask for a password.
pub fn load_config_offline(options: &Options) -> anyhow::Result<Config> {
    let config = Config::load(options)?;
    if !has_secret(&config)
        && let Some((_, login)) = SavedLogin::at_other_addresses(options, &config).pop()
    {
        if config.brokers == Some(login.default_brokers().replace(' ', "")) {
            damage::check_choice(config.user.as_deref(), Some(&login))?;
            return SavedLogin::with_invited_settings(options, Config::load(&login.complete(options, &config))?);
        }
        if !io::stdin().is_terminal() {
            damage::check_choice(config.user.as_deref(), Some(&login))?;
            kfs_base::errln!(
                "kfs: trying the login saved for {}; `kfs login --moved` updates it",
                shown(&login.brokers)
            );
            return Ok(login.at_new_address(&config));
        }
    }
    SavedLogin::with_invited_settings(options, complete_config(options, config)?)
}

fn complete_config(options: &Options, config: Config) -> anyhow::Result<Config> {
    if config.credential.is_some() || config.password_file.is_some() && config.brokers.is_some() {
        return Ok(config);
    }
    let mut logins = SavedLogin::of_cluster(options, &config);
    logins.sort_by_key(|login| login.is_for_user(&config));
    let own = logins.last().filter(|login| login.is_for_user(&config));
    damage::check_choice(config.user.as_deref(), own)?;
    // Another user's login still names the cluster.
    if own.is_none() && config.brokers.is_none() {
        damage::check_choice(None, logins.last())?;
    }
    let Some(login) = logins.pop().filter(|login| login.is_for_user(&config) || config.brokers.is_none()) else {
        return Ok(config);
    };
    let mut options = login.complete(options, &config);
    if !login.is_for_user(&config) || config.password_file.is_some() {
        (options.credential, options.password_file) = (None, config.password_file);
    }
    Ok(Config::load(&options)?)
}

#[derive(Clone, Serialize, Deserialize)]
pub struct SavedLogin {
    pub user: String,
    pub brokers: String,
    prefix: String,
    /// The configuration file that `kfs login` was given, which may have Kafka's TLS and SASL settings.
    config: Option<PathBuf>,
    /// `brokers` came from that file, and follow it.
    #[serde(default)]
    follows_config: bool,
    /// Other addresses that have accepted the credential.
    #[serde(default)]
    other_brokers: Vec<String>,
    /// The addresses of earlier runs of `kfs login`. Folders that were paired with one now use `brokers`.
    #[serde(default)]
    former_brokers: Vec<String>,
    /// Releases up to 0.1.2 write none.
    #[serde(default)]
    checksum: Option<String>,
    #[serde(skip)]
    dir: PathBuf,
}

impl SavedLogin {
    /// Creates the directory for a user of the configured cluster.
    ///
    /// A restored copy of a cluster accepts the same credential. A login therefore moves to another address only with
    /// `has_moved`, or if its configuration now names that address.
    pub fn prepare(options: &Options, config: &Config, user: &str, has_moved: bool) -> anyhow::Result<SavedLogin> {
        let (brokers, prefix) = (config.brokers()?.to_owned(), config.prefix.clone());
        SavedLogin::recognise_address(
            &Options { prefix: Some(prefix.clone()), ..options.clone() },
            &Config { user: Some(user.to_owned()), ..config.clone() },
        );
        let mut known = SavedLogin::of_cluster(options, config);
        let is_configured = options.brokers.is_none() && std::env::var_os("KFS_BROKERS").is_none();
        known.retain(|login| {
            let has_same_config = login.config.as_ref() == config.files.first().filter(|_| names_config(options));
            login.prefix == prefix
                && (overlap(&login.brokers, &brokers) || has_moved || is_configured && has_same_config)
        });
        let cluster = blake3::hash(format!("{brokers} {prefix}").as_bytes()).to_hex();
        // A former address may belong to another cluster by now, whose login must not replace this one.
        known.retain(|login| {
            overlap(&login.brokers, &brokers) || !matches!(is_registered(&login.at_new_address(config)), Ok(false))
        });
        let earlier = known.iter().rfind(|login| login.user == user);
        anyhow::ensure!(
            earlier.is_some() || !has_moved,
            "no saved login of {user} is valid at {}; check the user in USER@HOST:PORT and --prefix, or omit --moved",
            shown(&brokers)
        );
        let (mut other_brokers, mut former_brokers) = (Vec::new(), Vec::new());
        if let Some(earlier) = earlier {
            (other_brokers, former_brokers) = (earlier.other_brokers.clone(), earlier.former_brokers.clone());
            add_address(&mut former_brokers, &earlier.brokers);
            former_brokers.retain(|former| *former != brokers);
            other_brokers.retain(|other| !former_brokers.contains(other));
        }
        let follows_config =
            is_configured && (names_config(options) || earlier.is_some_and(|login| login.follows_config));
        let dir = match earlier {
            Some(login) => login.dir.clone(),
            None => {
                let logins = logins_dir().context("set HOME or XDG_CONFIG_HOME")?;
                // A login that has moved keeps the directory of its first address.
                let mut dirs = (8..cluster.len()).map(|digits| logins.join(format!("{user}-{}", &cluster[..digits])));
                dirs.find(|dir| SavedLogin::read(dir).is_err()).context("too many saved logins; run `kfs logout`")?
            }
        };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        let config =
            if names_config(options) { config.files.first().cloned() } else { earlier_file(known, Some(user)) };
        Ok(SavedLogin {
            user: user.to_owned(),
            brokers,
            prefix,
            config,
            follows_config,
            other_brokers,
            former_brokers,
            checksum: None,
            dir,
        })
    }

    /// Adds the file that an earlier login at this address named, since it may have Kafka's TLS and SASL settings.
    pub fn with_earlier_file(options: &Options, config: Config) -> anyhow::Result<Config> {
        let mut known = SavedLogin::of_cluster(options, &config);
        // Damage may have changed a login's address, and the file's Kafka password must not go to unknown brokers.
        known.retain(|login| login.prefix == config.prefix && !damage::is_altered(login));
        match earlier_file(known, config.user.as_deref()).filter(|file| !names_config(options) && file.exists()) {
            Some(file) => {
                let (brokers, prefix, user) = (config.brokers, Some(config.prefix), config.user);
                Ok(Config::load(&Options { config: Some(file), brokers, prefix, user, ..options.clone() })?)
            }
            None => Ok(config),
        }
    }

    /// The most recent login that agrees with the options, and the configuration that uses its credential.
    pub fn find(options: &Options) -> anyhow::Result<Option<(SavedLogin, Config)>> {
        let config = Config::load(options)?;
        SavedLogin::recognise_address(options, &config);
        let login = SavedLogin::of_cluster(options, &config).into_iter().rfind(|login| login.is_for_user(&config));
        damage::check_choice(config.user.as_deref(), login.as_ref())?;
        let Some(login) = login else { return Ok(None) };
        let config = SavedLogin::with_invited_settings(options, Config::load(&login.complete(options, &config))?)?;
        Ok(Some((login, config)))
    }

    /// `USER@BROKERS` for a mount without a source. It does not connect.
    pub fn source(options: &Options) -> anyhow::Result<Option<String>> {
        let config = Config::load(options)?;
        let known = SavedLogin::of_cluster(options, &config).into_iter().rfind(|login| login.is_for_user(&config));
        let moved = || SavedLogin::at_other_addresses(options, &config).pop().filter(|_| !has_secret(&config));
        let login = known.or_else(|| Some(moved()?.1));
        damage::check_choice(config.user.as_deref(), login.as_ref())?;
        Ok(login.map(|login| {
            format!("{}@{}", login.user, config.brokers.clone().unwrap_or_else(|| login.default_brokers()))
        }))
    }

    /// The address that has replaced `brokers` in this user's saved login.
    pub fn moved_to(user: &str, prefix: Option<&str>, brokers: &str) -> Option<String> {
        let has_left = |login: &SavedLogin| login.former_brokers.iter().any(|former| overlap(former, brokers));
        let logins = SavedLogin::all().into_iter().filter(|(_, login)| {
            login.user == user
                && prefix.is_none_or(|prefix| prefix == login.prefix)
                && (login.has_broker(brokers) || has_left(login))
        });
        let (_, login) = logins.max_by_key(|(saved, _)| *saved)?;
        has_left(&login).then_some(login.brokers)
    }

    /// The flags that select a saved login of this user and prefix. A cluster has many addresses, so `brokers` only
    /// ranks the logins, and the caller must check which cluster it has reached.
    pub fn access_for(user: &str, prefix: &str, brokers: &[String]) -> anyhow::Result<Option<Access>> {
        let logins = SavedLogin::all().into_iter().filter(|(_, login)| login.user == user && login.prefix == prefix);
        let login = logins.max_by_key(|(saved, login)| (brokers.iter().any(|broker| login.has_broker(broker)), *saved));
        damage::check_choice(Some(user), login.as_ref().map(|(_, login)| login))?;
        let Some((_, login)) = login else { return Ok(None) };
        let brokers = brokers
            .iter()
            .find(|broker| login.other_brokers.iter().any(|other| overlap(other, broker)))
            .map_or_else(|| login.default_brokers(), |_| brokers.join(","));
        Ok(Some(Access {
            credential: Some(login.credential()),
            config: login.config.filter(|_| !names_config(&Options::default())),
            brokers: Some(brokers),
            prefix: Some(login.prefix),
            user: Some(login.user),
            ..Access::default()
        }))
    }

    pub fn credential(&self) -> PathBuf {
        self.dir.join("credential")
    }

    /// Makes a password login save the cluster's brokers here, as every use of the credential does.
    pub fn with_broker_cache(&self, kafka: KafkaSettings) -> KafkaSettings {
        kafka.with_broker_cache(&self.dir.join(BROKER_CACHE))
    }

    /// Makes this the most recent login.
    fn save(&self) -> anyhow::Result<()> {
        self.save_as_of(SystemTime::now())
    }

    fn save_as_of(&self, time: SystemTime) -> anyhow::Result<()> {
        let write = || -> io::Result<()> {
            let temporary = self.dir.join(format!("login.{}.new", std::process::id()));
            let checksum = self.checksum.clone().or_else(|| Some(damage::checksum(self)));
            small_file::commit(
                File::create(&temporary)?,
                &temporary,
                &self.dir.join(DESCRIPTION),
                Survives::OldOrNew,
                |file| {
                    writeln!(file, "{}", serde_json::to_string_pretty(&SavedLogin { checksum, ..self.clone() })?)?;
                    file.set_modified(time)
                },
            )
        };
        write().with_context(|| format!("cannot save the login in {}", self.dir.display()))
    }

    pub fn remove(&self) -> anyhow::Result<()> {
        fs::remove_dir_all(&self.dir).with_context(|| format!("cannot remove {}", self.dir.display()))
    }

    /// Adds the configured address to the login whose credential it accepts, unless a login has it already.
    fn recognise_address(options: &Options, config: &Config) {
        let Some(brokers) = &config.brokers else { return };
        for (saved, mut login) in
            SavedLogin::at_other_addresses(options, config).into_iter().rev().take(MAX_TRIED_LOGINS)
        {
            let result = match is_registered(&login.at_new_address(config)) {
                Ok(false) => continue,
                Ok(true) => {
                    // A checksum that does not match stays, so that saving does not hide damage.
                    if !damage::is_altered(&login) {
                        login.checksum = None;
                    }
                    add_address(&mut login.other_brokers, brokers);
                    login.save_as_of(saved)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                kfs_base::errln!(
                    "kfs: cannot use the login saved for {} at {}: {error:#}",
                    shown(&login.brokers),
                    shown(brokers)
                );
            }
            return;
        }
    }

    /// The user's logins, oldest first, if none of them has the configured address.
    fn at_other_addresses(options: &Options, config: &Config) -> Vec<(SystemTime, SavedLogin)> {
        let mut logins = SavedLogin::of_prefix(options, config);
        logins.retain(|(_, login)| login.is_for_user(config));
        if logins.iter().any(|(_, login)| login.is_at_address(config)) { Vec::new() } else { logins }
    }

    /// Omits the saved configuration file: its Kafka password must not go to unknown brokers.
    fn at_new_address(&self, config: &Config) -> Config {
        Config {
            prefix: self.prefix.clone(),
            credential: Some(self.credential()),
            password_file: None,
            ..config.clone()
        }
    }

    /// The logins that agree with the configured brokers and prefix, oldest first.
    fn of_cluster(options: &Options, config: &Config) -> Vec<SavedLogin> {
        let logins = SavedLogin::of_prefix(options, config).into_iter().map(|(_, login)| login);
        logins.filter(|login| login.is_at_address(config)).collect()
    }

    fn of_prefix(options: &Options, config: &Config) -> Vec<(SystemTime, SavedLogin)> {
        // Brokers from a file or the environment come with their prefix, also if that is the default.
        let names_prefix =
            options.prefix.is_some() || config.prefix != DEFAULT_PREFIX || config.brokers != options.brokers;
        let mut logins = SavedLogin::all();
        logins.retain(|(_, login)| !names_prefix || login.prefix == config.prefix);
        logins.sort_by_key(|(saved, _)| *saved);
        logins
    }

    /// The readable logins. A choice among them must pass [`damage::check_choice`].
    fn all() -> Vec<(SystemTime, SavedLogin)> {
        let entries = logins_dir().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten();
        entries.filter_map(|entry| SavedLogin::read(&entry.ok()?.path()).ok()).collect()
    }

    fn is_at_address(&self, config: &Config) -> bool {
        config.brokers.as_ref().is_none_or(|brokers| self.has_broker(brokers))
    }

    fn has_broker(&self, brokers: &str) -> bool {
        self.other_brokers.iter().chain([&self.brokers]).any(|known| overlap(known, brokers))
    }

    fn read(dir: &Path) -> io::Result<(SystemTime, SavedLogin)> {
        let path = dir.join(DESCRIPTION);
        let meta = fs::metadata(&path)?;
        if !meta.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        let login = serde_json::from_str(&kfs_base::text::read_file(&path, MAX_DESCRIPTION_BYTES)?)?;
        Ok((meta.modified()?, SavedLogin { dir: dir.to_owned(), ..login }))
    }

    /// The address for commands that name none.
    fn default_brokers(&self) -> String {
        let file = self.config.clone().filter(|_| self.follows_config);
        let config = file.and_then(|file| Config::load(&Options { config: Some(file), ..Options::default() }).ok());
        config.and_then(|config| config.brokers).unwrap_or_else(|| self.brokers.clone())
    }

    fn is_for_user(&self, config: &Config) -> bool {
        config.user.as_ref().is_none_or(|user| *user == self.user)
    }

    fn complete(&self, options: &Options, config: &Config) -> Options {
        Options {
            config: if names_config(options) { options.config.clone() } else { self.config.clone() },
            brokers: config.brokers.clone().or_else(|| Some(self.default_brokers())),
            prefix: Some(self.prefix.clone()),
            user: config.user.clone().or_else(|| Some(self.user.clone())),
            credential: Some(self.credential()),
            password_file: None,
            ..options.clone()
        }
    }
}

/// The file for the cluster's brokers, if the credential belongs to a saved login.
pub(super) fn broker_cache(credential: &Path) -> Option<PathBuf> {
    // A background mount changes its directory.
    let credential = std::path::absolute(credential).ok()?;
    credential.with_file_name(DESCRIPTION).is_file().then(|| credential.with_file_name(BROKER_CACHE))
}

/// The configuration file of the user's latest login, or else of the latest one. `logins` has the oldest first.
fn earlier_file(logins: Vec<SavedLogin>, user: Option<&str>) -> Option<PathBuf> {
    let login = logins.into_iter().max_by_key(|login| Some(login.user.as_str()) == user)?;
    login.config.clone().filter(|file| file.exists() || !damage::is_altered(&login))
}

fn has_secret(config: &Config) -> bool {
    config.credential.is_some() || config.password_file.is_some()
}

/// Whether a server at the configured address knows the configured credential.
fn is_registered(config: &Config) -> anyhow::Result<bool> {
    let attempt = || {
        let client = Login::from_config(config)?.connect()?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let result = runtime.block_on(try_login(&client, client.timeout));
        runtime.shutdown_timeout(Duration::from_secs(1));
        match result {
            Err(ConnectError::WrongLogin { .. }) => Ok(false),
            result => Ok(result.map(|_| true)?),
        }
    };
    // The caller may be inside a runtime.
    std::thread::scope(|scope| scope.spawn(attempt).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn add_address(addresses: &mut Vec<String>, brokers: &str) {
    addresses.retain(|known| known != brokers);
    addresses.insert(0, brokers.to_owned());
    addresses.truncate(MAX_ADDRESSES);
}

/// Whether two lists have a broker in common.
pub fn overlap(one: &str, other: &str) -> bool {
    one.split(',').any(|broker| other.split(',').any(|known| known.trim() == broker.trim()))
}

fn names_config(options: &Options) -> bool {
    options.config.is_some() || std::env::var_os("KFS_CONFIG").is_some_and(|file| !file.is_empty())
}

pub fn logins_dir() -> Option<PathBuf> {
    #[cfg(test)]
    if let Some(dir) = tests::LOGINS_DIR.with_borrow(Clone::clone) {
        return Some(dir);
    }
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
    let home = || std::env::home_dir().filter(|home| home.is_absolute());
    Some(absolute("XDG_CONFIG_HOME").or_else(|| Some(home()?.join(".config")))?.join("kfs/logins"))
}

#[cfg(test)]
mod tests;
