//! The Kafka settings that an invitation has brought, in the login's `kafka.toml`.
//!
//! They replace the TLS and SASL settings of the default configuration files, which may be another cluster's. A
//! configuration file that the user names, and that sets `security.protocol`, takes precedence.

use super::{SavedLogin, damage, logins_dir, names_config};
use anyhow::Context;
use kfs_base::small_file::{Survives, replace_private};
use kfs_config::{Config, Options};
use std::fs;
use std::path::Path;

const SETTINGS: &str = "kafka.toml";

impl SavedLogin {
    /// Adds the settings of the login that `config` uses, or else of one at its address.
    pub fn with_invited_settings(options: &Options, config: Config) -> anyhow::Result<Config> {
        let Some(login) = SavedLogin::nearest(&config) else { return Ok(config) };
        let file = login.dir.join(SETTINGS);
        let is_overridden =
            config.kafka.0.contains_key("security.protocol") && (names_config(options) || !login.is_for_user(&config));
        if is_overridden || !file.exists() {
            return Ok(config);
        }
        config.with_kafka_login(&file).context("cannot use the saved login; run `kfs login` with an invitation again")
    }

    /// [`SavedLogin::save`], with the settings of an invitation, or else with the saved ones that `config` includes.
    pub fn save_with_settings(&self, config: &Config, invited: Option<&str>) -> anyhow::Result<()> {
        let file = self.dir.join(SETTINGS);
        let is_saved = |file: &Path| file.ends_with(SETTINGS) && logins_dir().is_some_and(|dir| file.starts_with(dir));
        let written = match (invited, config.files.last().filter(|file| is_saved(file))) {
            (Some(text), _) => replace_private(&file, text, Survives::OldOrNew),
            (None, Some(source)) => {
                fs::read(source).and_then(|content| replace_private(&file, content, Survives::OldOrNew))
            }
            (None, None) if file.exists() => fs::remove_file(&file),
            (None, None) => Ok(()),
        };
        written.with_context(|| format!("cannot save {}", file.display()))?;
        SavedLogin { config: self.config.clone().filter(|_| invited.is_none()), ..self.clone() }.save()
    }

    /// Whether a command without flags uses this login. The configuration may name another cluster, user or credential.
    pub fn is_default(&self) -> bool {
        let options = Options::default();
        Config::load(&options).is_ok_and(|config| {
            let is_candidate = SavedLogin::of_cluster(&options, &config).iter().any(|login| login.dir == self.dir);
            is_candidate && config.credential.is_none() && self.is_for_user(&config)
        })
    }

    /// The login whose credential is configured, or else the latest one at the address, preferring the user's own.
    pub fn nearest(config: &Config) -> Option<SavedLogin> {
        let is_used = |login: &SavedLogin| config.credential.as_ref() == Some(&login.credential());
        // Damage may have changed a login's address, and its Kafka password must not go to unknown brokers.
        let is_near = |login: &SavedLogin| {
            config.brokers.is_some() && login.prefix == config.prefix && !damage::is_altered(login)
        };
        let mut logins = SavedLogin::all();
        logins.retain(|(_, login)| (is_used(login) || is_near(login)) && login.is_at_address(config));
        Some(logins.into_iter().max_by_key(|(saved, login)| (is_used(login), login.is_for_user(config), *saved))?.1)
    }
}
